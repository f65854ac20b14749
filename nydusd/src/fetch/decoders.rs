//! Decides on which thread, and when, the chunks of a prefetch are decoded.
//!
//! While no reader waits for them, they get only the processor time that readers and the starting program leave. Once a
//! reader waits, the rest of its response is decoded at once, at the usual priority.

use std::sync::LazyLock;

use bytes::Bytes;
use nydus_control::jobs;
use nydus_host::priority::lower_thread_priority;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;

use super::intake::{Decoded, Intake};
use super::transfer::{blocking, joined};
use crate::cache::{Claim, DemandSignal};

/// One for each core.
static TURNS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from)));

/// Only its blocking threads are used. They are a pool of their own, because a lowered priority cannot be raised again.
static LOW_PRIORITY: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    let mut builder = Builder::new_current_thread();
    builder.thread_name("decoder").on_thread_start(lower_thread_priority);
    let warn = |error: &std::io::Error| tracing::warn!(%error, "prefetch is decoded at the usual priority");
    builder.build().inspect_err(warn).ok()
});

/// The claimed chunks in the bytes `stored`, which begin at offset `start` of the blob.
pub(super) struct Response {
    pub(super) intake: Intake,
    pub(super) claims: Vec<Claim>,
    pub(super) start: u64,
    pub(super) stored: Bytes,
}

impl Response {
    /// Decodes and writes its chunks at a low priority, until `signal` says that a reader waits.
    pub(super) async fn decode_behind_readers(self, signal: &DemandSignal) -> Decoded {
        let turn = tokio::select! {
            biased;
            () = signal.raised() => None,
            turn = TURNS.acquire() => turn.ok(),
        };
        let Some((turn, threads)) = turn.zip(LOW_PRIORITY.as_ref()) else {
            return self.decode_now().await;
        };

        let signal = signal.clone();
        let work = jobs::inherit(move || self.decode_while(|| !signal.is_raised()));
        let Some((rest, (mut valid, mut invalid))) = joined(threads.spawn_blocking(work)).await else {
            return Decoded::default();
        };
        drop(turn);
        if !rest.claims.is_empty() {
            let (more_valid, more_invalid) = rest.decode_now().await;
            valid.extend(more_valid);
            invalid.extend(more_invalid);
        }
        (valid, invalid)
    }

    /// Decodes and writes its chunks without delay.
    pub(super) async fn decode_now(self) -> Decoded {
        blocking(move || self.decode_while(|| true).1).await.unwrap_or_default()
    }

    /// Returns itself with the claims that are left. Blocks.
    fn decode_while(mut self, goes_on: impl Fn() -> bool) -> (Self, Decoded) {
        let decoded = self
            .intake
            .take_while(&mut self.claims, self.start, &self.stored, goes_on);
        if self.claims.is_empty() {
            self.intake.write();
        }
        (self, decoded)
    }
}
