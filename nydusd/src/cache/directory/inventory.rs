//! Measures a cache directory. Only cache files count: with `--localfs-dir` the directory also holds the blobs
//! themselves.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::io;
use std::path::{Path, PathBuf};

use nydusd_api::cache_files::{DONOR, is_digest};

use crate::cache::file::allocated;
use crate::cache::provenance::REUSED;
use crate::cache::state::millis;

/// Subdirectories that count, but are not evicted.
const SUBDIRECTORIES: [&str; 2] = ["profiles", super::peers::DIRECTORY];

#[derive(Debug, Default)]
pub(super) struct Inventory {
    /// By the name of the data file.
    pub(super) entries: BTreeMap<String, Entry>,
    /// Allocated bytes of everything.
    pub(super) used: u64,
}

/// One copy of a blob: a data file, and the files that belong to it.
#[derive(Debug, Default)]
pub(super) struct Entry {
    /// The blob's id, as in the file names.
    pub(super) stem: String,
    pub(super) files: Vec<PathBuf>,
    /// Allocated bytes of all files, and of the data file.
    pub(super) used: u64,
    pub(super) data: u64,
    /// The chunk map's modification time, in milliseconds since the epoch.
    pub(super) last_read: u64,
    /// Upstream's nydusd has its own map of the data file, and would serve a hole as data.
    pub(super) has_foreign_map: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Kind {
    Data,
    Map,
    ForeignMap,
    Other,
}

impl Inventory {
    /// Measures a cache directory, and groups its files by the data file that they belong to. A missing one is empty.
    pub(super) fn of(dir: &Path) -> io::Result<Self> {
        let mut inventory = Self {
            used: dir.metadata().map_or(0, |dir| allocated(&dir)),
            ..Self::default()
        };
        for (name, metadata) in list(dir)? {
            if metadata.is_dir() && SUBDIRECTORIES.contains(&name.as_str()) {
                let files = list(&dir.join(name))?;
                inventory.used += allocated(&metadata) + files.iter().map(|(_, file)| allocated(file)).sum::<u64>();
            } else if let Some((stem, copy, kind)) = parse(&name).filter(|_| metadata.is_file()) {
                let entry = inventory.entries.entry(format!("{stem}.blob.data{copy}")).or_default();
                stem.clone_into(&mut entry.stem);
                entry.files.push(dir.join(&name));
                entry.used += allocated(&metadata);
                inventory.used += allocated(&metadata);
                match kind {
                    Kind::Data => entry.data = allocated(&metadata),
                    // The time of a blob's last read is saved as its chunk map's modification time.
                    Kind::Map => entry.last_read = millis(metadata.modified()?),
                    Kind::ForeignMap => entry.has_foreign_map = true,
                    Kind::Other => {}
                }
            }
        }
        Ok(inventory)
    }
}

/// Skips files that are deleted meanwhile.
fn list(dir: &Path) -> io::Result<Vec<(String, Metadata)>> {
    let is_missing = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
    let entries = match std::fs::read_dir(dir) {
        Err(error) if is_missing(&error) => return Ok(Vec::new()),
        entries => entries?,
    };
    let stat = |entry: io::Result<std::fs::DirEntry>| {
        entry.and_then(|entry| Ok((entry.file_name().to_string_lossy().into_owned(), entry.metadata()?)))
    };
    entries
        .map(stat)
        .filter(|file| !file.as_ref().is_err_and(is_missing))
        .collect()
}

/// Returns the blob's stem, the suffix of the copy, and the kind of a cache file.
fn parse(name: &str) -> Option<(&str, &str, Kind)> {
    let is_copy =
        |suffix: &str| suffix.is_empty() || suffix.strip_prefix('.').is_some_and(|n| n.parse::<u32>().is_ok());
    let other = [".table", DONOR, REUSED]
        .into_iter()
        .find_map(|extension| name.split_once(extension));
    match (name.rsplit_once(".blob.data"), name.rsplit_once(".chunk_map"), other) {
        (Some((stem, copy)), ..) if is_copy(copy) => Some((stem, copy, Kind::Data)),
        (Some((stem, ".chunk_map")), ..) => Some((stem, "", Kind::ForeignMap)),
        (_, Some((stem, copy)), _) if is_copy(copy) => Some((stem, copy, Kind::Map)),
        (_, Some((stem, ".new")), _) | (.., Some((stem, _))) if is_digest(stem) => Some((stem, "", Kind::Other)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_cache_files_are_listed() {
        let id = "a".repeat(64);
        assert_eq!(parse("x.y.blob.data.2"), Some(("x.y", ".2", Kind::Data)));
        assert_eq!(parse("x.chunk_map.2"), Some(("x", ".2", Kind::Map)));
        assert_eq!(parse("x.blob.data.chunk_map"), Some(("x", "", Kind::ForeignMap)));
        for extension in ["table.Qx3", "donor.Qx3", "reused"] {
            assert_eq!(
                parse(&format!("{id}.{extension}")),
                Some((id.as_str(), "", Kind::Other))
            );
        }
        for name in [&id, &format!("{id}.blob.meta"), "prices.table", "x.blob.data.bak"] {
            assert_eq!(parse(name), None, "{name}");
        }
    }
}
