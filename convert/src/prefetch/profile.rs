//! Makes the startup profile of an image from a list of files, or from the profile of an earlier version.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use nydus_rafs::profile::paths::without_versions;
use nydus_rafs::profile::{self, ChunkKey, File, Ranks, Run};
use nydus_rafs::{Bootstrap, FormatError, Kind};

use super::file_list::PrefetchFile;

/// Symbolic links in one path, as in Linux.
const MAX_LINKS: usize = 40;

/// Returns the chunks of the listed files, and of those in listed directories, in the order of the list.
pub(crate) fn of_list(image: &Bootstrap<Vec<u8>>, list: &[PrefetchFile]) -> Result<Run, FormatError> {
    let mut entries = HashMap::<PathBuf, Vec<usize>>::new();
    let mut missing = Vec::new();
    for (rank, entry) in list.iter().enumerate() {
        match resolve(image, &entry.path)? {
            Some(path) => entries.entry(path).or_default().push(rank),
            None => missing.push(&entry.path),
        }
    }
    if let Some(first) = missing.first() {
        tracing::warn!(?first, "the image lacks {} of the listed paths", missing.len());
    }
    let mut chunks = Vec::new();
    profile::visit_files(image, |file| {
        for &rank in file.path.ancestors().filter_map(|path| entries.get(path)).flatten() {
            let needed = file.chunks.iter().filter(|(bytes, _)| list[rank].needs(bytes));
            chunks.extend(needed.map(|(_, key)| (rank, *key)));
        }
    })?;
    Ok(ordered(chunks))
}

/// Returns a path without symbolic links; `None` if the image lacks it.
fn resolve(image: &Bootstrap<Vec<u8>>, path: &Path) -> Result<Option<PathBuf>, FormatError> {
    let mut resolved = PathBuf::from("/");
    let mut directories = vec![image.root()];

    // This is a stack of the remaining components, onto which a link pushes those of its target.
    let mut names = Vec::from_iter(path.iter().rev().map(OsStr::to_owned));
    let mut links = 0;
    while let Some(name) = names.pop() {
        let above = directories[directories.len() - 1];
        match name.as_bytes() {
            b"." => {}
            b"/" => {
                resolved = "/".into();
                directories = vec![image.root()];
            }
            b".." => directories.truncate(directories.len() - usize::from(resolved.pop())),
            _ if image.attr(above)?.kind != Kind::Directory || links > MAX_LINKS => return Ok(None),
            _ => {
                let Some(found) = image.lookup(above, &name)? else {
                    return Ok(None);
                };
                if image.attr(found)?.kind == Kind::Symlink {
                    names.extend(Path::new(&image.readlink(found)?).iter().rev().map(OsStr::to_owned));
                    links += 1;
                } else {
                    resolved.push(name);
                    directories.push(found);
                }
            }
        }
    }
    Ok(Some(resolved))
}

/// Carries a startup profile over from an `earlier` image, and returns the chunks of `image` in the order to fetch
/// them. `ranks` has the position of each chunk in the earlier profile.
///
/// A chunk that both have keeps its rank. For a file that was rebuilt, the successor has the same path, or else one
/// that differs only in versions and hashes.
pub(crate) fn inherit(
    earlier: &Bootstrap<Vec<u8>>,
    ranks: &Ranks,
    image: &Bootstrap<Vec<u8>>,
) -> Result<Run, FormatError> {
    // The files that the earlier start read are grouped by their path without versions.
    let mut read = HashMap::<Vec<u8>, Vec<File>>::new();
    profile::visit_files(earlier, |file| {
        if file.ranked(ranks).is_some() {
            read.entry(without_versions(&file.path)).or_default().push(file);
        }
    })?;

    let mut chunks = Vec::new();
    let mut candidates = HashMap::<Vec<u8>, Vec<File>>::new();
    profile::visit_files(image, |file| {
        chunks.extend(file.chunks.iter().filter_map(|(_, key)| Some((*ranks.get(key)?, *key))));
        let pattern = without_versions(&file.path);
        if read.contains_key(&pattern) {
            candidates.entry(pattern).or_default().push(file);
        }
    })?;

    // A chunk that is gone passes its rank to its counterparts in the file's successor.
    let kept: HashSet<ChunkKey> = chunks.iter().map(|(_, key)| *key).collect();
    for (pattern, candidates) in &candidates {
        let by_path: HashMap<&Path, &File> = candidates.iter().map(|file| (&*file.path, file)).collect();
        // Among several, such as the shards of a dataset, a number is no version.
        let only = candidates.first().filter(|_| candidates.len() == 1);
        for old in &read[pattern] {
            let Some(new) = by_path.get(&*old.path).copied().or(only) else {
                continue;
            };
            for (bytes, key) in old.chunks.iter().filter(|(_, key)| !kept.contains(key)) {
                if let Some(rank) = ranks.get(key) {
                    chunks.extend(counterparts(old, bytes, new).map(|key| (*rank, key)));
                }
            }
        }
    }
    Ok(ordered(chunks))
}

/// Returns the chunks of a rebuilt file that take the same share of it as `bytes` did. Code moves when other code
/// grows.
fn counterparts(old: &File, bytes: &Range<u64>, new: &File) -> impl Iterator<Item = ChunkKey> {
    let scaled = |at: u64| (u128::from(at) * u128::from(new.size)).div_ceil(u128::from(old.size.max(1))) as u64;
    let start = scaled(bytes.start);
    let end = scaled(bytes.end);
    let first = new.chunks.partition_point(|(held, _)| held.end <= start);
    new.chunks[first..]
        .iter()
        .take_while(move |(held, _)| held.start < end)
        .map(|(_, key)| *key)
}

/// Returns each chunk once, by its lowest rank.
fn ordered(mut chunks: Vec<(usize, ChunkKey)>) -> Run {
    chunks.sort_by_key(|(rank, _)| *rank);
    let mut seen = HashSet::new();
    chunks
        .into_iter()
        .map(|(_, key)| key)
        .filter(|key| seen.insert(*key))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rebuilt_file_is_read_at_the_same_shares() {
        let file = |size: u8| File {
            path: "/a".into(),
            size: u64::from(size) * 10,
            chunks: (0..size)
                .map(|at| (u64::from(at) * 10..u64::from(at) * 10 + 10, [at; 8]))
                .collect(),
        };
        let moved = |bytes, size| Vec::from_iter(counterparts(&file(10), &bytes, &file(size)).map(|key| key[0]));
        assert_eq!(moved(40..50, 10), [4]);
        assert_eq!(moved(40..50, 11), [4, 5]);
        assert_eq!(moved(90..100, 20), [18, 19]);
        assert_eq!(moved(0..10, 1), [0]);
        assert_eq!(moved(0..10, 0), [0; 0]);
    }
}
