//! Finds the files that two images have in common: with the same path, attributes and chunk digests.
//!
//! Either bootstrap may be crafted, so a file counts as equal only if a read through either image is verified against
//! the same digests.

use std::collections::HashSet;

use nydus_rafs::{Attr, Bootstrap, Chunk, Extent, FormatError, Ino, Kind};

/// The entries and extents that one comparison looks at. A mount waits for it, and the remaining files are not shared.
const MAX_STEPS: u32 = 1 << 20;

/// One of the two images.
struct Side<'i> {
    bootstrap: &'i Bootstrap<Vec<u8>>,
    /// By blob. Empty for a blob whose chunks overlap, which cannot be read.
    chunks: Vec<Vec<Chunk>>,
}

impl<'i> Side<'i> {
    fn of(bootstrap: &'i Bootstrap<Vec<u8>>) -> Result<Self, FormatError> {
        let mut chunks = Vec::new();
        for (blob, _) in (0u16..).zip(bootstrap.blobs()) {
            chunks.push(bootstrap.chunks(blob)?.validate().unwrap_or_default());
        }
        Ok(Self { bootstrap, chunks })
    }

    /// Returns the chunk that has exactly the bytes of an extent, if it has a digest.
    fn chunk(&self, extent: &Extent) -> Option<&Chunk> {
        let chunks = self.chunks.get(usize::from(extent.blob))?;
        let at = chunks.binary_search_by_key(&extent.plain.start, |chunk| chunk.plain.start);
        let chunk = &chunks[at.ok()?];
        (chunk.plain == extent.plain && chunk.digest.is_some()).then_some(chunk)
    }
}

struct Comparison<'i, F> {
    own: Side<'i>,
    other: Side<'i>,
    may_share: F,
    steps: u32,
}

/// Returns the regular files of `own` that `other` has too, each with its inode there. `may_share` decides by the
/// numbers of a chunk's blob in both images.
pub(crate) fn find(
    own: &Bootstrap<Vec<u8>>,
    other: &Bootstrap<Vec<u8>>,
    may_share: impl Fn(u16, u16) -> bool,
) -> Result<Vec<(Ino, Ino)>, FormatError> {
    let mut comparison = Comparison {
        own: Side::of(own)?,
        other: Side::of(other)?,
        may_share,
        steps: 0,
    };
    let mut equal = Vec::new();
    let mut directories = vec![(own.root(), other.root())];
    // A file may have several names, and a crafted image a cycle of directories.
    let mut seen = HashSet::from([own.root()]);
    while let Some((directory, other_directory)) = directories.pop() {
        for entry in own.entries(directory, 0)? {
            let entry = entry?;
            if !comparison.step() {
                return Ok(equal);
            }
            if !matches!(entry.kind, Kind::Directory | Kind::Regular) || !seen.insert(entry.ino) {
                continue;
            }
            let Some(twin) = other.lookup(other_directory, entry.name)? else {
                continue;
            };
            match (entry.kind, other.attr(twin)?) {
                (Kind::Directory, attr) if attr.kind == Kind::Directory => directories.push((entry.ino, twin)),
                (Kind::Regular, attr) if comparison.is_equal(entry.ino, attr)? => equal.push((entry.ino, twin)),
                _ => {}
            }
        }
    }
    Ok(equal)
}

impl<F: Fn(u16, u16) -> bool> Comparison<'_, F> {
    /// Counts a step, and returns whether it is allowed.
    fn step(&mut self) -> bool {
        self.steps += 1;
        self.steps <= MAX_STEPS
    }

    fn is_equal(&mut self, ino: Ino, twin: Attr) -> Result<bool, FormatError> {
        let own = self.own.bootstrap;
        let other = self.other.bootstrap;
        let has_content = twin.kind == Kind::Regular && twin.size > 0;
        if !has_content || own.attr(ino)? != (Attr { ino, ..twin }) || own.xattrs(ino)? != other.xattrs(twin.ino)? {
            return Ok(false);
        }
        let mut compared = 0;
        for (ours, theirs) in own
            .extents(ino, 0..twin.size)?
            .zip(other.extents(twin.ino, 0..twin.size)?)
        {
            let ours = ours?;
            if !self.step() || ours.file.start != compared || !self.has_same_bytes(&ours, &theirs?) {
                return Ok(false);
            }
            compared = ours.file.end;
        }
        Ok(compared == twin.size)
    }

    fn has_same_bytes(&self, ours: &Extent, theirs: &Extent) -> bool {
        let Some((own, other)) = self.own.chunk(ours).zip(self.other.chunk(theirs)) else {
            return false;
        };
        ours.file == theirs.file
            && (own.algorithm, own.digest) == (other.algorithm, other.digest)
            && (self.may_share)(ours.blob, theirs.blob)
    }
}
