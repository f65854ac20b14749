//! The chunks of one request, handed on for decoding as soon as their own bytes are there.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use tokio::sync::mpsc;

use super::queue::Permit;
use crate::cache::{Claim, ranges};

/// Chunks with their stored bytes, which begin at `start` of the blob.
pub(super) struct Arrived {
    pub(super) claims: Vec<Claim>,
    pub(super) start: u64,
    pub(super) stored: Bytes,
}

/// Follows the answer to one request.
pub(super) struct ChunkStream<'g> {
    start: u64,
    verify: bool,
    permit: Option<&'g Permit>,
    /// The claims that were not handed on, in the order of their bytes, and the most bytes that an attempt has brought.
    pending: Mutex<(VecDeque<Claim>, u64)>,
    early: mpsc::UnboundedSender<Arrived>,
}

impl<'g> ChunkStream<'g> {
    /// Follows an answer that begins at `start`. The channel holds at most the bytes of that answer.
    pub(super) fn new(
        claims: Vec<Claim>,
        start: u64,
        verify: bool,
        permit: Option<&'g Permit>,
    ) -> (Self, mpsc::UnboundedReceiver<Arrived>) {
        let (early, receiver) = mpsc::unbounded_channel();
        (Self { start, verify, permit, pending: Mutex::new((claims.into(), 0)), early }, receiver)
    }

    /// Takes note of all bytes that have arrived so far.
    pub(super) fn progress(&self, bytes: &[u8]) {
        let (pending, most) = &mut *self.pending.lock().unwrap_or_else(PoisonError::into_inner);
        let length = bytes.len() as u64;
        if let Some(permit) = self.permit {
            permit.arrived(length.saturating_sub(*most));
        }
        *most = length.max(*most);
        // The attempt may still fail: only a digest tells that its first bytes are right.
        let is_here = |claim: &&Claim| {
            self.verify && claim.chunk().digest.is_some() && claim.chunk().stored.end <= self.start + length
        };
        let count = pending.iter().take_while(is_here).count();
        // The last chunks are decoded from the whole answer, without a copy.
        if count > 0 && count < pending.len() {
            let claims: Vec<Claim> = pending.drain(..count).collect();
            let span = ranges::span(claims.iter().map(|claim| claim.chunk().stored.clone()));
            let stored = Bytes::copy_from_slice(ranges::slice(bytes, self.start, &span));
            // Without a receiver the fetch was cancelled, and the claims go back.
            drop(self.early.send(Arrived { claims, start: span.start, stored }));
        }
    }

    /// Closes the channel and returns the claims that were not handed on.
    pub(super) fn rest(self) -> Vec<Claim> {
        self.pending.into_inner().unwrap_or_else(PoisonError::into_inner).0.into()
    }
}
