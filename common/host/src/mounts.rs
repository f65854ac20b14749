//! Reads the kernel's mount table. Unlike `stat`, that works for a FUSE mount whose server is dead.

use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

/// A line of the table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// `major:minor` of the file system.
    pub device: String,
    /// The mountpoint.
    pub path: PathBuf,
    /// The type of the file system.
    pub fstype: String,
    /// Those of the superblock, still escaped.
    options: Vec<u8>,
}

impl Mount {
    fn parse(line: &[u8]) -> Option<Self> {
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        let mut fields = line.split(|&byte| byte == b' ');
        let device = text(fields.nth(2)?);
        let path = unescape(fields.nth(1)?);
        // A hyphen ends the optional fields.
        fields.find(|field| *field == b"-")?;
        let fstype = text(fields.next()?);
        Some(Self {
            device,
            path,
            fstype,
            options: fields.next_back()?.to_vec(),
        })
    }

    fn values(&self, prefix: &[u8]) -> impl Iterator<Item = &[u8]> {
        self.options
            .split(|&byte| byte == b',')
            .filter_map(move |option| option.strip_prefix(prefix))
    }

    /// Returns the upper directory of an overlay.
    pub fn upper(&self) -> Option<PathBuf> {
        self.values(b"upperdir=").next().map(unescape)
    }

    /// Returns the lower directories of an overlay, which may be relative.
    pub fn lowers(&self) -> impl Iterator<Item = PathBuf> {
        let lists = self.values(b"lowerdir=").chain(self.values(b"lowerdir+="));
        lists.flat_map(|list| list.split(|&byte| byte == b':')).map(unescape)
    }
}

/// Returns the mounts of this process, the oldest first.
pub fn list() -> io::Result<Vec<Mount>> {
    of_process(Path::new("/proc/self"))
}

/// The same for the process with this directory in `/proc`.
pub fn of_process(process: &Path) -> io::Result<Vec<Mount>> {
    Ok(parse(&std::fs::read(process.join("mountinfo"))?))
}

/// Parses a table in the format of `mountinfo`.
pub fn parse(table: &[u8]) -> Vec<Mount> {
    table.split(|&byte| byte == b'\n').filter_map(Mount::parse).collect()
}

/// Whether `path`, which has no symbolic links, is a mountpoint.
pub fn is_mounted(path: &Path) -> io::Result<bool> {
    Ok(list()?.iter().any(|mount| mount.path == path))
}

/// The kernel writes space, tab, newline and backslash as three octal digits.
fn unescape(field: &[u8]) -> PathBuf {
    let mut out = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((&byte, tail)) = rest.split_first() {
        let octal = tail.get(..3).and_then(|digits| std::str::from_utf8(digits).ok());
        match octal.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(value) if byte == b'\\' => {
                out.push(value);
                rest = &tail[3..];
            }
            _ => {
                out.push(byte);
                rest = tail;
            }
        }
    }
    PathBuf::from(std::ffi::OsString::from_vec(out))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_table_escapes_are_decoded() {
        assert_eq!(unescape(br"/a\040b\134c"), Path::new(r"/a b\c"));
        assert_eq!(unescape(br"/a\9"), Path::new(r"/a\9"));
        assert!(is_mounted(Path::new("/proc")).expect("readable"));
        assert!(!is_mounted(Path::new("/proc/self")).expect("readable"));
    }

    #[test]
    fn paths_need_not_be_unicode() {
        let mounts = parse(b"36 35 0:60 / /caf\xe9 rw shared:1 - overlay  rw,lowerdir=/l,upperdir=/r\\040s/fs\n");
        assert_eq!(mounts[0].path.as_os_str().as_encoded_bytes(), b"/caf\xe9");
        assert_eq!(mounts[0].upper(), Some("/r s/fs".into()));
    }
}
