//! Merges an ordered list of chunks into range requests.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use super::fetcher::Fetcher;
use super::queue::SMALL_REQUEST;
use crate::cache::ranges;

/// Chunks are merged only within a window of the list, so that the first ones do not wait for much else. Windows grow
/// from the first to the second number of stored bytes.
const WINDOW: (u64, u64) = (1 << 20, 16 << 20);

/// A blob and the position of a chunk in it.
pub(crate) type ChunkRef = (Arc<Fetcher>, usize);

/// A planned request.
#[derive(Debug)]
pub(crate) struct ChunkRequest {
    pub(crate) blob: Arc<Fetcher>,
    pub(crate) chunks: Range<usize>,
    /// Stored bytes, including gaps.
    pub(crate) stored: u64,
}

impl ChunkRequest {
    /// Spans `chunks`, and the rest of the batches at either end.
    pub(crate) fn new(blob: &Arc<Fetcher>, chunks: impl Iterator<Item = usize> + Clone) -> Option<Self> {
        let cached = blob.try_cached()?;
        let first = chunks.clone().min()?;
        let last = chunks.max()?;
        let all = cached.layout.chunks();
        let before = all[..first]
            .iter()
            .rev()
            .take_while(|chunk| chunk.stored == all[first].stored)
            .count();
        let after = all[last..]
            .iter()
            .take_while(|chunk| chunk.stored == all[last].stored)
            .count();
        let chunks = first - before..last + after;
        Some(Self {
            blob: blob.clone(),
            stored: cached.span_len(chunks.clone()),
            chunks,
        })
    }

    /// Extends it over `next`, if that follows closely and the link takes a request of that size.
    pub(crate) fn absorb(&mut self, next: &Self) -> bool {
        let follows = Arc::ptr_eq(&self.blob, &next.blob) && self.chunks.start <= next.chunks.start;
        let Some(cached) = self.blob.try_cached().filter(|_| follows) else {
            return false;
        };
        let size = self.blob.queue.request_size();
        let end = self.chunks.end.max(next.chunks.end);
        let stored = cached.span_len([self.chunks.start, end - 1]);
        let gap = stored.saturating_sub(self.stored + next.stored);
        let fits = stored == self.stored || (stored <= size && gap <= self.blob.queue.max_gap());
        if fits {
            self.chunks.end = end;
            self.stored = stored;
        }
        fits
    }
}

/// Joins each request with those after it that it can [absorb](ChunkRequest::absorb).
pub(crate) fn coalesce(requests: impl IntoIterator<Item = ChunkRequest>) -> Vec<ChunkRequest> {
    let mut requests = Vec::from_iter(requests);
    requests.dedup_by(|next, last| last.absorb(next));
    requests
}

/// Merges chunks that are close in `wanted` and at most `gap` stored bytes apart. The requests keep the order of the
/// list.
pub(crate) fn merge(wanted: &[ChunkRef], gap: u64) -> Vec<ChunkRequest> {
    let mut requests = Vec::new();
    let mut covered = HashSet::new();
    let mut wanted = wanted.iter().enumerate().peekable();
    let mut size = WINDOW.0;

    // Merging stays within a window of the list. The first windows are small, so that urgent chunks arrive soon.
    while wanted.peek().is_some() {
        let mut left = size;
        let mut blobs = HashMap::new();
        while let Some((rank, (blob, at))) = wanted.next_if(|_| left > 0) {
            if let Some(cached) = blob
                .try_cached()
                .filter(|_| !covered.contains(&(Arc::as_ptr(blob), *at)))
            {
                left = left.saturating_sub(cached.span_len([*at]));
                blobs
                    .entry(Arc::as_ptr(blob))
                    .or_insert((blob, cached, Vec::new()))
                    .2
                    .push((rank, *at));
            }
        }

        let mut window = Vec::new();
        for (blob, cached, chunks) in blobs.into_values() {
            for group in ranges::group_with_gap(chunks, |(_, at)| cached.span([*at]), SMALL_REQUEST, gap) {
                let Some(request) = ChunkRequest::new(blob, group.iter().map(|(_, at)| *at)) else {
                    continue;
                };

                // A request includes the chunks in its gaps, which later windows must not request again.
                covered.extend(request.chunks.clone().map(|at| (Arc::as_ptr(blob), at)));
                window.push((group.iter().map(|(rank, _)| *rank).min(), request));
            }
        }
        window.sort_by_key(|(rank, _)| *rank);
        requests.extend(window.into_iter().map(|(_, request)| request));
        size = (size * 4).min(WINDOW.1);
    }
    requests
}
