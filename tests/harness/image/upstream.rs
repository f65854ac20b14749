//! Golden images built by the upstream `nydus-image`.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::image::tree::{self, Table};

/// The unpacked archive.
#[derive(Debug)]
pub struct UpstreamImages {
    dir: PathBuf,
}

impl UpstreamImages {
    /// Unpacks the archive below `dir`.
    pub fn unpack(dir: &Path) -> Result<Self> {
        Self::unpack_archive("upstream.tar.zst", dir)
    }

    pub(super) fn unpack_archive(name: &str, dir: &Path) -> Result<Self> {
        let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures").join(name);
        let mut zstd = zstd::Decoder::new(File::open(archive)?)?;
        // The archive uses a window of this size to deduplicate the chunks that the images share.
        zstd.window_log_max(27)?;
        tar::Archive::new(zstd).unpack(dir).context("unpacking the fixtures")?;
        Ok(Self { dir: dir.to_owned() })
    }

    /// Returns the path of a file in the archive.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Reads a manifest.
    pub fn manifest(&self, name: &str) -> Result<Table> {
        tree::from_manifest(&std::fs::read_to_string(self.path(name))?).with_context(|| name.to_owned())
    }
}
