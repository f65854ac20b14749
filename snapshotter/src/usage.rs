//! Measures the disk usage of a directory as containerd does: allocated blocks, with hard links counted once.

use std::collections::HashSet;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nydus_host::input::if_exists;
use serde::{Deserialize, Serialize};

/// Disk space and inodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::AddAssign)]
pub(crate) struct Usage {
    /// Bytes allocated.
    pub size: u64,
    /// Distinct inodes, the directory itself included.
    pub inodes: u64,
}

/// Returns the disk usage of `root`. Files that vanish during the walk are skipped.
pub(crate) fn of(root: &Path) -> io::Result<Usage> {
    let mut usage = Usage::default();
    let mut linked = HashSet::new();
    let mut count = |found: &Metadata| {
        // Only an inode with several names can be met again.
        if found.is_dir() || found.nlink() == 1 || linked.insert((found.dev(), found.ino())) {
            usage.inodes += 1;
            usage.size += found.blocks() * 512;
        }
        found.is_dir()
    };
    let mut waiting = Vec::new();
    if if_exists(fs::symlink_metadata(root))?.is_some_and(|found| count(&found)) {
        waiting.push(root.to_owned());
    }
    while let Some(directory) = waiting.pop() {
        for entry in if_exists(fs::read_dir(directory))?.into_iter().flatten() {
            // This looks the name up in the open directory, and not along its whole path.
            let entry = entry?;
            if if_exists(entry.metadata())?.is_some_and(|found| count(&found)) {
                waiting.push(entry.path());
            }
        }
    }
    Ok(usage)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hard_links_count_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let one = dir.path().join("one");
        fs::write(&one, vec![7; 100_000]).expect("written");
        let before = of(dir.path()).expect("walked");
        fs::hard_link(&one, dir.path().join("two")).expect("linked");
        let after = of(dir.path()).expect("walked");
        assert_eq!(after, before);
        assert!(after.size >= 100_000);
        assert_eq!(after.inodes, 2);
    }

    #[test]
    fn symlinks_are_not_followed() {
        let dir = tempfile::tempdir().expect("a directory");
        std::os::unix::fs::symlink("/", dir.path().join("root")).expect("linked");
        assert_eq!(of(dir.path()).expect("walked").inodes, 2);
    }

    #[test]
    fn missing_directory_uses_nothing() {
        assert_eq!(
            of(Path::new("/nonexistent/x")).expect("nothing to walk"),
            Usage::default()
        );
    }
}
