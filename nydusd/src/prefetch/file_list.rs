//! Ranks the chunks of the files that the mount or the image's prefetch table names, for streaming.

use std::collections::HashSet;

use nydus_rafs::blob::format::features;
use nydus_rafs::{Chunk, ChunkTable, Extent, FormatError, Ino, Kind};

use super::image::Image;
use super::profile::{self, Ranks};

/// Limits of a start, in files and plain bytes. The rest is left to bulk prefetch.
const MAX_FILES: usize = 20_000;
const MAX_BYTES: u64 = 1 << 30;
/// The middle of a larger file comes last.
const LARGE: u64 = 16 << 20;
/// Bytes at each end of a large file that come first: headers and relocations, and data.
const ENDS: u64 = 4 << 20;

/// The largest file that `nydusify convert` predicts.
const PREDICTED: u64 = 48 << 20;

/// Returns the files and directories that the mount names, or else those of the image's own table.
pub(super) fn named(image: &Image, profile: &Ranks) -> Result<Vec<Ino>, FormatError> {
    match &image.files {
        Some(paths) => {
            let mut found = Vec::new();
            let mut absent = Vec::new();
            for path in paths.iter() {
                match image.resolve(path)? {
                    Some(ino) => found.push(ino),
                    None => absent.push(path),
                }
            }
            if let Some(first) = absent.first() {
                tracing::warn!(
                    ?first,
                    count = absent.len(),
                    "the image lacks files that are listed for prefetch"
                );
            }
            Ok(found)
        }
        None if profile.is_empty() => image.bootstrap.prefetch(),
        None => unprofiled(image, profile),
    }
}

/// Ranks the chunks of the blob that `optimize` made, also that of Nydus 3.
pub(super) fn optimized(image: &Image) -> Result<Ranks, FormatError> {
    let mut ranks = Ranks::new();
    for copy in image.bootstrap.startup_copies() {
        append(&mut ranks, &copy.chunk);
    }
    for (index, _) in (0u16..)
        .zip(image.bootstrap.blobs())
        .filter(|(_, info)| info.has(features::PREFETCH_BLOB))
    {
        for chunk in image.bootstrap.chunks(index)?.all().iter() {
            append(&mut ranks, chunk);
        }
    }
    Ok(ranks)
}

fn append(ranks: &mut Ranks, chunk: &Chunk) {
    if let Some(key) = profile::key(chunk) {
        let next = ranks.len();
        ranks.entry(key).or_insert(next);
    }
}

/// Ranks the chunks of the files `named`. The root is skipped, because it says nothing about a start.
pub(super) fn ranks(image: &Image, named: &[Ino]) -> Result<Ranks, FormatError> {
    let bootstrap = &image.bootstrap;
    let mut ranks = Ranks::new();
    let mut files = Vec::new();
    let mut seen = HashSet::from([bootstrap.root()]);
    // Directories are expanded depth-first. The stack is filled in reverse, so that files keep their order.
    let mut todo: Vec<Ino> = named.iter().copied().rev().collect();
    while let Some(ino) = todo
        .pop()
        .filter(|_| files.len() < MAX_FILES && !image.stop.is_cancelled())
    {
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

    let tables = Tables::of(image)?;
    // The middle of a large program is ranked last, because it is mostly code that a start does not run.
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
    fn of(image: &Image) -> Result<Self, FormatError> {
        let blobs = (0u16..).zip(&image.blobs);
        blobs
            .map(|(index, _)| image.bootstrap.chunks(index))
            .collect::<Result<_, _>>()
            .map(Self)
    }

    fn chunks(&self, extent: &Extent) -> &[Chunk] {
        self.0
            .get(usize::from(extent.blob))
            .map_or(&[], |table| table.covering(extent.plain.clone()))
    }
}

/// Returns the image's prefetch table without the files whose read parts the profile knows.
fn unprofiled(image: &Image, profile: &Ranks) -> Result<Vec<Ino>, FormatError> {
    let bootstrap = &image.bootstrap;
    let tables = Tables::of(image)?;
    let mut unprofiled = Vec::new();
    for ino in bootstrap.prefetch()? {
        let attr = bootstrap.attr(ino)?;
        let mut is_profiled = false;
        // Larger files are never predicted: they are in the table to be fetched whole.
        if attr.kind == Kind::Regular && attr.size <= PREDICTED {
            for extent in bootstrap.extents(ino, 0..attr.size)? {
                let extent = extent?;
                is_profiled |= tables
                    .chunks(&extent)
                    .iter()
                    .filter_map(profile::key)
                    .any(|key| profile.contains_key(&key));
            }
        }
        if !is_profiled {
            unprofiled.push(ino);
        }
    }
    Ok(unprofiled)
}
