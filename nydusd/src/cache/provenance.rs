//! Two small files beside a blob's data file, which are deleted with it. Losing one costs only downloads.
//!
//! `<blob id>.donor.<scope>` says that a repository has served the blob. A registry can answer for any id, so the file
//! also lists the chunks that the repository's images name in it: the others belong to whoever has cached them. An
//! entry has 16 bytes, the plain offset in little-endian and the first bytes of the digest.
//!
//! `<blob id>.reused` is empty. It says that chunks were copied from donors, and so may be in no mirror.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use nydus_host::input::if_exists;
use nydus_host::{input, private};
use nydus_rafs::profile::{ChunkKey, key};
use nydus_rafs::{BlobId, Chunk};
use nydusd_api::cache_files::DONOR;

use super::identity::Scope;

pub(super) const REUSED: &str = ".reused";
/// For the 2^24 chunks that a blob can have.
const MAX_SIZE: u64 = 16 << 24;

/// The files of one blob in a cache directory. All methods block.
#[derive(Debug, Clone)]
pub(crate) struct Provenance {
    pub(super) dir: PathBuf,
    pub(super) blob: BlobId,
}

impl Provenance {
    pub(crate) fn new(dir: &Path, blob: &BlobId) -> Self {
        Self {
            dir: dir.to_owned(),
            blob: blob.clone(),
        }
    }

    fn donor_path(&self, repository: Scope) -> PathBuf {
        self.dir.join(format!("{}{DONOR}{repository}", self.blob))
    }

    fn reused_path(&self) -> PathBuf {
        self.dir.join(format!("{}{REUSED}", self.blob))
    }

    pub(crate) fn is_donor(&self, repository: Scope) -> bool {
        self.donor_path(repository).exists()
    }

    /// Returns the chunks that the images of `repository` may take, by plain offset.
    pub(super) fn offered(&self, repository: Scope) -> io::Result<BTreeMap<u64, ChunkKey>> {
        let bytes = if_exists(input::read(&self.donor_path(repository), MAX_SIZE))?.unwrap_or_default();
        let entries = bytes.as_chunks().0.as_chunks().0.iter();
        Ok(entries
            .map(|[offset, key]| (u64::from_le_bytes(*offset), *key))
            .collect())
    }

    /// Adds the chunks that an image of `repository` names. The caller has seen that repository serve the blob.
    pub(crate) fn offer(&self, repository: Scope, chunks: &[Chunk]) -> io::Result<()> {
        let mut offered = self.offered(repository)?;
        let mut has_changed = false;
        for (offset, key) in chunks.iter().filter_map(|chunk| Some((chunk.plain.start, key(chunk)?))) {
            has_changed |= offered.insert(offset, key) != Some(key);
        }
        if !has_changed {
            return Ok(());
        }
        let entries = Vec::from_iter(
            offered
                .into_iter()
                .flat_map(|(offset, key)| [offset.to_le_bytes(), key]),
        );
        // With this prefix, a leftover is removed with the blob's other files.
        let mut file = tempfile::Builder::new()
            .prefix(&format!("{}{DONOR}", self.blob))
            .tempfile_in(&self.dir)?;
        file.write_all(entries.as_flattened())?;
        file.persist(self.donor_path(repository))
            .map(drop)
            .map_err(|error| error.error)
    }

    pub(crate) fn has_reused(&self) -> bool {
        self.reused_path().exists()
    }

    pub(crate) fn mark_reused(&self) -> io::Result<()> {
        private::write(&self.reused_path(), [])
    }

    /// Records that the mirrors have the blob.
    pub(crate) fn unmark_reused(&self) -> io::Result<()> {
        remove_if_present(&self.reused_path())
    }
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    if_exists(std::fs::remove_file(path)).map(drop)
}
