//! The tracker of the snapshotter's background work.

use std::sync::LazyLock;

use nydus_control::jobs::Jobs;
pub use nydus_control::jobs::idle;
use tokio::task::JoinHandle;

/// There is one for the process, so that no component has to carry it.
pub static JOBS: LazyLock<Jobs> = LazyLock::new(Jobs::default);

/// Starts work that may outlive its request. A loop must wait for its next work through [`idle`].
#[track_caller]
pub fn spawn<F: Future<Output: Send> + Send + 'static>(work: F) -> JoinHandle<F::Output> {
    tokio::spawn(JOBS.track(work))
}
