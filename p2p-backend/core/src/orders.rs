//! A node's part in a preheat or in [`seeding`]: it fetches the pieces that another member names.
//!
//! Each order is answered when it is done, so nothing outlasts the member's interest. The pieces are wanted without a
//! credential, and no grant is recorded: a caller of this node is checked as if they were not here.

pub(crate) mod seeding;

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use nydus_host::space::Size;
use nydus_scheduler::grid::{MAX_PIECES, PIECE};
use nydus_scheduler::protocol::Urgency;
use nydus_scheduler::wire::MAX_ORIGIN;
use nydus_scheduler::{Access, Object, Peer};
use serde::{Deserialize, Serialize};

use crate::cluster::{DocumentRequest, PeerRoute};
use crate::origin::{Origin, shortened, split_hash};
use crate::peers::host_name;
use crate::scope;
use crate::scope::Scopes;
use crate::services::Services;
use crate::transfer::context::FetchContext;
use crate::transfer::filling::Fill;
use crate::upstream::Snapshot;

pub const ORDER: PeerRoute = DocumentRequest::Preheat.route();
/// One byte each way: whether the receiver's readers wait for pieces.
pub const DEMAND: PeerRoute = DocumentRequest::Demand.route();

/// Of one order: its blobs, and the bytes that it has fetched.
pub const MAX_PARTS: usize = 64;
pub const MAX_BYTES: u64 = 8 * PIECE;
/// Bytes of an answer.
pub const MAX_ANSWER: usize = 4096;
/// Parts that are fetched at once.
const CONCURRENCY: usize = 8;
/// How often a watch looks at the demand, how long that must be absent to have ended, and when a watch ends without a
/// change.
const WATCH_INTERVAL: Duration = Duration::from_millis(20);
const QUIET: Duration = Duration::from_millis(300);
const WATCH_TIME: Duration = Duration::from_secs(30);
/// For the requests to a hub that precede the preheat of a model.
const CATCH_UP_TIME: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Order {
    /// Bytes of the whole preheat, for which the cache must have room.
    pub total: u64,
    pub parts: Vec<Part>,
    /// Pieces that a peer is known to hold are left out, and the others are in no hurry.
    pub unless_held: bool,
    /// The model that the further orders bring.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<Snapshot>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Part {
    pub digest: [u8; 32],
    pub size: u64,
    pub origin: String,
    /// None: confirm that all of the blob is cached, and matches its hash.
    pub pieces: Option<Range<u64>>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Answer {
    pub name: String,
    pub failure: Option<String>,
}

impl Part {
    pub fn object(&self) -> Object {
        Object(nydus_rafs::Digest(self.digest))
    }

    pub fn bytes(&self) -> u64 {
        self.pieces
            .as_ref()
            .map_or(0, |pieces| self.size.min(pieces.end * PIECE) - pieces.start * PIECE)
    }
}

impl Order {
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let order: Self = serde_json::from_slice(bytes).ok()?;
        let is_valid = |part: &Part| {
            (1..=u64::from(MAX_PIECES) * PIECE).contains(&part.size)
                && part.origin.len() <= MAX_ORIGIN
                && part
                    .pieces
                    .as_ref()
                    .is_none_or(|it| it.start < it.end && it.end <= part.size.div_ceil(PIECE))
        };
        let is_valid = order.parts.len() <= MAX_PARTS && order.parts.iter().all(is_valid);
        (is_valid && order.bytes() <= MAX_BYTES).then_some(order)
    }

    /// An order travels with the digests that its origins state, and each node applies its own scopes.
    pub fn unscoped(mut self) -> Self {
        for part in &mut self.parts {
            part.digest = scope::stated(&part.origin, part.object()).0;
            part.origin = shortened(split_hash(&part.origin).0).into_owned();
        }
        self
    }

    fn scoped(mut self, scopes: &Scopes) -> Self {
        for part in &mut self.parts {
            let access = scopes.access(split_hash(&part.origin).0, part.object());
            part.digest = access.object.0.0;
            part.origin = access.origin.to_string();
        }
        self
    }

    pub fn bytes(&self) -> u64 {
        self.parts.iter().map(Part::bytes).sum()
    }
}

/// Carries out orders: those of this node, and those of other members.
#[derive(Debug)]
pub struct Worker {
    services: Services,
}

impl Worker {
    pub fn new(services: &Services) -> Arc<Self> {
        Arc::new(Self {
            services: services.clone(),
        })
    }

    /// Answers [`DEMAND`].
    pub async fn answer_demand(self: Arc<Self>, _: Peer, body: Bytes) -> Option<Bytes> {
        let has_demand = self.watch_demand(*body == [1]).await;
        Some(vec![u8::from(has_demand)].into())
    }

    /// Answers [`ORDER`].
    pub async fn answer_order(self: Arc<Self>, from: Peer, body: Bytes) -> Option<Bytes> {
        let outcome = match Order::decode(&body) {
            Some(order) => {
                self.carry_out(order.scoped(&self.services.scopes), |part| {
                    self.clone().accept(from, part)
                })
                .await
            }
            None => Err("it does not understand the request; check that both run the same release".into()),
        };
        serde_json::to_vec(&Answer {
            name: host_name(),
            failure: outcome.err(),
        })
        .ok()
        .map(Bytes::from)
    }

    /// Returns whether readers of this node are waiting for pieces, once that is no longer `known`.
    pub async fn watch_demand(&self, known: bool) -> bool {
        let begin = Instant::now();
        let mut seen = Instant::now();
        while begin.elapsed() < WATCH_TIME {
            tokio::time::sleep(WATCH_INTERVAL).await;
            let has_demand = self.services.driver.has_demand();
            match (has_demand, known) {
                (true, true) => seen = Instant::now(),
                (true, false) => return true,
                (false, true) if seen.elapsed() >= QUIET => return false,
                (false, _) => {}
            }
        }
        known
    }

    /// The size stays the member's claim until the origin or the blob's hash confirms it.
    async fn accept(self: Arc<Self>, from: Peer, part: Part) -> Result<FetchContext, String> {
        let access = Access {
            caller: None,
            object: part.object(),
            origin: part.origin.as_str().into(),
        };
        let context = FetchContext::new(access).ok_or("the origin of a blob is malformed")?;
        self.services.driver.wake(context.digest()).await;
        if self.services.driver.claim_size(from, part.object(), part.size) != Some(part.size) {
            return Err(format!("it knows sha256:{} with another size", context.digest()));
        }
        if let Origin::Registry { .. } = Origin::parse(&part.origin) {
            self.services.names.note_blob(&context.access, part.size);
        }
        Ok(context)
    }

    /// Fetches or verifies the blobs that one order of a preheat or a seeding names. `admit` gives the context in which
    /// a part is read.
    pub async fn carry_out<F: Future<Output = Result<FetchContext, String>>>(
        self: &Arc<Self>,
        order: Order,
        admit: impl Fn(Part) -> F,
    ) -> Result<(), String> {
        let Order { total, unless_held, .. } = order;
        // `total` is the size of the whole preheat. Idle data of nydusd may give way to it.
        if !self.services.store.space().can_keep(total) {
            let store = self.services.store.clone();
            self.services
                .tasks
                .blocking(move || store.space().displace_idle_data(total))
                .await;
        }
        if !self.services.store.space().can_keep(total) {
            let fix = self.services.store.space().remedy(total);
            let total = Size(total);
            let room = Size(self.services.store.space().room());
            return Err(format!(
                "no room for {total} in a cache of {room}, of which a tenth is a reserve; {fix}"
            ));
        }

        // To serve a model during an outage, this node must also know the commit of its branch.
        if let Some(snapshot) = &order.snapshot {
            self.catch_up(snapshot).await;
        }

        let take = |part: Part| {
            let own = self.clone();
            let context = part.pieces.is_some().then(|| admit(part.clone()));
            async move {
                match context {
                    // Seeding needs only one copy in the cluster, so it skips the pieces that a peer holds.
                    Some(context) if unless_held => own.take_unheld(&part, context.await?).await,
                    Some(context) => {
                        let context = FetchContext {
                            is_bulk: true,
                            ..context.await?
                        };
                        own.take(&part, context).await
                    }
                    // A part without pieces asks whether the whole blob is cached and matches its hash.
                    None => own.confirm(&part).await,
                }
            }
        };
        futures::stream::iter(order.parts)
            .map(take)
            .buffer_unordered(CONCURRENCY)
            .try_collect()
            .await
    }

    /// A failure does not end the preheat: the files are of use all the same.
    async fn catch_up(&self, snapshot: &Snapshot) {
        let Some(hub) = self.services.upstreams.hub(&snapshot.source) else {
            return;
        };
        let asking = hub.catch_up(snapshot, !self.services.peers.wants_proof());
        let error = match tokio::time::timeout(CATCH_UP_TIME, asking).await {
            Ok(Ok(())) => return,
            Ok(Err(failure)) => failure,
            Err(elapsed) => elapsed.to_string(),
        };
        tracing::warn!(
            repository = snapshot.repository,
            error,
            "could not ask the hub about a preheated model; it may not load in an outage"
        );
    }

    async fn take_unheld(self: &Arc<Self>, part: &Part, context: FetchContext) -> Result<(), String> {
        let pieces = part.pieces.clone().unwrap_or_default();
        let unheld = Vec::from_iter(pieces.filter(|piece| !self.services.driver.has_holder(part.object(), *piece)));
        for run in Vec::from_iter(unheld.chunk_by(|one, next| one + 1 == *next)) {
            let pieces = Some(run[0]..run[0] + run.len() as u64);
            self.take(&Part { pieces, ..part.clone() }, context.clone()).await?;
        }
        Ok(())
    }

    /// Fetches the pieces of a part into the cache, at prefetch priority.
    async fn take(self: &Arc<Self>, part: &Part, context: FetchContext) -> Result<(), String> {
        // As for nydusd, attested pieces suffice: the hash of the whole follows.
        let context = Arc::new(FetchContext {
            urgency: Urgency::Prefetch,
            verifies: true,
            whole: true,
            ..context
        });
        let pin = self
            .services
            .store
            .pin(context.digest(), part.size)
            .ok_or("a blob is being read with another size")?;

        // The blob may be cached under another name than its digest, which is therefore recorded.
        pin.note_stated(context.stated_digest());
        let pieces = part.pieces.clone().unwrap_or_default();
        let limit = self.services.upstreams.whole_blob();

        // Cached pieces count as just used, so that they are not evicted to make room for the rest.
        for piece in pieces.clone() {
            pin.touch(piece);
        }

        match tokio::time::timeout(
            limit * 2,
            self.services
                .driver
                .filler()
                .fill_range(&pin, &context, pieces, Fill::Awaited, || true),
        )
        .await
        {
            Ok(Ok(())) => Ok(()),
            Ok(Err(Some(error))) => Err(error.to_string()),
            Ok(Err(None)) => Err("a piece could not be cached; check its quota, free space and disk".into()),
            Err(_) => Err(format!(
                "no source has sent {} within {:?}",
                Size(part.bytes()),
                limit * 2
            )),
        }
    }

    async fn confirm(self: &Arc<Self>, part: &Part) -> Result<(), String> {
        let digest = part.object().0;
        self.services.driver.wake(digest).await;
        match self.services.store.pin_if_awake(&digest) {
            Some(pin) if self.services.driver.checker().is_whole(&pin).await => Ok(()),
            _ => Err(format!(
                "sha256:{digest} was evicted meanwhile, or did not match its hash (see its log); run the preheat again"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn orders_are_bounded() {
        let bytes = |size: u64, [start, end]: [u64; 2], parts| {
            let part =
                json!({"digest": vec![0; 32], "size": size, "origin": "r/a", "pieces": {"start": start, "end": end}});
            Order::decode(
                json!({"total": 1, "unless_held": false, "parts": vec![part; parts]})
                    .to_string()
                    .as_bytes(),
            )
            .map(|it| it.bytes())
        };
        assert_eq!(bytes(PIECE + 5, [1, 2], 2), Some(10));
        for (size, pieces, parts) in [
            (0, [0, 1], 1),
            (u64::MAX, [0, 1], 1),
            (5, [1, 0], 1),
            (5, [0, u64::MAX], 1),
            (9 * PIECE, [0, 9], 1),
            (5, [0, 1], MAX_PARTS + 1),
        ] {
            assert_eq!(bytes(size, pieces, parts), None, "{size} {pieces:?} {parts}");
        }
    }
}
