//! Pauses a preheat on all its nodes while readers on one of them wait for pieces.
//!
//! Priority alone does not suffice: it orders the requests of one node, but the links of the origin and of the peers
//! are shared.

use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// After a pause the preheat runs for as long, so it is paused for at most half of its time.
const MAX_PAUSE: Duration = Duration::from_secs(15);

#[derive(Debug, Default)]
pub(super) struct Pause {
    /// The nodes whose readers wait.
    busy: watch::Sender<usize>,
    is_paused: watch::Sender<bool>,
}

/// Counts one of those nodes.
struct Busy<'p>(&'p Pause);

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        self.0.busy.send_modify(|nodes| *nodes -= 1);
    }
}

async fn until<T>(value: &watch::Sender<T>, holds: impl FnMut(&T) -> bool) {
    // It fails only without a sender.
    drop(value.subscribe().wait_for(holds).await);
}

impl Pause {
    /// Follows one node. `change` is told whether its readers were waiting, and returns whether they are now.
    pub(super) async fn watch<F: Future<Output = bool>>(&self, change: impl Fn(bool) -> F) -> Infallible {
        loop {
            while !change(false).await {}
            self.busy.send_modify(|nodes| *nodes += 1);
            let _counted = Busy(self);
            while change(true).await {}
        }
    }

    /// Begins and ends the pauses.
    pub(super) async fn control(&self) -> Infallible {
        loop {
            until(&self.busy, |nodes| *nodes > 0).await;
            let begin = Instant::now();
            self.is_paused.send_replace(true);
            tokio::select! {
                () = until(&self.busy, |nodes| *nodes == 0) => {}
                () = tokio::time::sleep(MAX_PAUSE) => {}
            }
            self.is_paused.send_replace(false);
            tokio::time::sleep(begin.elapsed()).await;
        }
    }

    /// Runs `work`, which is dropped at each pause and begun again after it.
    pub(super) async fn around<F: Future>(&self, work: impl Fn() -> F) -> F::Output {
        loop {
            until(&self.is_paused, |is_paused| !is_paused).await;
            tokio::select! {
                done = work() => return done,
                () = until(&self.is_paused, |is_paused| *is_paused) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// Returns the seconds until work of 2 s is done, if readers wait from the first second on for `busy`.
    async fn seconds(busy: u64) -> u64 {
        let pause = Pause::default();
        let begin = Instant::now();
        let change = |known| async move {
            let is_first = begin.elapsed().is_zero();
            sleep(Duration::from_secs(if known {
                busy
            } else if is_first {
                1
            } else {
                1000
            }))
            .await;
            !known
        };
        tokio::select! {
            () = pause.around(|| sleep(Duration::from_secs(2))) => begin.elapsed().as_secs(),
            never = pause.control() => match never {},
            never = pause.watch(change) => match never {},
        }
    }

    #[tokio::test(start_paused = true)]
    async fn readers_pause_the_work_but_cannot_starve_it() {
        assert_eq!((seconds(5).await, seconds(500).await), (1 + 5 + 2, 1 + 15 + 2));
    }
}
