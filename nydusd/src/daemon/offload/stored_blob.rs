//! A blob as the registry stores it, rebuilt from the cache. The bytes of an ondemand blob are cached with other blobs.

use std::ops::Range;

use nydus_control::offload::Presence;
use nydus_rafs::BlobId;

use crate::cache::{CachedBlob, ranges};
use crate::instance::Loaded;

pub(super) enum StoredBlob {
    Own(CachedBlob),
    /// In the order of the ondemand blob.
    Copies(Vec<Copied<CachedBlob>>),
}

/// The bytes from `at` on, which are the range `stored` of another blob.
pub(super) struct Copied<B> {
    at: u64,
    blob: B,
    stored: Range<u64>,
}

impl<B> Copied<B> {
    fn end(&self) -> u64 {
        self.at + (self.stored.end - self.stored.start)
    }
}

impl StoredBlob {
    pub(super) fn of(image: &Loaded, blob: &BlobId) -> Option<Self> {
        let cached = |number: usize| image.blobs[number].fetcher.try_cached().cloned();
        let number = image.blobs.iter().position(|reader| reader.id() == blob)?;
        let copies = image.bootstrap.startup_copies().iter();
        let copies = copies.filter(|copy| usize::from(copy.ondemand) == number);
        let copies = Vec::from_iter(copies.filter_map(|copy| {
            Some(Copied {
                at: copy.at,
                blob: cached(copy.blob.into())?,
                stored: copy.chunk.stored.clone(),
            })
        }));
        if copies.is_empty() {
            return cached(number).map(Self::Own);
        }
        Some(Self::Copies(copies))
    }

    /// Returns the sorted ranges that [`Self::read`] can supply.
    pub(super) fn ranges(&self) -> Vec<Range<u64>> {
        match self {
            Self::Own(blob) => blob.stored_ranges(),
            Self::Copies(copies) => {
                let is_cached = |copy: &&Copied<CachedBlob>| copy.blob.presence(&copy.stored) == Presence::Cached;
                let cached = copies.iter().filter(is_cached);
                ranges::merge(cached.map(|copy| copy.at..copy.end()).collect())
            }
        }
    }

    pub(super) fn presence(&self, range: Range<u64>) -> Presence {
        let Some(parts) = self.parts(range) else {
            return Presence::Absent;
        };
        let each = parts.iter().map(|(blob, stored)| blob.presence(stored));
        each.reduce(|one, other| if one == other { one } else { Presence::Expected })
            .unwrap_or(Presence::Absent)
    }

    /// The caller must verify the bytes. Blocks.
    pub(super) fn read(&self, range: Range<u64>) -> Option<Vec<u8>> {
        let mut parts = self.parts(range)?.into_iter();
        let (blob, stored) = parts.next()?;
        let mut bytes = blob.read_stored(stored)?;
        for (blob, stored) in parts {
            bytes.extend(blob.read_stored(stored)?);
        }
        Some(bytes)
    }

    fn parts(&self, range: Range<u64>) -> Option<Vec<(&CachedBlob, Range<u64>)>> {
        match self {
            Self::Own(blob) => Some(vec![(blob, range)]),
            Self::Copies(copies) => originals(copies, range),
        }
    }
}

/// Returns the ranges of other blobs that make up `range`; none if they leave a gap.
fn originals<B>(copies: &[Copied<B>], mut range: Range<u64>) -> Option<Vec<(&B, Range<u64>)>> {
    let mut following = copies[copies.partition_point(|copy| copy.end() <= range.start)..].iter();
    let mut parts = Vec::new();
    while !range.is_empty() {
        let copy = following.next()?;
        let start = copy.stored.start + range.start.checked_sub(copy.at)?;
        let length = copy.end().min(range.end).checked_sub(range.start)?;
        parts.push((&copy.blob, start..start + length));
        range.start += length;
    }
    Some(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_of_an_ondemand_blob_is_made_of_its_originals() {
        let copies = [(0, 'a', 100..110), (10, 'b', 0..10), (30, 'a', 50..60)];
        let copies = copies.map(|(at, blob, stored)| Copied { at, blob, stored });
        assert_eq!(originals(&copies, 4..15), Some(vec![(&'a', 104..110), (&'b', 0..5)]));
        assert_eq!(originals(&copies, 10..20), Some(vec![(&'b', 0..10)]));
        assert_eq!(originals(&copies, 15..35), None);
        assert_eq!(originals(&copies, 35..41), None);
    }
}
