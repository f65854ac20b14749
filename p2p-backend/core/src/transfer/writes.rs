//! The pieces that wait for the disk. A slow disk slows the reads of upstreams; one that hangs is bypassed.

use std::time::Duration;

use tokio::sync::{RwLock, RwLockReadGuard, watch};
use tokio::time::Instant;

/// With so many, no read begins another piece.
const MAX_PENDING: usize = 32;
/// With so many, no peer is asked either. Each running read may add one to [`MAX_PENDING`].
const FULL: usize = 128;
/// A disk that completes no write for this long is no place for the pieces of peers.
const BEHIND: Duration = Duration::from_millis(500);
/// After this time it hangs.
const HUNG: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct State {
    pending: usize,
    /// The end of the last write, or the start of the first after a pause.
    progress: Instant,
}

#[derive(Debug)]
pub(super) struct Writes {
    state: watch::Sender<State>,
    /// Shared by the pieces that were served, and whose writes are about to begin.
    served: RwLock<()>,
}

/// Counts as pending until it is dropped.
#[derive(Debug)]
pub(crate) struct Write(watch::Sender<State>);

impl Writes {
    pub(crate) fn new() -> Self {
        Self {
            state: watch::Sender::new(State {
                pending: 0,
                progress: Instant::now(),
            }),
            served: RwLock::default(),
        }
    }

    /// None if the piece must be passed on without being cached.
    pub(crate) fn begin(&self) -> Option<Write> {
        let begins = self.state.send_if_modified(|state| {
            if state.pending >= MAX_PENDING && state.progress.elapsed() >= HUNG {
                return false;
            }
            if state.pending == 0 {
                state.progress = Instant::now();
            }
            state.pending += 1;
            true
        });
        begins.then(|| Write(self.state.clone()))
    }

    /// Returns whether the disk has stalled: writes are pending, however few, and none has ended for `BEHIND`.
    pub(super) fn are_stalled(&self) -> bool {
        let state = self.state.borrow();
        state.pending > 0 && state.progress.elapsed() >= BEHIND
    }

    /// Returns whether the write queue is full. A disk that hangs does not count, because it is bypassed.
    pub(super) fn are_full(&self) -> bool {
        let state = self.state.borrow();
        state.pending >= FULL && state.progress.elapsed() < HUNG
    }

    /// Waits until there is room for another piece, or the disk hangs.
    pub(crate) async fn room(&self) {
        let mut changes = self.state.subscribe();
        loop {
            let State { pending, progress } = *changes.borrow_and_update();
            if pending < MAX_PENDING
                || tokio::time::timeout_at(progress + HUNG, changes.changed())
                    .await
                    .is_err()
            {
                return;
            }
        }
    }

    /// Keeps [`Self::finished`] waiting while a piece is hashed.
    pub(super) async fn hold_off_finish(&self) -> RwLockReadGuard<'_, ()> {
        self.served.read().await
    }

    pub(crate) async fn finished(&self) {
        drop(self.served.write().await);

        // It fails only without the sender, which is `self`.
        drop(self.state.subscribe().wait_for(|state| state.pending == 0).await);
    }
}

impl Drop for Write {
    fn drop(&mut self) {
        self.0.send_modify(|state| {
            *state = State {
                pending: state.pending - 1,
                progress: Instant::now(),
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hung_disk_is_waited_for_once_and_bypassed_until_it_writes() {
        let writes = Writes::new();
        tokio::time::sleep(10 * HUNG).await;
        let mut pending: Vec<Write> = (0..=MAX_PENDING)
            .map(|_| writes.begin().expect("an idle disk does not hang"))
            .collect();
        assert!(!writes.are_stalled());

        let began = Instant::now();
        writes.room().await;
        writes.room().await;
        assert_eq!(began.elapsed(), HUNG);
        assert!(writes.are_stalled() && writes.begin().is_none());

        pending.pop();
        assert!(!writes.are_stalled() && writes.begin().is_some());
    }
}
