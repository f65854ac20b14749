//! The flags of `nydus-image export`.

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use nydus_convert::image::{self, export};
use nydus_host::input;
use nydus_host::text::from_json;
use nydus_registry::Backend;
use serde_json::{Value, json};

use crate::backend::backend_of;

#[derive(Debug, Args)]
pub(crate) struct Export {
    /// Write image and blobs as one device that the kernel's EROFS mounts
    #[arg(long, required = true)]
    block: bool,
    /// Bootstrap, or blob with a bootstrap inside
    #[arg(short = 'B', long, requires = "localfs_dir", required_unless_present = "config")]
    bootstrap: Option<PathBuf>,
    /// Directory of the blobs
    #[arg(short = 'D', long, requires = "bootstrap", conflicts_with = "config")]
    localfs_dir: Option<PathBuf>,
    /// Entry of a blob cache, as JSON: names bootstrap and storage backend
    #[arg(short = 'C', long)]
    config: Option<PathBuf>,
    /// Ignored: export uses one thread
    #[arg(long, default_value = "4", value_parser = clap::value_parser!(u32).range(1..=1024))]
    threads: u32,
    /// File or device for the result [default: the bootstrap's name with .disk, in the directory of the blobs]
    #[arg(short = 'O', long, required_unless_present = "localfs_dir")]
    output: Option<PathBuf>,
    /// Write a hash tree for dm-verity behind it, and print its options
    #[arg(long)]
    verity: bool,
}

/// Returns the bootstrap and backend of a blob cache entry in the old or new format.
fn entry(path: &Path) -> anyhow::Result<(PathBuf, Backend)> {
    let context = || format!("reading {}", path.display());
    let text = input::read_text(path, input::MAX_CONFIG).with_context(context)?;
    let entry: Value = from_json(&text).with_context(context)?;
    let config = entry.get("config_v2").or_else(|| entry.get("config")).unwrap_or(&entry);
    let bootstrap = config.get("metadata_path").and_then(Value::as_str);
    let bootstrap = bootstrap.with_context(|| format!("{} has no metadata_path", path.display()))?;
    let old = || {
        Some((
            config.get("backend_type")?.as_str()?.to_owned(),
            config.get("backend_config")?.clone(),
        ))
    };
    let (kind, table) = backend_of(config)
        .or_else(old)
        .with_context(|| format!("{} names no backend", path.display()))?;
    Ok((bootstrap.into(), Backend::from_parts(&kind, table)?))
}

pub(crate) fn run(flags: Export, out: &mut impl Write) -> anyhow::Result<()> {
    let (bootstrap, backend, default) = match (&flags.config, flags.bootstrap, flags.localfs_dir) {
        (Some(path), _, _) => {
            let (bootstrap, backend) = entry(path)?;
            (bootstrap, backend, None)
        }
        (None, Some(bootstrap), Some(dir)) => {
            let mut name = bootstrap.file_name().context("--bootstrap names no file")?.to_owned();
            name.push(".disk");
            let backend = Backend::from_parts("localfs", json!({ "dir": dir }))?;
            (bootstrap, backend, Some(dir.join(name)))
        }
        _ => anyhow::bail!("--bootstrap and --localfs-dir are needed, or --config"),
    };
    let output = flags.output.or(default).context("--output is needed")?;
    let verity = export::export(image::open(&bootstrap)?, &backend, &output, flags.verity)?;
    tracing::info!(device = %output.display(), "exported {}", bootstrap.display());
    // Callers expect the options at the very start of standard output.
    verity.map_or(Ok(()), |verity| Ok(writeln!(out, "{verity}")?))
}
