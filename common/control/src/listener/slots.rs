//! A limit on connections that is fair between addresses.
//!
//! One address may use all slots while no other needs them. At the limit a new connection displaces an idle one, or
//! else the newest of an address that would still have as many as its own.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit};
use nydus_host::sync::lock;
use tokio::time::Instant;

use super::activity::Activity;

/// Connections wait for a slot until none has become free for this long. They are refused then, so that their callers
/// go elsewhere.
const MAX_WAIT: Duration = Duration::from_secs(10);
const WAIT_POLL: Duration = Duration::from_millis(5);
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// A part of the descriptors that the process may open.
#[derive(Debug, Clone, Copy)]
pub struct Share {
    pub one_in: u64,
    /// Bounds the memory where descriptors are plenty.
    pub most: u32,
}

impl Share {
    /// For probes and scrapes.
    pub const MONITORING: Self = Self { one_in: 64, most: 128 };

    /// Returns the number of descriptors.
    pub fn count(self) -> u32 {
        /// A browser opens six connections for one page.
        const LEAST: u64 = 8;
        const USUAL_LIMIT: u64 = 1024;
        let descriptors = getrlimit(Resource::RLIMIT_NOFILE).map_or(USUAL_LIMIT, |(soft, _)| soft);
        (descriptors / self.one_in).max(LEAST).min(self.most.into()) as u32
    }
}

/// The connections of a listener.
#[derive(Debug)]
pub struct Slots {
    key: &'static str,
    limit: usize,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    /// In the order of arrival.
    taken: BTreeMap<u64, Arc<Activity>>,
    next: u64,
    /// The first failure to get a slot since the last success.
    exhausted: Option<Instant>,
    logged: Option<Instant>,
}

/// Counts against the limit until it is dropped or displaced.
#[derive(Debug)]
pub struct Slot {
    slots: Arc<Slots>,
    number: u64,
    pub(super) activity: Arc<Activity>,
}

/// Keeps its connection from being idle.
#[derive(Debug)]
pub(super) struct OpenRequest {
    activity: Arc<Activity>,
    further_slot: Option<Slot>,
}

impl Slots {
    /// `key` names the listener in the log.
    pub fn new(key: &'static str, share: Share) -> Arc<Self> {
        Arc::new(Self {
            key,
            limit: share.count() as usize,
            table: Mutex::default(),
        })
    }

    /// Returns a slot that never counts as idle, for a handshake with a timeout of its own.
    pub fn for_handshake(self: &Arc<Self>, from: IpAddr) -> Option<Slot> {
        let activity = Arc::new(Activity::new(from));
        activity.begin_request();
        self.take(&activity)
    }

    pub(super) fn for_connection(self: &Arc<Self>, from: IpAddr) -> Option<Slot> {
        self.take(&Arc::new(Activity::new(from)))
    }

    /// Takes a slot for a caller. At the limit it displaces another, and returns `None` if none may be displaced.
    fn take(self: &Arc<Self>, activity: &Arc<Activity>) -> Option<Slot> {
        let mut table = lock(&self.table);
        if table.taken.len() >= self.limit {
            if table.logged.is_none_or(|logged| logged.elapsed() >= LOG_INTERVAL) {
                table.logged = Some(Instant::now());
                let busiest = table.counts().into_iter().max_by_key(|(_, count)| *count);
                tracing::warn!(
                    listener = self.key,
                    limit = self.limit,
                    most_from = %busiest.map_or(activity.from, |(address, _)| address),
                    "connection limit reached; check that caller, and the limit of open files"
                );
            }
            // While this is set, HTTP/1 connections close after their response, and `wait_for` gives up once it is
            // `MAX_WAIT` old.
            table.exhausted.get_or_insert_with(Instant::now);
            let victim = table.victim(activity.from)?;
            table.taken.remove(&victim)?.displaced.cancel();
        }

        let number = table.next;
        table.next += 1;
        table.exhausted = None;
        table.taken.insert(number, activity.clone());
        Some(Slot {
            slots: self.clone(),
            number,
            activity: activity.clone(),
        })
    }

    /// Like [`Slots::for_connection`], but waits while slots are becoming free.
    pub(super) async fn wait_for(self: &Arc<Self>, from: IpAddr) -> Option<Slot> {
        loop {
            let slot = self.for_connection(from);
            if slot.is_some()
                || lock(&self.table)
                    .exhausted
                    .is_some_and(|since| since.elapsed() >= MAX_WAIT)
            {
                return slot;
            }
            tokio::time::sleep(WAIT_POLL).await;
        }
    }
}

impl Table {
    fn counts(&self) -> HashMap<IpAddr, usize> {
        let mut counts = HashMap::new();
        for activity in self.taken.values() {
            *counts.entry(activity.from).or_default() += 1;
        }
        counts
    }

    /// Returns the slot that gives way to a connection from this address.
    fn victim(&self, from: IpAddr) -> Option<u64> {
        let counts = self.counts();
        let own = counts.get(&from).copied().unwrap_or(0);
        let now = Instant::now();
        let candidates = self.taken.iter().filter_map(|(number, activity)| {
            let theirs = counts[&activity.from];
            let idle_since = activity.idle_since().filter(|since| *since <= now);
            let gives_way = if idle_since.is_some() {
                theirs >= own
            } else {
                theirs > own + 1
            };
            gives_way.then_some((idle_since.is_some(), theirs, Reverse(idle_since), *number))
        });
        // A look at a socket is a system call, so only the best candidates get one.
        let mut candidates = BinaryHeap::from_iter(candidates);
        std::iter::from_fn(|| candidates.pop())
            .find(|(_, theirs, _, number)| *theirs > own + 1 || self.taken[number].can_be_closed())
            .map(|(.., number)| number)
    }
}

impl Slot {
    /// Waits until another connection has taken it. Its own has to be closed then.
    pub async fn displaced(&self) {
        self.activity.displaced.cancelled().await;
    }

    /// Whether a connection has found no slot, and none has got one since.
    pub(super) fn is_contended(&self) -> bool {
        lock(&self.slots.table).exhausted.is_some()
    }

    /// Each further request that HTTP/2 has open on one connection needs a slot of its own.
    pub(super) fn begin_request(&self) -> Option<OpenRequest> {
        let others = self.activity.begin_request();
        let mut request = OpenRequest {
            activity: self.activity.clone(),
            further_slot: None,
        };
        if others > 0 {
            request.further_slot = Some(self.slots.take(&self.activity)?);
        }
        Some(request)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        lock(&self.slots.table).taken.remove(&self.number);
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.activity.end_request();
    }
}
