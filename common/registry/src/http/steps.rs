//! Records the phases of requests.
//!
//! Only requests that run within [`Steps::of`] are recorded; the others pay one task-local lookup.

use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use nydus_host::sync::lock;

tokio::task_local! {
    static CURRENT: Steps;
}

/// A phase of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Step {
    /// Getting a token.
    Token,
    /// Connecting, including TLS.
    Connection,
    /// Waiting for the response headers.
    FirstByte,
    /// Reading the body.
    Transfer,
}

/// Recorded phases, each with its start and end.
#[derive(Debug, Clone, Default)]
pub struct Steps(Arc<Mutex<Vec<(Step, Instant, Instant)>>>);

impl Steps {
    /// Runs `request` and records its phases.
    pub async fn of<F: Future>(&self, request: F) -> F::Output {
        CURRENT.scope(self.clone(), request).await
    }

    /// Removes and returns the recorded phases.
    pub fn take(&self) -> Vec<(Step, Instant, Instant)> {
        std::mem::take(&mut lock(&self.0))
    }
}

/// Runs one step of a request.
pub(crate) async fn step<F: Future>(step: Step, work: F) -> F::Output {
    let began = Instant::now();
    let done = work.await;
    // Outside of `of` steps are not recorded.
    let _ = CURRENT.try_with(|steps| {
        lock(&steps.0).push((step, began, Instant::now()));
    });
    done
}
