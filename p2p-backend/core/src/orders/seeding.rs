//! Brings pieces that nydusd has not needed into the cluster, so that other nodes get them while the registry is down.
//!
//! Each group is ordered from its home node, which knows its holders. What that cannot fetch, as for lack of a token,
//! this node does.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nydus_control::jobs::idle;
use nydus_host::sync::lock;
use nydus_scheduler::Object;
use nydus_scheduler::grid::{GROUP, PIECE};

use super::{Answer, MAX_ANSWER, ORDER, Order, Part, Worker};
use crate::peers::Peers;
use crate::services::Services;
use crate::tasks::Tasks;
use crate::transfer::context::FetchContext;

/// Seedings at a time. A further one begins at a later request.
const MAX_RUNNING: usize = 2;
/// How long a finished one is remembered: twice the longest pause of its caller.
const REMEMBERED: Duration = Duration::from_secs(120);
const MAX_REMEMBERED: usize = 4096;
/// For a home node.
const ORDER_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest wait of a group for this node's readers.
const MAX_YIELD: Duration = Duration::from_secs(5);

/// A blob, and ranges of its bytes.
type Request = (Object, Vec<Range<u64>>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Running,
    Done,
}

#[derive(Debug)]
pub(crate) struct Seeder {
    worker: Arc<Worker>,
    peers: Arc<Peers>,
    tasks: Tasks,
    /// A failed one is forgotten, so that the next request repeats it with its token.
    requests: Mutex<HashMap<Request, State>>,
}

impl Seeder {
    pub(crate) fn new(services: &Services) -> Arc<Self> {
        Arc::new(Self {
            worker: Worker::new(services),
            peers: services.peers.clone(),
            tasks: services.tasks.clone(),
            requests: Mutex::default(),
        })
    }

    /// Begins to seed `ranges` of a blob for an admitted caller, unless that has begun. Returns whether it is over.
    pub(crate) fn seed(
        self: &Arc<Self>,
        context: &FetchContext,
        size: u64,
        ranges: Vec<Range<u64>>,
        is_local: bool,
    ) -> bool {
        // No other node would ask for the pieces.
        let is_alone = is_local && self.peers.identity().is_none();
        if is_alone || !context.hops.is_empty() {
            return true;
        }
        let request = (context.access.object, ranges);
        let mut requests = lock(&self.requests);
        if let Some(state) = requests.get(&request) {
            return *state == State::Done;
        }
        let running = requests.values().filter(|state| **state == State::Running).count();
        if running < MAX_RUNNING && requests.len() < MAX_REMEMBERED {
            requests.insert(request.clone(), State::Running);
            self.tasks.spawn(self.clone().run(request, context.clone(), size));
        }
        false
    }

    async fn run(self: Arc<Self>, request: Request, context: FetchContext, size: u64) {
        match self.fetch(&request.1, &context, size).await {
            Ok(()) => {
                lock(&self.requests).insert(request.clone(), State::Done);
                idle(tokio::time::sleep(REMEMBERED)).await;
            }
            Err(why) => tracing::debug!(digest = %context.stated_digest(), why, "a blob is not seeded yet"),
        }
        lock(&self.requests).remove(&request);
    }

    /// Makes sure that some node of the cluster holds `ranges` of a blob, for an outage of its registry.
    async fn fetch(&self, ranges: &[Range<u64>], context: &FetchContext, size: u64) -> Result<(), String> {
        let Services { driver, store, .. } = &self.worker.services;
        let digest = context.stated_digest();
        for pieces in groups(ranges, size) {
            if store
                .pin_if_awake(&context.digest())
                .is_some_and(|pin| pieces.clone().all(|piece| pin.ready(piece).is_some()))
            {
                continue;
            }
            // Readers that wait for pieces go first, for a limited time.
            if driver.has_demand() {
                // With `true`, this waits for the demand to end.
                let _late = tokio::time::timeout(MAX_YIELD, self.worker.watch_demand(true)).await;
            }
            let group = (pieces.start / u64::from(GROUP)) as u32;
            let part = Part {
                digest: context.digest().0,
                size,
                origin: context.access.origin.to_string(),
                pieces: Some(pieces),
            };
            // The group's home node knows its holders, so it is asked first. It may fail, as for lack of a token.
            match self.order(group, &part).await {
                Ok(()) => continue,
                Err(why) => tracing::debug!(%digest, group, why, "seeding a group here"),
            }
            if !store.space().can_keep(size) {
                let remedy = store.space().remedy(size);
                tracing::warn!(%digest, size, remedy, "no room to seed a blob for an outage");
                return Ok(());
            }
            self.worker.take_unheld(&part, context.clone()).await?;
        }
        tracing::info!(%digest, "blob seeded");
        Ok(())
    }

    /// Has another node fetch a group as its home.
    async fn order(&self, group: u32, part: &Part) -> Result<(), String> {
        let home = self.peers.home(part.object(), group).ok_or("this node is its home")?;
        if self.worker.services.driver.slow_peers().contains(&home.peer()) {
            return Err("its home node is slow".into());
        }
        let order = Order {
            total: part.bytes(),
            parts: vec![part.clone()],
            unless_held: true,
            snapshot: None,
        }
        .unscoped();
        let order = serde_json::to_vec(&order).map_err(|error| error.to_string())?;
        let answer = tokio::time::timeout(
            ORDER_TIMEOUT,
            self.peers.ask_member(&home, ORDER, order.into(), MAX_ANSWER),
        )
        .await;
        let answer = answer
            .map_err(|_| "its home node is late")?
            .map_err(|error| format!("its home node {error}"))?;
        let answer: Answer = serde_json::from_slice(&answer).map_err(|error| error.to_string())?;
        answer.failure.map_or(Ok(()), Err)
    }
}

/// Returns the pieces that contain `ranges` of a blob, cut at the ends of groups.
fn groups(ranges: &[Range<u64>], size: u64) -> Vec<Range<u64>> {
    let mut groups = Vec::new();
    for range in ranges.iter().filter(|range| range.start < size) {
        let mut start = range.start / PIECE;
        let end = range.end.min(size).div_ceil(PIECE);
        while start < end {
            let next = end.min((start + 1).next_multiple_of(GROUP.into()));
            groups.push(start..next);
            start = next;
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_cut_at_groups_and_at_the_end() {
        let ranges = [PIECE + 1..5 * PIECE + 1, 7 * PIECE..20 * PIECE, 30 * PIECE..u64::MAX];
        assert_eq!(groups(&ranges, 8 * PIECE + 1), [1..4, 4..6, 7..8, 8..9]);
    }
}
