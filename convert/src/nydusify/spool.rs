//! An unnamed file that a blob is written to, and that can be read while it grows.

use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt as _, stream};
use tokio::sync::watch;

/// The size of reads and writes, in bytes. With all CPUs busy, each one incurs a scheduling delay.
const PIECE: usize = 512 << 10;

/// An append-only file for a blob.
#[derive(Debug)]
pub(super) struct Spool {
    file: Arc<File>,
    gathered: BytesMut,
    told: watch::Sender<Told>,
}

/// The progress that the writer publishes to readers.
#[derive(Debug, Default)]
struct Told {
    written: u64,
    whole: bool,
    /// The last buffer written, so that a reader that keeps up need not read the file.
    last: Bytes,
}

impl Spool {
    pub(super) fn new(directory: &Path) -> io::Result<Self> {
        let file = Arc::new(tempfile::tempfile_in(directory)?);
        Ok(Self { file, gathered: BytesMut::new(), told: watch::Sender::default() })
    }

    /// Returns a reader that starts at the beginning and follows the writer.
    pub(super) fn tail(&self) -> Tail {
        Tail { file: Arc::clone(&self.file), told: self.told.subscribe() }
    }

    /// Flushes the blob and signals its end to the readers.
    pub(super) fn end(mut self) -> io::Result<Arc<File>> {
        self.flush()?;
        self.told.send_modify(|told| told.whole = true);
        Ok(self.file)
    }
}

impl Write for Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.gathered.capacity() == 0 {
            self.gathered.reserve(PIECE);
        }
        let len = bytes.len().min(PIECE - self.gathered.len());
        self.gathered.extend_from_slice(&bytes[..len]);
        if self.gathered.len() == PIECE {
            self.flush()?;
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.gathered.is_empty() {
            return Ok(());
        }
        let piece = std::mem::take(&mut self.gathered).freeze();
        (&*self.file).write_all(&piece)?;
        self.told.send_modify(|told| {
            told.written += piece.len() as u64;
            told.last = piece;
        });
        Ok(())
    }
}

/// A reader of a blob that may still grow.
#[derive(Debug)]
pub(super) struct Tail {
    file: Arc<File>,
    told: watch::Receiver<Told>,
}

impl Tail {
    /// Waits for the first bytes, and returns whether there are any.
    pub(super) async fn is_begun(&mut self) -> bool {
        self.told.wait_for(|told| told.whole || told.written > 0).await.is_ok_and(|told| told.written > 0)
    }

    /// Streams the blob as it is written. Fails if the writer is dropped before the end.
    pub(super) fn pieces(self) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
        stream::try_unfold((self, 0), |(mut tail, at)| async move {
            let (end, last) = {
                let ready = |told: &Told| told.whole || told.written > at;
                let told =
                    tail.told.wait_for(ready).await.map_err(|_| io::Error::other("the blob was not completed"))?;
                (told.written, told.last.clone())
            };
            if end == at {
                return Ok(None);
            }
            if at + last.len() as u64 == end {
                return Ok(Some((last, (tail, end))));
            }
            let end = end.min(at + PIECE as u64);
            let piece = piece(Arc::clone(&tail.file), at..end).await?;
            Ok(Some((piece, (tail, end))))
        })
    }
}

/// Streams a range of a file, one buffer ahead. Uses positional reads, so several readers can share the file.
pub(super) fn pieces(file: Arc<File>, range: Range<u64>) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
    let end = range.end;
    stream::iter(range.step_by(PIECE).map(move |at| piece(Arc::clone(&file), at..end.min(at + PIECE as u64))))
        .buffered(2)
}

/// Reads a range on a blocking thread, starting immediately.
fn piece(file: Arc<File>, range: Range<u64>) -> impl Future<Output = io::Result<Bytes>> + Send + 'static {
    let reading = tokio::task::spawn_blocking(move || {
        let mut piece = vec![0; usize::try_from(range.end - range.start).unwrap_or(usize::MAX)];
        file.read_exact_at(&mut piece, range.start).map(|()| Bytes::from(piece))
    });
    async move {
        let piece = reading.await.map_err(io::Error::other).and_then(|piece| piece);
        piece.map_err(|error| io::Error::new(error.kind(), format!("in the work directory: {error}")))
    }
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt as _;
    use proptest::prelude::*;

    use super::*;

    fn tail_of(writes: &[Vec<u8>], end: bool) -> io::Result<Vec<u8>> {
        let runtime = tokio::runtime::Builder::new_current_thread().build()?;
        let mut spool = Spool::new(&std::env::temp_dir())?;
        let reading = runtime.spawn(spool.tail().pieces().map_ok(|piece| piece.to_vec()).try_concat());
        for bytes in writes {
            spool.write_all(bytes)?;
            runtime.block_on(tokio::task::yield_now());
        }
        if end {
            spool.end()?;
        } else {
            spool.flush()?;
            drop(spool);
        }
        runtime.block_on(reading).map_err(io::Error::other)?
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn whoever_reads_the_tail_gets_all_that_was_written(
            writes in prop::collection::vec((any::<u8>(), 0..700_000usize), 0..6)
        ) {
            let writes: Vec<_> = writes.into_iter().map(|(byte, len)| vec![byte; len]).collect();
            prop_assert_eq!(tail_of(&writes, true)?, writes.concat());
        }
    }

    #[test]
    fn a_blob_that_is_given_up_is_never_taken_for_a_whole_one() {
        for len in [0, 1, 1 << 20] {
            let error = tail_of(&[vec![7; len]], false).expect_err("it has no end");
            assert_eq!(error.to_string(), "the blob was not completed");
        }
    }
}
