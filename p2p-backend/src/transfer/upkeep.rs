//! Runs the store's upkeep, and keeps the scheduler in step with what the store holds.

use std::collections::HashSet;
use std::sync::Arc;

use nydus_rafs::Digest;
use nydus_registry::control::Verified;
use nydus_scheduler::{Event, Object};
use tokio::sync::mpsc;

use super::Driver;
use crate::cache::narrow;
use crate::cache::pieces::PieceLookup;
use crate::cache::store::Loss;

impl Driver {
    /// Withdraws lost pieces from the cluster. A peer that asks meanwhile is told that they are gone.
    pub(super) async fn report_losses(self: Arc<Self>, mut losses: mpsc::UnboundedReceiver<Loss>) {
        while let Some(Loss { digest, pieces }) = losses.recv().await {
            let (mut state, object) = (self.state(), Object(digest));
            let pin = self.store.held(&digest);
            // A new download has told the scheduler already.
            let is_absent =
                |piece: &u64| pin.as_ref().is_none_or(|pin| matches!(pin.look(*piece), PieceLookup::Absent));
            let lost: Vec<u32> = pieces.into_iter().filter(is_absent).filter_map(narrow).collect();
            lost.iter().for_each(|piece| self.attestations.forget(&digest, *piece));
            self.feed_all(&mut state, lost.iter().map(|&piece| Event::Lost { object, piece }));
            if pin.is_none() {
                self.attestations.forget_blob(&digest);
                state.proved.remove(&digest);
                if lost.is_empty() {
                    state.scheduler.set_aside(object);
                } else {
                    state.scheduler.report_lost(object);
                    self.feed_all(&mut state, []);
                }
            }
        }
    }

    /// Makes a blob ready for a caller or a peer: wakes it if it sleeps.
    pub(crate) async fn wake(self: &Arc<Self>, digest: Digest) {
        self.await_refutation(&digest).await;
        if self.store.is_asleep(&digest) {
            let own = self.clone();
            let wake = move || own.store.wake(&digest, true).iter().for_each(|pin| own.advertise(pin));
            // It fails only when the runtime shuts down.
            drop(self.tasks.spawn_blocking(wake).await);
        }
    }

    /// Advertises the retained and the most recently read small blobs; the others wake when a peer asks. Blocks.
    pub(super) fn advertise_recent(&self) {
        let (retained, recent) = (self.store.retained(), self.store.recent_asleep());
        for digest in retained.keys().chain(&recent).take_while(|_| !self.tasks.is_stopping()) {
            self.store.wake(digest, false).iter().for_each(|pin| self.advertise(pin));
        }
    }

    /// Checks the pieces of `blobs`, or of all, and compares complete ones with their digests. Blocks.
    pub(crate) fn verify_cache(&self, blobs: Option<HashSet<Digest>>) -> Verified {
        let blobs = blobs.unwrap_or_else(|| self.store.list().into_iter().map(|(digest, ..)| digest).collect());
        let verify = |digest: &Digest| {
            let mut result = self.store.verify(digest)?;
            // The checksums of a blob that has matched its digest are as good as the digest.
            if self.store.held(digest).is_some_and(|pin| !self.verify_now(&pin)) {
                result.corrupt = result.pieces;
            }
            Some((digest.to_string(), result))
        };
        blobs.iter().take_while(|_| !self.tasks.is_stopping()).filter_map(verify).collect()
    }
}
