//! Maps inodes to paths; a bootstrap has only the other direction.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::path::PathBuf;

use nydus_rafs::{Bootstrap, FormatError, Ino, Kind};

/// The parent directory and entry position of each inode but the root.
#[derive(Debug, Default)]
pub(super) struct Paths(HashMap<Ino, (Ino, u64)>);

impl Paths {
    /// Walks the tree. Blocks.
    pub(super) fn of(bootstrap: &Bootstrap<Vec<u8>>) -> Result<Self, FormatError> {
        let mut places = HashMap::new();
        let mut directories = vec![bootstrap.root()];
        while let Some(directory) = directories.pop() {
            for (position, entry) in (0..).zip(bootstrap.entries(directory, 0)?) {
                let entry = entry?;
                // Each inode is entered once, after its directory, so neither this walk nor `find` can loop.
                if entry.name != "."
                    && entry.name != ".."
                    && entry.ino != bootstrap.root()
                    && let Entry::Vacant(place) = places.entry(entry.ino)
                {
                    place.insert((directory, position));
                    directories.extend((entry.kind == Kind::Directory).then_some(entry.ino));
                }
            }
        }
        Ok(Self(places))
    }

    /// Returns a path from the root; none if the tree has no such inode.
    pub(super) fn find(&self, bootstrap: &Bootstrap<Vec<u8>>, mut ino: Ino) -> Option<PathBuf> {
        let mut names = Vec::new();
        while ino != bootstrap.root() {
            let &(directory, position) = self.0.get(&ino)?;
            names.push(bootstrap.entries(directory, position).ok()?.next()?.ok()?.name);
            ino = directory;
        }
        Some(names.into_iter().rev().collect())
    }
}
