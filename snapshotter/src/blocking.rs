//! Runs blocking work on tokio's pool.

use std::any::Any;

use tokio::task::JoinError;

/// Like `spawn_blocking`, which would be compiled anew for each closure, with all of tokio's task machinery.
pub(crate) fn spawn<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    let erased: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> = Box::new(|| Box::new(work()));
    let task = tokio::task::spawn_blocking(erased);
    async { Ok(*task.await?.downcast().expect("the work has returned this type")) }
}
