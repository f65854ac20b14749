//! Selects the connection pool for a request, and retires unresponsive pools.
//!
//! Many requests share one HTTP/2 connection. If its remote end answers pings but no requests (a load balancer in front
//! of a dead host), every reader would time out on it in turn. So a timeout retires the pool: requests in flight
//! continue, and new ones get new connections. A long wait that the reader cancels counts too, since the reader's
//! deadline may be shorter than the timeout.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// A request that is cancelled after this long, or after its own timeout if that is shorter, retires its pool.
const LONG_WAIT: Duration = Duration::from_secs(3);

/// The kind of a pool; the value indexes [`Lanes`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Direct = 0,
    Proxied = 1,
    /// Keeps no connection.
    DirectFresh = 2,
    /// Keeps no connection.
    ProxiedFresh = 3,
    /// Direct, and never to loopback.
    Remote = 4,
    /// Keeps no connection.
    RemoteFresh = 5,
}

impl Kind {
    pub(super) fn of(proxied: bool) -> Self {
        if proxied { Self::Proxied } else { Self::Direct }
    }

    pub(super) fn fresh(self) -> Self {
        match self {
            Self::Direct | Self::DirectFresh => Self::DirectFresh,
            Self::Proxied | Self::ProxiedFresh => Self::ProxiedFresh,
            Self::Remote | Self::RemoteFresh => Self::RemoteFresh,
        }
    }

    pub(super) fn is_proxied(self) -> bool {
        matches!(self, Self::Proxied | Self::ProxiedFresh)
    }
}

/// The pools of one set of options, created on first use.
#[derive(Debug, Default)]
pub(super) struct Lanes(Mutex<[Option<Arc<reqwest::Client>>; 6]>);

impl Lanes {
    /// Returns the pool of this kind, creating it with `make` if needed.
    pub(super) fn get<E>(
        self: &Arc<Self>,
        kind: Kind,
        make: impl FnOnce() -> Result<reqwest::Client, E>,
    ) -> Result<Lane, E> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let client = match &mut all[kind as usize] {
            Some(client) => Arc::clone(client),
            // Created under the lock: it takes milliseconds, once, and concurrent callers would only create duplicates.
            empty => Arc::clone(empty.insert(Arc::new(make()?))),
        };
        Ok(Lane { all: Arc::clone(self), kind, client })
    }

    fn retire(&self, kind: Kind, client: &Arc<reqwest::Client>) {
        let slot = &mut self.0.lock().unwrap_or_else(PoisonError::into_inner)[kind as usize];
        if slot.as_ref().is_some_and(|current| Arc::ptr_eq(current, client)) {
            tracing::debug!(?kind, "retiring a connection pool after a timeout");
            *slot = None;
        }
    }
}

/// A handle to a pool, attached to each response that came through it.
#[derive(Debug, Clone)]
pub(super) struct Lane {
    all: Arc<Lanes>,
    kind: Kind,
    pub(super) client: Arc<reqwest::Client>,
}

impl Lane {
    /// Retires the pool: requests in flight continue, and new ones get new connections.
    pub(super) fn retire(&self) {
        self.all.retire(self.kind, &self.client);
    }

    /// Starts a wait with the timeout `limit`.
    pub(super) fn wait(&self, limit: Duration) -> Wait<'_> {
        Wait { lane: self, since: Some(Instant::now()), retire_after: limit.min(LONG_WAIT) }
    }
}

/// A pending request. Dropping it after a long time without [`Wait::complete`] retires the pool.
#[must_use = "dropping it early counts as an unanswered request"]
pub(super) struct Wait<'l> {
    lane: &'l Lane,
    since: Option<Instant>,
    retire_after: Duration,
}

impl Wait<'_> {
    /// Records that a response or an error has arrived.
    pub(super) fn complete(mut self) {
        self.since = None;
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        if self.since.is_some_and(|since| since.elapsed() >= self.retire_after) {
            self.lane.retire();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pool_retires_only_after_long_wait() {
        drop(rustls::crypto::ring::default_provider().install_default());
        let lanes = Arc::new(Lanes::default());
        let get = || lanes.get(Kind::Direct, || reqwest::Client::builder().build()).unwrap();
        let limit = Duration::from_secs(10);
        let first = get();
        let wait = first.wait(limit);
        tokio::time::sleep(limit).await;
        wait.complete();
        let cancelled = first.wait(limit);
        tokio::time::sleep(Duration::from_secs(1)).await;
        drop(cancelled);
        assert!(Arc::ptr_eq(&first.client, &get().client), "a response and an early cancel keep the pool");
        let (one, other) = (first.wait(limit), first.wait(limit));
        tokio::time::sleep(LONG_WAIT).await;
        drop(one);
        let second = get();
        assert!(!Arc::ptr_eq(&first.client, &second.client), "a reader that waited long");
        drop(other);
        assert!(Arc::ptr_eq(&second.client, &get().client), "a wait on the old pool does not retire the new one");
        first.retire();
        assert!(Arc::ptr_eq(&second.client, &get().client), "nor does retiring the old pool");
        second.retire();
        assert!(!Arc::ptr_eq(&second.client, &get().client));
    }
}
