//! Reads what earlier releases have left in a cache directory.
//!
//! The version is in the header of each chunk map, and is 1 in all releases. Nothing is rewritten, because daemons of
//! two releases may use a directory at once.

use nydus_rafs::BlobId;

use super::CacheDir;

impl CacheDir {
    /// Returns a chunk table that 0.1.0 has saved without its scope. It may stem from any repository, so it can be
    /// given no scope, and suits only an image whose own digests check it.
    pub(crate) fn load_unscoped_table(&self, blob: &BlobId, size: u64) -> Option<Vec<u8>> {
        Self::read_table(self.open_by_name(&format!("{blob}.table"))?, size)
    }
}
