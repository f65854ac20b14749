//! Selects the connection pool for a request, and retires unresponsive pools.
//!
//! Many requests share one HTTP/2 connection. If its remote end answers pings but no requests (a load balancer in front
//! of a dead host), every reader would time out on it in turn. So a timeout retires the pool: requests in flight
//! continue, and new ones get new connections. A long wait that the reader cancels counts too, since the reader's
//! deadline may be shorter than the timeout.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use nydus_host::sync::lock;
use tokio::time::Instant;

/// A request that is cancelled after this long, or after its own timeout if that is shorter, retires its pool.
const LONG_WAIT: Duration = Duration::from_secs(3);

/// A bulk request that is cancelled after this long may have been in a queue for a connection.
const QUEUED: Duration = Duration::from_millis(900);

/// How long such a queue is remembered.
const QUEUE_MEMORY: Duration = Duration::from_secs(30);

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
pub(super) struct Lanes {
    shared: Mutex<[Option<Arc<reqwest::Client>>; 6]>,
    /// Each serves one request at a time, and is free while no [`Lane`] refers to it.
    unshared: Mutex<Vec<(Kind, Arc<reqwest::Client>)>>,
    /// Until then bulk requests keep no connection, so that a queue for connections moves.
    queued_until: Mutex<Option<Instant>>,
}

impl Lanes {
    /// Returns the pool of this kind, creating it with `make` if needed.
    pub(super) fn get<E>(
        self: &Arc<Self>,
        kind: Kind,
        make: impl FnOnce() -> Result<reqwest::Client, E>,
    ) -> Result<Lane, E> {
        let mut all = lock(&self.shared);
        let client = match &mut all[kind as usize] {
            Some(client) => Arc::clone(client),
            // Created under the lock: it takes milliseconds, once, and concurrent callers would only create duplicates.
            empty => Arc::clone(empty.insert(Arc::new(make()?))),
        };
        Ok(Lane {
            all: Arc::clone(self),
            kind,
            client,
            is_unshared: false,
            is_new: false,
        })
    }

    /// Whether a server has recently left a new connection of a bulk transfer waiting.
    pub(super) fn are_queued(&self) -> bool {
        lock(&self.queued_until).is_some_and(|until| Instant::now() < until)
    }

    /// Returns a pool that no other request uses until the response is dropped.
    pub(super) fn unshared<E>(
        self: &Arc<Self>,
        kind: Kind,
        make: impl FnOnce() -> Result<reqwest::Client, E>,
    ) -> Result<Lane, E> {
        let mut all = lock(&self.unshared);
        // A pool is free if this list holds the only reference to it.
        let free = all
            .iter()
            .find(|(own, client)| *own == kind && Arc::strong_count(client) == 1);
        // If a new pool's first request is given up after a long wait, the server is taken to queue new connections.
        let is_new = free.is_none();
        let client = match free {
            Some((_, free)) => Arc::clone(free),
            None => {
                let new = Arc::new(make()?);
                all.push((kind, Arc::clone(&new)));
                new
            }
        };
        Ok(Lane {
            all: Arc::clone(self),
            kind,
            client,
            is_unshared: true,
            is_new,
        })
    }

    fn retire(&self, kind: Kind, client: &Arc<reqwest::Client>) {
        // The free ones may have dead connections too, and each would cost the same wait.
        lock(&self.unshared).retain(|(_, other)| Arc::strong_count(other) > 1 && !Arc::ptr_eq(other, client));
        let slot = &mut lock(&self.shared)[kind as usize];
        if slot.as_ref().is_some_and(|current| Arc::ptr_eq(current, client)) {
            tracing::debug!(?kind, "retiring a connection pool");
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
    is_unshared: bool,
    /// It is unshared, and has had no response yet.
    is_new: bool,
}

impl Lane {
    /// Retires the pool: requests in flight continue, and new ones get new connections.
    pub(super) fn retire(&self) {
        self.all.retire(self.kind, &self.client);
    }

    pub(super) fn answered(self) -> Self {
        Self { is_new: false, ..self }
    }

    /// Keeps an unshared pool from being used again.
    fn discard(&self) {
        lock(&self.all.unshared).retain(|(_, other)| !Arc::ptr_eq(other, &self.client));
    }

    /// After an unshared pool has got no connection, closes the idle ones of the shared pool: the server may limit
    /// their number.
    pub(super) fn make_room(&self) {
        if self.is_unshared {
            self.discard();
            lock(&self.all.shared)[self.kind as usize] = None;
        }
    }

    /// Starts a wait with the timeout `limit`.
    pub(super) fn wait(&self, limit: Duration) -> Wait<'_> {
        Wait {
            lane: self,
            since: Some(Instant::now()),
            retire_after: limit.min(LONG_WAIT),
        }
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
        let Some(waited) = self.since.map(|since| since.elapsed()) else {
            return;
        };
        if waited >= self.retire_after {
            self.lane.retire();
        }
        if waited >= QUEUED {
            self.lane.make_room();
            if self.lane.is_new {
                *lock(&self.lane.all.queued_until) = Some(Instant::now() + QUEUE_MEMORY);
            }
        }
        // It may have been cancelled for a slow connection, which HTTP/2 would keep.
        self.lane.discard();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn cancelled_bulk_request_frees_connections() {
        drop(rustls::crypto::ring::default_provider().install_default());
        let lanes = Arc::new(Lanes::default());
        let make = || reqwest::Client::builder().build();
        let shared = Arc::downgrade(&lanes.get(Kind::Direct, make).unwrap().client);
        for (waited, keeps_shared) in [(Duration::ZERO, true), (QUEUED, false)] {
            let lane = lanes.unshared(Kind::Direct, make).unwrap();
            let wait = lane.wait(Duration::from_secs(10));
            tokio::time::sleep(waited).await;
            drop(wait);
            assert_eq!(Arc::strong_count(&lane.client), 1);
            assert_eq!(shared.upgrade().is_some(), keeps_shared);
            assert_eq!(lanes.are_queued(), !keeps_shared);
        }
    }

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
        assert!(
            Arc::ptr_eq(&first.client, &get().client),
            "a response and an early cancel keep the pool"
        );
        let one = first.wait(limit);
        let other = first.wait(limit);
        tokio::time::sleep(LONG_WAIT).await;
        drop(one);
        let second = get();
        assert!(!Arc::ptr_eq(&first.client, &second.client), "a reader that waited long");
        drop(other);
        assert!(
            Arc::ptr_eq(&second.client, &get().client),
            "a wait on the old pool does not retire the new one"
        );
        first.retire();
        assert!(
            Arc::ptr_eq(&second.client, &get().client),
            "nor does retiring the old pool"
        );
        second.retire();
        assert!(!Arc::ptr_eq(&second.client, &get().client));
    }
}
