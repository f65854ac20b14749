//! The files of a collection.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use nydus_rafs::Digest;
use nydus_registry::control::collections as api;
use nydus_scheduler::grid::{Check, MAX_PIECES, PIECE};
use nydus_scheduler::{Access, Object};

use super::address::Address;
use super::{Caller, Collections, Error, weights};
use crate::cache::lock;
use crate::cache::store::Retained;
use crate::origin::Origin;
use crate::scope;
use crate::sources::Listed;
use crate::upstream::source::path;

/// Listings that stay in memory, and the files in all of them. The last one always does.
const KEPT: (usize, usize) = (256, 100_000);

#[derive(Debug, Clone)]
pub(super) struct File {
    /// That of an empty directory ends with a slash.
    pub(super) path: String,
    pub(super) size: u64,
    pub(super) object: Object,
    pub(super) origin: String,
    pub(super) sha256: Option<Digest>,
    pub(super) is_executable: bool,
    /// The sums of its pieces, if its name vouches for them.
    pub(super) sums: Option<Bytes>,
}

impl File {
    pub(super) fn new(path: String, size: u64, object: Object, origin: Origin<'_>) -> Self {
        let sha256 = (object.check() == Check::Sha256).then_some(object.0);
        Self { path, size, object, origin: origin.to_string(), sha256, is_executable: false, sums: None }
    }

    /// The same for an object that may have a scope.
    pub(super) fn of_access(path: String, size: u64, access: &Access) -> Self {
        let stated = Object(scope::stated(&access.origin, access.object));
        let file = Self::new(path, size, stated, Origin::parse(&access.origin));
        Self { object: access.object, origin: access.origin.to_string(), ..file }
    }

    fn of_source(name: &str, Listed { path, size, object, locator }: Listed) -> Self {
        Self::new(path, size, object, Origin::Source { name, locator: &locator })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    File,
    Directory,
    /// The blobs of an image, or of an artifact with archives.
    Layers {
        bootstrap: Option<Object>,
    },
}

#[derive(Debug)]
pub(crate) struct Listing {
    /// With a revision that never moves.
    pub(super) address: Address,
    pub(super) name: String,
    pub(super) shape: Shape,
    /// Sorted by their paths.
    pub(super) files: Vec<File>,
    /// The blob that lists the files of a put.
    pub(super) index: Option<File>,
    by_object: HashMap<Object, usize>,
}

impl Listing {
    pub(super) fn new(address: Address, name: &str, shape: Shape, mut files: Vec<File>) -> Result<Self, Error> {
        api::check_paths(files.iter().map(|file| &*file.path)).map_err(Error::Invalid)?;
        files.sort_by(|one, other| one.path.cmp(&other.path));
        let mut by_object = HashMap::new();
        for (at, file) in files.iter().enumerate().filter(|(_, file)| file.size > 0) {
            if file.size > u64::from(MAX_PIECES) * PIECE {
                return Err(Error::Invalid(format!("{:?} exceeds the limit of 1 TiB for a file", file.path)));
            }
            if files[*by_object.entry(file.object).or_insert(at)].size != file.size {
                return Err(Error::Invalid(format!("{:?} has the hash of another file, and not its size", file.path)));
            }
        }
        let name = name.trim_end_matches('/').rsplit('/').next().unwrap_or_default().to_owned();
        Ok(Self { address, name, shape, files, index: None, by_object })
    }

    /// Takes the file at `path`, or the directory.
    pub(super) fn below(address: Address, name: &str, path: &str, mut files: Vec<File>) -> Result<Self, Error> {
        if path.is_empty() {
            return Self::new(address, name, Shape::Directory, files);
        }
        if let Some(file) = files.iter().find(|file| file.path == path) {
            return Self::single(address, file.clone());
        }
        files.retain_mut(|file| {
            let rest = file.path.strip_prefix(path).and_then(|rest| rest.strip_prefix('/')).map(str::to_owned);
            rest.map(|rest| file.path = rest).is_some()
        });
        if files.is_empty() {
            return Err(Error::Missing(format!("there is no file or directory {path:?}")));
        }
        files.retain(|file| !file.path.is_empty());
        Self::new(address, path, Shape::Directory, files)
    }

    fn single(address: Address, file: File) -> Result<Self, Error> {
        let name = file.path.rsplit('/').next().unwrap_or_default().to_owned();
        Self::new(address, &name.clone(), Shape::File, vec![File { path: name, ..file }])
    }

    pub(super) fn url(&self) -> String {
        self.address.to_string()
    }

    pub(super) fn find(&self, object: Object) -> Option<&File> {
        self.by_object.get(&object).map(|at| &self.files[*at])
    }

    /// Returns each file with bytes once, and the index.
    pub(super) fn distinct(&self) -> impl Iterator<Item = &File> {
        let is_first = |(at, file): &(usize, &File)| self.by_object.get(&file.object) == Some(at);
        self.files.iter().enumerate().filter(is_first).map(|(_, file)| file).chain(&self.index)
    }

    pub(super) fn blobs(&self) -> Retained {
        self.distinct().map(|file| (file.object.0, file.size)).collect()
    }

    pub(super) fn size(&self) -> u64 {
        self.distinct().map(|file| file.size).sum()
    }

    /// Hashes the objects in their order, which is all that their sums depend on.
    pub(super) fn id(&self) -> Digest {
        let mut hash = blake3::Hasher::new_derive_key("shoal collections: the objects of a listing");
        self.distinct().for_each(|file| _ = hash.update(&file.object.0.0).update(&file.size.to_le_bytes()));
        Digest(hash.finalize().into())
    }

    pub(super) fn require_files(&self) -> Result<(), Error> {
        let fix = "its layers are archives, not files; `nydusify convert` makes an image of it, which can be mounted";
        match self.shape {
            Shape::Layers { bootstrap: None } => Err(Error::Invalid(format!("{}: {fix}", self.address))),
            Shape::Layers { .. } => {
                Err(Error::Invalid(format!("{} is a Nydus image; mount or pull it by that name", self.address)))
            }
            Shape::File | Shape::Directory => Ok(()),
        }
    }

    pub(crate) fn describe(&self) -> Result<api::Listing, Error> {
        self.require_files()?;
        let describe = |file: &File| api::File {
            path: file.path.clone(),
            size: file.size,
            object: file.object.0.to_string(),
            sha256: file.sha256.map(|sha256| sha256.to_string()),
            executable: file.is_executable,
            from_start: file.object.check() == Check::Git,
        };
        let (is_file, files) = (self.shape == Shape::File, self.files.iter().map(describe).collect());
        Ok(api::Listing { url: self.url(), name: self.name.clone(), is_file, files })
    }
}

impl Collections {
    /// Lists what is at a URL now, if the caller may read it.
    pub(crate) async fn resolve(self: &Arc<Self>, url: &str, caller: &mut Caller) -> Result<Arc<Listing>, Error> {
        let address = match self.parse(url, caller)? {
            (address, Some(digest)) => self.with_digest(address, &digest).await,
            (address, None) => address,
        };
        self.list(&address, caller).await
    }

    /// The same for the URL of a listing, which may have been made for another caller.
    pub(crate) async fn recall(self: &Arc<Self>, url: &str, caller: &mut Caller) -> Result<Arc<Listing>, Error> {
        let (address, _) = self.parse(url, caller)?;
        match self.listed(|listing| listing.address == address) {
            Some(listing) => Ok(listing),
            None => self.list(&address, caller).await,
        }
    }

    pub(super) fn listed(&self, suits: impl Fn(&Listing) -> bool) -> Option<Arc<Listing>> {
        let mut listings = lock(&self.listings);
        let found = listings.iter().position(|listing| suits(listing)).and_then(|at| listings.remove(at))?;
        listings.push_front(found.clone());
        Some(found)
    }

    pub(super) async fn list(self: &Arc<Self>, address: &Address, caller: &Caller) -> Result<Arc<Listing>, Error> {
        let listing = Arc::new(Box::pin(self.list_anew(address, caller)).await.map_err(|error| error.about(address))?);
        self.note_listing(&listing).await;
        let (mut listings, mut files) = (lock(&self.listings), 0);
        listings.retain(|other| {
            files += other.files.len();
            other.address != listing.address && files <= KEPT.1
        });
        listings.push_front(listing.clone());
        listings.truncate(KEPT.0);
        Ok(listing)
    }

    async fn list_anew(self: &Arc<Self>, address: &Address, caller: &Caller) -> Result<Listing, Error> {
        let credential = |source: &str| self.sources.credential(source, &caller.credential, caller.listener);
        match address {
            Address::Hub { source, repository, revision, path, .. } => {
                let (revision, word) =
                    revision.split_once("--").map_or((&**revision, None), |(it, word)| (it, Some(word.to_lowercase())));
                let (commit, files) =
                    self.sources.list_repository(source, repository, revision, &credential(source)?).await?;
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
                    self.admit(largest, caller).await?;
                }
                Ok(listing)
            }
            Address::Artifact { registry, repository, revision } => {
                self.list_artifact(registry, repository, revision, caller).await
            }
            Address::Put { id, path } => self.list_put(id, path).await,
            Address::File { source, locator, .. } => self.list_file(address, source, locator, caller).await,
            Address::Bucket { source, bucket, key } => {
                let is_prefix = key.is_empty() || key.ends_with('/');
                if let Some((_, locator)) = self.sources.source_of_key(bucket, key).filter(|_| !is_prefix) {
                    match self.list_file(address, source, &locator, caller).await {
                        Err(Error::Missing(_)) => {}
                        outcome => return outcome,
                    }
                }
                let prefix = if is_prefix { key.clone() } else { format!("{key}/") };
                let files = self.sources.list_bucket(source, bucket, &prefix, &credential(source)?).await?;
                if files.is_empty() {
                    return Err(Error::Missing("there is no such key, and none below it".into()));
                }
                let files = files.into_iter().map(|file| File::of_source(source, file)).collect();
                Listing::new(address.clone(), &format!("{bucket}/{key}"), Shape::Directory, files)
            }
        }
    }

    async fn list_file(&self, address: &Address, name: &str, locator: &str, caller: &Caller) -> Result<Listing, Error> {
        let credential = self.sources.credential(name, &caller.credential, caller.listener)?;
        let (context, size) = self.sources.admit(name, locator, &credential, true).await?;
        let file = File::of_access(path::decode(locator), size, &context.access);
        Listing::single(address.clone(), file)
    }
}
