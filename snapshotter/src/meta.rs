//! The snapshot database: the snapshots that exist and the images that are mounted.
//!
//! ```text
//! snapshots     key or name           -> Record (JSON)
//! names         ID                    -> key or name; the ID also names the directory
//! children      (parent ID, child ID) -> ()
//! instances     bootstrap's ID        -> Instance (JSON)
//! repositories  bootstrap's ID        -> the repositories that it was pulled from (JSON)
//! containerd    "location"            -> containerd's last known paths (JSON)
//! garbage       blob ID               -> (); the blob of a removed snapshot or image
//! counters      "next"                -> the next ID
//! ```
//!
//! Every call is one transaction, durable when it returns. Only the ID of an uncommitted transaction is reused, so an
//! existing directory for a new ID is a leftover. Removals succeed on a full disk; if no space could be reserved for
//! them, they become durable with the first later write that finds some.

use std::collections::HashSet;
use std::path::Path;
use std::sync::Mutex;
use std::time::{SystemTime, UNIX_EPOCH};

use nydus_host::sync::lock;
use nydus_node::labels::{self, Labels};
use redb::{ReadableTable, TableDefinition, WriteTransaction};
use serde::{Deserialize, Serialize};

use crate::status::SnapshotError;
use crate::usage::Usage;

mod blobs;
mod catalog;
mod database;
mod record;
mod sources;
mod storage;

pub(crate) use catalog::Summary;
use database::{Database, Transaction};
pub(crate) use record::chain_id;
pub(crate) use record::{Ancestor, Instance, Kind, Record, Stage};
pub(crate) use sources::{LayerBlob, Location, Repository, Sharers};

const SNAPSHOTS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("snapshots");
const NAMES: TableDefinition<'_, u64, &str> = TableDefinition::new("names");
const CHILDREN: TableDefinition<'_, (u64, u64), ()> = TableDefinition::new("children");
const INSTANCES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("instances");
const GARBAGE: TableDefinition<'_, &str, ()> = TableDefinition::new("garbage");
const COUNTERS: TableDefinition<'_, &str, u64> = TableDefinition::new("counters");

/// Begins the name of a layer that containerd does not know, and must not see. No namespace of containerd begins with a
/// dot.
pub(crate) const HIDDEN: &str = ".hidden/";

type Result<T> = std::result::Result<T, SnapshotError>;

/// The snapshot database of one root.
#[derive(Debug)]
pub(crate) struct Meta {
    db: Database,
    /// Held while the files of an unused blob are deleted.
    deleting: Mutex<()>,
}

impl Meta {
    /// Opens or creates the database.
    ///
    /// # Errors
    /// If another process keeps it open for more than four seconds, or it cannot be read.
    pub(crate) fn open(path: &Path) -> Result<Self> {
        let meta = Self {
            db: Database::open(path)?,
            deleting: Mutex::default(),
        };
        meta.db.write_reserved(|txn| {
            // Creates missing tables, so that readers can rely on them.
            txn.open_table(SNAPSHOTS)?;
            txn.open_table(NAMES)?;
            txn.open_table(CHILDREN)?;
            txn.open_table(INSTANCES)?;
            txn.open_table(GARBAGE)?;
            txn.open_table(COUNTERS)?;
            sources::open(txn)
        })?;
        Ok(meta)
    }

    /// Records a new view or active snapshot. `make` receives its ID and runs before the commit; if it fails, nothing
    /// is recorded.
    ///
    /// # Errors
    /// `NotFound` or `InvalidArgument` for the parent, `AlreadyExists` for the key, or the error of `make`.
    pub(crate) fn create(
        &self,
        key: &str,
        parent: &str,
        kind: Kind,
        labels: &Labels,
        make: impl FnOnce(u64) -> Result<()>,
    ) -> Result<Record> {
        self.db.write(|txn| {
            let parent_id = committed_parent(txn, parent)?;
            if exists(txn, key)? {
                return Err(SnapshotError::AlreadyExists(key.to_owned()));
            }
            let id = next_id(txn)?;
            let record = Record::new(id, kind, parent, labels);
            put(txn, key, &record)?;
            link(txn, parent_id, id)?;
            make(id)?;
            Ok(record)
        })
    }

    /// Records a layer that needs no download as committed, named `target` if that name is free. Removes the active
    /// snapshot `leftover`, if any, and returns its ID.
    ///
    /// An existing layer with the same parent and target is reused. If the name belongs to a layer with another parent,
    /// the new record gets a derived name; containerd finds it by its labels and accepts any name.
    ///
    /// # Errors
    /// Like [`Meta::create`], except that a taken name is no error.
    pub(crate) fn supply(
        &self,
        target: &str,
        leftover: &str,
        parent: &str,
        labels: &Labels,
        make: impl FnOnce(u64) -> Result<()>,
    ) -> Result<Option<u64>> {
        self.db.write(|txn| {
            let parent_id = committed_parent(txn, parent)?;
            let removed = match get(txn, leftover)? {
                Some(record) if record.kind == Kind::Active => {
                    delete(txn, leftover, &record)?;
                    Some(record.id)
                }
                _ => None,
            };

            let fits = |found: &Record| {
                found.kind == Kind::Committed
                    && found.parent == parent
                    && found.labels.get(labels::TARGET).map(String::as_str) == Some(target)
            };
            let mut name = target.to_owned();
            if let Some(found) = get(txn, &name)? {
                if fits(&found) {
                    return Ok(removed);
                }
                name = format!("{target}@{}", parent_id.unwrap_or_default());
                match get(txn, &name)? {
                    Some(found) if fits(&found) => return Ok(removed),
                    Some(_) => return Err(SnapshotError::AlreadyExists(name)),
                    None => {}
                }
            }
            let id = next_id(txn)?;
            let mut record = Record::new(id, Kind::Committed, parent, labels);
            record.usage = (labels::content(labels) == labels::Content::Data).then(Usage::default);
            put(txn, &name, &record)?;
            link(txn, parent_id, id)?;
            make(id)?;
            Ok(removed)
        })
    }

    /// Turns the active snapshot `key` into the committed snapshot `name` with exactly these labels.
    ///
    /// # Errors
    /// `AlreadyExists` for the name, `NotFound` for the key, `FailedPrecondition` when it is a view or committed.
    pub(crate) fn commit(&self, name: &str, key: &str, labels: &Labels) -> Result<Record> {
        self.db.write(|txn| {
            if exists(txn, name)? {
                return Err(SnapshotError::AlreadyExists(name.to_owned()));
            }
            let mut record = require(txn, key)?;
            if record.kind != Kind::Active {
                return Err(SnapshotError::FailedPrecondition(format!(
                    "snapshot {key:?} is not active"
                )));
            }
            let now = now();
            record.kind = Kind::Committed;
            record.labels = labels.clone();
            record.created = now;
            record.updated = now;
            txn.open_table(SNAPSHOTS)?.remove(key)?;
            put(txn, name, &record)?;
            Ok(record)
        })
    }

    /// Removes a snapshot's record.
    ///
    /// # Errors
    /// `NotFound`, or `FailedPrecondition` if the snapshot has a child.
    pub(crate) fn remove(&self, key: &str) -> Result<Record> {
        self.db.write_reserved(|txn| {
            let record = require(txn, key)?;
            let based = txn
                .open_table(CHILDREN)?
                .range((record.id, 0)..=(record.id, u64::MAX))?
                .next()
                .is_some();
            if based {
                return Err(SnapshotError::FailedPrecondition(format!(
                    "cannot remove snapshot {key:?} with child"
                )));
            }
            delete(txn, key, &record)?;
            if let Some(blob) = labels::data_blob(&record.labels) {
                txn.open_table(GARBAGE)?.insert(blob.as_str(), ())?;
            }
            Ok(record)
        })
    }

    /// Updates labels: all of them for no field or the field `labels`, and one for `labels.KEY`. As in containerd, an
    /// empty value removes a label. [`labels::STARGZ_LAYER`] is preserved, because containerd does not know it. A layer
    /// of a pull also keeps the labels that say what it is and where it came from: containerd has those that an image
    /// has claimed, which may be false.
    ///
    /// # Errors
    /// `NotFound`, or `InvalidArgument` for an immutable field.
    pub(crate) fn update(&self, key: &str, wanted: &Labels, fields: &[String]) -> Result<Record> {
        self.db.write(|txn| {
            let mut record = require(txn, key)?;
            let is_pulled = record.kind == Kind::Committed && record.labels.contains_key(labels::TARGET);
            let fixed: &[&str] = if is_pulled || record.labels.contains_key(labels::STARGZ_LAYER) {
                &labels::PROVENANCE
            } else if record.kind == Kind::Committed && chain_id(key, &record).starts_with("sha256:") {
                // The files of an imported layer have decided whether it is a bootstrap.
                &[labels::STARGZ_LAYER, labels::NYDUS_BOOTSTRAP]
            } else {
                &[labels::STARGZ_LAYER]
            };
            let kept: Labels = fixed
                .iter()
                .filter_map(|label| record.labels.remove_entry(*label))
                .collect();
            if fields.is_empty() {
                record.labels = wanted.clone();
            }
            for field in fields {
                if field == "labels" {
                    record.labels = wanted.clone();
                } else if let Some(label) = field.strip_prefix("labels.") {
                    record
                        .labels
                        .insert(label.to_owned(), wanted.get(label).cloned().unwrap_or_default());
                } else {
                    return Err(SnapshotError::InvalidArgument(format!(
                        "cannot update {field:?} field on snapshot {key:?}"
                    )));
                }
            }
            record.labels.retain(|label, _| !fixed.contains(&label.as_str()));
            record.labels.extend(kept);
            record.labels.retain(|_, value| !value.is_empty());
            // The update time must increase even if the clock does not.
            record.updated = now().max(record.updated + 1);
            put(txn, key, &record)?;
            Ok(record)
        })
    }

    /// Replaces the labels of a layer whose kind has changed. Its usage is measured again.
    pub(crate) fn relabel(&self, key: &str, labels: Labels) -> Result<Record> {
        self.db.write(|txn| {
            let mut record = require(txn, key)?;
            if let Some(blob) = labels::data_blob(&record.labels) {
                txn.open_table(GARBAGE)?.insert(blob.as_str(), ())?;
            }
            record.labels = labels;
            record.usage = None;
            put(txn, key, &record)?;
            Ok(record)
        })
    }

    /// Gives a layer without a parent new layers below it, with these labels, the lowest first. Their names begin with
    /// [`HIDDEN`]. `make` receives the ID of each. Does nothing if the layer has a parent.
    pub(crate) fn insert_below(&self, key: &str, layers: Vec<Labels>, make: impl Fn(u64) -> Result<()>) -> Result<()> {
        self.db.write(|txn| {
            let mut top = require(txn, key)?;
            if !top.parent.is_empty() {
                return Ok(());
            }
            let mut parent_id = None;
            for labels in layers {
                let id = next_id(txn)?;
                let name = format!("{HIDDEN}{id:020}");
                let record = Record {
                    id,
                    labels,
                    ..top.clone()
                };
                put(txn, &name, &record)?;
                link(txn, parent_id.replace(id), id)?;
                make(id)?;
                top.parent = name;
            }
            link(txn, parent_id, top.id)?;
            put(txn, key, &top)
        })
    }

    /// Stores the disk usage of a committed snapshot, if it still exists.
    pub(crate) fn measured(&self, id: u64, usage: Usage) -> Result<()> {
        self.db.write(|txn| {
            let Some(name) = txn.open_table(NAMES)?.get(id)?.map(|name| name.value().to_owned()) else {
                return Ok(());
            };
            let Some(mut record) = get(txn, &name)? else {
                return Ok(());
            };
            if record.kind == Kind::Committed {
                record.usage = Some(usage);
                put(txn, &name, &record)?;
            }
            Ok(())
        })
    }

    /// Returns the record of a key or name.
    ///
    /// # Errors
    /// `NotFound`.
    pub(crate) fn stat(&self, key: &str) -> Result<Record> {
        self.db.read(|txn| {
            let found = find(&txn.open_table(SNAPSHOTS)?, key)?;
            found.ok_or_else(|| SnapshotError::NotFound(key.to_owned()))
        })
    }

    /// Returns all snapshots, sorted by key.
    pub(crate) fn list(&self) -> Result<Vec<(String, Record)>> {
        self.starting_with("")
    }

    /// Returns the snapshots that `is_wanted` selects, sorted by key. No other record is read.
    pub(crate) fn select(&self, is_wanted: impl Fn(&Summary) -> bool) -> Result<Vec<(String, Record)>> {
        let mut keys = self.summarize(|summary| is_wanted(summary).then(|| summary.key.clone()))?;
        keys.sort_unstable();
        self.db.read(|txn| {
            let table = txn.open_table(SNAPSHOTS)?;
            let mut found = Vec::new();
            for key in keys {
                // It may have been removed meanwhile.
                if let Some(record) = find(&table, &key)? {
                    found.push((key, record));
                }
            }
            Ok(found)
        })
    }

    /// Returns what `pick` takes from the summary of each snapshot.
    pub(crate) fn summarize<T>(&self, pick: impl Fn(&Summary) -> Option<T>) -> Result<Vec<T>> {
        self.db
            .catalog(|catalog| catalog.snapshots.values().filter_map(pick).collect())
    }

    /// Returns the IDs of all snapshots, and the next one. A lower ID that is not among them is never used again.
    pub(crate) fn ids(&self) -> Result<(HashSet<u64>, u64)> {
        self.db.read(|txn| {
            let names = txn.open_table(NAMES)?;
            let ids = names.iter()?.map(|row| Ok(row?.0.value())).collect::<Result<_>>()?;
            let next = txn.open_table(COUNTERS)?.get("next")?.map_or(1, |value| value.value());
            Ok((ids, next))
        })
    }

    /// Runs `work` if no snapshot has this ID, and lets none take it meanwhile.
    pub(crate) fn unless_recorded<T>(&self, id: u64, work: impl FnOnce() -> T) -> Result<Option<T>> {
        self.db
            .write_reserved(|txn| Ok(txn.open_table(NAMES)?.get(id)?.is_none().then(work)))
    }

    /// Returns the snapshots whose keys begin with `prefix`, sorted by key.
    pub(crate) fn starting_with(&self, prefix: &str) -> Result<Vec<(String, Record)>> {
        self.db.read(|txn| {
            let table = txn.open_table(SNAPSHOTS)?;
            let mut all = Vec::new();
            for row in table.range(prefix..)? {
                let (key, value) = row?;
                if !key.value().starts_with(prefix) {
                    break;
                }
                all.push((key.value().to_owned(), decode(key.value(), value.value())?));
            }
            Ok(all)
        })
    }

    /// Returns `parent` and its ancestors with their records, the topmost first.
    ///
    /// # Errors
    /// `NotFound` for a missing parent, `InvalidArgument` for one that is not committed.
    pub(crate) fn ancestors(&self, parent: &str) -> Result<Vec<Record>> {
        self.db.read(|txn| {
            let table = txn.open_table(SNAPSHOTS)?;
            let mut chain = Vec::new();
            let mut name = parent.to_owned();
            while !name.is_empty() {
                let record = committed(&table, &name)?;
                name = record.parent.clone();
                chain.push(record);
            }
            Ok(chain)
        })
    }

    /// Returns, for each bootstrap snapshot, the keys of the active snapshots and views on it, also of those on local
    /// layers above it.
    pub(crate) fn containers(&self, images: &[u64]) -> Result<Vec<Vec<String>>> {
        self.db.read(|txn| {
            let snapshots = txn.open_table(SNAPSHOTS)?;
            let names = txn.open_table(NAMES)?;
            let children = txn.open_table(CHILDREN)?;
            let of_image = |image: &u64| {
                let mut keys = Vec::new();
                let mut parents = vec![*image];
                while let Some(parent) = parents.pop() {
                    for row in children.range((parent, 0)..=(parent, u64::MAX))? {
                        let Some(key) = names.get(row?.0.value().1)? else {
                            continue;
                        };
                        let Some(record) = find(&snapshots, key.value())? else {
                            continue;
                        };
                        if record.kind != Kind::Committed {
                            keys.push(key.value().to_owned());
                        } else if !labels::content(&record.labels).is_image() {
                            parents.push(record.id);
                        }
                    }
                }
                Ok(keys)
            };
            images.iter().map(of_image).collect()
        })
    }

    /// Returns the snapshots that lie directly on `parent`.
    pub(crate) fn children(&self, parent: u64) -> Result<Vec<Record>> {
        let ids = self.db.read(|txn| {
            let children = txn.open_table(CHILDREN)?;
            let rows = children.range((parent, 0)..=(parent, u64::MAX))?;
            rows.map(|row| Ok(row?.0.value().1)).collect::<Result<Vec<u64>>>()
        })?;
        ids.into_iter().filter_map(|id| self.by_id(id).transpose()).collect()
    }

    /// Records an image as intended or live.
    ///
    /// # Errors
    /// `NotFound` if its bootstrap snapshot was removed.
    pub(crate) fn set_instance(&self, instance: &Instance) -> Result<()> {
        self.db.write(|txn| {
            if txn.open_table(NAMES)?.get(instance.id)?.is_none() {
                return Err(SnapshotError::NotFound(instance.id.to_string()));
            }
            let bytes = encode("an instance", instance)?;
            txn.open_table(INSTANCES)?.insert(instance.id, bytes.as_slice())?;
            txn.changes(instance.id);
            Ok(())
        })?;
        // A deletion that has found one of its blobs unused must end before nydusd opens the files.
        drop(lock(&self.deleting));
        Ok(())
    }

    /// Removes an image's record, and marks its blobs as candidates for deletion.
    pub(crate) fn forget_instance(&self, id: u64) -> Result<()> {
        self.db.write_reserved(|txn| {
            txn.changes(id);
            let mut instances = txn.open_table(INSTANCES)?;
            let gone: Option<Instance> = instances
                .remove(id)?
                .map(|value| decode("an instance", value.value()))
                .transpose()?;
            let mut garbage = txn.open_table(GARBAGE)?;
            for blob in gone.and_then(|instance| instance.blobs).into_iter().flatten() {
                garbage.insert(blob.as_str(), ())?;
            }
            Ok(())
        })
    }

    /// Returns the record with this ID.
    pub(crate) fn by_id(&self, id: u64) -> Result<Option<Record>> {
        self.db.read(|txn| {
            let Some(name) = txn.open_table(NAMES)?.get(id)?.map(|name| name.value().to_owned()) else {
                return Ok(None);
            };
            find(&txn.open_table(SNAPSHOTS)?, &name)
        })
    }

    /// Returns the image of a bootstrap snapshot.
    pub(crate) fn instance(&self, id: u64) -> Result<Option<Instance>> {
        self.db.read(|txn| {
            let table = txn.open_table(INSTANCES)?;
            table
                .get(id)?
                .map(|value| decode("an instance", value.value()))
                .transpose()
        })
    }

    /// Returns all images.
    pub(crate) fn instances(&self) -> Result<Vec<Instance>> {
        self.db.read(|txn| {
            let table = txn.open_table(INSTANCES)?;
            table.iter()?.map(|row| decode("an instance", row?.1.value())).collect()
        })
    }

    /// Makes the removals durable that have waited for space, if there is some now.
    pub(crate) fn flush(&self) -> Result<()> {
        self.db.flush()
    }
}

fn committed_parent(txn: &WriteTransaction, parent: &str) -> Result<Option<u64>> {
    if parent.is_empty() {
        return Ok(None);
    }
    Ok(Some(committed(&txn.open_table(SNAPSHOTS)?, parent)?.id))
}

fn committed(snapshots: &impl ReadableTable<&'static str, &'static [u8]>, parent: &str) -> Result<Record> {
    let record = find(snapshots, parent)?.ok_or_else(|| SnapshotError::NotFound(parent.to_owned()))?;
    if record.kind != Kind::Committed {
        return Err(SnapshotError::InvalidArgument(format!(
            "parent {parent:?} is not a committed snapshot"
        )));
    }
    Ok(record)
}

fn exists(txn: &WriteTransaction, key: &str) -> Result<bool> {
    Ok(txn.open_table(SNAPSHOTS)?.get(key)?.is_some())
}

fn get(txn: &WriteTransaction, key: &str) -> Result<Option<Record>> {
    find(&txn.open_table(SNAPSHOTS)?, key)
}

fn require(txn: &WriteTransaction, key: &str) -> Result<Record> {
    get(txn, key)?.ok_or_else(|| SnapshotError::NotFound(key.to_owned()))
}

fn find(snapshots: &impl ReadableTable<&'static str, &'static [u8]>, key: &str) -> Result<Option<Record>> {
    snapshots.get(key)?.map(|value| decode(key, value.value())).transpose()
}

fn put(txn: &Transaction<'_>, key: &str, record: &Record) -> Result<()> {
    txn.changes(record.id);
    let bytes = encode(key, record)?;
    txn.open_table(SNAPSHOTS)?.insert(key, bytes.as_slice())?;
    txn.open_table(NAMES)?.insert(record.id, key)?;
    Ok(())
}

fn delete(txn: &Transaction<'_>, key: &str, record: &Record) -> Result<()> {
    txn.changes(record.id);
    txn.open_table(SNAPSHOTS)?.remove(key)?;
    txn.open_table(NAMES)?.remove(record.id)?;
    sources::forget(txn, record.id)?;
    if !record.parent.is_empty()
        && let Some(parent) = get(txn, &record.parent)?
    {
        txn.open_table(CHILDREN)?.remove((parent.id, record.id))?;
    }
    Ok(())
}

fn link(txn: &WriteTransaction, parent: Option<u64>, child: u64) -> Result<()> {
    if let Some(parent) = parent {
        txn.open_table(CHILDREN)?.insert((parent, child), ())?;
    }
    Ok(())
}

fn next_id(txn: &WriteTransaction) -> Result<u64> {
    let mut counters = txn.open_table(COUNTERS)?;
    let id = counters.get("next")?.map_or(1, |value| value.value());
    counters.insert("next", id + 1)?;
    Ok(id)
}

fn encode<T: Serialize>(what: &str, value: &T) -> Result<Vec<u8>> {
    serde_json::to_vec(value).map_err(|source| SnapshotError::BadRecord {
        what: what.to_owned(),
        source,
    })
}

fn decode<'a, T: Deserialize<'a>>(what: &str, bytes: &'a [u8]) -> Result<T> {
    serde_json::from_slice(bytes).map_err(|source| SnapshotError::BadRecord {
        what: what.to_owned(),
        source,
    })
}

fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX - 1)
}

#[cfg(test)]
mod tests;
