//! What a request waits for, step by step.
//!
//! A request that runs within [`Steps::of`] is noted there step by step; for all others this costs one look at a task-local value.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Instant;

use tower::{Layer, Service};

tokio::task_local! {
    static CURRENT: Steps;
}

/// What is waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Step {
    /// A token of the registry.
    Token,
    /// A new connection, TLS included.
    Connection,
    /// The head of an answer.
    FirstByte,
    /// The rest of it.
    Transfer,
}

/// The steps of requests, each from when to when.
#[derive(Debug, Clone, Default)]
pub struct Steps(Arc<Mutex<Vec<(Step, Instant, Instant)>>>);

impl Steps {
    /// Runs `request` and notes its steps.
    pub async fn of<F: Future>(&self, request: F) -> F::Output {
        CURRENT.scope(self.clone(), request).await
    }

    /// Returns what was noted so far, and forgets it.
    pub fn take(&self) -> Vec<(Step, Instant, Instant)> {
        std::mem::take(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Runs one step of a request.
pub(crate) async fn step<F: Future>(step: Step, work: F) -> F::Output {
    let began = Instant::now();
    let done = work.await;
    // Outside of `of` steps are not recorded.
    let _ = CURRENT.try_with(|steps| {
        steps.0.lock().unwrap_or_else(PoisonError::into_inner).push((step, began, Instant::now()));
    });
    done
}

/// Notes the connections that a client makes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Noted;

impl<S> Layer<S> for Noted {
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
