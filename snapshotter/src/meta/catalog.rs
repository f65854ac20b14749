//! A summary of the records in memory, so that a call decodes only those that it needs.

use std::collections::BTreeMap;

use nydus_node::labels::{self, Content};
use redb::{ReadTransaction, ReadableTable};

use super::{INSTANCES, Instance, Kind, NAMES, Record, Result, SNAPSHOTS, chain_id, decode};

/// The fields by which snapshots are searched.
#[derive(Debug)]
pub(crate) struct Summary {
    pub(crate) key: String,
    pub(crate) kind: Kind,
    pub(crate) content: Content,
    pub(crate) chain_id: String,
    /// The digest of the layer that it was pulled as, in hex.
    pub(crate) layer: Option<String>,
    /// See [`labels::data_blob`].
    blob: Option<String>,
}

impl Summary {
    fn of(key: &str, record: &Record) -> Self {
        Self {
            key: key.to_owned(),
            kind: record.kind,
            content: labels::content(&record.labels),
            chain_id: chain_id(key, record).to_owned(),
            layer: record
                .labels
                .get(labels::LAYER_DIGEST)
                .and_then(|it| labels::hex_of(it)),
            blob: labels::data_blob(&record.labels),
        }
    }

    /// Whether it is a layer that has a bootstrap, or can have one.
    pub(crate) fn is_lazy(&self) -> bool {
        self.kind == Kind::Committed && self.content.is_image()
    }
}

#[derive(Debug, Default)]
pub(super) struct Catalog {
    pub(super) snapshots: BTreeMap<u64, Summary>,
    /// The blobs of each mounted image, if they are known.
    images: BTreeMap<u64, Option<Vec<String>>>,
}

impl Catalog {
    pub(super) fn read(txn: &ReadTransaction) -> Result<Self> {
        let mut ids = Vec::new();
        for row in txn.open_table(NAMES)?.iter()? {
            ids.push(row?.0.value());
        }
        for row in txn.open_table(INSTANCES)?.iter()? {
            ids.push(row?.0.value());
        }
        let mut catalog = Self::default();
        catalog.update(txn, &ids)?;
        Ok(catalog)
    }

    /// Reads the snapshots and images with these IDs again.
    pub(super) fn update(&mut self, txn: &ReadTransaction, ids: &[u64]) -> Result<()> {
        let names = txn.open_table(NAMES)?;
        let snapshots = txn.open_table(SNAPSHOTS)?;
        let instances = txn.open_table(INSTANCES)?;
        for &id in ids {
            self.snapshots.remove(&id);
            if let Some(key) = names.get(id)?
                && let Some(value) = snapshots.get(key.value())?
            {
                let record: Record = decode(key.value(), value.value())?;
                self.snapshots.insert(id, Summary::of(key.value(), &record));
            }

            self.images.remove(&id);
            if let Some(value) = instances.get(id)? {
                let instance: Instance = decode("an instance", value.value())?;
                self.images.insert(id, instance.blobs);
            }
        }
        Ok(())
    }

    /// Returns the blobs of all layers and images, with repetitions; `None` if those of an image are unknown.
    pub(super) fn used_blobs(&self) -> Option<impl Iterator<Item = &String>> {
        let of_layers = self.snapshots.values().flat_map(|summary| &summary.blob);
        let of_images = self.images.values().flatten().flatten();
        let is_known = self.images.values().all(Option::is_some);
        is_known.then(|| of_layers.chain(of_images))
    }
}
