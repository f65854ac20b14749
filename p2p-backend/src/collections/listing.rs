//! The files of a collection.

use std::collections::HashMap;

use bytes::Bytes;
use nydus_backend_core::cache::accounting::Retained;
use nydus_backend_core::origin::Origin;
use nydus_backend_core::scope;
use nydus_backend_core::upstream::Snapshot;
use nydus_control::socket::collections as api;
use nydus_rafs::Digest;
use nydus_scheduler::grid::{Check, MAX_PIECES, PIECE};
use nydus_scheduler::{Access, Object};

use super::Error;
use super::address::Address;
use crate::sources::Listed;

#[derive(Debug, Clone)]
pub(crate) struct File {
    /// That of an empty directory ends with a slash.
    pub(crate) path: String,
    pub(crate) size: u64,
    pub(crate) object: Object,
    pub(crate) origin: String,
    pub(crate) sha256: Option<Digest>,
    pub(crate) is_executable: bool,
    /// The sums of its pieces, if its name vouches for them.
    pub(crate) sums: Option<Bytes>,
}

impl File {
    pub(crate) fn new(path: String, size: u64, object: Object, origin: Origin<'_>) -> Self {
        let sha256 = (object.check() == Check::Sha256).then_some(object.0);
        Self {
            path,
            size,
            object,
            origin: origin.to_string(),
            sha256,
            is_executable: false,
            sums: None,
        }
    }

    /// The same for an object that may have a scope.
    pub(crate) fn of_access(path: String, size: u64, access: &Access) -> Self {
        let stated = Object(scope::stated(&access.origin, access.object));
        let file = Self::new(path, size, stated, Origin::parse(&access.origin));
        Self {
            object: access.object,
            origin: access.origin.to_string(),
            ..file
        }
    }

    pub(super) fn of_source(name: &str, listed: Listed) -> Self {
        let locator = &listed.locator;
        Self::new(
            listed.path,
            listed.size,
            listed.object,
            Origin::Source { name, locator },
        )
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shape {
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
    pub(crate) address: Address,
    pub(crate) name: String,
    pub(crate) shape: Shape,
    /// Sorted by their paths.
    pub(crate) files: Vec<File>,
    /// The blob that lists the files of a put.
    pub(crate) index: Option<File>,
    /// Only for a hub.
    pub(crate) snapshot: Option<Snapshot>,
    pub(crate) omissions: api::Omissions,
    /// The revision that names the same files in any cluster, if the key `weights` has chosen them.
    pub(crate) exact_revision: Option<String>,
    /// The media type of a layer that is neither a file nor an archive of files.
    pub(super) unreadable: Option<String>,
    by_object: HashMap<Object, usize>,
}

impl Listing {
    /// Validates the paths and sizes of `files`, sorts them, and indexes them by content hash.
    pub(crate) fn new(address: Address, name: &str, shape: Shape, mut files: Vec<File>) -> Result<Self, Error> {
        api::check_paths(files.iter().map(|file| &*file.path)).map_err(Error::Invalid)?;
        files.sort_by(|one, other| one.path.cmp(&other.path));
        let mut by_object = HashMap::new();
        for (at, file) in files.iter().enumerate().filter(|(_, file)| file.size > 0) {
            if file.size > u64::from(MAX_PIECES) * PIECE {
                return Err(Error::Invalid(format!(
                    "{:?} exceeds the limit of 1 TiB for a file",
                    file.path
                )));
            }
            if files[*by_object.entry(file.object).or_insert(at)].size != file.size {
                return Err(Error::Invalid(format!(
                    "{:?} has the hash of another file, and not its size",
                    file.path
                )));
            }
        }

        let name = name
            .trim_end_matches('/')
            .rsplit('/')
            .next()
            .unwrap_or_default()
            .to_owned();
        Ok(Self {
            address,
            name,
            shape,
            files,
            index: None,
            snapshot: None,
            omissions: api::Omissions::default(),
            exact_revision: None,
            unreadable: None,
            by_object,
        })
    }

    /// Takes the file at `path`, or the directory.
    pub(crate) fn below(address: Address, name: &str, path: &str, mut files: Vec<File>) -> Result<Self, Error> {
        if path.is_empty() {
            return Self::new(address, name, Shape::Directory, files);
        }
        if let Some(file) = files.iter().find(|file| file.path == path) {
            return Self::single(address, file.clone());
        }
        files.retain_mut(|file| {
            let rest = file
                .path
                .strip_prefix(path)
                .and_then(|rest| rest.strip_prefix('/'))
                .map(str::to_owned);
            rest.map(|rest| file.path = rest).is_some()
        });
        if files.is_empty() {
            return Err(Error::Missing(format!("there is no file or directory {path:?}")));
        }
        files.retain(|file| !file.path.is_empty());
        Self::new(address, path, Shape::Directory, files)
    }

    pub(super) fn single(address: Address, file: File) -> Result<Self, Error> {
        let name = file.path.rsplit('/').next().unwrap_or_default().to_owned();
        Self::new(address, &name.clone(), Shape::File, vec![File { path: name, ..file }])
    }

    pub(crate) fn url(&self) -> String {
        self.address.to_string()
    }

    pub(crate) fn find(&self, object: Object) -> Option<&File> {
        self.by_object.get(&object).map(|at| &self.files[*at])
    }

    /// Returns each file with bytes once, and the index.
    pub(crate) fn distinct(&self) -> impl Iterator<Item = &File> {
        let is_first = |(at, file): &(usize, &File)| self.by_object.get(&file.object) == Some(at);
        self.files
            .iter()
            .enumerate()
            .filter(is_first)
            .map(|(_, file)| file)
            .chain(&self.index)
    }

    pub(crate) fn blobs(&self) -> Retained {
        self.distinct().map(|file| (file.object.0, file.size)).collect()
    }

    pub(crate) fn size(&self) -> u64 {
        self.distinct().map(|file| file.size).sum()
    }

    /// Hashes the objects in their order, which is all that their sums depend on.
    pub(crate) fn id(&self) -> Digest {
        let mut hash = blake3::Hasher::new_derive_key("shoal collections: the objects of a listing");
        for file in self.distinct() {
            hash.update(&file.object.0.0).update(&file.size.to_le_bytes());
        }
        Digest(hash.finalize().into())
    }

    pub(crate) fn require_files(&self) -> Result<(), Error> {
        if let Some(kind) = &self.unreadable {
            return Err(Error::Invalid(format!(
                "{}: a layer of the type {kind:?} has no file name, and is no archive of a known kind. Fetch it with \
                 the tool that made it, or push its files with `oras push`. It can still be pinned and preheated",
                self.address
            )));
        }
        let fix = "its layers are archives, not files; `nydusify convert` makes an image of it, which can be mounted";
        match self.shape {
            Shape::Layers { bootstrap: None } => Err(Error::Invalid(format!("{}: {fix}", self.address))),
            Shape::Layers { .. } => Err(Error::Invalid(format!(
                "{} is a Nydus image; mount or pull it by that name",
                self.address
            ))),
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
        let is_file = self.shape == Shape::File;
        let files = self.files.iter().map(describe).collect();
        Ok(api::Listing {
            url: self.url(),
            name: self.name.clone(),
            is_file,
            files,
        })
    }
}
