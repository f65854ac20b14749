//! Tells eviction which chunks a new version has copied, and which it still awaits. Where both versions do not fit, the
//! copy thus moves them.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::Path;

use super::layout::BLOCK;
use super::{chunk_map, file};

/// What another version needs of a chunk, in the order of eviction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Need {
    Copied,
    None,
    Awaited,
}

/// The part of one data file in the copies of the loaded images.
#[derive(Debug, Default)]
pub(super) struct Donations {
    /// Chunks are being copied into it, or were.
    pub(super) is_recipient: bool,
    /// By plain offset.
    chunks: HashMap<u64, Need>,
}

impl Donations {
    /// Adds the needs of one image.
    pub(super) fn add(&mut self, chunks: Vec<(u64, Need)>) {
        for (offset, need) in chunks {
            let known = self.chunks.entry(offset).or_insert(need);
            *known = need.max(*known);
        }
    }

    pub(super) fn need(&self, offset: u64) -> Need {
        self.chunks.get(&offset).copied().unwrap_or(Need::None)
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.chunks.values().any(|need| *need == Need::Awaited)
    }

    /// Divides the `used` bytes of the closed file `data` by need. Blocks.
    pub(super) fn divide(&self, data: &Path, stem: &str, used: u64) -> io::Result<BTreeMap<Need, u64>> {
        let mut parts = BTreeMap::new();
        let mut rest = used;
        if !self.chunks.is_empty() {
            let blob = stem.parse().map_err(io::Error::other)?;
            let records = chunk_map::search(&file::map_path(data), &blob, |_| true)?;
            // A chunk may have several records.
            let ends: HashMap<u64, u64> = records.into_iter().map(|(plain, _)| (plain.start, plain.end)).collect();
            for (start, end) in ends {
                let bytes = (end - start).next_multiple_of(BLOCK).min(rest);
                *parts.entry(self.need(start)).or_default() += bytes;
                rest -= bytes;
            }
        }
        // The map and the other small files go with the last chunk.
        let last = parts.last_key_value().map_or(Need::None, |(need, _)| *need);
        *parts.entry(last).or_default() += rest;
        Ok(parts)
    }
}
