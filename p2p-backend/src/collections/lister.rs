//! Finds the files at an address.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use nydus_backend_core::origin::{Origin, split_hash};
use nydus_backend_core::settings::Settings;
use nydus_backend_core::upstream::Snapshot;
use nydus_host::sync::lock;
use nydus_rafs::Digest;

use super::address::{Address, Addresses};
use super::artifact::Artifacts;
use super::ledger::Ledger;
use super::listing::{File, Listing, Shape};
use super::put::{PutId, read_index};
use super::reading::Reader;
use super::revisions::Revisions;
use super::{Caller, Error, choice, omissions, weights};
use crate::sources::Failure;
use crate::sources::catalog::{Catalog, is_usable};
use crate::sources::hub;
use crate::sources::hub::{ERROR_CODE, NO_REVISION, consent};
use crate::sources::source::path;
use crate::sources::source::question::Validation;

/// Listings that stay in memory.
const MAX_LISTINGS: usize = 256;
/// The files in all of them. The last listing always stays.
const MAX_FILES: usize = 100_000;
/// Places of `--` in a revision that are tried as the beginning of a `WORD`.
const MAX_READINGS: usize = 4;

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
            weights: settings
                .sources
                .iter()
                .map(|source| (source.name.clone(), source.weights.clone()))
                .collect(),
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

    /// Returns a URL that selects only `paths` among the files at a hub's URL. It names the branch and not the commit,
    /// because a pin needs the branch during an outage.
    pub(crate) async fn choose(
        self: &Arc<Self>,
        url: &str,
        paths: &[String],
        caller: &mut Caller,
    ) -> Result<String, Error> {
        let listing = self.resolve(url, caller).await?;
        let (Address::Hub { path: folder, .. }, Some(snapshot)) = (&listing.address, &listing.snapshot) else {
            let fix = "only the files of a hub's repository can be chosen; `nydusctl get` chooses among any";
            return Err(Error::Invalid(format!("{}: {fix}", listing.address)));
        };
        if listing.shape == Shape::File {
            return Ok(url.to_owned());
        }

        // The selection is encoded as positions among all files of the repository, and `listing` may lack some.
        let revision = &snapshot.revision;
        let credential = caller.credential_for(&self.catalog, &snapshot.source)?;
        let (_, files) = self
            .catalog
            .list_repository(&snapshot.source, &snapshot.repository, revision, &credential)
            .await?;
        let listed = BTreeSet::from_iter(files.iter().map(|file| &*file.path));
        let in_repository = |path: &String| {
            if folder.is_empty() {
                path.clone()
            } else {
                format!("{folder}/{path}")
            }
        };
        let chosen = BTreeSet::from_iter(paths.iter().map(in_repository));
        if chosen.is_empty() || !chosen.iter().all(|path| listed.contains(&**path)) {
            return Err(Error::Missing(format!(
                "{} lacks a chosen file; list it again",
                listing.address
            )));
        }

        let word = choice::word_of(&listed, |path| chosen.contains(path));
        Ok(listing.address.at(&format!("{revision}--{word}")).to_string())
    }

    pub(crate) fn listed(&self, suits: impl Fn(&Listing) -> bool) -> Option<Arc<Listing>> {
        let mut listings = lock(&self.listings);
        let found = listings
            .iter()
            .position(|listing| suits(listing))
            .and_then(|at| listings.remove(at))?;
        listings.push_front(found.clone());
        Some(found)
    }

    pub(crate) async fn list(self: &Arc<Self>, address: &Address, caller: &Caller) -> Result<Arc<Listing>, Error> {
        let listing = Arc::new(
            Box::pin(self.list_anew(address, caller))
                .await
                .map_err(|error| error.about(address))?,
        );
        self.ledger.note_listing(&listing).await;
        // The pull of an image shows no warning.
        if self.listed(|other| other.address == listing.address).is_none() {
            for warning in listing.omissions.warnings.iter() {
                tracing::warn!(url = listing.url(), "{warning}");
            }
        }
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

    /// Lists the files at an address by asking its origin.
    async fn list_anew(self: &Arc<Self>, address: &Address, caller: &Caller) -> Result<Listing, Error> {
        match address {
            Address::Hub {
                source,
                repository,
                revision,
                path,
                ..
            } => {
                let credential = caller.credential_for(&self.catalog, source)?;
                let mut missing = None;
                // In `REVISION--WORD` the word selects files, but a branch may have `--` in its own name. So each split
                // is tried, and the first that names something counts.
                let splits = revision.match_indices("--").take(MAX_READINGS);
                let mut readings = Vec::from_iter(splits.map(|(at, _)| (&revision[..at], Some(&revision[at + 2..]))));
                readings.push((revision, None));
                for (revision, word) in readings {
                    let listed = self
                        .catalog
                        .list_repository(source, repository, revision, &credential)
                        .await;
                    let (commit, files) = match listed.map_err(|failure| explain(failure, revision)) {
                        Err(error @ Error::Missing(_)) => {
                            missing.get_or_insert(error);
                            continue;
                        }
                        Err(error) => return Err(error),
                        Ok(listed) => listed,
                    };

                    let snapshot = Snapshot {
                        source: source.clone(),
                        repository: repository.clone(),
                        revision: revision.to_owned(),
                        commit,
                    };
                    let files = files.into_iter().map(|file| File::of_source(source, file)).collect();
                    match self.select(address, snapshot, word, path, files) {
                        Err(error @ Error::Missing(_)) => missing = Some(error),
                        // Anyone may list a gated repository, so the right to read it is checked separately.
                        listing => return self.admitted(listing?, caller).await,
                    }
                }
                Err(missing.expect("there is at least one reading"))
            }
            Address::Artifact {
                registry,
                repository,
                revision,
            } => {
                self.artifacts
                    .repository(registry, repository, caller)
                    .list(revision)
                    .await
            }
            Address::Put { id, path } => self.list_put(address, id, path).await,
            Address::File { source, locator, .. } => self.list_file(address, source, locator, caller).await,
            Address::Bucket { source, bucket, key } => self.list_key(address, source, bucket, key, caller).await,
        }
    }

    /// Lists the file that a key of a bucket names, or else the folder.
    async fn list_key(
        self: &Arc<Self>,
        address: &Address,
        source: &str,
        bucket: &str,
        key: &str,
        caller: &Caller,
    ) -> Result<Listing, Error> {
        let is_prefix = key.is_empty() || key.ends_with('/');
        let mut empty = None;
        if let Some((_, locator)) = self.catalog.source_of_key(bucket, key).filter(|_| !is_prefix) {
            match self.list_file(address, source, &locator, caller).await {
                Err(Error::Missing(_)) => {}
                // It may be the marker of a folder.
                Ok(file) if file.size() == 0 => empty = Some(file),
                outcome => return outcome,
            }
        }
        let prefix = if is_prefix { key.to_owned() } else { format!("{key}/") };
        match (self.list_folder(address, source, bucket, &prefix, caller).await, empty) {
            (Err(Error::Missing(_) | Error::Forbidden(_) | Error::Unauthorized(_)), Some(file)) => Ok(file),
            (folder, _) => folder,
        }
    }

    /// Lists the files of a commit at `path`, narrowed by the `word` of `REVISION--WORD`, or else by the hub's setting
    /// `weights`.
    fn select(
        &self,
        address: &Address,
        snapshot: Snapshot,
        word: Option<&str>,
        path: &str,
        mut files: Vec<File>,
    ) -> Result<Listing, Error> {
        let listed = Vec::from_iter(files.iter().map(|file| file.path.clone()));
        let listed = BTreeSet::from_iter(listed.iter().map(String::as_str));

        // A word is either an encoded set of files, or a text that the wanted weight files have in their paths.
        let choice = word.filter(|word| choice::is_choice(word));
        if let Some(choice) = choice {
            let chosen = choice::chosen(choice, &listed)?;
            files.retain(|file| chosen.contains(&*file.path));
        }
        let odd = remove_unusable(&mut files, path)?;

        let all = Vec::from_iter(
            files
                .iter()
                .map(|file| &file.path)
                .filter(|path| weights::is_weights(path))
                .cloned(),
        );
        let count = files.len();
        let word = word.map(str::to_lowercase);
        if let Some(word) = word.as_ref().filter(|_| choice.is_none()) {
            if !weights::select(&mut files, |file| &file.path, &[format!("*{word}*")]) {
                let some = &all[..all.len().min(30)];
                return Err(Error::Missing(format!(
                    "no weight file has {word:?} in its path; there are {some:?}"
                )));
            }
        } else if word.is_none() && path.is_empty() {
            weights::select(
                &mut files,
                |file| &file.path,
                self.weights.get(&snapshot.source).map_or(&[], Vec::as_slice),
            );
        }

        // The user is warned of the parts of the model that are left without weights.
        let selection = word
            .as_ref()
            .map_or_else(|| "the key `weights`".to_owned(), |word| format!("`--{word}`"));
        let lost = omissions::of_weights(&all, &files, path, &selection);
        let with_word = |word: &str| address.at(&format!("{}--{word}", snapshot.commit));
        let is_chosen_by_key = word.is_none() && files.len() < count;

        // Another cluster may have another `weights`, so this revision spells out the selected files.
        let exact_revision = is_chosen_by_key.then(|| {
            let kept = BTreeSet::from_iter(files.iter().map(|file| &*file.path));
            format!(
                "{}--{}",
                snapshot.commit,
                choice::word_of(&listed, |path| kept.contains(path))
            )
        });
        let all_weights = is_chosen_by_key.then(|| with_word(weights::ALL).to_string());

        // The listing is named by the commit, because a branch may move.
        let fixed = word.as_deref().map_or_else(|| address.at(&snapshot.commit), with_word);
        let mut listing = Listing::below(fixed, &snapshot.repository, path, files)?;
        listing
            .omissions
            .warnings
            .extend(lost.into_iter().chain(omissions::of_paths(&odd)));
        listing.omissions.unusable = omissions::below(odd, path);
        listing.omissions.all_weights = all_weights;
        listing.omissions.is_selection = word.is_some() || is_chosen_by_key;
        listing.exact_revision = exact_revision;
        listing.snapshot = Some(snapshot);
        Ok(listing)
    }

    /// Anyone may list a gated repository, and read its README.
    async fn admitted(&self, listing: Listing, caller: &Caller) -> Result<Listing, Error> {
        if let Some(largest) = listing
            .distinct()
            .max_by_key(|file| (consent::protects(&file.path), file.size))
        {
            self.reader
                .admit_by(largest, caller, Validation::Right(Instant::now()))
                .await?;
        }
        Ok(listing)
    }

    /// Adds what a node reads of an unconverted image that has signed layer indexes. The image is of use without that.
    pub(crate) async fn with_signed_indexes(&self, image: &Arc<Listing>, caller: &Caller) -> Arc<Listing> {
        let (
            Address::Artifact {
                registry,
                repository,
                revision,
            },
            Shape::Layers { bootstrap: None },
        ) = (&image.address, image.shape)
        else {
            return image.clone();
        };
        let repository = self.artifacts.repository(registry, repository, caller);
        let signed = Box::pin(repository.signed_indexes(revision)).await;
        let joined = signed.and_then(|signed| {
            let all: HashMap<String, File> = signed
                .into_iter()
                .chain(image.files.clone())
                .map(|it| (it.path.clone(), it))
                .collect();
            Listing::new(
                image.address.clone(),
                &image.name,
                image.shape,
                all.into_values().collect(),
            )
        });
        let warn = |error: &Error| tracing::warn!(url = image.url(), %error, "signed layer indexes are left out");
        joined.inspect_err(warn).map_or_else(|_| image.clone(), Arc::new)
    }

    /// Stores the manifests of an image that was listed at `named`, and returns the keys of those documents.
    pub(crate) async fn keep_manifests(
        &self,
        named: &Address,
        listing: &Listing,
        caller: &Caller,
    ) -> Result<Vec<Digest>, Error> {
        let Address::Artifact {
            registry,
            repository,
            revision,
        } = named
        else {
            return Ok(Vec::new());
        };
        let repository = self.artifacts.repository(registry, repository, caller);
        Box::pin(repository.keep_manifests(revision, listing)).await
    }

    /// Gets the documents with which a model loads during an outage, and returns their keys.
    pub(crate) async fn prepare_for_outage(&self, listing: &Listing, caller: &Caller) -> Result<Vec<Digest>, Error> {
        let Some(snapshot) = &listing.snapshot else {
            return Ok(Vec::new());
        };
        let credential = caller.credential_for(&self.catalog, &snapshot.source)?;
        let source = self.catalog.named(&snapshot.source)?;
        let mut keys = Box::pin(hub::front::prepare_for_outage(snapshot, source, &credential)).await?;
        keys.extend(hub::front::delivery_keys(
            snapshot,
            source,
            &Vec::from_iter(listing.distinct().map(|file| file.object)),
        )?);
        Ok(keys)
    }

    async fn list_folder(
        &self,
        address: &Address,
        source: &str,
        bucket: &str,
        prefix: &str,
        caller: &Caller,
    ) -> Result<Listing, Error> {
        let credential = caller.credential_for(&self.catalog, source)?;
        let (files, mut odd) = self.catalog.list_bucket(source, bucket, prefix, &credential).await?;
        let mut files: Vec<File> = files.into_iter().map(|file| File::of_source(source, file)).collect();
        odd = omissions::below(odd, prefix.strip_suffix('/').unwrap_or(prefix));
        odd.extend(omissions::remove_markers(&mut files));
        let warning = omissions::of_paths(&odd);
        if files.is_empty() {
            return Err(warning.map_or_else(
                || Error::Missing("there is no such key, and none below it".into()),
                Error::Invalid,
            ));
        }
        let mut listing = Listing::new(address.clone(), &format!("{bucket}/{prefix}"), Shape::Directory, files)?;
        listing.omissions.warnings.extend(warning);
        listing.omissions.unusable = odd;
        Ok(listing)
    }

    async fn list_file(&self, address: &Address, name: &str, locator: &str, caller: &Caller) -> Result<Listing, Error> {
        let credential = caller.credential_for(&self.catalog, name)?;
        let (context, size) = self
            .catalog
            .admit(name, locator, &credential, Validation::Name(Instant::now()))
            .await?;
        let file = File::of_access(path::decode(locator), size, &context.access);
        // That of the access may be shortened.
        let origin = file.origin.replacen(
            split_hash(&file.origin).0,
            &Origin::Source { name, locator }.to_string(),
            1,
        );
        Listing::single(address.clone(), File { origin, ..file })
    }

    pub(crate) async fn list_put(&self, address: &Address, id: &PutId, path: &str) -> Result<Listing, Error> {
        self.ledger.require_alive(id)?;
        let (index, files) = read_index(&self.reader.read_all(&id.index(), &Caller::node()).await?)?;
        if index.expires != u64::from(id.expires) {
            return Err(Error::Missing("no such name was put".into()));
        }
        let mut listing = Listing::below(address.clone(), &index.name, path, files)?;
        listing.shape = if index.is_file { Shape::File } else { listing.shape };
        listing.index = Some(id.index());
        Ok(listing)
    }

    /// Drops the listings at and below a URL from memory.
    pub(crate) fn forget(&self, url: &str) {
        lock(&self.listings).retain(|listing| !listing.url().starts_with(url));
    }
}

/// Removes the files whose paths are unusable, and returns those within `path`. Fails if no other
/// file is left there.
fn remove_unusable(files: &mut Vec<File>, path: &str) -> Result<Vec<String>, Error> {
    // No repository can have `..`, so such a tree is refused whole.
    let is_odd = |path: &str| !is_usable(path) && !path.split('/').any(|name| name == "..");
    let odd = files.extract_if(.., |file| is_odd(&file.path)).map(|file| file.path);
    let odd = Vec::from_iter(odd.filter(|odd| omissions::is_within(odd, path)));
    match omissions::of_paths(&odd) {
        Some(warning) if !files.iter().any(|file| omissions::is_within(&file.path, path)) => {
            Err(Error::Invalid(warning))
        }
        _ => Ok(odd),
    }
}

/// A hub says the same of a commit that it has dropped as of a branch that is misspelled.
fn explain(failure: Failure, revision: &str) -> Error {
    let is_commit = revision.len() == 40 && revision.bytes().all(|digit| digit.is_ascii_hexdigit());
    match &failure {
        Failure::Answer(answer) if is_commit && answer.header(ERROR_CODE) == Some(NO_REVISION) => Error::Missing(
            "the hub no longer has this commit, as after a squashed history, or never had it. Even a pinned copy \
             needs the hub's consent; name a current commit, whose unchanged files are not fetched again"
                .into(),
        ),
        _ => failure.into(),
    }
}
