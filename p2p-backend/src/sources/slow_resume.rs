//! Resumes a download whose beginning this node has yet to fetch and hash, which may take longer than any client waits
//! for a byte.
//!
//! Meanwhile the client gets the first bytes of its range one at a time. They are compared with those that the hash
//! covers.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::{TryStreamExt as _, stream};
use nydus_backend_core::serve::body;
use nydus_backend_core::transfer::range_reader::RangeReader;
use nydus_rafs::Digest;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::resume::{Journal, SentPrefixes};

/// The hub's client waits for ten seconds.
const INTERVAL: Duration = Duration::from_secs(2);
/// Enough for an hour.
const MAX_BYTES: u64 = 1800;

/// The bytes that are sent ahead of the hash. Those that were not compared are recorded when it is dropped.
pub(super) struct Trickle {
    records: Arc<SentPrefixes>,
    digest: Digest,
    range: Range<u64>,
    reader: RangeReader,
    buffered: Bytes,
    due: Instant,
    sent: Vec<u8>,
    journal: Journal,
}

impl Trickle {
    /// `range` is the end of the object. Its last byte always waits for the hash.
    pub(super) fn new(
        records: &Arc<SentPrefixes>,
        digest: Digest,
        range: Range<u64>,
        open: impl FnOnce(Range<u64>) -> RangeReader,
    ) -> Self {
        let reader = open(range.start..(range.end - 1).min(range.start + MAX_BYTES));
        Self {
            records: records.clone(),
            digest,
            range,
            reader,
            buffered: Bytes::new(),
            due: Instant::now(),
            sent: Vec::new(),
            journal: Journal::new(records, &digest),
        }
    }

    /// Returns the next byte when it is due, and never if there is none. Cancel-safe.
    async fn next(&mut self) -> io::Result<Bytes> {
        tokio::time::sleep_until(self.due).await;
        while self.buffered.is_empty() {
            match self.reader.next().await.map_err(io::Error::other)? {
                Some(bytes) => self.buffered = bytes,
                None => std::future::pending().await,
            }
        }
        self.due = Instant::now() + INTERVAL;
        self.sent.push(self.buffered[0]);
        self.journal.note_unhashed(self.range.start, &self.sent);
        Ok(self.buffered.split_to(1))
    }

    /// Takes the hashed bytes that end `left` bytes before the object does, and returns those that the client lacks.
    fn compare(&mut self, hashed: Bytes, left: u64) -> io::Result<Bytes> {
        let within = (self.range.end - left).saturating_sub(self.range.start) as usize;
        let hashed = hashed.slice(hashed.len() - within..);
        let both = within.min(self.sent.len());
        if hashed[..both] != self.sent[..both] {
            self.records.note_wrong(&self.digest);
            return Err(io::Error::other("wrong bytes of this file were sent"));
        }
        self.sent.drain(..both);
        self.range.start += both as u64;
        Ok(hashed.slice(both..))
    }
}

impl Drop for Trickle {
    fn drop(&mut self) {
        if !self.sent.is_empty() {
            self.records
                .note_unhashed(&self.digest, self.range.start, std::mem::take(&mut self.sent));
        }
    }
}

/// The arguments of [`body::stream`], with a reader that is still before the range.
pub(super) struct SlowResume {
    pub(super) reader: RangeReader,
    pub(super) trickle: Box<Trickle>,
    pub(super) stall: Duration,
    pub(super) served: Vec<Counter>,
    pub(super) permit: OwnedSemaphorePermit,
}

impl SlowResume {
    pub(super) fn into_body(self) -> Body {
        let parts = stream::try_unfold(Some((self, Instant::now())), |state| async move {
            let Some((own, heard)) = state else { return Ok(None) };
            let path = own.reader.path().to_owned();
            let part = Box::pin(own.next_part(heard)).await;
            part.map(Some)
                .inspect_err(|error| tracing::warn!(%error, path, "response truncated"))
        });
        Body::from_stream(
            parts
                .map_ok(|part| part.into_data_stream().map_err(io::Error::other))
                .try_flatten(),
        )
    }

    /// Returns one byte, which keeps the client of a resumed download waiting while the file's beginning is hashed, or
    /// all the rest once the hash has caught up. `heard` is the time of the reader's last bytes.
    async fn next_part(mut self, mut heard: Instant) -> io::Result<(Body, Option<(Self, Instant)>)> {
        let patience = self.reader.patience().unwrap_or_default().max(self.stall);
        loop {
            // Cached bytes are ready at once, so without a yield this loop would starve other tasks.
            tokio::task::yield_now().await;
            let hashing = tokio::time::timeout_at(heard + patience, self.reader.next());
            let hashed = tokio::select! {
                byte = self.trickle.next() => {
                    for counter in self.served.iter() {
                        counter.inc();
                    }
                    return Ok((byte?.into(), Some((self, heard))));
                }
                hashed = hashing => hashed?.map_err(io::Error::other)?,
            };
            heard = Instant::now();
            // The bytes that were sent ahead must equal the hashed ones. What remains is new to the client.
            let first = self
                .trickle
                .compare(hashed.ok_or(io::ErrorKind::UnexpectedEof)?, self.reader.left())?;
            if !first.is_empty() {
                return Ok((
                    body::stream(Some(first), self.reader, self.stall, self.served, 0, self.permit),
                    None,
                ));
            }
        }
    }
}
