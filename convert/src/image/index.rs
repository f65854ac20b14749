//! `nydus-image index`: the index of an unconverted gzip layer, and the bootstrap of an image from those of its layers.
//!
//! An index has the entries of the tar, not a tree. So one index serves at any place in any image, and the merge
//! follows the same rules as a conversion. The snapshotter runs these commands as children, because their input is
//! untrusted.

mod check;
mod format;
mod merged;
pub(crate) mod published;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nydus_host::{priority, private, text};
use nydus_rafs::{Bootstrap, Digest};
use serde::Serialize;

use crate::bundle;
use crate::hashing::Hashing;
pub use check::check;
use format::Index;
pub(crate) use merged::Merged;

/// Bytes of a command's heap.
const MAX_MEMORY: u64 = 4 << 30;
/// Bytes of the files beside the bootstrap in a bootstrap layer.
const MAX_TABLES: u64 = 1 << 30;
pub(crate) const BOOTSTRAP: &str = "image.boot";

/// What [`build`] has found.
#[derive(Debug, Default, Serialize)]
pub struct Built {
    /// The sha256 of the input.
    layer: String,
    diff_id: Option<String>,
    /// Why the layer has no index.
    refusal: Option<String>,
    /// Whether the other index has the same entries and chunk digests.
    is_equal: bool,
}

/// A layer of [`merge`].
#[derive(Debug, Clone)]
pub struct Source {
    /// The digest of the layer that the index must describe.
    pub layer: Digest,
    /// The same for its tar.
    pub diff_id: Digest,
    /// The index.
    pub path: PathBuf,
}

/// Limits the memory of this process. With `is_idle` it gets CPU and disk only when nothing else wants them.
pub fn limit_process(is_idle: bool) -> anyhow::Result<()> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_DATA)?;
    setrlimit(Resource::RLIMIT_DATA, soft.min(MAX_MEMORY), hard).context("limiting the memory")?;
    if is_idle {
        priority::make_thread_idle();
    }
    Ok(())
}

/// Reads a layer to its end and writes its index to `output`, unless it can have none.
pub fn build(layer: impl Read, output: &Path, other: Option<&Path>) -> anyhow::Result<Built> {
    let mut layer = Hashing::new(Filling(layer));
    let index = Index::of_layer(&mut layer);
    io::copy(&mut layer, &mut io::sink()).context("reading the layer")?;
    let mut built = Built {
        layer: layer.digest().to_string(),
        ..Built::default()
    };
    match index {
        Ok(index) => {
            index
                .write(output)
                .with_context(|| format!("writing {}", output.display()))?;
            built.diff_id = Some(index.diff_id().to_string());
            if let Some(other) = other {
                built.is_equal = index.says_the_same(&read(other)?);
            }
        }
        Err(error) => built.refusal = Some(text::report(&*error)),
    }
    Ok(built)
}

fn read(path: &Path) -> anyhow::Result<Index> {
    Index::read(path).with_context(|| format!("reading the index {}", path.display()))
}

/// Writes the bootstrap of layers, lowest first, and their chunk tables into the directory `output`. The files of
/// `prefetch` become its prefetch table. With a `base`, it has only what overlayfs needs above so many unpacked layers.
pub fn merge(sources: &[Source], base: usize, prefetch: &[PathBuf], output: &Path) -> anyhow::Result<()> {
    Merged::of(sources, base, output)?.write(prefetch, output)
}

/// Writes the files of the bootstrap layer `digest` into the directory `output`.
pub fn extract(layer: impl Read, digest: Digest, output: &Path) -> anyhow::Result<()> {
    let mut layer = Hashing::new(layer);
    let members = bundle::members(&mut layer, MAX_TABLES)?;
    io::copy(&mut layer, &mut io::sink()).context("reading the layer")?;
    ensure!(
        layer.digest() == digest,
        "the bootstrap layer does not match its digest"
    );
    let mut has_bootstrap = false;
    for (name, bytes) in members {
        let Some(name) = name.strip_prefix("image/").filter(|name| !name.contains('/')) else {
            continue;
        };
        if name == BOOTSTRAP {
            Bootstrap::open(&bytes[..]).context("reading the bootstrap")?;
            has_bootstrap = true;
        }
        private::write(&output.join(name), bytes).with_context(|| format!("writing to {}", output.display()))?;
    }
    ensure!(has_bootstrap, "the bootstrap layer holds no image/{BOOTSTRAP}");
    Ok(())
}

fn create(path: &Path) -> io::Result<File> {
    private::options().write(true).create(true).truncate(true).open(path)
}

/// Fills each buffer, so that seek points do not depend on how a pipe has split the bytes.
struct Filling<R>(R);

impl<R: Read> Read for Filling<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        while filled < into.len() {
            match self.0.read(&mut into[filled..]) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }
}
