//! An in-memory source with fault injection.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use nydus_rafs::BlobId;
use nydus_registry::registry::Progress;
use nydus_registry::{Avoid, Priority, Served, SourceError, Urgency};
use tokio::sync::Semaphore;

use crate::cache::Scope;
use crate::fetch::ChunkSource;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    None,
    Fail,
    /// One byte is corrupt.
    Wrong,
    /// The last byte is missing.
    Short,
    Slow,
    Hang,
    /// The last byte never arrives.
    Stall,
    /// A first attempt delivers wrong bytes and fails; the second succeeds.
    WrongAttempt,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) stored: Range<u64>,
    pub(super) urgency: Urgency,
    pub(super) avoid: Avoid,
}

#[derive(Debug, Default)]
pub(super) struct Fake {
    pub(super) repository: &'static str,
    pub(super) blobs: Mutex<HashMap<BlobId, Bytes>>,
    /// Consumed by the next requests, in order.
    pub(super) faults: Mutex<Vec<Fault>>,
    pub(super) requests: Mutex<Vec<Request>>,
    pub(super) priorities: Mutex<Vec<Priority>>,
    /// Each request takes a permit.
    pub(super) gate: Option<Semaphore>,
    pub(super) ignores_ranges: bool,
    pub(super) whole_pieces: bool,
    pub(super) inflight: AtomicU64,
}

impl ChunkSource for Fake {
    fn host(&self) -> String {
        String::new()
    }

    fn scope(&self) -> Scope {
        Scope::of(self.repository)
    }

    fn fetches_whole_pieces(&self) -> bool {
        self.whole_pieces
    }

    fn uses_mirror(&self) -> bool {
        self.whole_pieces
    }

    fn serves<'r>(&'r self, blob: &'r BlobId) -> BoxFuture<'r, bool> {
        Box::pin(async { self.blobs.lock().unwrap().contains_key(blob) })
    }

    fn read<'r>(
        &'r self,
        blob: &'r BlobId,
        stored: Range<u64>,
        urgency: Urgency,
        priority: &'r Priority,
        avoid: Avoid,
        progress: Progress<'r>,
    ) -> BoxFuture<'r, Result<Served, SourceError>> {
        Box::pin(async move {
            self.priorities.lock().unwrap().push(priority.clone());
            self.requests.lock().unwrap().push(Request {
                stored: stored.clone(),
                urgency,
                avoid,
            });
            self.inflight.fetch_add(1, Ordering::SeqCst);
            if let Some(gate) = &self.gate {
                gate.acquire().await.unwrap().forget();
            }
            let fault = {
                let mut faults = self.faults.lock().unwrap();
                if faults.is_empty() {
                    Fault::None
                } else {
                    faults.remove(0)
                }
            };
            let bytes = self.blobs.lock().unwrap()[blob].clone();
            let given = bytes.slice(usize::try_from(stored.start).unwrap()..usize::try_from(stored.end).unwrap());
            let bytes = match fault {
                Fault::None => given,
                Fault::Fail => return Err(SourceError::Config("injected failure".into())),
                Fault::Wrong => {
                    let mut wrong = given.to_vec();
                    let at = wrong.len() / 2;
                    wrong[at] ^= 0x55;
                    wrong.into()
                }
                Fault::Short => given.slice(..given.len() - 1),
                Fault::Slow => {
                    // The delay is the fault.
                    tokio::time::sleep(Duration::from_millis(2)).await;
                    given
                }
                Fault::Hang => std::future::pending().await,
                Fault::Stall => {
                    progress(&given[..given.len() - 1]);
                    std::future::pending().await
                }
                Fault::WrongAttempt => {
                    progress(&vec![0x55; given.len() - 1]);
                    given
                }
            };
            progress(&bytes[..bytes.len() / 2]);
            progress(&bytes);
            let ignores_ranges = self.ignores_ranges;
            Ok(Served {
                bytes,
                source: "fake".into(),
                from_mirror: avoid == Avoid::Nothing,
                ignores_ranges,
            })
        })
    }
}
