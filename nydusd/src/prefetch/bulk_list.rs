//! Lists the ranges for bulk prefetch. A directory stands for all files below it, and hard links count once.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use nydus_rafs::blob::format::features;
use nydus_rafs::{BlobInfo, FormatError, Ino, Kind};

use super::image::{BlobRange, Image};

/// A path has at most 4,096 bytes.
const MAX_DEPTH: usize = 2048;

/// Lists the optimized blob, the files `named`, and whole blobs if the configuration asks for them.
pub(super) fn of(image: &Image, named: &[Ino]) -> Result<Vec<BlobRange>, FormatError> {
    let root = image.bootstrap.root();
    let wanted = image.config;
    let everything = wanted.enable && named == [root];
    let also = wanted.prefetch_all && !named.contains(&root);
    let mut plan = Plan {
        image,
        seen: HashSet::new(),
        ranges: Vec::new(),
    };
    plan.blobs(|info| info.has(features::PREFETCH_BLOB));
    for ino in named.iter().filter(|&&ino| everything || ino != root) {
        plan.add(*ino, 0)?;
    }
    if everything || also {
        plan.blobs(|_| true);
    }
    Ok(plan.ranges)
}

struct Plan<'a> {
    image: &'a Image,
    seen: HashSet<Ino>,
    ranges: Vec<BlobRange>,
}

impl Plan<'_> {
    /// Adds the blob ranges of a file, or of all files below a directory, to the prefetch list. Each inode counts once.
    fn add(&mut self, ino: Ino, depth: usize) -> Result<(), FormatError> {
        if self.image.stop.is_cancelled() || depth > MAX_DEPTH || !self.seen.insert(ino) {
            return Ok(());
        }
        let bootstrap = &self.image.bootstrap;
        let attr = bootstrap.attr(ino)?;
        match attr.kind {
            Kind::Regular => {
                for extent in bootstrap.extents(ino, 0..attr.size)? {
                    let extent = extent?;
                    self.push(extent.blob, extent.plain);
                }
                Ok(())
            }
            Kind::Directory => {
                for entry in bootstrap.entries(ino, 0)? {
                    let entry = entry?;
                    if !matches!(entry.name.as_encoded_bytes(), b"." | b"..") {
                        self.add(entry.ino, depth + 1)?;
                    }
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Adds whole blobs.
    fn blobs(&mut self, which: impl Fn(&BlobInfo) -> bool) {
        for (index, _) in (0u16..)
            .zip(self.image.bootstrap.blobs())
            .filter(|(_, info)| which(info))
        {
            // Only the chunks that this image references.
            if let Ok(chunks) = self.image.bootstrap.chunks(index) {
                for chunk in chunks.all() {
                    self.push(index, chunk.plain.clone());
                }
            }
        }
    }

    fn push(&mut self, blob: u16, plain: Range<u64>) {
        let Some(blob) = self.image.blobs.get(usize::from(blob)) else {
            return;
        };
        match self.ranges.last_mut() {
            Some(last) if Arc::ptr_eq(&last.blob, blob) && last.plain.end == plain.start => last.plain.end = plain.end,
            _ => self.ranges.push(BlobRange {
                blob: blob.clone(),
                plain,
            }),
        }
    }
}
