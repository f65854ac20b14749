//! What this node knows and keeps of each collection. It decides which blobs the store retains.
//!
//! ```text
//!     collections/<hash of the URL>      a [`Record`] as JSON
//! ```
//!
//! A file is replaced whole, and synced if it keeps something.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, SystemTime};

use nydus_backend_core::cache::accounting::{Retained, alias_key};
use nydus_backend_core::cache::document::seconds_since_1970;
use nydus_backend_core::cache::store::{Inspector, Store};
use nydus_backend_core::tasks::Tasks;
use nydus_control::socket::collections::Item;
use nydus_host::input::if_exists;
use nydus_host::sync::lock;
use nydus_host::{input, private};
use nydus_rafs::Digest;
use serde::{Deserialize, Serialize};

use super::Error;
use super::address::Address;
use super::listing::Listing;
use super::put::PutId;
use super::removals::Removals;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    pub(crate) url: String,
    /// With their sizes.
    pub(crate) blobs: BTreeMap<String, u64>,
    /// Times are seconds since 1970.
    pub(crate) listed: u64,
    /// The end of a put.
    pub(crate) expires: Option<u64>,
    /// The end of a pin; `u64::MAX` for none.
    pub(crate) pinned_until: Option<u64>,
    /// The URLs by which it was pinned.
    pub(crate) aliases: BTreeSet<String>,
    /// The keys of the documents that its pin needs during an outage.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) documents: BTreeSet<String>,
    pub(crate) replica: Option<Replica>,
    /// A pod has put it on this node.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_handoff: bool,
    pub(crate) claims: BTreeSet<PeerSums>,
}

/// This node holds a put for the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Replica {
    pub(crate) wanted: u8,
    /// All nodes that do.
    pub(crate) holders: BTreeSet<[u8; 32]>,
}

/// An image was made from a peer's sums.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PeerSums {
    pub(crate) signer: [u8; 32],
    pub(crate) layer: String,
    /// Otherwise the proof is pending.
    pub(crate) is_refuted: bool,
}

impl Record {
    pub(crate) fn keeps(&self) -> bool {
        self.pinned_until.is_some() || self.replica.is_some()
    }

    /// Returns the put that it is, or is a part of.
    pub(crate) fn put(&self) -> Option<PutId> {
        self.url.strip_prefix("put://")?.split('/').next()?.parse().ok()
    }

    pub(crate) fn awaits_proof(&self) -> bool {
        self.claims.iter().any(|claim| !claim.is_refuted)
    }

    pub(crate) fn refuted(&self) -> impl Iterator<Item = String> {
        self.claims
            .iter()
            .filter(|claim| claim.is_refuted)
            .map(|claim| claim.layer.clone())
    }

    pub(crate) fn digests(&self) -> impl Iterator<Item = (Digest, u64)> {
        self.blobs
            .iter()
            .filter_map(|(digest, size)| Some((digest.parse().ok()?, *size)))
    }

    pub(crate) fn describe(&self) -> Item {
        Item {
            url: self.url.clone(),
            aliases: self.aliases.clone(),
            size: self.blobs.values().sum(),
            blobs: self.blobs.keys().cloned().collect(),
            pinned: self.pinned_until.is_some(),
            replica: self.replica.is_some(),
            expires: self.pinned_until.max(self.expires).filter(|end| *end < u64::MAX),
            refuted: self.refuted().collect(),
        }
    }
}

/// Retains blobs that are on their way, until it is dropped.
pub(crate) type Reservation = Arc<Retained>;

#[derive(Debug)]
pub(crate) struct Ledger {
    store: Arc<Store>,
    tasks: Tasks,
    dir: PathBuf,
    pub(crate) removals: Removals,
    records: Mutex<BTreeMap<String, Arc<Record>>>,
    /// Locked throughout each change.
    reservations: Mutex<Vec<Weak<Retained>>>,
}

impl Ledger {
    /// Reads the records of all collections, and protects their pinned and uploaded blobs from eviction. Blocks.
    pub(crate) fn load(store: Arc<Store>, tasks: Tasks) -> Arc<Self> {
        let dir = store.dir().with_file_name("collections");
        let mut records = BTreeMap::new();

        // The file `new` is left over from an interrupted write.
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
                    tracing::warn!(
                        path = %path.display(),
                        %error,
                        "unreadable record; if it was that of a pin or an upload, repeat that, and delete the file"
                    );
                }
            }
        }

        let removals = Removals::load(dir.with_file_name("removed"));
        let ledger = Self {
            store,
            tasks,
            dir,
            removals,
            records: Mutex::new(records),
            reservations: Mutex::default(),
        };
        ledger.store.retain(ledger.retained(&mut Vec::new()));
        Arc::new(ledger)
    }

    pub(crate) fn get(&self, url: &str) -> Option<Arc<Record>> {
        lock(&self.records).get(url).cloned()
    }

    pub(crate) fn records(&self) -> Vec<Arc<Record>> {
        lock(&self.records).values().cloned().collect()
    }

    fn retained(&self, reservations: &mut Vec<Weak<Retained>>) -> Retained {
        let mut all: Retained = self
            .records()
            .iter()
            .filter(|record| record.keeps())
            .flat_map(|record| record.digests())
            .collect();
        for record in self.records().iter().filter(|record| record.keeps()) {
            all.extend(
                record
                    .documents
                    .iter()
                    .filter_map(|key| Some((key.parse::<Digest>().ok()?, 0))),
            );
            all.extend(record.aliases.iter().map(|url| (alias_key(url), 0)));
        }
        reservations.retain(|reservation| reservation.upgrade().map(|blobs| all.extend(&*blobs)).is_some());
        all
    }

    /// Blocks.
    fn reserve_now(&self, blobs: Retained) -> Result<Reservation, Error> {
        self.release_reservations();
        let mut reservations = lock(&self.reservations);
        let mut all = self.retained(&mut reservations);
        all.extend(&blobs);
        if let Some(reason) = self.store.space().refuses_to_retain(&all) {
            return Err(Error::NoRoom(reason));
        }
        self.store.retain(all);
        let reservation = Arc::new(blobs);
        reservations.push(Arc::downgrade(&reservation));
        Ok(reservation)
    }

    /// Ends the retention of the reservations that were dropped. Blocks.
    pub(crate) fn release_reservations(&self) {
        let mut reservations = lock(&self.reservations);
        if reservations.iter().any(|reservation| reservation.strong_count() == 0) {
            self.store.retain(self.retained(&mut reservations));
        }
    }

    /// Creates, changes or deletes the record of a URL, on disk and in memory. `change` sees none for no record.
    /// Blocks.
    fn change_now(&self, url: &str, change: impl FnOnce(&mut Option<Record>)) -> io::Result<()> {
        // This lock serializes all changes.
        let mut reservations = lock(&self.reservations);
        let before = self.get(url);
        let mut record = before.as_deref().cloned();
        change(&mut record);

        // A repair or a pin that finishes after an upload was removed must not bring its record back.
        record.take_if(|record| record.put().is_some_and(|id| self.removals.contains(&id)));
        if record.as_ref() == before.as_deref() {
            return Ok(());
        }

        // Only a pin or a replica keeps blobs from eviction, so only its record is worth a sync.
        let kept = before.is_some_and(|it| it.keeps());
        let keeps = record.as_ref().is_some_and(Record::keeps);
        let written = self.write(url, record.as_ref(), kept || keeps);

        // A release takes effect even if the write has failed, because a pin must end on a full disk too.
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

    /// Replaces the file of a URL's record atomically, or deletes it. With `syncs` the change survives a power loss.
    fn write(&self, url: &str, record: Option<&Record>, syncs: bool) -> io::Result<()> {
        let path = self.dir.join(blake3::hash(url.as_bytes()).to_string());
        let new = self.dir.join("new");

        // Without the lock, the data directory may belong to another mirror.
        if !self.store.owns_data_dir() {
            return Err(io::Error::other("the directory is not in use"));
        }
        private::own_dir(&self.dir)?;

        match record {
            None => if_exists(std::fs::remove_file(path)).map(drop)?,
            Some(record) => {
                let mut file = private::options().write(true).create(true).truncate(true).open(&new)?;
                file.write_all(&serde_json::to_vec(record)?)?;
                if syncs {
                    file.sync_all()?;
                }
                std::fs::rename(new, path)?;
            }
        }

        if syncs {
            std::fs::File::open(&self.dir)?.sync_all()
        } else {
            Ok(())
        }
    }

    pub(crate) async fn change(
        self: &Arc<Self>,
        url: String,
        change: impl FnOnce(&mut Option<Record>) + Send + 'static,
    ) -> Result<(), Error> {
        let ledger = self.clone();
        Ok(self.tasks.blocking(move || ledger.change_now(&url, change)).await?)
    }

    /// Changes a record, if it exists.
    pub(crate) async fn modify(
        self: &Arc<Self>,
        url: &str,
        modify: impl FnOnce(&mut Record) + Send + 'static,
    ) -> Result<(), Error> {
        self.change(url.to_owned(), |record| record.as_mut().map_or((), modify))
            .await
    }

    /// Changes the record of a listing, which is made if need be.
    pub(crate) async fn update(
        self: &Arc<Self>,
        listing: &Listing,
        change: impl FnOnce(&mut Record) + Send + 'static,
    ) -> Result<(), Error> {
        let blobs = listing
            .distinct()
            .map(|file| (file.object.0.to_string(), file.size))
            .collect();
        let expires = if let Address::Put { id, .. } = &listing.address {
            Some(id.expires.into())
        } else {
            None
        };
        let url = listing.url();
        self.change(url.clone(), move |record| {
            let mut updated = Record {
                url,
                blobs,
                expires,
                listed: seconds_since_1970(),
                ..record.take().unwrap_or_default()
            };
            change(&mut updated);
            *record = Some(updated);
        })
        .await
    }

    /// Records the name of blobs that no document of a source describes.
    pub(crate) async fn note_listing(self: &Arc<Self>, listing: &Listing) {
        if matches!(listing.address, Address::Artifact { .. } | Address::Put { .. })
            && self.get(&listing.url()).is_none()
            && let Err(error) = self.update(listing, |_| {}).await
        {
            tracing::debug!(url = listing.url(), %error, "the cache will list these blobs without a name");
        }
    }

    pub(crate) async fn reserve(self: &Arc<Self>, blobs: Retained) -> Result<Reservation, Error> {
        let ledger = self.clone();
        self.tasks.blocking(move || ledger.reserve_now(blobs)).await
    }

    /// Evicts those of the blobs that are not retained or being read. Returns the freed bytes.
    pub(crate) async fn delete(self: &Arc<Self>, blobs: Vec<Digest>) -> u64 {
        let store = self.store.clone();
        let ledger = self.clone();
        let delete = move || {
            ledger.release_reservations();
            Inspector::of(&store).prune(Some(&blobs.into_iter().collect()), 0).freed
        };
        self.tasks.blocking(delete).await
    }

    pub(crate) fn item(&self, url: &str) -> Result<Item, Error> {
        self.get(url)
            .map(|record| record.describe())
            .ok_or_else(|| Error::Missing(format!("{url} has expired or was removed")))
    }

    /// Fails for a put that was removed, or has expired.
    pub(crate) fn require_alive(&self, id: &PutId) -> Result<(), Error> {
        if self.removals.contains(id) {
            return Err(Error::Missing(
                "it was removed with `nydusctl cache rm`; put it again".into(),
            ));
        }
        let url = id.address().to_string();
        let is_pinned = || {
            self.records()
                .iter()
                .any(|record| record.url.starts_with(&url) && record.pinned_until.is_some())
        };
        if u64::from(id.expires) > seconds_since_1970() || is_pinned() {
            return Ok(());
        }
        let end = humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + Duration::from_secs(id.expires.into()));
        Err(Error::Missing(format!("it expired at {end}; put it again")))
    }
}
