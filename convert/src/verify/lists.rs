//! Compares two file lists, for images that are not a single bootstrap.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use super::inventory::{Entry, Payload, Record, Records};
use super::{CompareMode, Inventory, VerifyError, differs, format_xattrs, time};

/// Compares the files of an image with those of its source, and fails at the first difference. Returns the number of
/// entries.
///
/// The roots' attributes are skipped, as an unpacked layer has none. Hard links count by their visible names.
pub(crate) fn compare_lists(
    image: &mut Inventory,
    source: &mut Inventory,
    mode: CompareMode,
) -> Result<u64, VerifyError> {
    let image = image.read().map_err(VerifyError::Inventory)?;
    let source = source.read().map_err(VerifyError::Inventory)?;
    let mut comparison = Comparison {
        image,
        source,
        mode,
        links: HashMap::new(),
        entries: 0,
    };
    comparison.directory((1, 1), &mut Vec::new())?;
    Ok(comparison.entries)
}

struct Comparison<'c> {
    image: Records<'c>,
    source: Records<'c>,
    mode: CompareMode,
    /// The image's node of each hard-linked source node.
    links: HashMap<usize, usize>,
    entries: u64,
}

impl Comparison<'_> {
    /// Compares the entries of one directory in both lists. `counts` has their number in the image and in the source.
    fn directory(&mut self, counts: (u64, u64), path: &mut Vec<u8>) -> Result<(), VerifyError> {
        for number in 0..counts.0.max(counts.1) {
            let found = (number < counts.0)
                .then(|| self.image.next())
                .transpose()
                .map_err(VerifyError::Inventory)?;
            let wanted = (number < counts.1)
                .then(|| self.source.next())
                .transpose()
                .map_err(VerifyError::Inventory)?;
            let found = found
                .as_ref()
                .map(Record::entry)
                .transpose()
                .map_err(VerifyError::Inventory)?;
            let wanted = wanted
                .as_ref()
                .map(Record::entry)
                .transpose()
                .map_err(VerifyError::Inventory)?;

            // Both lists are sorted, so of two different names the smaller is missing from the other list.
            match (found, wanted) {
                (Some(found), Some(wanted)) if found.name == wanted.name => self.entry(&found, &wanted, path)?,
                (Some(found), wanted) if wanted.as_ref().is_none_or(|wanted| found.name < wanted.name) => {
                    let name = OsStr::from_bytes(found.name);
                    return Err(differs(path, "the entry", name.display(), "none of that name"));
                }
                (_, wanted) => {
                    let name = wanted.map(|wanted| wanted.name).unwrap_or_default();
                    return Err(differs(path, "no entry", OsStr::from_bytes(name).display(), "it"));
                }
            }
        }
        Ok(())
    }

    /// Compares an entry of the image with that of the source, and then everything below it.
    fn entry(&mut self, found: &Entry<'_>, wanted: &Entry<'_>, path: &mut Vec<u8>) -> Result<(), VerifyError> {
        self.entries += 1;
        let len = path.len();

        // Only the root has no name, and its attributes are not compared.
        if !wanted.name.is_empty() {
            path.push(b'/');
            path.extend_from_slice(wanted.name);
            let mut pairs = attributes(found, self.mode)
                .into_iter()
                .zip(attributes(wanted, self.mode));
            if let Some(((what, found), (_, wanted))) = pairs.find(|(found, wanted)| found != wanted) {
                return Err(differs(path, what, found, wanted));
            }
            // Bytes that are not text may be equal in their printed form only.
            if found.xattrs != wanted.xattrs {
                let found = format_xattrs(&found.xattrs);
                let wanted = format_xattrs(&wanted.xattrs);
                return Err(differs(path, "extended attributes", found, wanted));
            }
            // All hard links of a source file must lead to one node of the image.
            let is_file = matches!(wanted.what, Payload::Regular { .. });
            if is_file && wanted.names > 1 && *self.links.entry(wanted.node).or_insert(found.node) != found.node {
                return Err(differs(path, "a hard link to", "one file", "one to another"));
            }
        }
        if let (Payload::Directory(found), Payload::Directory(wanted)) = (&found.what, &wanted.what) {
            self.directory((*found, *wanted), path)?;
        }
        path.truncate(len);
        Ok(())
    }
}

/// Returns the names and values of what is compared. The type comes first, and determines the others.
fn attributes(entry: &Entry<'_>, mode: CompareMode) -> Vec<(&'static str, String)> {
    let (kind, own) = match entry.what {
        Payload::Directory(_) => ("Directory", Vec::new()),
        Payload::Regular { size, content } => {
            let content = content.map(hex::encode).unwrap_or_default();
            (
                "Regular",
                vec![
                    ("size", size.to_string()),
                    ("content", content),
                    ("link count", entry.names.to_string()),
                ],
            )
        }
        Payload::Symlink(target) => ("Symlink", vec![("target", target.escape_ascii().to_string())]),
        Payload::CharDevice(number) => ("CharDevice", vec![("device number", number.to_string())]),
        Payload::BlockDevice(number) => ("BlockDevice", vec![("device number", number.to_string())]),
        Payload::Fifo => ("Fifo", Vec::new()),
        Payload::Socket => ("Socket", Vec::new()),
    };
    let mut all = vec![
        ("type", kind.to_owned()),
        ("mode", format!("{:04o}", entry.permissions)),
        ("owner", entry.uid.to_string()),
        ("group", entry.gid.to_string()),
    ];
    all.extend(own);
    if mode == CompareMode::Everything {
        all.push(("modification time", time(entry.mtime, entry.mtime_nsec)));
    }
    all
}
