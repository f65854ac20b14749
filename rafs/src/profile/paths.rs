//! Lets a profile outlast a rebuild, which changes the digest of each file that has a timestamp or a version in it.
//!
//! A run has a *path key* after each chunk's key. That is a hash of the file's path without its versions, and of the
//! chunk's offset. Among several files that differ only in numbers, such as the shards of a dataset, a number is no
//! version, and the hash is of the whole path.

use std::collections::{HashMap, HashSet};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use super::{ChunkKey, File, MAX_CHUNKS, Ranks, Run, key, visit_files};
use crate::{Bootstrap, FormatError};

/// A word of a path with at least so many hex digits is a build's hash.
const MIN_HASH: usize = 8;
/// If an image lacks fewer of a profile's chunks, a walk of its tree would cost more than it finds.
const MIN_LOST: usize = 4;

/// The two hashes of a file's path.
#[derive(Clone, Copy)]
struct Names {
    exact: u64,
    versionless: u64,
}

impl Names {
    fn of(file: &File) -> Self {
        let hash = |bytes: &[u8]| {
            let mut first = [0; 8];
            blake3::Hasher::new().update(bytes).finalize_xof().fill(&mut first);
            u64::from_le_bytes(first)
        };
        Self {
            exact: hash(file.path.as_os_str().as_bytes()),
            versionless: !hash(&without_versions(&file.path)),
        }
    }
}

fn path_key(name: u64, offset: u64) -> ChunkKey {
    name.wrapping_add(offset).to_le_bytes()
}

/// Returns a run of `image` with its path keys, as far as there is room for them.
pub fn with_path_keys(image: &Bootstrap<Vec<u8>>, run: &Run) -> Result<Run, FormatError> {
    let read: HashSet<&ChunkKey> = run.iter().collect();
    let mut places = HashMap::new();
    let mut namesakes = HashMap::<u64, u32>::new();
    visit_files(image, |file| {
        let names = Names::of(&file);
        *namesakes.entry(names.versionless).or_default() += 1;
        for (bytes, key) in file.chunks.iter().filter(|(_, key)| read.contains(key)) {
            places.entry(*key).or_insert((names, bytes.start));
        }
    })?;

    let room = MAX_CHUNKS.saturating_sub(run.len());
    let mut keys = Run::new();
    for (position, key) in run.iter().enumerate() {
        keys.push(*key);
        if let Some((names, offset)) = places.get(key).filter(|_| position < room) {
            let is_alone = namesakes[&names.versionless] == 1;
            keys.push(path_key(
                if is_alone { names.versionless } else { names.exact },
                *offset,
            ));
        }
    }
    Ok(keys)
}

/// Gives each chunk of `image` that has no rank the one of its path key.
pub fn follow(image: &Bootstrap<Vec<u8>>, ranks: &mut Ranks) -> Result<(), FormatError> {
    if ranks.is_empty() || (ranks.len() / 2).saturating_sub(ranked_chunks(image, ranks)?) < MIN_LOST {
        return Ok(());
    }
    let mut followed = Vec::new();
    let mut successors = HashMap::<ChunkKey, Vec<ChunkKey>>::new();
    visit_files(image, |file| {
        let names = Names::of(&file);
        for (bytes, key) in file.chunks {
            followed.extend(ranks.get(&path_key(names.exact, bytes.start)).map(|rank| (key, *rank)));
            let versionless = path_key(names.versionless, bytes.start);
            if ranks.contains_key(&versionless) {
                successors.entry(versionless).or_default().push(key);
            }
        }
    })?;

    for (versionless, keys) in successors {
        if let [only] = keys[..] {
            followed.push((only, ranks[&versionless]));
        }
    }
    for (key, rank) in followed {
        ranks.entry(key).or_insert(rank);
    }
    Ok(())
}

fn ranked_chunks(image: &Bootstrap<Vec<u8>>, ranks: &Ranks) -> Result<usize, FormatError> {
    let mut ranked = HashSet::new();
    for (blob, _) in (0u16..).zip(image.blobs()) {
        image.visit_chunks(blob, |chunk| {
            ranked.extend(key(&chunk).filter(|key| ranks.contains_key(key)));
        })?;
    }
    Ok(ranked.len())
}

/// Returns a path without its numbers and hashes, as in `python3.12/numpy.libs/libgfortran-040039e1.so.5.0.0`.
pub fn without_versions(path: &Path) -> Vec<u8> {
    let mut pattern = Vec::new();
    for part in path
        .as_os_str()
        .as_bytes()
        .split_inclusive(|byte| !byte.is_ascii_alphanumeric())
    {
        let (word, separator) = part.split_at(part.iter().take_while(|byte| byte.is_ascii_alphanumeric()).count());
        if word.len() < MIN_HASH || !word.iter().all(u8::is_ascii_hexdigit) {
            pattern.extend(word.iter().filter(|byte| !byte.is_ascii_digit()));
        }
        pattern.extend(separator.iter().filter(|byte| **byte == b'/'));
    }
    pattern
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_and_hashes_do_not_tell_paths_apart() {
        let same = |one: &str, other: &str| without_versions(one.as_ref()) == without_versions(other.as_ref());
        assert!(same("/python3.11/a.cpython-311.pyc", "/python3.12/a.cpython-312.pyc"));
        assert!(same("/libs/libgomp-a34b3233.so.1", "/libs/libgomp-d22c30c5.so.1.0.0"));
        assert!(same("/lib/guava-31.1-jre.jar", "/lib/guava-33.4.0-jre.jar"));
        assert!(!same("/lib/liba.so.1", "/lib/libb.so.1") && !same("/a/b", "/ab"));
    }
}
