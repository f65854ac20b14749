//! Records the phases of requests.
//!
//! Only requests that run within [`Steps::of`] are recorded; the others pay one task-local lookup.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Instant;

use nydus_host::sync::lock;
use tower::{Layer, Service};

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

/// A layer that records the connect phase.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecordConnect;

impl<S> Layer<S> for RecordConnect {
    type Service = Connecting<S>;

    fn layer(&self, connector: S) -> Connecting<S> {
        Connecting(connector)
    }
}

#[derive(Debug, Clone)]
pub(super) struct Connecting<S>(S);

impl<S, R> Service<R> for Connecting<S>
where
    S: Service<R>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<S::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, target: R) -> Self::Future {
        Box::pin(step(Step::Connection, self.0.call(target)))
    }
}
