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
const BUFFER_SIZE: usize = 512 << 10;

/// An append-only file for a blob.
#[derive(Debug)]
pub(crate) struct Spool {
    file: Arc<File>,
    buffer: BytesMut,
    state: watch::Sender<WriteState>,
}

/// The progress that the writer publishes to readers.
#[derive(Debug, Default)]
struct WriteState {
    written: u64,
    complete: bool,
    /// The last buffer written, so that a reader that keeps up need not read the file.
    last: Bytes,
}

impl Spool {
    pub(crate) fn new(directory: &Path) -> io::Result<Self> {
        let file = Arc::new(tempfile::tempfile_in(directory)?);
        Ok(Self {
            file,
            buffer: BytesMut::new(),
            state: watch::Sender::default(),
        })
    }

    /// Returns a reader that starts at the beginning and follows the writer.
    pub(crate) fn tail(&self) -> Tail {
        Tail {
            file: Arc::clone(&self.file),
            state: self.state.subscribe(),
        }
    }

    /// Flushes the blob and signals its end to the readers.
    pub(crate) fn end(mut self) -> io::Result<Arc<File>> {
        self.flush()?;
        self.state.send_modify(|state| state.complete = true);
        Ok(self.file)
    }
}

impl Write for Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.capacity() == 0 {
            self.buffer.reserve(BUFFER_SIZE);
        }
        let len = bytes.len().min(BUFFER_SIZE - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..len]);
        if self.buffer.len() == BUFFER_SIZE {
            self.flush()?;
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let bytes = std::mem::take(&mut self.buffer).freeze();
        (&*self.file).write_all(&bytes)?;
        self.state.send_modify(|state| {
            state.written += bytes.len() as u64;
            state.last = bytes;
        });
        Ok(())
    }
}

/// A reader of a blob that may still grow.
#[derive(Debug)]
pub(crate) struct Tail {
    file: Arc<File>,
    state: watch::Receiver<WriteState>,
}

impl Tail {
    /// Waits for the first bytes, and returns whether there are any.
    pub(crate) async fn has_data(&mut self) -> bool {
        self.state
            .wait_for(|state| state.complete || state.written > 0)
            .await
            .is_ok_and(|state| state.written > 0)
    }

    /// Streams the blob as it is written. Fails if the writer is dropped before the end.
    pub(crate) fn into_stream(self) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
        stream::try_unfold((self, 0), |(mut tail, at)| async move {
            let (end, last) = {
                let ready = |state: &WriteState| state.complete || state.written > at;
                let state = tail
                    .state
                    .wait_for(ready)
                    .await
                    .map_err(|_| io::Error::other("the blob was not completed"))?;
                (state.written, state.last.clone())
            };
            if end == at {
                return Ok(None);
            }
            if at + last.len() as u64 == end {
                return Ok(Some((last, (tail, end))));
            }
            let end = end.min(at + BUFFER_SIZE as u64);
            let bytes = read_range(Arc::clone(&tail.file), at..end).await?;
            Ok(Some((bytes, (tail, end))))
        })
    }
}

/// Streams a range of a file, one buffer ahead. Uses positional reads, so several readers can share the file.
pub(crate) fn stream_range(
    file: Arc<File>,
    range: Range<u64>,
) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
    let end = range.end;
    stream::iter(
        range
            .step_by(BUFFER_SIZE)
            .map(move |at| read_range(Arc::clone(&file), at..end.min(at + BUFFER_SIZE as u64))),
    )
    .buffered(2)
}

/// Reads a range on a blocking thread, starting immediately.
fn read_range(file: Arc<File>, range: Range<u64>) -> impl Future<Output = io::Result<Bytes>> + Send + 'static {
    let reading = tokio::task::spawn_blocking(move || {
        let mut bytes = vec![0; usize::try_from(range.end - range.start).unwrap_or(usize::MAX)];
        file.read_exact_at(&mut bytes, range.start).map(|()| Bytes::from(bytes))
    });
    async move {
        let bytes = reading.await.map_err(io::Error::other).and_then(|bytes| bytes);
        bytes.map_err(|error| io::Error::new(error.kind(), format!("in the work directory: {error}")))
    }
}

/// Creates a private directory in `work_dir`, which is deleted with the value.
pub(crate) fn scratch_dir(prefix: &str, work_dir: &Path) -> io::Result<tempfile::TempDir> {
    let mut builder = tempfile::Builder::new();
    builder
        .prefix(prefix)
        .permissions(nydus_host::private::directory_permissions());
    builder.tempdir_in(work_dir)
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt as _;
    use proptest::prelude::*;

    use super::*;

    fn tail_of(writes: &[Vec<u8>], end: bool) -> io::Result<Vec<u8>> {
        let runtime = tokio::runtime::Builder::new_current_thread().build()?;
        let mut spool = Spool::new(&std::env::temp_dir())?;
        let reading = runtime.spawn(spool.tail().into_stream().map_ok(|bytes| bytes.to_vec()).try_concat());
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
        fn tail_reads_all_written_bytes(
            writes in prop::collection::vec((any::<u8>(), 0..700_000usize), 0..6)
        ) {
            let writes: Vec<_> = writes.into_iter().map(|(byte, len)| vec![byte; len]).collect();
            prop_assert_eq!(tail_of(&writes, true)?, writes.concat());
        }
    }

    #[test]
    fn abandoned_spool_fails_its_tail() {
        for len in [0, 1, 1 << 20] {
            let error = tail_of(&[vec![7; len]], false).expect_err("it has no end");
            assert_eq!(error.to_string(), "the blob was not completed");
        }
    }
}
