//! Serves ranges from a registry that ignores `Range` when there is no room for a spool.
//!
//! The bytes before a range are discarded. The response then passes to the same caller's next range, so that a reader
//! in order needs only one. Any other range needs a new response.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use http::HeaderValue;
use nydus_host::sync::lock;
use nydus_registry::http::Body;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Call;
use super::link::Received;

/// How long a response waits for its next range.
const IDLE: Duration = Duration::from_secs(5);

/// The upstream and blob, the path, and the caller that the upstream accepted.
type Key = (String, String, Option<HeaderValue>);

/// The responses that have bytes left.
#[derive(Debug, Default)]
pub(super) struct Streams(Mutex<HashMap<Key, Tail>>);

#[derive(Debug)]
struct Tail {
    size: u64,
    /// The end of the last range, which hands the response over.
    from: u64,
    cursor: oneshot::Receiver<Cursor>,
}

#[derive(Debug)]
struct Cursor {
    body: Body,
    /// The offset of `buffered`.
    at: u64,
    buffered: Bytes,
    received: Received,
    used: Instant,
}

/// One range of a response.
#[derive(Debug)]
pub(crate) struct Part {
    pub size: u64,
    pub left: Range<u64>,
    /// It began the response.
    pub is_first: bool,
    earlier: oneshot::Receiver<Cursor>,
    cursor: Option<Cursor>,
    later: Option<oneshot::Sender<Cursor>>,
}

fn key(name: &str, call: &Call<'_>) -> Key {
    (name.to_owned(), call.path.to_owned(), call.authorization.cloned())
}

fn ready(cursor: Cursor) -> oneshot::Receiver<Cursor> {
    let (sender, receiver) = oneshot::channel();
    drop(sender.send(cursor));
    receiver
}

impl Tail {
    fn split(&mut self, range: &Range<u64>, is_first: bool) -> Part {
        let (later, cursor) = oneshot::channel();
        let left = range.start..range.end.min(self.size);
        self.from = left.end;
        let earlier = std::mem::replace(&mut self.cursor, cursor);
        Part {
            size: self.size,
            left,
            is_first,
            earlier,
            cursor: None,
            later: Some(later),
        }
    }

    /// Whether the response is being read, or was a moment ago.
    fn is_live(&mut self) -> bool {
        match self.cursor.try_recv() {
            Ok(cursor) if cursor.used.elapsed() < IDLE => {
                self.cursor = ready(cursor);
                true
            }
            Err(oneshot::error::TryRecvError::Empty) => true,
            Ok(_) | Err(oneshot::error::TryRecvError::Closed) => false,
        }
    }
}

impl Streams {
    /// Takes `range` from a response with the whole blob of `size` bytes. `received` counts its bytes.
    pub(crate) fn begin(
        &self,
        name: &str,
        call: &Call<'_>,
        range: &Range<u64>,
        (body, size): (Body, u64),
        received: Received,
    ) -> Part {
        let cursor = ready(Cursor {
            body,
            at: 0,
            buffered: Bytes::new(),
            received,
            used: Instant::now(),
        });
        let mut tail = Tail { size, from: 0, cursor };
        let part = tail.split(range, true);
        lock(&self.0).insert(key(name, call), tail);
        part
    }

    /// Takes `range` from an earlier response that has not passed it.
    pub(crate) fn resume(&self, name: &str, call: &Call<'_>, range: &Range<u64>) -> Option<Part> {
        let mut all = lock(&self.0);
        let fits = |tail: &&mut Tail| tail.from <= range.start && call.size.is_none_or(|size| size == tail.size);
        let tail = all.get_mut(&key(name, call)).filter(fits)?;
        tail.is_live().then(|| tail.split(range, false))
    }

    pub(crate) fn close_idle(&self) {
        lock(&self.0).retain(|_, tail| tail.is_live());
    }
}

impl Part {
    /// Returns the next bytes, or none at the end of the range. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, String> {
        if self.left.is_empty() {
            return Ok(None);
        }

        // Consecutive ranges share one response with the whole blob, so this one waits until the last hands it over.
        let cursor = match &mut self.cursor {
            Some(cursor) => cursor,
            none => none.insert(
                (&mut self.earlier)
                    .await
                    .map_err(|_| "the response for an earlier range broke off")?,
            ),
        };

        // The bytes before the range are discarded.
        loop {
            let skipped = (self.left.start - cursor.at).min(cursor.buffered.len() as u64);
            cursor.buffered.advance(skipped as usize);
            cursor.at += skipped;
            if !cursor.buffered.is_empty() {
                break;
            }
            let next = cursor.body.next().await.map_err(|error| error.to_string());
            // A broken response is not handed over.
            let next = next.and_then(|next| next.ok_or_else(|| "ended the body early".to_owned()));
            cursor.buffered = next.inspect_err(|_| self.later = None)?;
            cursor.received.inc_by(cursor.buffered.len() as u64);
        }

        let length = (self.left.end - self.left.start).min(cursor.buffered.len() as u64);
        cursor.at += length;
        self.left.start += length;
        Ok(Some(cursor.buffered.split_to(length as usize)))
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        if let Some((later, cursor)) = self
            .later
            .take()
            .zip(self.cursor.take().or_else(|| self.earlier.try_recv().ok()))
        {
            // Without a receiver the response ends here.
            drop(later.send(Cursor {
                used: Instant::now(),
                ..cursor
            }));
        }
    }
}
