//! The life cycle of collections: what is listed, pinned, released, and what ends by itself.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use nydus_rafs::Digest;
use nydus_registry::control::collections::{Item, Released};
use nydus_scheduler::Object;
use nydus_scheduler::grid::Check;

use super::address::Address;
use super::ledger::{Record, Reservation};
use super::listing::Listing;
use super::{Caller, Collections, Error, Progress};
use crate::cache::document::{LOCATOR, seconds_since_1970};
use crate::origin::Origin;

/// Of the checks for what has expired, for pending proofs and lost replicas, and for missing and stray blobs.
const INTERVALS: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(5), Duration::from_secs(60)];
/// Seconds for which a record outlasts its cached blobs: without claims, and with them.
const LINGER: (u64, u64) = (3600, 30 * 86_400);

impl Collections {
    pub(super) async fn change(
        &self,
        url: String,
        change: impl FnOnce(&mut Option<Record>) + Send + 'static,
    ) -> Result<(), Error> {
        let ledger = self.ledger.clone();
        Ok(self.tasks.blocking(move || ledger.change(&url, change)).await?)
    }

    /// Changes the record of a listing, which is made if need be.
    pub(super) async fn update(
        &self,
        listing: &Listing,
        change: impl FnOnce(&mut Record) + Send + 'static,
    ) -> Result<(), Error> {
        let blobs = listing.distinct().map(|file| (file.object.0.to_string(), file.size)).collect();
        let expires = if let Address::Put { id, .. } = &listing.address { Some(id.expires.into()) } else { None };
        let url = listing.url();
        self.change(url.clone(), move |record| {
            let mut updated =
                Record { url, blobs, expires, listed: seconds_since_1970(), ..record.take().unwrap_or_default() };
            change(&mut updated);
            *record = Some(updated);
        })
        .await
    }

    /// Records the name of blobs that no document of a source describes.
    pub(super) async fn note_listing(&self, listing: &Listing) {
        if matches!(listing.address, Address::Artifact { .. } | Address::Put { .. })
            && self.ledger.get(&listing.url()).is_none()
            && let Err(error) = self.update(listing, |_| {}).await
        {
            tracing::debug!(url = listing.url(), %error, "the cache will list these blobs without a name");
        }
    }

    /// Gives the blobs of each record the names that its origin's scope demands, so that a pin keeps what callers read.
    pub(super) async fn scope_records(&self) {
        for record in self.ledger.records() {
            let origin = match self.parse(&record.url, &mut Caller::node()) {
                Ok((Address::Artifact { registry, repository, .. }, _)) => {
                    Origin::Registry { registry: &registry, repo: &repository }.to_string()
                }
                Ok((Address::File { source, locator, .. }, _)) => {
                    Origin::Source { name: &source, locator: &locator }.to_string()
                }
                // Its origin has no scope, or has left the configuration.
                _ => continue,
            };
            let name = |digest| self.scopes.object(&origin, Object(digest)).0.to_string();
            let blobs = record.digests().map(|(digest, size)| (name(digest), size)).collect();
            let scoped = Record { blobs, ..Record::clone(&record) };
            if let Err(error) = self.change(record.url.clone(), |record| *record = Some(scoped)).await {
                tracing::warn!(url = record.url, %error, "could not update a record; if it is that of a pin, repeat the pin");
            }
        }
    }

    pub(super) async fn reserve(&self, listing: &Listing) -> Result<Reservation, Error> {
        let (ledger, blobs) = (self.ledger.clone(), listing.blobs());
        self.tasks.blocking(move || ledger.reserve(blobs)).await
    }

    /// Evicts those of the blobs that are not retained or being read. Returns the freed bytes.
    pub(super) async fn delete(&self, blobs: Vec<Digest>) -> u64 {
        let (store, ledger) = (self.store.clone(), self.ledger.clone());
        let delete = move || {
            ledger.release_reservations();
            store.prune(Some(&blobs.into_iter().collect()), 0).freed
        };
        self.tasks.blocking(delete).await
    }

    /// Returns the cached and the kept items, and the blobs of each source. Blocks.
    pub(crate) fn items(&self) -> (Vec<Item>, BTreeMap<String, BTreeSet<String>>) {
        let (store, mut by_source) = (&self.store, BTreeMap::<String, BTreeSet<String>>::new());
        let is_listed = |record: &&Arc<Record>| {
            record.keeps() || !record.claims.is_empty() || record.digests().any(|(blob, _)| store.has(&blob))
        };
        let records = self.ledger.records();
        let mut items: BTreeMap<String, Item> =
            records.iter().filter(is_listed).map(|record| (record.url.clone(), describe(record))).collect();
        let recorded: BTreeSet<String> =
            items.values().filter(|item| !item.url.starts_with("oci:")).flat_map(|item| item.blobs.clone()).collect();
        for document in self.documents.disk().files() {
            let Some(blob) = self
                .scopes
                .object_of(&document)
                .filter(|object| store.has(&object.0))
                .map(|object| object.0.to_string())
            else {
                continue;
            };
            by_source.entry(document.head.source.clone()).or_default().insert(blob.clone());
            let Some(mut address) =
                document.header(LOCATOR).and_then(|locator| self.of_locator(&document.head.source, locator))
            else {
                continue;
            };
            if let Address::Hub { path, .. } = &mut address {
                path.clear();
            }
            let url = address.to_string();
            if !recorded.contains(&blob) || items.contains_key(&url) {
                let item = items.entry(url.clone()).or_insert_with(|| Item { url, ..Item::default() });
                item.size += if item.blobs.insert(blob) { document.head.size.unwrap_or(0) } else { 0 };
            }
        }
        (items.into_values().collect(), by_source)
    }

    pub(super) fn item(&self, url: &str) -> Result<Item, Error> {
        self.ledger
            .get(url)
            .map(|record| describe(&record))
            .ok_or_else(|| Error::Missing(format!("{url} has expired or was removed")))
    }

    /// Fetches a listing, which was found at `url`, and keeps it until `expires`.
    pub(crate) async fn pin(
        &self,
        url: &str,
        listing: &Listing,
        expires: Option<u64>,
        caller: &Caller,
        progress: &Progress,
    ) -> Result<Item, Error> {
        if expires.is_some_and(|expires| expires <= seconds_since_1970()) {
            return Err(Error::Invalid("the end of the pin is in the past; give another --ttl".into()));
        }
        let alias = self.parse(url, &mut caller.clone())?.0.to_string();
        let pinned = async {
            let _reservation = self.reserve(listing).await?;
            self.fetch(listing, caller, progress).await?;
            self.update(listing, move |record| {
                record.pinned_until = Some(expires.unwrap_or(u64::MAX));
                record.aliases.extend((alias != record.url).then_some(alias));
            })
            .await
        };
        pinned.await.map_err(|error| error.about(&listing.address))?;
        self.item(&listing.url())
    }

    /// Ends the pins that a URL names. With `removes` their blobs go too, and a put goes from all nodes.
    pub(crate) async fn release(self: &Arc<Self>, url: &str, removes: bool) -> Result<Released, Error> {
        // Its source may be gone from the configuration.
        let address = self.parse(url, &mut Caller::node()).map(|(address, _)| address).ok();
        let url = address.as_ref().map_or_else(|| url.to_owned(), Address::to_string);
        if let Some(Address::Put { id, path }) = address.clone().filter(|_| removes)
            && path.is_empty()
        {
            return Ok(Released { freed: self.drop_everywhere(id).await?, urls: vec![url] });
        }
        let own = self.clone();
        let (mut items, _) = self.tasks.blocking(move || own.items()).await;
        // The cache knows commits and digests, so a URL without a revision names them all.
        let any_revision = address.filter(|address| removes && address.is_default()).map(|address| address.at(""));
        let is_revision =
            |url: &str| self.parse(url, &mut Caller::node()).is_ok_and(|(it, _)| Some(it.at("")) == any_revision);
        items.retain(|item| {
            (item.url == url || item.aliases.contains(&url) || is_revision(&item.url)) && (item.pinned || removes)
        });
        if items.is_empty() {
            let state = if removes { "cached" } else { "pinned" };
            return Err(Error::Missing(format!("{url} is not {state} on this node; see `nydusctl cache ls`")));
        }
        for item in &items {
            self.change(item.url.clone(), |record| record.iter_mut().for_each(unpin)).await?;
        }
        let blobs = items
            .iter()
            .filter(|_| removes)
            .flat_map(|item| &item.blobs)
            .filter_map(|blob| blob.parse().ok())
            .collect();
        Ok(Released { freed: self.delete(blobs).await, urls: items.into_iter().map(|item| item.url).collect() })
    }

    /// Never returns.
    pub(crate) async fn tend(self: Arc<Self>) {
        tokio::join!(self.repeat(0), self.repeat(1), self.repeat(2));
    }

    async fn repeat(self: &Arc<Self>, duty: usize) {
        let mut failing = HashSet::new();
        loop {
            tokio::time::sleep(INTERVALS[duty]).await;
            for record in self.ledger.records() {
                let done = match duty {
                    0 => self.expire(&record).await,
                    1 if record.awaits_proof() => Box::pin(self.follow_claim(&record.url)).await,
                    1 => Box::pin(self.repair(&record)).await,
                    _ => Box::pin(self.refill(&record)).await,
                };
                match done {
                    Ok(()) => drop(failing.remove(&record.url)),
                    Err(error) if failing.insert(record.url.clone()) => {
                        tracing::warn!(url = record.url, %error, "could not look after pinned, put or unproved data; retrying");
                    }
                    Err(_) => {}
                }
            }
            match duty {
                0 => {
                    self.end_idle_uploads();
                    let ledger = self.ledger.clone();
                    self.tasks.blocking(move || ledger.release_reservations()).await;
                }
                2 => self.sweep().await,
                _ => {}
            }
        }
    }

    async fn expire(&self, record: &Record) -> Result<(), Error> {
        let now = seconds_since_1970();
        let is_over = move |end: Option<u64>| end.is_some_and(|end| end <= now);
        if !(is_over(record.pinned_until)
            || (is_over(record.expires) && (record.replica.is_some() || record.pinned_until.is_none())))
        {
            return Ok(());
        }
        let changed = self.change(record.url.clone(), move |record| {
            record.iter_mut().filter(|record| is_over(record.pinned_until)).for_each(unpin);
            record.iter_mut().filter(|record| is_over(record.expires)).for_each(|record| record.replica = None);
            record.take_if(|record| is_over(record.expires) && !record.keeps());
        });
        let changed = changed.await;
        if is_over(record.expires) {
            let freed = self.delete(record.digests().map(|(digest, _)| digest).collect()).await;
            tracing::info!(url = record.url, freed, "a put has expired");
        }
        changed
    }

    /// Fetches again what a kept collection has lost, and forgets one that has left the cache.
    async fn refill(self: &Arc<Self>, record: &Record) -> Result<(), Error> {
        let store = &self.store;
        if !record.keeps() {
            let linger = if record.claims.is_empty() { LINGER.0 } else { LINGER.1 };
            if record.listed + linger < seconds_since_1970() && !record.digests().any(|(blob, _)| store.has(&blob)) {
                self.change(record.url.clone(), |record| drop(record.take_if(|record| !record.keeps()))).await?;
            }
        } else if !record
            .digests()
            .all(|(blob, size)| store.is_asleep(&blob) || store.held(&blob).is_some_and(|pin| pin.stored() == size))
        {
            let listing = self.resolve(&record.url, &mut Caller::node()).await?;
            if listing.blobs() != record.digests().collect() {
                return Err(Error::Changed(record.url.clone()));
            }
            self.fetch(&listing, &Caller::node(), &Progress::default()).await?;
        }
        Ok(())
    }

    /// Deletes put blobs that have no name here: those of broken uploads, and those that this node has only passed on.
    async fn sweep(&self) {
        let named: HashSet<Digest> =
            self.ledger.records().iter().flat_map(|record| record.digests()).map(|(blob, _)| blob).collect();
        let (store, idle_since) = (self.store.clone(), seconds_since_1970().saturating_sub(INTERVALS[2].as_secs()));
        let mut blobs = self.tasks.blocking(move || store.list()).await;
        blobs.retain(|(digest, blob, _)| {
            Object(*digest).check() == Check::Put && !named.contains(digest) && blob.last_read <= Some(idle_since)
        });
        if !blobs.is_empty() {
            self.delete(blobs.into_iter().map(|(digest, ..)| digest).collect()).await;
        }
    }
}

fn unpin(record: &mut Record) {
    (record.pinned_until, record.aliases) = Default::default();
}

fn describe(record: &Record) -> Item {
    Item {
        url: record.url.clone(),
        aliases: record.aliases.clone(),
        size: record.blobs.values().sum(),
        blobs: record.blobs.keys().cloned().collect(),
        pinned: record.pinned_until.is_some(),
        replica: record.replica.is_some(),
        expires: record.pinned_until.max(record.expires).filter(|end| *end < u64::MAX),
        refuted: record.refuted().collect(),
    }
}
