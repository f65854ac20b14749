//! Which cached blobs are in use, and which have lost a user.

use std::collections::HashSet;

use nydus_host::sync::lock;
use redb::ReadableTable;

use super::catalog::Catalog;

use super::{GARBAGE, Meta, Result};

impl Meta {
    /// Returns the blobs of all layers and images; `None` if those of an image are unknown.
    pub(crate) fn used_blobs(&self) -> Result<Option<HashSet<String>>> {
        self.db
            .catalog(|catalog| Some(catalog.used_blobs()?.cloned().collect()))
    }

    /// Runs `delete` unless `blob` is in use. An image that is recorded meanwhile is mounted only afterwards.
    pub(crate) fn unless_used<T>(&self, blob: &str, delete: impl FnOnce() -> T) -> Result<Option<T>> {
        let _deleting = lock(&self.deleting);
        let is_used = |catalog: &Catalog| {
            catalog
                .used_blobs()
                .is_none_or(|mut used| used.any(|used| used == blob))
        };
        let is_used = self.db.catalog(is_used)?;
        Ok((!is_used).then(delete))
    }

    /// Returns the blobs of removed snapshots and images. Others may still use them.
    pub(crate) fn garbage(&self) -> Result<HashSet<String>> {
        self.db.read(|txn| {
            let table = txn.open_table(GARBAGE)?;
            table.iter()?.map(|row| Ok(row?.0.value().to_owned())).collect()
        })
    }

    /// Removes from the garbage the blobs that are `gone`, and those that are in use.
    pub(crate) fn forget_garbage(&self, gone: &HashSet<String>) -> Result<()> {
        self.db.write_reserved(|txn| {
            let used: Option<HashSet<String>> =
                txn.catalog(|catalog| Some(catalog.used_blobs()?.cloned().collect()))?;
            let used = used.unwrap_or_default();
            txn.open_table(GARBAGE)?
                .retain(|blob, ()| !gone.contains(blob) && !used.contains(blob))?;
            Ok(())
        })
    }
}
