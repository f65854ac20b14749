//! File operations that can be repeated, and that leave no half-written file.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nydus_host::private;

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

/// Replaces a file, which may be a running program.
pub(super) fn copy_file(source: &Path, path: &Path) -> Result<()> {
    let draft = path.with_extension("new");
    fs::copy(source, &draft)
        .and_then(|_| File::open(&draft)?.sync_all())
        .and_then(|()| fs::rename(&draft, path))
        .with_context(|| format!("writing {}", path.display()))
}

pub(super) fn holds(path: &Path, content: &[u8]) -> bool {
    fs::read(path).is_ok_and(|found| found == content)
}

/// Removes a file or a tree, if it exists.
pub(super) fn remove(path: &Path) -> Result<()> {
    match if path.is_dir() {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    } {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("removing {}", path.display()))
        }
        _ => Ok(()),
    }
}

/// Whether `copy` has exactly the files of `tree`.
pub(super) fn is_copy(tree: &Path, copy: &Path) -> Result<bool> {
    Ok(copy.exists() && list(tree)? == list(copy)? && is_within(tree, copy)?)
}

/// Whether `copy` has at least the files of `tree`.
pub(super) fn is_within(tree: &Path, copy: &Path) -> Result<bool> {
    for (name, size) in &list(tree)? {
        let theirs = copy.join(name);
        if !theirs.metadata().is_ok_and(|found| found.len() == *size)
            || !same_bytes(&tree.join(name), &theirs).with_context(|| format!("comparing {}", theirs.display()))?
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Replaces `copy` with the files of `tree`.
pub(super) fn copy(tree: &Path, copy: &Path) -> Result<()> {
    remove(copy)?;
    for name in list(tree)?.keys() {
        let target = copy.join(name);
        fs::create_dir_all(target.parent().unwrap_or(copy))
            .and_then(|()| fs::copy(tree.join(name), &target))
            .with_context(|| format!("writing {}", target.display()))?;
    }
    Ok(())
}

/// Returns the size of each file of a tree, by its relative path.
fn list(tree: &Path) -> Result<BTreeMap<PathBuf, u64>> {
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
            copy(&tree, &staged).unwrap();
            assert!(is_copy(&tree, &staged).unwrap());
            assert_eq!(
                staged.join("bin/nydusd").metadata().unwrap().permissions().mode() & 0o777,
                0o755
            );
            fs::write(staged.join(name), content).unwrap();
        }
        assert!(!is_copy(&tree, &staged).unwrap());
    }
}
