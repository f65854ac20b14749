//! File operations that can be repeated, and that leave no half-written file.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nydus_host::input::if_exists;
use nydus_host::private;

use crate::selinux;

/// Gives a file this content, unless it has it.
pub(super) fn write(path: &Path, content: &[u8], mode: u32) -> Result<()> {
    if holds(path, content) {
        return Ok(());
    }
    let replace = || {
        let draft = path.with_extension("new");
        fs::create_dir_all(path.parent().unwrap_or(path))?;
        let mut file = private::options()
            .write(true)
            .create(true)
            .truncate(true)
            .open(&draft)?;
        file.write_all(content)?;
        file.set_permissions(Permissions::from_mode(mode))?;
        file.sync_all()?;
        fs::rename(draft, path)
    };
    replace().with_context(|| format!("writing {}", path.display()))
}

/// Writes a private file, or removes it if there is no text.
pub(super) fn set(path: &Path, text: Option<&str>) -> Result<()> {
    match text {
        Some(text) => write(path, text.as_bytes(), 0o600),
        None => remove(path),
    }
}

/// Puts this program at `path`, for systemd to run. An earlier one there may be running.
pub(super) fn copy_own_program(path: &Path) -> Result<()> {
    let draft = path.with_extension("new");
    let replace = || {
        fs::copy("/proc/self/exe", &draft)?;
        selinux::label_as_program(&draft)?;
        File::open(&draft)?.sync_all()?;
        anyhow::Ok(fs::rename(&draft, path)?)
    };
    replace().with_context(|| format!("writing {}", path.display()))
}

pub(super) fn holds(path: &Path, content: &[u8]) -> bool {
    fs::read(path).is_ok_and(|found| found == content)
}

/// Removes a file or a tree, if it exists.
pub(super) fn remove(path: &Path) -> Result<()> {
    // A read-only file system refuses even to remove what it does not have.
    let removed = path.symlink_metadata().and_then(|found| {
        if found.is_dir() {
            fs::remove_dir_all(path)
        } else {
            fs::remove_file(path)
        }
    });
    if_exists(removed)
        .map(drop)
        .with_context(|| format!("removing {}", path.display()))
}

/// Whether `copy` has exactly the files of `tree`.
pub(super) fn is_copy(tree: &Path, copy: &Path) -> Result<bool> {
    Ok(copy.exists() && list(tree)?.keys().eq(list(copy)?.keys()) && is_within(tree, copy)?)
}

/// Whether `copy` has at least the files of `tree`.
pub(super) fn is_within(tree: &Path, copy: &Path) -> Result<bool> {
    for name in list(tree)?.keys() {
        if !are_equal(&tree.join(name), &copy.join(name))? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether both files exist, and have the same bytes.
pub(super) fn are_equal(one: &Path, other: &Path) -> Result<bool> {
    match (one.metadata(), other.metadata()) {
        (Ok(ours), Ok(theirs)) if (ours.dev(), ours.ino()) == (theirs.dev(), theirs.ino()) => Ok(true),
        (Ok(ours), Ok(theirs)) if ours.len() == theirs.len() => {
            same_bytes(one, other).with_context(|| format!("comparing {}", other.display()))
        }
        _ => Ok(false),
    }
}

/// Runs `make` once the directory of `path` exists.
fn create(path: &Path, make: impl FnOnce() -> io::Result<()>) -> Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(path))
        .and_then(|()| make())
        .with_context(|| format!("writing {}", path.display()))
}

/// Copies a file to a path that does not exist.
pub(super) fn copy_new(source: &Path, path: &Path) -> Result<()> {
    create(path, || fs::copy(source, path).map(drop))
}

/// The same with a hard link, where the file system allows one.
pub(super) fn link_or_copy(source: &Path, path: &Path) -> Result<()> {
    create(path, || {
        let linked = fs::hard_link(source.canonicalize()?, path);
        linked.or_else(|_| fs::copy(source, path).map(drop))
    })
}

/// Makes `path` a symbolic link, whatever file it is.
pub(super) fn link_symbolically(target: &Path, path: &Path) -> Result<()> {
    let draft = path.with_extension("new");
    remove(&draft)?;
    create(path, || symlink(target, &draft).and_then(|()| fs::rename(&draft, path)))
}

/// Returns the size of each file of a tree, by its relative path. A symbolic link counts as a file.
pub(super) fn list(tree: &Path) -> Result<BTreeMap<PathBuf, u64>> {
    let mut files = BTreeMap::new();
    let mut directories = vec![PathBuf::new()];
    while let Some(directory) = directories.pop() {
        let context = || format!("listing {}", tree.join(&directory).display());
        for entry in fs::read_dir(tree.join(&directory)).with_context(context)? {
            let entry = entry.with_context(context)?;
            let name = directory.join(entry.file_name());
            let metadata = entry.metadata().with_context(context)?;
            if metadata.is_dir() {
                directories.push(name);
            } else {
                files.insert(name, metadata.len());
            }
        }
    }
    Ok(files)
}

/// Compares two files of one size.
fn same_bytes(one: &Path, other: &Path) -> io::Result<bool> {
    let mut one = File::open(one)?;
    let mut other = File::open(other)?;
    let mut ours = vec![0; 1 << 16];
    let mut theirs = vec![0; 1 << 16];
    loop {
        let length = one.read(&mut ours)?;
        other.read_exact(&mut theirs[..length])?;
        if length == 0 || ours[..length] != theirs[..length] {
            return Ok(length == 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_difference_needs_a_new_copy() {
        let dir = tempfile::tempdir().unwrap();
        let tree = dir.path().join("tree");
        let staged = dir.path().join("staged");
        write(&tree.join("bin/nydusd"), b"one", 0o755).unwrap();
        for (name, content) in [("bin/nydusd", "two"), ("bin/nydusd", ""), ("bin/retired", "one")] {
            assert!(!is_copy(&tree, &staged).unwrap());
            remove(&staged).unwrap();
            copy_new(&tree.join("bin/nydusd"), &staged.join("bin/nydusd")).unwrap();
            assert!(is_copy(&tree, &staged).unwrap());
            assert_eq!(
                staged.join("bin/nydusd").metadata().unwrap().permissions().mode() & 0o777,
                0o755
            );
            fs::write(staged.join(name), content).unwrap();
        }
        assert!(!is_copy(&tree, &staged).unwrap());
    }

    #[test]
    fn link_is_a_copy_while_its_target_is_the_same() {
        let dir = tempfile::tempdir().unwrap();
        let [tree, record, program] = ["tree", "record", "nydusd"].map(|name| dir.path().join(name));
        write(&tree.join("bin/nydusd"), b"one", 0o755).unwrap();
        write(&record.join("bin/nydusd"), b"old", 0o755).unwrap();
        link_symbolically(&program, &record.join("bin/nydusd")).unwrap();
        assert!(!is_copy(&tree, &record).unwrap());
        link_or_copy(&tree.join("bin/nydusd"), &program).unwrap();
        assert!(is_copy(&tree, &record).unwrap() && program.metadata().unwrap().nlink() == 2);
        write(&program, b"two", 0o755).unwrap();
        assert!(!is_copy(&tree, &record).unwrap());
    }
}
