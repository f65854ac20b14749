//! Selects the chunks to read ahead, by position in one blob. No I/O.
//!
//! After any miss, the following chunks are fetched up to the size of one request. A sequential reader gets a larger
//! window: at 5 ms per chunk that raises it from 100 to 1,000 MB/s. The first chunk of each window is *marked*, and
//! reading it triggers the next window, so a reader that is slower than the link never waits.

use std::ops::Range;

/// Sequential readers that are tracked per blob.
const MAX_STREAMS: usize = 8;

/// Each miss visits all chunks of its window, and a request's worth of ten-byte files would be 100,000.
pub(super) const MAX_CHUNKS: usize = 2048;

/// Stored bytes ahead of one reader from which on no window is added. Readers share the link in the order of their
/// windows.
const MAX_AHEAD: u64 = 8 << 20;

#[derive(Debug)]
pub(super) struct Windows {
    /// Most recently seen first.
    streams: Vec<Stream>,
    /// Chunks in a window.
    chunks: usize,
    /// Stored bytes to fetch after any miss.
    bytes: u64,
    /// Consecutive misses that continued no stream.
    jumps: usize,
}

#[derive(Debug)]
struct Stream {
    /// The first chunk read.
    first: usize,
    /// The end of the last read.
    next: usize,
    /// The start and the end of the last window.
    mark: usize,
    until: usize,
}

/// Chunks to fetch, and whether to mark the first.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Window {
    pub(super) chunks: Range<usize>,
    pub(super) mark: bool,
}

impl Windows {
    pub(super) fn new(chunks: u32, bytes: u64) -> Self {
        Self {
            streams: Vec::new(),
            chunks: chunks as usize,
            bytes,
            jumps: 0,
        }
    }

    /// Finds the stream that a read continues: within its window, or again in its last chunk, which takes several
    /// reads.
    fn continued_by(&self, read: &Range<usize>) -> Option<usize> {
        self.streams
            .iter()
            .position(|s| read.end >= s.next && read.start <= s.until.max(s.next))
    }

    /// Returns the first chunk of the longest stream that contains `read`.
    pub(super) fn origin(&self, read: &Range<usize>) -> usize {
        let around = self
            .streams
            .iter()
            .filter(|s| (s.first..=s.until.max(s.next)).contains(&read.start));
        around.map(|stream| stream.first).min().unwrap_or(read.start)
    }

    /// Returns the chunks to read ahead after a read that missed, or that reached a mark: the first chunk of an earlier
    /// window. `stored` returns the stored size of a chunk, and `None` beyond the limit.
    pub(super) fn after(&mut self, read: Range<usize>, stored: impl Fn(usize) -> Option<u64>) -> Option<Window> {
        // The read continues a stream or begins one. Either way, that stream moves to the front.
        let (from, sequential) = match self.continued_by(&read) {
            Some(at) => {
                let mut stream = self.streams.remove(at);
                stream.next = read.end;
                let from = stream.until.max(read.end);
                self.streams.insert(0, stream);
                (from, true)
            }
            None => {
                self.streams.truncate(MAX_STREAMS - 1);
                let stream = Stream {
                    first: read.start,
                    next: read.end,
                    mark: read.end,
                    until: read.end,
                };
                self.streams.insert(0, stream);
                (read.end, false)
            }
        };

        self.jumps = if sequential { 0 } else { self.jumps + 1 };
        // Each random read of a large file would wait behind the unused neighbour of the last one.
        if self.jumps > MAX_STREAMS && stored(from)? > self.bytes / 2 {
            return None;
        }
        // A reader that is faster than the link misses in every chunk. The mark of the last window is still to come.
        if read.end <= self.streams[0].mark && (read.end..from).filter_map(&stored).sum::<u64>() >= MAX_AHEAD {
            return None;
        }

        // The window takes chunks up to its byte budget. A sequential reader gets `self.chunks` whatever their size.
        let mut until = from;
        let mut bytes = 0;
        while let Some(size) = stored(until) {
            bytes += size;
            let count = until - from;
            let fits = bytes <= self.bytes && count < MAX_CHUNKS;
            let is_guaranteed = sequential && count < self.chunks;
            if !(fits || is_guaranteed) {
                break;
            }
            until += 1;
        }

        if until > from {
            self.streams[0].mark = from;
        }
        self.streams[0].until = until.max(self.streams[0].until);
        (until > from).then_some(Window {
            chunks: from..until,
            mark: self.chunks > 0,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn large(at: usize) -> Option<u64> {
        (at < 1000).then_some(MIB)
    }

    #[test]
    fn first_miss_fetches_one_request() {
        let small = |at: usize| (at < 1000).then_some(MIB / 10);
        assert_eq!(
            Windows::new(8, MIB).after(5..6, small),
            Some(Window {
                chunks: 6..16,
                mark: true
            })
        );
        assert_eq!(Windows::new(8, MIB).after(5..6, |_| Some(MIB + 1)), None);
        assert_eq!(Windows::new(8, 0).after(5..6, large), None);
    }

    #[test]
    fn tiny_chunks_bound_window() {
        let looked = std::cell::Cell::new(0);
        let tiny = |_| {
            looked.set(looked.get() + 1);
            Some(10)
        };
        assert_eq!(
            Windows::new(8, MIB).after(5..6, tiny).unwrap().chunks,
            6..6 + MAX_CHUNKS
        );
        assert_eq!(looked.get(), MAX_CHUNKS + 1);
    }

    #[test]
    fn sequential_reader_gets_window() {
        let mut ahead = Windows::new(8, 0);
        assert_eq!(ahead.after(5..6, large), None);
        assert_eq!(ahead.after(6..7, large).unwrap().chunks, 7..15);
        // At the mark, chunk 7, the next window begins where the last ended.
        assert_eq!(ahead.after(7..8, large).unwrap().chunks, 15..23);
    }

    #[test]
    fn fast_reader_is_at_most_two_windows_behind() {
        let mut ahead = Windows::new(8, 0);
        let mut until = 0;
        for at in 0..500 {
            until = ahead.after(at..at + 1, large).map_or(until, |window| window.chunks.end);
            assert!(at < 2 || (at + 8..=at + 17).contains(&until), "{at}: {until}");
        }
    }

    #[test]
    fn streams_are_tracked_separately() {
        let mut ahead = Windows::new(8, 0);
        assert_eq!(ahead.after(5..6, large), None);
        assert_eq!(ahead.after(500..501, large), None);
        assert_eq!(ahead.after(100..101, large), None);
        assert_eq!(ahead.after(501..502, large).unwrap().chunks, 502..510);
        assert_eq!(ahead.after(6..7, large).unwrap().chunks, 7..15);
    }

    #[test]
    fn random_reader_gets_no_large_neighbours() {
        let mut ahead = Windows::new(8, MIB);
        let windows = (0..20).filter_map(|jump| ahead.after(jump * 10..jump * 10 + 1, large));
        assert_eq!(windows.count(), MAX_STREAMS);
        assert_eq!(ahead.after(300..301, |_| Some(MIB / 4)).unwrap().chunks, 301..305);
        assert_eq!(ahead.after(191..192, large).unwrap().chunks, 192..200);
        assert_eq!(ahead.after(500..501, large).unwrap().chunks, 501..502);
    }

    #[test]
    fn window_stops_at_blob_end() {
        let mut ahead = Windows::new(8, 4 * MIB);
        assert_eq!(ahead.after(998..999, large).unwrap().chunks, 999..1000);
        assert_eq!(ahead.after(999..1000, large), None);
    }
}
