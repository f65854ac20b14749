//! The ondemand layer of a Nydus 3 image: a blob that repeats the stored bytes of the chunks that a start reads.
//!
//! Those chunks are always fetched from it, so that a cluster's starts read one blob from end to end. They are verified
//! and cached as the chunks of their own blobs, and the ondemand blob gets no cached data.

use std::collections::HashMap;
use std::ops::Range;

use nydus_rafs::{BlobId, Bootstrap, ChunkTable};
use nydus_registry::Route;

/// The ondemand blob and the offset in it, by a chunk's own blob and stored range.
#[derive(Debug, Default)]
pub(crate) struct Ondemand(HashMap<(BlobId, Range<u64>), (BlobId, u64)>);

impl Ondemand {
    pub(crate) fn of(bootstrap: &Bootstrap<Vec<u8>>) -> Self {
        let id = |blob: u16| bootstrap.blobs()[usize::from(blob)].id.clone();
        let copies = bootstrap.startup_copies().iter();
        let places = copies.map(|copy| ((id(copy.blob), copy.chunk.stored.clone()), (id(copy.ondemand), copy.at)));
        Self(places.collect())
    }

    /// Tells `route` by which chunks the bytes of blob number `blob` are verified: the `known` ones, and its copies.
    pub(crate) fn announce(route: &Route, bootstrap: &Bootstrap<Vec<u8>>, blob: u16, known: &ChunkTable) {
        let copies = bootstrap.startup_copies().iter().filter(|copy| copy.ondemand == blob);
        let copies = ChunkTable::new(copies.map(|copy| copy.chunk.clone()).collect());
        let is_ondemand = known.all().is_empty();
        route.announce(
            &bootstrap.blobs()[usize::from(blob)],
            if is_ondemand { &copies } else { known },
        );
    }

    /// Returns where the copy of a chunk's `stored` bytes is, if there is one.
    pub(crate) fn find(&self, blob: &BlobId, stored: &Range<u64>) -> Option<(&BlobId, Range<u64>)> {
        let (ondemand, at) = self.0.get(&(blob.clone(), stored.clone()))?;
        Some((ondemand, *at..at + (stored.end - stored.start)))
    }
}
