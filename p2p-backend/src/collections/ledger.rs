//! What this node knows and keeps of each collection. It decides which blobs the store retains.
//!
//! ```text
//!     collections/<hash of the URL>      a [`Record`] as JSON
//! ```
//!
//! A file is replaced whole, and synced if it keeps something.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};

use nydus_registry::{input, private};
use serde::{Deserialize, Serialize};

use super::Error;
use crate::cache::lock;
use crate::cache::store::{Retained, Store};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    pub(super) url: String,
    /// With their sizes.
    pub(super) blobs: BTreeMap<String, u64>,
    /// Times are seconds since 1970.
    pub(super) listed: u64,
    /// The end of a put.
    pub(super) expires: Option<u64>,
    /// The end of a pin; `u64::MAX` for none.
    pub(super) pinned_until: Option<u64>,
    /// The URLs by which it was pinned.
    pub(super) aliases: BTreeSet<String>,
    pub(super) replica: Option<Replica>,
    pub(super) claims: BTreeSet<Claim>,
}

/// This node holds a put for the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Replica {
    pub(super) wanted: u8,
    /// All nodes that do.
    pub(super) holders: BTreeSet<[u8; 32]>,
}

/// An image was made from a peer's sums.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Claim {
    pub(super) signer: [u8; 32],
    pub(super) layer: String,
    /// Otherwise the proof is pending.
    pub(super) is_refuted: bool,
}

impl Record {
    pub(super) fn keeps(&self) -> bool {
        self.pinned_until.is_some() || self.replica.is_some()
    }

    pub(super) fn awaits_proof(&self) -> bool {
        self.claims.iter().any(|claim| !claim.is_refuted)
    }

    pub(super) fn refuted(&self) -> impl Iterator<Item = String> {
        self.claims.iter().filter(|claim| claim.is_refuted).map(|claim| claim.layer.clone())
    }

    pub(super) fn digests(&self) -> impl Iterator<Item = (nydus_rafs::Digest, u64)> {
        self.blobs.iter().filter_map(|(digest, size)| Some((digest.parse().ok()?, *size)))
    }
}

/// Retains blobs that are on their way, until it is dropped.
pub(super) type Reservation = Arc<Retained>;

#[derive(Debug)]
pub(super) struct Ledger {
    store: Arc<Store>,
    dir: PathBuf,
    records: Mutex<BTreeMap<String, Arc<Record>>>,
    /// Locked throughout each change.
    reservations: Mutex<Vec<Weak<Retained>>>,
}

impl Ledger {
    /// Blocks.
    pub(super) fn load(store: Arc<Store>) -> Arc<Self> {
        let (dir, mut records) = (store.dir().with_file_name("collections"), BTreeMap::new());
        for path in std::fs::read_dir(&dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|found| found.path())
            .filter(|path| !path.ends_with("new"))
        {
            match input::read(&path, input::MAX_STATE).and_then(|bytes| Ok(serde_json::from_slice::<Record>(&bytes)?)) {
                Ok(record) => drop(records.insert(record.url.clone(), Arc::new(record))),
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "unreadable record; if it was that of a pin or a put, repeat that, and delete the file");
                }
            }
        }
        let ledger = Self { store, dir, records: Mutex::new(records), reservations: Mutex::default() };
        ledger.store.retain(ledger.retained(&mut Vec::new()));
        Arc::new(ledger)
    }

    pub(super) fn get(&self, url: &str) -> Option<Arc<Record>> {
        lock(&self.records).get(url).cloned()
    }

    pub(super) fn records(&self) -> Vec<Arc<Record>> {
        lock(&self.records).values().cloned().collect()
    }

    fn retained(&self, reservations: &mut Vec<Weak<Retained>>) -> Retained {
        let mut all: Retained =
            self.records().iter().filter(|record| record.keeps()).flat_map(|record| record.digests()).collect();
        reservations.retain(|reservation| reservation.upgrade().map(|blobs| all.extend(&*blobs)).is_some());
        all
    }

    /// Blocks.
    pub(super) fn reserve(&self, blobs: Retained) -> Result<Reservation, Error> {
        self.release_reservations();
        let mut reservations = lock(&self.reservations);
        let mut all = self.retained(&mut reservations);
        all.extend(&blobs);
        if let Some(reason) = self.store.refuses_to_retain(&all) {
            return Err(Error::NoRoom(reason));
        }
        self.store.retain(all);
        let reservation = Arc::new(blobs);
        reservations.push(Arc::downgrade(&reservation));
        Ok(reservation)
    }

    /// Ends the retention of the reservations that were dropped. Blocks.
    pub(super) fn release_reservations(&self) {
        let mut reservations = lock(&self.reservations);
        if reservations.iter().any(|reservation| reservation.strong_count() == 0) {
            self.store.retain(self.retained(&mut reservations));
        }
    }

    /// Changes the record of a URL, which is none if there is none. Blocks.
    pub(super) fn change(&self, url: &str, change: impl FnOnce(&mut Option<Record>)) -> io::Result<()> {
        let (mut reservations, before) = (lock(&self.reservations), self.get(url));
        let mut record = before.as_deref().cloned();
        change(&mut record);
        if record.as_ref() == before.as_deref() {
            return Ok(());
        }
        let (kept, keeps) = (before.is_some_and(|it| it.keeps()), record.as_ref().is_some_and(Record::keeps));
        let written = self.write(url, record.as_ref(), kept || keeps);
        // On a full disk a pin must still end.
        if written.is_ok() || (kept && !keeps) || record.is_none() {
            match record {
                Some(record) => lock(&self.records).insert(url.to_owned(), record.into()),
                None => lock(&self.records).remove(url),
            };
        }
        if kept || keeps {
            self.store.retain(self.retained(&mut reservations));
        }
        written
    }

    fn write(&self, url: &str, record: Option<&Record>, syncs: bool) -> io::Result<()> {
        let (path, new) = (self.dir.join(blake3::hash(url.as_bytes()).to_string()), self.dir.join("new"));
        if !self.store.is_locked() {
            return Err(io::Error::other("the directory is not in use"));
        }
        private::own_dir(&self.dir)?;
        match record {
            None => std::fs::remove_file(path)
                .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })?,
            Some(record) => {
                let mut file = private::options().write(true).create(true).truncate(true).open(&new)?;
                file.write_all(&serde_json::to_vec(record)?)?;
                if syncs {
                    file.sync_all()?;
                }
                std::fs::rename(new, path)?;
            }
        }
        if syncs { std::fs::File::open(&self.dir)?.sync_all() } else { Ok(()) }
    }
}
