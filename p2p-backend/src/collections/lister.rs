//! Finds the files at an address.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};

use nydus_host::sync::lock;

use super::address::{Address, Addresses};
use super::artifact::Artifacts;
use super::ledger::Ledger;
use super::listing::{File, Listing, Shape};
use super::put::{PutId, read_index};
use super::reading::Reader;
use super::revisions::Revisions;
use super::{Caller, Error, weights};
use crate::settings::Settings;
use crate::sources::catalog::Catalog;
use crate::upstream::source::path;

/// Listings that stay in memory.
const MAX_LISTINGS: usize = 256;
/// The files in all of them. The last listing always stays.
const MAX_FILES: usize = 100_000;

/// Lists collections at their origins, and keeps the recent listings.
#[derive(Debug)]
pub(crate) struct Lister {
    addresses: Arc<Addresses>,
    catalog: Arc<Catalog>,
    artifacts: Arc<Artifacts>,
    reader: Arc<Reader>,
    ledger: Arc<Ledger>,
    revisions: Arc<Revisions>,
    /// The `weights` of each hub.
    weights: HashMap<String, Vec<String>>,
    /// The most recently used first.
    listings: Mutex<VecDeque<Arc<Listing>>>,
}

impl Lister {
    pub(crate) fn new(
        addresses: &Arc<Addresses>,
        catalog: &Arc<Catalog>,
        artifacts: &Arc<Artifacts>,
        reader: &Arc<Reader>,
        ledger: &Arc<Ledger>,
        revisions: &Arc<Revisions>,
        settings: &Settings,
    ) -> Arc<Self> {
        Arc::new(Self {
            addresses: addresses.clone(),
            catalog: catalog.clone(),
            artifacts: artifacts.clone(),
            reader: reader.clone(),
            ledger: ledger.clone(),
            revisions: revisions.clone(),
            weights: settings.sources.iter().map(|source| (source.name.clone(), source.weights.clone())).collect(),
            listings: Mutex::default(),
        })
    }

    /// Lists what is at a URL now, if the caller may read it.
    pub(crate) async fn resolve(self: &Arc<Self>, url: &str, caller: &mut Caller) -> Result<Arc<Listing>, Error> {
        let address = match self.addresses.parse(url, caller)? {
            (address, Some(digest)) => self.revisions.with_digest(address, &digest).await,
            (address, None) => address,
        };
        self.list(&address, caller).await
    }

    /// The same for the URL of a listing, which may have been made for another caller.
    pub(crate) async fn recall(self: &Arc<Self>, url: &str, caller: &mut Caller) -> Result<Arc<Listing>, Error> {
        let (address, _) = self.addresses.parse(url, caller)?;
        match self.listed(|listing| listing.address == address) {
            Some(listing) => Ok(listing),
            None => self.list(&address, caller).await,
        }
    }

    pub(crate) fn listed(&self, suits: impl Fn(&Listing) -> bool) -> Option<Arc<Listing>> {
        let mut listings = lock(&self.listings);
        let found = listings.iter().position(|listing| suits(listing)).and_then(|at| listings.remove(at))?;
        listings.push_front(found.clone());
        Some(found)
    }

    pub(crate) async fn list(self: &Arc<Self>, address: &Address, caller: &Caller) -> Result<Arc<Listing>, Error> {
        let listing = Arc::new(Box::pin(self.list_anew(address, caller)).await.map_err(|error| error.about(address))?);
        self.ledger.note_listing(&listing).await;
        let mut listings = lock(&self.listings);
        let mut files = 0;
        listings.retain(|other| {
            files += other.files.len();
            other.address != listing.address && files <= MAX_FILES
        });
        listings.push_front(listing.clone());
        listings.truncate(MAX_LISTINGS);
        Ok(listing)
    }

    async fn list_anew(self: &Arc<Self>, address: &Address, caller: &Caller) -> Result<Listing, Error> {
        let credential = |source: &str| self.catalog.credential(source, &caller.credential, caller.listener);
        match address {
            Address::Hub { source, repository, revision, path, .. } => {
                let (revision, word) =
                    revision.split_once("--").map_or((&**revision, None), |(it, word)| (it, Some(word.to_lowercase())));
                let (commit, files) =
                    self.catalog.list_repository(source, repository, revision, &credential(source)?).await?;
                let mut files: Vec<File> = files.into_iter().map(|file| File::of_source(source, file)).collect();
                if let Some(word) = &word {
                    if !weights::select(&mut files, |file| &file.path, &[format!("*{word}*")]) {
                        let all = files.iter().map(|file| &*file.path).filter(|path| weights::is_weights(path));
                        let all: Vec<&str> = all.take(30).collect();
                        return Err(Error::Missing(format!(
                            "no weight file has {word:?} in its path; there are {all:?}"
                        )));
                    }
                } else if path.is_empty() {
                    weights::select(&mut files, |file| &file.path, self.weights.get(source).map_or(&[], Vec::as_slice));
                }
                let revision = word.map_or_else(|| commit.clone(), |word| format!("{commit}--{word}"));
                let listing = Listing::below(address.at(&revision), repository, path, files)?;
                if let Some(file) = listing.distinct().find(|file| path::canonical(&file.origin).is_none()) {
                    let why =
                        "has a control character or a backslash, which is never sent to a source; name the other files";
                    return Err(Error::Invalid(format!("the name {:?} {why}", file.path)));
                }
                // Anyone may list a gated repository, and read its README.
                if let Some(largest) = listing.distinct().max_by_key(|file| file.size) {
                    self.reader.admit(largest, caller).await?;
                }
                Ok(listing)
            }
            Address::Artifact { registry, repository, revision } => {
                self.artifacts.list_artifact(registry, repository, revision, caller).await
            }
            Address::Put { id, path } => self.list_put(id, path).await,
            Address::File { source, locator, .. } => self.list_file(address, source, locator, caller).await,
            Address::Bucket { source, bucket, key } => {
                let is_prefix = key.is_empty() || key.ends_with('/');
                if let Some((_, locator)) = self.catalog.source_of_key(bucket, key).filter(|_| !is_prefix) {
                    match self.list_file(address, source, &locator, caller).await {
                        Err(Error::Missing(_)) => {}
                        outcome => return outcome,
                    }
                }
                let prefix = if is_prefix { key.clone() } else { format!("{key}/") };
                let files = self.catalog.list_bucket(source, bucket, &prefix, &credential(source)?).await?;
                if files.is_empty() {
                    return Err(Error::Missing("there is no such key, and none below it".into()));
                }
                let files = files.into_iter().map(|file| File::of_source(source, file)).collect();
                Listing::new(address.clone(), &format!("{bucket}/{key}"), Shape::Directory, files)
            }
        }
    }

    async fn list_file(&self, address: &Address, name: &str, locator: &str, caller: &Caller) -> Result<Listing, Error> {
        let credential = self.catalog.credential(name, &caller.credential, caller.listener)?;
        let (context, size) = self.catalog.admit(name, locator, &credential, true).await?;
        let file = File::of_access(path::decode(locator), size, &context.access);
        Listing::single(address.clone(), file)
    }

    pub(crate) async fn list_put(&self, id: &PutId, path: &str) -> Result<Listing, Error> {
        self.ledger.require_alive(id)?;
        let (index, files) = read_index(&self.reader.read_all(&id.index(), &Caller::node()).await?)?;
        if index.expires != u64::from(id.expires) {
            return Err(Error::Missing("no such name was put".into()));
        }
        let mut listing = Listing::below(Address::Put { id: *id, path: path.to_owned() }, &index.name, path, files)?;
        listing.shape = if index.is_file { Shape::File } else { listing.shape };
        listing.index = Some(id.index());
        Ok(listing)
    }

    /// Drops the listings at and below a URL from memory.
    pub(crate) fn forget(&self, url: &str) {
        lock(&self.listings).retain(|listing| !listing.url().starts_with(url));
    }
}
