//! Takes chunks out of a cache file while it is read and written.
//!
//! The order is: the chunk becomes absent, unless it is pinned; its records are erased and synced; its hole is punched.
//! A crash at any point leaves no record of a hole. Writers wait meanwhile, so the bytes between the remaining chunks
//! are known to be unused.

use std::collections::HashSet;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use super::BlobCache;
use crate::cache::chunk_map::Record;
use crate::cache::donations::Donations;
use crate::cache::file::CacheFile;
use crate::cache::layout::{BLOCK, ChunkLayout};
use crate::cache::ranges;
use crate::cache::state::ChunkState;
use nydus_host::input::if_exists;

/// The result of [`BlobCache::verify`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Verified {
    pub(crate) chunks: u64,
    pub(crate) bytes: u64,
    pub(crate) corrupt: u64,
}

impl BlobCache {
    /// Evicts the unpinned ones of `chunks`, and `unlisted` bytes of chunks that no layout has. Returns the freed
    /// bytes.
    pub(in crate::cache) fn evict(
        &self,
        chunks: &[(Arc<ChunkLayout>, usize)],
        unlisted: u64,
        donations: &Donations,
    ) -> io::Result<u64> {
        // A foreign change must not be taken for this one.
        self.is_intact();
        let (freed, is_idle) = self.exclusively(|layouts| {
            let Some(file) = self.file().filter(|file| !file.is_exported()) else {
                return Ok((0, false));
            };
            // Readers fetch them again from now on, while the map may take long to sync.
            let evicted = self.shared.history.evict_with(&self.blob, || {
                let evicted = chunks.iter().filter(|(layout, at)| self.claims.evict(layout.slot(*at)));
                evicted.map(|(layout, at)| layout.chunk(*at).plain.clone()).collect()
            });
            self.punch(&file, layouts, evicted, unlisted, donations)
                .map(|freed| (freed, layouts.is_empty()))
        })?;
        if is_idle {
            self.seal();
        }
        Ok(freed)
    }

    /// Punches holes for the evicted ranges `absent`, and for `unlisted` bytes of chunks that no loaded image lists.
    /// Returns the freed bytes.
    fn punch(
        &self,
        file: &CacheFile,
        layouts: &[Arc<ChunkLayout>],
        absent: Vec<Range<u64>>,
        unlisted: u64,
        donations: &Donations,
    ) -> io::Result<u64> {
        let before = file.allocated()?;
        let mut gone = ranges::merge(absent);
        let mut kept = present_ranges(layouts);

        // The records go before the bytes, so that a crash leaves no record of a hole.
        if let Some(map) = file.map() {
            let mut records: Vec<Record> = map.records()?.into_values().collect();
            records.retain(|record| !ranges::overlaps(&gone, &record.plain));

            // Chunks that a newer version of the image has yet to copy go last. Among equals the latest goes first,
            // because the earliest are those that a container's start reads.
            records.sort_by_cached_key(|record| (donations.need(record.plain.start), std::cmp::Reverse(record.at)));
            let mut left = unlisted;
            records.retain(|record| {
                let stays = left == 0 || ranges::overlaps(&kept, &record.plain);
                if !stays {
                    left = left.saturating_sub((record.plain.end - record.plain.start).next_multiple_of(BLOCK));
                    gone.push(record.plain.clone());
                }
                stays
            });
            let live: HashSet<u64> = records.iter().map(|record| record.at).collect();
            map.retain(|record| live.contains(&record.at))?;
            map.compact(live.len() as u64)?;
            kept = ranges::merge(
                kept.into_iter()
                    .chain(records.into_iter().map(|record| record.plain))
                    .collect(),
            );
        }
        let gone = ranges::merge(gone);
        self.shared.history.note_eviction(&self.blob, &gone);

        let end = file.len()?.next_multiple_of(BLOCK);
        // Bytes without a record, as a crash leaves them, go with the unlisted ones.
        for hole in blocks_between(&kept, end) {
            if unlisted > 0 || ranges::overlaps(&gone, &hole) {
                file.punch(hole)?;
            }
        }
        // The time of the last read is stored as the chunk map's modification time, which the edits above have changed.
        file.save_last_read();
        Ok(before.saturating_sub(file.allocated()?))
    }

    /// Compares all recorded chunks with their digests, and removes those that differ.
    pub(in crate::cache) fn verify(&self) -> io::Result<Verified> {
        self.is_intact();
        let mut verified = Verified::default();
        let Some(file) = self.file() else { return Ok(verified) };
        let map = file
            .map()
            .ok_or_else(|| io::Error::other("its chunk map cannot be opened"))?;
        let mut suspects = self.exclusively(|_| map.records())?;
        // The disk is to be checked, not the page cache.
        file.drop_pages();
        suspects.retain(|_, record| {
            let is_intact = file.holds(record);
            verified.chunks += u64::from(is_intact.is_some());
            verified.bytes += is_intact.map_or(0, |_| record.plain.end - record.plain.start);
            is_intact == Some(false)
        });
        file.drop_pages();
        if suspects.is_empty() {
            return Ok(verified);
        }
        let is_exported = self.exclusively(|layouts| {
            // A suspect may have been evicted during the first pass, so it is checked again while writers wait.
            let is_corrupt =
                |record: &Record| suspects.contains_key(&record.plain.start) && file.holds(record) == Some(false);
            let corrupt: Vec<_> = map
                .records()?
                .into_values()
                .filter(is_corrupt)
                .map(|record| record.plain)
                .collect();
            verified.corrupt = corrupt.len() as u64;
            let lose =
                |chunk: &nydus_rafs::Chunk| ranges::overlaps(&corrupt, &chunk.plain).then_some(ChunkState::Absent);
            self.reset(layouts, lose, || ());
            if file.is_exported() {
                Ok(true)
            } else {
                self.punch(&file, layouts, corrupt, 0, &Donations::default())
                    .map(|_| false)
            }
        })?;
        if is_exported {
            self.abandon(&file);
        }
        self.seal();
        Ok(verified)
    }

    /// Leaves an exported file that would have to change to its mounts. The next write creates a new one.
    pub(super) fn abandon(&self, file: &CacheFile) {
        tracing::warn!(
            blob = %self.blob,
            "an EROFS mount has a cache file with corrupt or conflicting chunks; starting a new file: recreate \
             its containers"
        );
        file.unlink();
        self.release_if_deleted();
    }

    /// Deletes the blob's `files`; reads go on.
    pub(in crate::cache) fn delete(&self, files: &[PathBuf]) -> io::Result<()> {
        let data = self.file().map(|file| file.path().to_owned());
        // The data file goes last: its lock protects the others.
        let (data, others): (Vec<_>, Vec<_>) = files.iter().partition(|path| Some(*path) == data.as_ref());
        for path in others.into_iter().chain(data) {
            if_exists(std::fs::remove_file(path))?;
        }
        self.release_if_deleted();
        Ok(())
    }

    /// Closes a data file that was deleted, which frees its space; returns whether it was. The next write creates a new
    /// one.
    pub(in crate::cache) fn release_if_deleted(&self) -> bool {
        let Some(file) = self.file() else { return false };
        if !file.is_deleted() {
            file.save_last_read_if_old();
            return false;
        }
        self.exclusively(|layouts| self.reset(layouts, |_| Some(ChunkState::Absent), || self.set_file(None)));
        true
    }
}

/// Returns the merged plain ranges of the chunks that are not absent.
fn present_ranges(layouts: &[Arc<ChunkLayout>]) -> Vec<Range<u64>> {
    let present = layouts
        .iter()
        .flat_map(|layout| layout.chunks().iter().zip(layout.slots()))
        .filter(|(_, slot)| slot.state() != ChunkState::Absent)
        .map(|(chunk, _)| chunk.plain.clone());
    ranges::merge(present.collect())
}

/// Returns the runs of whole blocks below `end` that none of the sorted ranges in `kept` touches.
fn blocks_between(kept: &[Range<u64>], end: u64) -> impl Iterator<Item = Range<u64>> {
    let after_kept = kept.iter().map(|plain| plain.end.next_multiple_of(BLOCK));
    let before_kept = kept.iter().map(|plain| plain.start / BLOCK * BLOCK);
    let starts = std::iter::once(0).chain(after_kept);
    let ends = before_kept.chain([end]);
    starts
        .zip(ends)
        .map(|(start, end)| start..end)
        .filter(|hole| !hole.is_empty())
}
