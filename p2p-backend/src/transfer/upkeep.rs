//! Runs the store's upkeep, and keeps the scheduler in step with what the store holds.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nydus_rafs::Digest;
use nydus_registry::control::Verified;
use nydus_scheduler::{Event, Object};
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

use super::Driver;
use crate::cache::narrow;
use crate::cache::pieces::PieceLookup;
use crate::cache::store::{Condition, Loss};

const INTERVAL: Duration = Duration::from_secs(1);

impl Driver {
    pub(super) async fn tend_store(self: Arc<Self>) {
        let mut interval = tokio::time::interval(INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut condition = if self.store.is_locked() { Condition::Intact } else { Condition::Unusable };
        loop {
            interval.tick().await;
            let own = self.clone();
            condition = self.tasks.spawn_blocking(move || own.tend_once(condition)).await.unwrap_or(condition);
            if condition == Condition::Forbidden {
                self.lost_data_dir.notify_one();
            }
        }
    }

    /// A task of its own, because it may wait for nydusd.
    pub(super) async fn follow_daemons(self: Arc<Self>) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let own = self.clone();
            // It fails only when the runtime shuts down.
            drop(self.tasks.spawn_blocking(move || own.store.follow_daemons()).await);
        }
    }

    fn tend_once(&self, before: Condition) -> Condition {
        let condition = self.store.tend(before);
        self.upstreams.close_idle(condition != Condition::Intact || self.store.used() > self.store.room());
        if condition == Condition::Restored {
            self.documents.load();
        }
        self.documents.trim();
        if let Some(identity) = self.identity.as_ref().filter(|_| condition == Condition::Restored) {
            if let Err(error) = identity.save_again() {
                tracing::warn!(%error, "could not save the node identity; the next start makes a new one");
            }
            self.tombstones.write(SystemTime::now());
        }
        condition
    }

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
        for digest in retained.keys().chain(&recent).take_while(|_| !self.stop.is_cancelled()) {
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
        blobs.iter().take_while(|_| !self.stop.is_cancelled()).filter_map(verify).collect()
    }
}
