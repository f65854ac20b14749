//! Runs blocking work on tokio's pool.

use std::any::Any;

use nydus_control::jobs::inherit;
use tokio::task::JoinError;

/// Like `spawn_blocking`, which would be compiled anew for each closure, with all of tokio's task machinery.
pub fn spawn<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    let erased: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> = Box::new(|| Box::new(work()));
    let task = tokio::task::spawn_blocking(inherit(erased));
    async { Ok(*task.await?.downcast().expect("the work has returned this type")) }
}

/// Runs blocking work that can fail, and returns a panic as its error.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> anyhow::Result<T> + Send + 'static) -> anyhow::Result<T> {
    spawn(work).await?
}
