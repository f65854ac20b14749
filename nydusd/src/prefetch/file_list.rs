//! The files that the mount or the image names for prefetch, and the order in which a start will read their chunks.

use std::collections::HashSet;
use std::ffi::OsStr;

use nydus_rafs::blob::format::features;
use nydus_rafs::{Chunk, ChunkTable, Extent, FormatError, Ino, Kind};

use crate::instance::Instance;
use crate::profile::{self, Ranks};

/// Files that count as a start.
const MAX_FILES: usize = 20_000;
/// Bytes of all of them, uncompressed.
const MAX_BYTES: u64 = 1 << 30;
/// Files of more bytes are not fetched from end to end.
const LARGE: u64 = 16 << 20;
/// Bytes at each end of these that come first: headers and relocations, and data.
pub(crate) const ENDS: u64 = 4 << 20;

/// The largest files that `nydusify convert` names by itself.
const PREDICTED: u64 = 48 << 20;

/// Returns the files and directories that the mount names, or else those of the image's own table.
pub(crate) fn named(instance: &Instance, learned: &Ranks) -> Result<Vec<Ino>, FormatError> {
    match &instance.spec.prefetch_files {
        Some(paths) => paths.iter().filter_map(|path| resolve(instance, path).transpose()).collect(),
        None if learned.is_empty() => instance.bootstrap.prefetch(),
        None => unknown(instance, learned),
    }
}

/// Ranks the chunks of the blob that `optimize` made.
pub(super) fn optimized(instance: &Instance) -> Result<Ranks, FormatError> {
    let mut ranks = Ranks::new();
    for (index, _) in (0u16..).zip(instance.bootstrap.blobs()).filter(|(_, info)| info.has(features::PREFETCH_BLOB)) {
        instance.bootstrap.chunks(index)?.all().iter().for_each(|chunk| append(&mut ranks, chunk));
    }
    Ok(ranks)
}

fn append(ranks: &mut Ranks, chunk: &Chunk) {
    if let Some(digest) = &chunk.digest {
        let next = ranks.len();
        ranks.entry(profile::name(digest)).or_insert(next);
    }
}

/// Ranks the chunks of the files `named`. The root tells nothing about a start.
pub(super) fn ranks(instance: &Instance, named: &[Ino]) -> Result<Ranks, FormatError> {
    let (bootstrap, mut ranks) = (&instance.bootstrap, Ranks::new());
    let (mut files, mut seen) = (Vec::new(), HashSet::from([bootstrap.root()]));
    // The next one is the last.
    let mut todo: Vec<Ino> = named.iter().copied().rev().collect();
    while let Some(ino) = todo.pop().filter(|_| files.len() < MAX_FILES && !instance.stop.is_cancelled()) {
        let attr = bootstrap.attr(ino)?;
        match attr.kind {
            _ if !seen.insert(ino) => {}
            Kind::Regular => files.push((ino, attr.size)),
            Kind::Directory => {
                let first = todo.len();
                for entry in bootstrap.entries(ino, 0)? {
                    let entry = entry?;
                    if !matches!(entry.name.as_encoded_bytes(), b"." | b"..") {
                        todo.push(entry.ino);
                    }
                }
                todo[first..].reverse();
            }
            _ => {}
        }
    }
    if files.is_empty() {
        return Ok(ranks);
    }
    let tables = Tables::of(instance)?;
    // Of a large program the middle is mostly code that a start does not run.
    let mut middles = Vec::new();
    let mut left = MAX_BYTES;
    for (ino, size) in files {
        left = match left.checked_sub(size) {
            Some(left) => left,
            None => continue,
        };
        for extent in bootstrap.extents(ino, 0..size)? {
            let extent = extent?;
            let is_middle = size > LARGE && extent.file.start >= ENDS && extent.file.end + ENDS <= size;
            for chunk in tables.chunks(&extent) {
                if is_middle {
                    middles.push(chunk);
                } else {
                    append(&mut ranks, chunk);
                }
            }
        }
    }
    for chunk in middles {
        append(&mut ranks, chunk);
    }
    Ok(ranks)
}

/// The chunks of all blobs.
struct Tables(Vec<ChunkTable>);

impl Tables {
    fn of(instance: &Instance) -> Result<Self, FormatError> {
        let blobs = (0u16..).zip(&instance.blobs);
        blobs.map(|(index, _)| instance.bootstrap.chunks(index)).collect::<Result<_, _>>().map(Self)
    }

    fn chunks(&self, extent: &Extent) -> &[Chunk] {
        self.0.get(usize::from(extent.blob)).map_or(&[], |table| table.covering(extent.plain.clone()))
    }
}

/// Returns what the image's own table names, without files of which it was learned which parts are read.
fn unknown(instance: &Instance, learned: &Ranks) -> Result<Vec<Ino>, FormatError> {
    let (bootstrap, tables) = (&instance.bootstrap, Tables::of(instance)?);
    let mut unknown = Vec::new();
    for ino in bootstrap.prefetch()? {
        let attr = bootstrap.attr(ino)?;
        let mut is_known = false;
        // Larger files are never predicted: they are in the table to be fetched whole.
        if attr.kind == Kind::Regular && attr.size <= PREDICTED {
            for extent in bootstrap.extents(ino, 0..attr.size)? {
                let extent = extent?;
                let mut digests = tables.chunks(&extent).iter().filter_map(|chunk| chunk.digest.as_ref());
                is_known |= digests.any(|digest| learned.contains_key(&profile::name(digest)));
            }
        }
        if !is_known {
            unknown.push(ino);
        }
    }
    Ok(unknown)
}

/// Finds an absolute path; `None` if the image has no such file.
pub(crate) fn resolve(instance: &Instance, path: &str) -> Result<Option<Ino>, FormatError> {
    let mut ino = instance.bootstrap.root();
    for name in path.split('/').filter(|name| !name.is_empty()) {
        if instance.bootstrap.attr(ino)?.kind != Kind::Directory {
            return Ok(None);
        }
        match instance.bootstrap.lookup(ino, OsStr::new(name))? {
            Some(child) => ino = child,
            None => return Ok(None),
        }
    }
    Ok(Some(ino))
}
