//! Path lookups in the image, as a program in the container sees it.

use std::cell::RefCell;
use std::collections::{Bound, HashMap};
use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use nydus_rafs::{NodeId, NodeKind, Tree};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Contents, Notes, Reference};
use crate::path;

/// A directory with its real path.
type Directory = Rc<(NodeId, PathBuf)>;

/// Reads a range of one file.
pub(super) type ReadFile<'r> = &'r mut dyn FnMut(Range<u64>) -> Option<Vec<u8>>;

/// The tree and its file contents.
pub(super) struct Files<'t> {
    pub(super) tree: &'t Tree,
    contents: &'t mut dyn Contents,
    notes: &'t mut Notes,
    /// A cache of directory lookups.
    directories: RefCell<HashMap<PathBuf, Option<Directory>>>,
    /// A cache of resolved JavaScript packages and modules, by path.
    pub(super) scripts: HashMap<PathBuf, Vec<Reference>>,
}

/// The limit of entries listed per directory.
const MAX_ENTRIES: usize = 256;

impl<'t> Files<'t> {
    pub(super) fn new(tree: &'t Tree, contents: &'t mut dyn Contents, notes: &'t mut Notes) -> Self {
        Self {
            tree,
            contents,
            notes,
            directories: RefCell::default(),
            scripts: HashMap::new(),
        }
    }

    /// Resolves a path through all symbolic links, and returns its node and real path.
    pub(super) fn find(&self, path: &Path) -> Option<(NodeId, PathBuf)> {
        match (path.parent().filter(|_| path.is_absolute()), path.file_name()) {
            (Some(parent), Some(name)) => {
                let directory = self.directory(parent)?;
                let id = *self.tree.children(directory.0)?.get(name)?;
                match self.tree.node(id).kind {
                    NodeKind::Symlink(_) => self.resolve(path),
                    _ => Some((id, directory.1.join(name))),
                }
            }
            _ => self.resolve(path),
        }
    }

    fn resolve(&self, path: &Path) -> Option<(NodeId, PathBuf)> {
        let parts = path::resolve(self.tree, path::clean(path.as_os_str().as_bytes())).ok()?;
        let real: PathBuf = [OsStr::new("/").to_owned()].into_iter().chain(parts).collect();
        Some((self.tree.find(&real)?, real))
    }

    /// Resolves a directory through the cache: most lookups are in the same few.
    fn directory(&self, path: &Path) -> Option<Directory> {
        if let Some(known) = self.directories.borrow().get(path) {
            return known.clone();
        }
        let found = self
            .resolve(path)
            .filter(|(id, _)| self.tree.children(*id).is_some())
            .map(Rc::new);
        self.directories.borrow_mut().insert(path.to_owned(), found.clone());
        found
    }

    pub(super) fn is_file(&self, path: &Path) -> bool {
        self.find(path)
            .is_some_and(|(id, _)| matches!(self.tree.node(id).kind, NodeKind::Regular { .. }))
    }

    pub(super) fn is_directory(&self, path: &Path) -> bool {
        self.directory(path).is_some()
    }

    /// Lists up to [`MAX_ENTRIES`] paths in a directory whose names start with `prefix`.
    pub(super) fn list_prefixed(&self, path: &Path, prefix: &str) -> Vec<PathBuf> {
        let Some((children, real)) = self
            .find(path)
            .and_then(|(id, real)| Some((self.tree.children(id)?, real)))
        else {
            return Vec::new();
        };
        let from = (Bound::Included(OsStr::new(prefix)), Bound::Unbounded);
        let names = children.range::<OsStr, _>(from).map(|(name, _)| name);
        let names = names.take_while(|name| name.as_bytes().starts_with(prefix.as_bytes()));
        names.take(MAX_ENTRIES).map(|name| real.join(name)).collect()
    }

    pub(super) fn list(&self, path: &Path) -> Vec<PathBuf> {
        self.list_prefixed(path, "")
    }

    /// Returns what `find` finds in a file. `question` has all that this depends on, besides the file's content.
    pub(super) fn scan<T: Serialize + DeserializeOwned>(
        &mut self,
        file: NodeId,
        question: impl Serialize,
        find: impl FnOnce(ReadFile<'_>) -> Option<T>,
    ) -> Option<T> {
        let content = self.contents.digest(file);
        let find = || find(&mut |range| self.contents.read(file, range));
        self.notes.answer(content, &question, find)
    }

    /// Returns the dynamic linker's default directories, including the multiarch ones.
    pub(super) fn linker_directories(&self) -> Vec<PathBuf> {
        let mut directories = Vec::new();
        for parent in ["/lib", "/usr/lib", "/usr/local/lib"] {
            let own = self.list(Path::new(parent)).into_iter();
            directories
                .extend(own.filter(|path| path.as_os_str().as_bytes().windows(7).any(|part| part == b"-linux-")));
        }
        directories.extend(["/lib64", "/usr/lib64", "/lib", "/usr/lib", "/usr/local/lib"].map(PathBuf::from));
        directories
    }

    /// Returns the files that glibc loads for a locale such as `en_US.UTF-8`.
    pub(super) fn locale(&self, name: &str) -> Vec<Reference> {
        let (language, charset) = name.split_once('.').unwrap_or((name, ""));
        let charset: String = charset.chars().filter(char::is_ascii_alphanumeric).collect();
        let directory = PathBuf::from(format!("/usr/lib/locale/{language}.{}", charset.to_ascii_lowercase()));
        if !self.is_directory(&directory) {
            return vec![Reference::File("/usr/lib/locale/locale-archive".into())];
        }
        let gconv = self
            .linker_directories()
            .into_iter()
            .map(|path| path.join("gconv/gconv-modules.cache"));
        let messages = Reference::Directory(directory.join("LC_MESSAGES"));
        [Reference::Directory(directory), messages]
            .into_iter()
            .chain(gconv.map(Reference::File))
            .collect()
    }
}
