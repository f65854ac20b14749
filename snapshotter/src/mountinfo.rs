//! Reads the kernel's mount table.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// Whether `path` is a mountpoint. Reads the mount table, because `stat` does not work on a dead FUSE mount.
pub(crate) fn is_mounted(path: &Path) -> io::Result<bool> {
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    let path = path.to_string_lossy();
    Ok(mounts.lines().filter_map(|line| line.split(' ').nth(4)).any(|mounted| unescape(mounted) == path))
}

/// Returns the mountpoints at which one file system covers another.
pub(crate) fn stacked() -> io::Result<HashSet<PathBuf>> {
    let (mounts, mut devices) = (fs::read_to_string("/proc/self/mountinfo")?, HashMap::new());
    let entries = mounts.lines().filter_map(|line| line.split(' ').nth(2).zip(line.split(' ').nth(4)));
    let covering = entries.filter(|(device, path)| devices.entry(*path).or_insert(*device) != device);
    Ok(covering.map(|(_, path)| unescape(path).into()).collect())
}

/// Decodes the octal escapes of the mount table.
fn unescape(text: &str) -> String {
    let mut plain = Vec::with_capacity(text.len());
    let mut bytes = text.as_bytes();
    while let Some((&byte, rest)) = bytes.split_first() {
        bytes = rest;
        let code = (byte == b'\\').then(|| rest.get(..3)).flatten();
        match code
            .and_then(|digits| std::str::from_utf8(digits).ok())
            .and_then(|digits| u8::from_str_radix(digits, 8).ok())
        {
            Some(code) => {
                plain.push(code);
                bytes = &rest[3..];
            }
            None => plain.push(byte),
        }
    }
    String::from_utf8_lossy(&plain).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_table_escapes_are_decoded() {
        assert_eq!(unescape(r"/a\040b\134c"), r"/a b\c");
        assert_eq!(unescape(r"/a\9"), r"/a\9");
        assert!(is_mounted(Path::new("/proc")).expect("readable"));
        assert!(!is_mounted(Path::new("/proc/self")).expect("readable"));
    }
}
