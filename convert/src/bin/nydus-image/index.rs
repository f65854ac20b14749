//! The flags of `nydus-image index`, which only the snapshotter runs.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Subcommand;
use nydus_convert::image::index::{self, Source};
use nydus_convert::prefetch::patterns;
use nydus_host::input;
use nydus_rafs::Digest;

#[derive(Debug, Subcommand)]
pub(crate) enum Index {
    /// Index the gzip layer on standard input, and print the result as JSON
    Build {
        /// File for the index
        #[arg(long)]
        output: PathBuf,
        /// Another index of the layer, to compare with
        #[arg(long)]
        compare: Option<PathBuf>,
        /// Run at idle priority
        #[arg(long)]
        idle: bool,
    },
    /// Merge the indexes of layers, lowest first
    Merge {
        /// Directory for the bootstrap and the chunk tables
        #[arg(long)]
        output: PathBuf,
        /// File with the paths for the prefetch table, one a line
        #[arg(long, value_name = "FILE")]
        prefetch_files: Option<PathBuf>,
        /// Leave the files of so many of the lowest layers to overlayfs
        #[arg(long, default_value_t = 0)]
        base: usize,
        /// The sha256 of each layer and of its tar, and its index
        #[arg(value_name = "LAYER:TAR:FILE", required = true, value_parser = source)]
        sources: Vec<Source>,
    },
    /// Unpack the bootstrap layer on standard input
    Extract {
        /// Directory for the bootstrap and the chunk tables
        #[arg(long)]
        output: PathBuf,
        /// The layer's sha256
        #[arg(long)]
        digest: Digest,
    },
    /// Compare a bootstrap with the layers on standard input, and print the first difference as JSON
    Check {
        /// The bootstrap
        #[arg(long)]
        bootstrap: PathBuf,
        /// The chain ID that the layers must have
        #[arg(long)]
        chain_id: Digest,
        /// The sha256 and size of each layer, lowest first
        #[arg(value_name = "LAYER:SIZE", required = true, value_parser = sized_layer)]
        layers: Vec<(Digest, u64)>,
    },
}

fn sized_layer(text: &str) -> Result<(Digest, u64), &'static str> {
    let parsed = text
        .split_once(':')
        .and_then(|(layer, size)| layer.parse().ok().zip(size.parse().ok()));
    parsed.ok_or("give a digest of 64 hex digits and a size, separated by a colon")
}

fn source(text: &str) -> Result<Source, &'static str> {
    let parse = || {
        let (layer, rest) = text.split_once(':')?;
        let (diff_id, path) = rest.split_once(':')?;
        Some(Source {
            layer: layer.parse().ok()?,
            diff_id: diff_id.parse().ok()?,
            path: path.into(),
        })
    };
    parse().ok_or("give two digests of 64 hex digits and a path, separated by colons")
}

fn read_paths(path: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let paths = input::read(path, input::MAX_LIST).and_then(|list| patterns::read(&list[..]));
    paths.with_context(|| format!("reading {}", path.display()))
}

/// Runs a subcommand of `nydus-image index` under a memory limit. Layers arrive on standard input.
pub(crate) fn run(command: Index, out: &mut impl Write) -> anyhow::Result<()> {
    index::limit_process(matches!(command, Index::Build { idle: true, .. }))?;
    match command {
        Index::Build { output, compare, .. } => Ok(serde_json::to_writer(
            out,
            &index::build(io::stdin().lock(), &output, compare.as_deref())?,
        )?),
        Index::Merge {
            output,
            prefetch_files,
            base,
            sources,
        } => {
            let prefetch = prefetch_files.as_deref().map(read_paths).transpose()?;
            index::merge(&sources, base, &prefetch.unwrap_or_default(), &output)
        }
        Index::Extract { output, digest } => index::extract(io::stdin().lock(), digest, &output),
        Index::Check {
            bootstrap,
            chain_id,
            layers,
        } => Ok(serde_json::to_writer(
            out,
            &index::check(io::stdin(), &layers, chain_id, &bootstrap)?,
        )?),
    }
}
