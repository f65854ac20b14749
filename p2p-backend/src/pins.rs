//! The life cycle of collections: what is listed, pinned, released, and what ends by itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nydus_backend_core::cache::document::{LOCATOR, seconds_since_1970};
use nydus_backend_core::cache::store::Store;
use nydus_backend_core::documents::Documents;
use nydus_backend_core::origin::Origin;
use nydus_backend_core::scope::Scopes;
use nydus_backend_core::services::Services;
use nydus_backend_core::tasks::Tasks;
use nydus_control::socket::collections::{Item, Released, Removed};
use nydus_scheduler::Object;

use crate::collections::address::{Address, Addresses};
use crate::collections::ledger::{Ledger, Record};
use crate::collections::lister::Lister;
use crate::collections::listing::Listing;
use crate::collections::reading::Reader;
use crate::collections::{Caller, Collections, Error, Progress, choice};
use crate::puts::replicas::Replicas;

/// Seconds for which a record outlasts its cached blobs.
const LINGER: u64 = 3600;
/// The same for one with claims.
const LINGER_WITH_CLAIMS: u64 = 30 * 86_400;
/// Seconds after which the documents of a pinned model are renewed: they serve an outage only for a month.
const RENEWAL: u64 = 86_400;

/// Keeps collections in the cache, and releases them.
#[derive(Debug)]
pub(crate) struct Pins {
    store: Arc<Store>,
    documents: Arc<Documents>,
    scopes: Arc<Scopes>,
    tasks: Tasks,
    addresses: Arc<Addresses>,
    lister: Arc<Lister>,
    reader: Arc<Reader>,
    ledger: Arc<Ledger>,
    replicas: Arc<Replicas>,
}

impl Pins {
    pub(crate) fn new(services: &Services, collections: &Collections, replicas: &Arc<Replicas>) -> Arc<Self> {
        Arc::new(Self {
            store: services.store.clone(),
            documents: services.documents.clone(),
            scopes: services.scopes.clone(),
            tasks: services.tasks.clone(),
            addresses: collections.addresses.clone(),
            lister: collections.lister.clone(),
            reader: collections.reader.clone(),
            ledger: collections.ledger.clone(),
            replicas: replicas.clone(),
        })
    }

    /// Renames the blobs of each record to their current names in the cache, so that a pin keeps what callers read.
    ///
    /// A blob from an untrusted origin has a name that is scoped to that origin.
    pub(crate) async fn scope_records(&self) {
        for record in self.ledger.records() {
            // Its origin may have left the configuration.
            let Ok((address, _)) = self.addresses.parse(&record.url, &mut Caller::node()) else {
                continue;
            };
            let origin = match &address {
                Address::Artifact {
                    registry,
                    repository: repo,
                    ..
                } => Origin::Registry { registry, repo }.to_string(),
                Address::File { source, locator, .. } => Origin::Source { name: source, locator }.to_string(),
                // Its origin has no scope.
                _ => continue,
            };
            let name = |digest| self.scopes.object(&origin, Object(digest)).0.to_string();
            let blobs = record.digests().map(|(digest, size)| (name(digest), size)).collect();
            let scoped = Record {
                blobs,
                ..Record::clone(&record)
            };
            if let Err(error) = self
                .ledger
                .change(record.url.clone(), |record| *record = Some(scoped))
                .await
            {
                tracing::warn!(
                    url = record.url,
                    %error,
                    "could not update a record; if it is that of a pin, repeat the pin"
                );
            }
        }
    }

    /// Lists the cached, pinned and uploaded collections for the operator, and the blobs of each source. Blocks.
    pub(crate) fn items(&self) -> (Vec<Item>, BTreeMap<String, BTreeSet<String>>) {
        let store = &self.store;
        let mut by_source = BTreeMap::<String, BTreeSet<String>>::new();
        let is_listed = |record: &&Arc<Record>| {
            record.keeps() || !record.claims.is_empty() || record.digests().any(|(blob, _)| store.has(&blob))
        };
        let records = self.ledger.records();
        let mut items: BTreeMap<String, Item> = records
            .iter()
            .filter(is_listed)
            .map(|record| (record.url.clone(), record.describe()))
            .collect();
        let recorded: BTreeSet<String> = items
            .values()
            .filter(|item| !item.url.starts_with("oci:"))
            .flat_map(|item| item.blobs.clone())
            .collect();

        // Files that clients have downloaded directly have no record, and are found by their cached metadata.
        for document in self.documents.disk().files() {
            let Some(blob) = self
                .scopes
                .object_of(&document)
                .filter(|object| store.has(&object.0))
                .map(|object| object.0.to_string())
            else {
                continue;
            };
            by_source
                .entry(document.head.source.clone())
                .or_default()
                .insert(blob.clone());

            let Some(mut address) = document
                .header(LOCATOR)
                .and_then(|locator| self.addresses.of_locator(&document.head.source, locator))
            else {
                continue;
            };
            // All files of one revision of a model form one item.
            if let Address::Hub { path, .. } = &mut address {
                path.clear();
            }
            let url = address.to_string();
            // A blob that a record already shows gets no second item.
            if !recorded.contains(&blob) || items.contains_key(&url) {
                let item = items
                    .entry(url.clone())
                    .or_insert_with(|| Item { url, ..Item::default() });
                if item.blobs.insert(blob) {
                    item.size += document.head.size.unwrap_or(0);
                }
            }
        }
        (items.into_values().collect(), by_source)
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
            return Err(Error::Invalid(
                "the end of the pin is in the past; give another --ttl".into(),
            ));
        }

        // The record is named by a commit or a digest. The alias lets the user unpin by the URL that was typed.
        let named = self.addresses.parse(url, &mut caller.clone())?.0;
        let alias = named.to_string();
        let pinned = async {
            // The reservation protects the blobs from eviction until the record does.
            let _reservation = self.ledger.reserve(listing.blobs()).await?;
            self.reader.fetch(listing, caller, progress).await?;
            let mut documents = self.lister.prepare_for_outage(listing, caller).await?;
            documents.extend(self.lister.keep_manifests(&named, listing, caller).await?);
            self.ledger
                .update(listing, move |record| {
                    record.documents.extend(documents.iter().map(ToString::to_string));
                    record.pinned_until = Some(expires.unwrap_or(u64::MAX));
                    record.aliases.extend((alias != record.url).then_some(alias));
                })
                .await
        };
        pinned.await.map_err(|error| error.about(&listing.address))?;
        self.ledger.item(&listing.url())
    }

    /// Ends the pins that a URL names. With `removes` their blobs go too, and a put goes from all nodes.
    pub(crate) async fn release(self: &Arc<Self>, url: &str, removes: bool) -> Result<Removed, Error> {
        // Its source may be gone from the configuration.
        let address = self
            .addresses
            .parse(url, &mut Caller::node())
            .map(|(address, _)| address)
            .ok();
        let url = address.as_ref().map_or_else(|| url.to_owned(), Address::to_string);
        if let Some(Address::Put { id, path }) = address.clone().filter(|_| removes)
            && path.is_empty()
        {
            let (freed, unreached) = self.replicas.remove_everywhere(id).await?;
            return Ok(Removed {
                released: Released { freed, urls: vec![url] },
                unreached,
            });
        }

        let own = self.clone();
        let (mut items, _) = self.tasks.blocking(move || own.items()).await;
        // The cache knows commits and digests, so a URL without a revision names them all.
        let any_revision = address
            .filter(|address| removes && address.is_default())
            .map(|address| address.at(""));
        let is_revision = |url: &str| {
            self.addresses
                .parse(url, &mut Caller::node())
                .is_ok_and(|(it, _)| Some(it.at("")) == any_revision)
        };
        // A model's URL also names the pins that --include has made of some of its files.
        let is_named = |own: &String| {
            let whole = |(address, _): (Address, _)| address.at(choice::without_choice(address.revision())).to_string();
            *own == url
                || self
                    .addresses
                    .parse(own, &mut Caller::node())
                    .map(whole)
                    .is_ok_and(|whole| whole == url)
        };
        items.retain(|item| {
            (is_named(&item.url) || item.aliases.iter().any(is_named) || is_revision(&item.url))
                && (item.pinned || removes)
        });
        if items.is_empty() {
            let state = if removes { "cached" } else { "pinned" };
            return Err(Error::Missing(format!(
                "{url} is not {state} on this node; see `nydusctl cache ls`"
            )));
        }

        for item in &items {
            self.ledger.modify(&item.url, unpin).await?;
        }
        let blobs = items
            .iter()
            .filter(|_| removes)
            .flat_map(|item| &item.blobs)
            .filter_map(|blob| blob.parse().ok())
            .collect();
        let freed = self.ledger.delete(blobs).await;
        let urls = items.into_iter().map(|item| item.url).collect();
        Ok(Removed {
            released: Released { freed, urls },
            unreached: Vec::new(),
        })
    }

    /// Ends a record's pin and its upload if their times have passed, and evicts the blobs of an expired upload.
    pub(crate) async fn expire(&self, record: &Record) -> Result<(), Error> {
        let now = seconds_since_1970();
        let is_over = move |end: Option<u64>| end.is_some_and(|end| end <= now);

        // `expires` is the end of an upload. Past that, one that only a pin keeps waits for the end of the pin.
        if !(is_over(record.pinned_until)
            || (is_over(record.expires) && (record.replica.is_some() || record.pinned_until.is_none())))
        {
            return Ok(());
        }

        // The times are checked again under the ledger's lock, because the pin may have been extended meanwhile.
        let changed = self.ledger.change(record.url.clone(), move |record| {
            if let Some(record) = record.as_mut()
                && is_over(record.pinned_until)
            {
                unpin(record);
            }
            if let Some(record) = record.as_mut()
                && is_over(record.expires)
            {
                record.replica = None;
            }
            record.take_if(|record| is_over(record.expires) && !record.keeps());
        });
        let changed = changed.await;
        if is_over(record.expires) {
            let freed = self
                .ledger
                .delete(record.digests().map(|(digest, _)| digest).collect())
                .await;
            tracing::info!(url = record.url, freed, "a put has expired");
        }
        changed
    }

    /// Fetches again what a pinned or uploaded collection has lost, and forgets any other that has left the cache.
    pub(crate) async fn refill(self: &Arc<Self>, record: &Record) -> Result<(), Error> {
        let store = &self.store;
        if !record.keeps() {
            // A record of checksums taken from peers stays longer, because it tells which images are unverified or
            // false.
            let linger = if record.claims.is_empty() {
                LINGER
            } else {
                LINGER_WITH_CLAIMS
            };
            if record.listed + linger < seconds_since_1970() && !record.digests().any(|(blob, _)| store.has(&blob)) {
                self.ledger
                    .change(record.url.clone(), |record| {
                        drop(record.take_if(|record| !record.keeps()));
                    })
                    .await?;
            }
        } else if !record.digests().all(|(blob, size)| {
            store.is_asleep(&blob) || store.pin_if_awake(&blob).is_some_and(|pin| pin.stored() == size)
        }) {
            // Some blob is incomplete. A sleeping one is whole on disk, and only not loaded.
            let listing = self.lister.resolve(&record.url, &mut Caller::node()).await?;
            if listing.blobs() != record.digests().collect() {
                return Err(Error::Changed(record.url.clone()));
            }
            self.reader
                .fetch(&listing, &Caller::node(), &Progress::default())
                .await?;
        } else if record.url.starts_with("hf://") && record.listed + RENEWAL < seconds_since_1970() {
            // A hub's cached metadata serves an outage only for a limited time.
            return self.renew(&record.url).await;
        }
        Ok(())
    }

    /// Refreshes the hub metadata that a pinned model needs during an outage.
    ///
    /// It asks about the commit alone: news of its branch would lead clients away from the pinned files.
    async fn renew(&self, url: &str) -> Result<(), Error> {
        let caller = &mut Caller::node();
        let renewed = async {
            let listing = self.lister.resolve(url, caller).await?;
            let documents = self.lister.prepare_for_outage(&listing, caller).await?;
            // Authorizing a file renews the record that the repository has it. Errors are ignored, so that one lost
            // file does not keep the others from being renewed.
            for file in listing.distinct() {
                drop(self.reader.admit(file, caller).await);
            }
            Ok(documents)
        };
        let documents = match renewed.await {
            // A private model needs a caller's token, which the mirror does not keep.
            Err(Error::Unauthorized(_) | Error::Forbidden(_) | Error::Missing(_)) => Vec::new(),
            documents => documents?,
        };

        let note = move |record: &mut Record| {
            // `refill` counts the time until the next renewal from here.
            record.listed = seconds_since_1970();
            record.documents.extend(documents.iter().map(ToString::to_string));
        };
        self.ledger.modify(url, note).await
    }
}

fn unpin(record: &mut Record) {
    record.pinned_until = None;
    record.aliases.clear();
    record.documents.clear();
}
