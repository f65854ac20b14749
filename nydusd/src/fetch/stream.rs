//! Releases the chunks of a response for decoding as soon as their bytes have arrived.

use std::collections::VecDeque;
use std::sync::Mutex;

use bytes::Bytes;
use nydus_host::sync::{ignore_poison, lock};
use tokio::sync::mpsc;

use super::queue::Permit;
use crate::cache::{Claim, ranges};

/// Chunks with their stored bytes, which begin at offset `start` of the blob.
pub(super) struct Arrived {
    pub(super) claims: Vec<Claim>,
    pub(super) start: u64,
    pub(super) stored: Bytes,
}

pub(super) struct ChunkStream<'g> {
    start: u64,
    releases_early: bool,
    permit: Option<&'g Permit>,
    /// The unreleased claims by offset, and the most bytes that one attempt has received.
    pending: Mutex<(VecDeque<Claim>, u64)>,
    early: mpsc::UnboundedSender<Arrived>,
}

impl<'g> ChunkStream<'g> {
    /// The response begins at offset `start`. Its size bounds the channel.
    pub(super) fn new(
        claims: Vec<Claim>,
        start: u64,
        releases_early: bool,
        permit: Option<&'g Permit>,
    ) -> (Self, mpsc::UnboundedReceiver<Arrived>) {
        let (early, receiver) = mpsc::unbounded_channel();
        (
            Self {
                start,
                releases_early,
                permit,
                pending: Mutex::new((claims.into(), 0)),
                early,
            },
            receiver,
        )
    }

    /// Passes on the chunks that have arrived whole, before the response ends. `bytes` are all that the current attempt
    /// has received.
    pub(super) fn progress(&self, bytes: &[u8]) {
        let (pending, most) = &mut *lock(&self.pending);
        let length = bytes.len() as u64;

        // A retry starts from zero, so only bytes beyond the furthest attempt count as new.
        if let Some(permit) = self.permit {
            permit.arrived(length.saturating_sub(*most));
        }
        *most = length.max(*most);
        // The attempt may still fail, so only chunks with a digest are released early.
        let is_here = |claim: &&Claim| {
            self.releases_early && claim.chunk().digest.is_some() && claim.chunk().stored.end <= self.start + length
        };
        let count = pending.iter().take_while(is_here).count();
        // The last chunks are decoded from the complete response, without a copy.
        if count > 0 && count < pending.len() {
            let claims: Vec<Claim> = pending.drain(..count).collect();
            let span = ranges::span(claims.iter().map(|claim| claim.chunk().stored.clone()));
            let stored = Bytes::copy_from_slice(ranges::slice(bytes, self.start, &span));
            // Without a receiver the fetch was cancelled, and the claims are dropped.
            drop(self.early.send(Arrived {
                claims,
                start: span.start,
                stored,
            }));
        }
    }

    /// Closes the channel and returns the unreleased claims.
    pub(super) fn rest(self) -> Vec<Claim> {
        ignore_poison(self.pending.into_inner()).0.into()
    }
}
