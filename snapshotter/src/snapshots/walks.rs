//! Shares one directory walk between concurrent Usage calls.
//!
//! containerd polls the usage of every snapshot, even while the previous call is still running.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use nydus_host::sync::lock;
use tokio::sync::OnceCell;

use super::Result;
use crate::usage::Usage;

/// The running walks, by snapshot.
#[derive(Debug, Default)]
pub(super) struct Walks(Mutex<HashMap<u64, Arc<OnceCell<Usage>>>>);

impl Walks {
    /// Joins the running walk of the snapshot `id`, or starts `walk`.
    pub(super) async fn join(&self, id: u64, walk: impl Future<Output = Result<Usage>>) -> Result<Usage> {
        let running = Arc::clone(lock(&self.0).entry(id).or_default());
        let found = running.get_or_try_init(|| walk).await.copied();
        // Later callers need a fresh result.
        let mut all = lock(&self.0);
        if all.get(&id).is_some_and(|known| Arc::ptr_eq(known, &running)) {
            all.remove(&id);
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    #[tokio::test]
    async fn concurrent_calls_share_one_walk() {
        let walks = Walks::default();
        let walked = AtomicU64::new(0);
        let (end, ended) = tokio::sync::watch::channel(false);
        let call = |id| {
            let mut ended = ended.clone();
            let walked = &walked;
            walks.join(id, async move {
                let size = walked.fetch_add(1, Ordering::SeqCst) + 1;
                ended.wait_for(|ended| *ended).await.expect("the sender is there");
                Ok(Usage { size, inodes: 1 })
            })
        };
        let all = futures::future::join_all([call(1), call(1), call(2), call(1)]);
        let (all, ()) = tokio::join!(all, async {
            end.send_replace(true);
        });
        let sizes: Vec<u64> = all.into_iter().map(|usage| usage.expect("walked").size).collect();
        assert_eq!(sizes, [1, 1, 2, 1]);
        assert_eq!(call(1).await.expect("walked").size, 3);
        assert!(lock(&walks.0).is_empty());
    }
}
