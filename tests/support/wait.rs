//! Waits for events that can only be polled.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

/// Turns a hang into a failure. No healthy run comes near it, however busy the machine is.
pub const PATIENCE: Duration = Duration::from_secs(120);
const MIN_PAUSE: Duration = Duration::from_millis(2);
const MAX_PAUSE: Duration = Duration::from_millis(200);

/// What a condition returns: a `bool`, an `Option` with what it has found, or either in a `Result`, whose error ends
/// the wait.
pub trait Outcome {
    /// What the wait returns.
    type Found;

    /// Returns `None` while the event has not happened.
    fn found(self) -> Result<Option<Self::Found>>;
}

impl Outcome for bool {
    type Found = ();

    fn found(self) -> Result<Option<()>> {
        Ok(self.then_some(()))
    }
}

impl<T> Outcome for Option<T> {
    type Found = T;

    fn found(self) -> Result<Option<T>> {
        Ok(self)
    }
}

impl<O: Outcome> Outcome for Result<O> {
    type Found = O::Found;

    fn found(self) -> Result<Option<O::Found>> {
        self?.found()
    }
}

/// Polls `condition` until it holds. `what` completes the message "gave up waiting for …".
pub fn until<O: Outcome>(what: &str, condition: impl FnMut() -> O) -> Result<O::Found> {
    poll(what, PATIENCE, MAX_PAUSE, condition)
}

/// Like [`until`], for an event that takes minutes by design.
pub fn within<O: Outcome>(limit: Duration, what: &str, condition: impl FnMut() -> O) -> Result<O::Found> {
    poll(what, limit, MAX_PAUSE, condition)
}

/// Like [`until`], and lets the runtime's other tasks run meanwhile.
pub async fn until_async<O: Outcome>(what: &str, mut condition: impl AsyncFnMut() -> O) -> Result<O::Found> {
    let start = Instant::now();
    loop {
        if let Some(found) = condition().await.found()? {
            return Ok(found);
        }
        tokio::time::sleep(pause(what, start, PATIENCE)?).await;
    }
}

/// Like [`until`] with pauses that do not grow: for a cheap condition that is timed, or holds only briefly.
pub fn promptly<O: Outcome>(what: &str, condition: impl FnMut() -> O) -> Result<O::Found> {
    poll(what, PATIENCE, MIN_PAUSE, condition)
}

/// Polls `probe` until it succeeds. Giving up reports its last error.
pub fn until_ok<T>(what: &str, mut probe: impl FnMut() -> Result<T>) -> Result<T> {
    let mut last = String::new();
    until(what, || probe().map_err(|error| last = format!("{error:#}")).ok()).context(last)
}

/// Like [`until_ok`], and lets the runtime's other tasks run meanwhile.
pub async fn until_ok_async<T>(what: &str, mut probe: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let mut last = String::new();
    until_async(what, async || {
        probe().await.map_err(|error| last = format!("{error:#}")).ok()
    })
    .await
    .context(last)
}

fn poll<O: Outcome>(
    what: &str,
    limit: Duration,
    max_pause: Duration,
    mut condition: impl FnMut() -> O,
) -> Result<O::Found> {
    let start = Instant::now();
    loop {
        if let Some(found) = condition().found()? {
            return Ok(found);
        }
        std::thread::sleep(pause(what, start, limit)?.min(max_pause));
    }
}

/// Pauses grow with the wait, since many conditions start a process.
fn pause(what: &str, start: Instant, limit: Duration) -> Result<Duration> {
    let waited = start.elapsed();
    ensure!(waited < limit, "gave up waiting for {what} after {limit:?}");
    Ok((waited / 4).clamp(MIN_PAUSE, MAX_PAUSE))
}
