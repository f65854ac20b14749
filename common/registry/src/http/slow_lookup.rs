//! Takes slow name lookups out of the timeouts of a request.
//!
//! With its first name server down, the system needs 5 s for each lookup. The HTTP library counts that as connecting.
//! So a slow lookup fails its connection, but goes on. The request waits for it, and then begins again.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _, Shared};
use nydus_host::lru::Lru;
use nydus_host::sync::lock;
use tokio::time::{Instant, timeout, timeout_at};

use super::PATIENCE;
use super::lookup::look_up;

/// A lookup is slow after this long. The fallback name servers get their turn before.
const SLOW: Duration = Duration::from_millis(900);
/// From its beginning, a slow lookup serves all connections for this long. That includes the repeated request's.
const LIFETIME: Duration = PATIENCE.saturating_add(Duration::from_secs(5));
const MAX_NAMES: usize = 1024;

type Found = Result<Vec<SocketAddr>, Arc<io::Error>>;

static SLOW_LOOKUPS: LazyLock<Mutex<Lru<String, SlowLookup, MAX_NAMES>>> = LazyLock::new(Mutex::default);

/// A lookup that is running, or has taken long. It is also the error of the connection that did not wait for it.
#[derive(Clone, derive_more::Display, derive_more::Debug)]
#[display("DNS has not answered yet")]
#[debug("{self}")]
pub(super) struct SlowLookup {
    began: Instant,
    found: Shared<BoxFuture<'static, Found>>,
}

/// Returns the addresses of `name`, or fails with a [`SlowLookup`].
pub(super) async fn look_up_briefly(name: &str) -> Result<Vec<SocketAddr>, Box<dyn Error + Send + Sync>> {
    let owned = name.to_owned();
    join_or_run(name, async move { look_up(&owned, 0).await }).await
}

async fn join_or_run(
    name: &str,
    new: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
) -> Result<Vec<SocketAddr>, Box<dyn Error + Send + Sync>> {
    let earlier = lock(&SLOW_LOOKUPS).get(name).cloned().filter(SlowLookup::is_of_use);
    let lookup = earlier.unwrap_or_else(|| SlowLookup {
        began: Instant::now(),
        found: new.map(|found| found.map_err(Arc::new)).boxed().shared(),
    });
    match timeout(SLOW, lookup.found.clone()).await {
        Ok(found) => Ok(found?),
        Err(_) => {
            lock(&SLOW_LOOKUPS).insert(name.to_owned(), lookup.clone());
            Err(lookup.into())
        }
    }
}

impl SlowLookup {
    /// Returns the lookup for which a connection has failed, if that is the cause.
    pub(super) fn behind(error: &(dyn Error + 'static)) -> Option<Self> {
        let mut causes = std::iter::successors(Some(error), |error| (*error).source());
        causes.find_map(|cause| cause.downcast_ref::<Self>()).cloned()
    }

    /// Waits for the addresses, which the next connection then gets.
    pub(super) async fn finish(self) -> Result<(), Arc<io::Error>> {
        let late = |_| Arc::new(io::Error::other(format!("no answer from DNS within {PATIENCE:?}")));
        let found = timeout_at(self.began + PATIENCE, self.found).await.map_err(late)?;
        found.map(drop)
    }

    fn is_of_use(&self) -> bool {
        match self.found.clone().now_or_never() {
            Some(Ok(_)) => self.began.elapsed() < LIFETIME,
            Some(Err(_)) => false,
            None => self.began.elapsed() < PATIENCE,
        }
    }
}

impl Error for SlowLookup {}

#[cfg(test)]
mod tests {
    use super::*;

    async fn answer(after_seconds: u64, last: u8) -> io::Result<Vec<SocketAddr>> {
        tokio::time::sleep(Duration::from_secs(after_seconds)).await;
        match last {
            0 => Err(io::Error::other("no such name")),
            last => Ok(vec![([10, 0, 0, last], 0).into()]),
        }
    }

    async fn slow(name: &str, after_seconds: u64, last: u8) -> SlowLookup {
        let error = join_or_run(name, answer(after_seconds, last)).await.unwrap_err();
        SlowLookup::behind(&*error).unwrap()
    }

    async fn assert_finds(name: &str, offered: u8, expected: u8) {
        let found = join_or_run(name, answer(0, offered)).await.unwrap();
        assert_eq!(found, answer(0, expected).await.unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_slow_answer_serves_later_connections() {
        assert_finds("a", 1, 1).await;
        assert_finds("a", 2, 2).await;
        slow("a", 29, 3).await.finish().await.unwrap();
        assert_finds("a", 4, 3).await;
        tokio::time::advance(LIFETIME).await;
        assert_finds("a", 4, 4).await;
    }

    #[tokio::test(start_paused = true)]
    async fn failed_and_endless_lookups_are_repeated() {
        for (name, after_seconds, last) in [("b", 10, 0), ("c", 1000, 1)] {
            slow(name, after_seconds, last).await.finish().await.unwrap_err();
            assert_finds(name, 2, 2).await;
        }
    }
}
