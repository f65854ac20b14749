//! Has other nodes hold a put. They fetch it as any reader does; the node that asks polls them, and so keeps no state
//! that a kill could lose.
//!
//! Every node that hears of a removal remembers it. One that was away asks some members about the puts that it has.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::join_all;
use nydus_backend_core::cluster::{DocumentRequest, Node, PeerRoute};
use nydus_backend_core::peers::Peers;
use nydus_backend_core::services::Services;
use nydus_backend_core::tasks::Tasks;
use nydus_host::sync::lock;
use nydus_scheduler::Peer;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use serde::{Deserialize, Serialize};
use tokio::task::AbortHandle;

use crate::collections::address::Address;
use crate::collections::ledger::{Ledger, Record, Replica};
use crate::collections::lister::Lister;
use crate::collections::listing::Listing;
use crate::collections::put::PutId;
use crate::collections::reading::Reader;
use crate::collections::{Caller, Collections, Error, Progress};

/// Asks a node to hold a put, or to drop it.
pub(crate) const KEEP: PeerRoute = DocumentRequest::Keep.route();
/// For a peer's answer to [`KEEP`], which does not wait for its download.
const KEEP_TIMEOUT: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(100);
/// Unanswered requests in a row after which another node is asked.
const MAX_SILENCES: u32 = 3;
/// A holder is replaced when it has been no member for this long: longer than a restart takes.
const LOST_AFTER: Duration = Duration::from_secs(30);
/// Nodes that are told of a removal at once.
const CONCURRENCY: usize = 32;
/// Members that are asked about removals.
const SAMPLE_SIZE: usize = 3;
/// They are asked after each change of the members, but with these pauses at least and at most.
const MIN_INQUIRY_PAUSE: Duration = Duration::from_secs(1);
const MAX_INQUIRY_PAUSE: Duration = Duration::from_secs(30);
/// Names in one such request, which then fits a peer's limit.
const MAX_INQUIRED: usize = 2048;

#[derive(Debug, Default)]
struct Fetch {
    progress: Progress,
    failure: OnceLock<String>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Request {
    Keep {
        id: String,
        /// None: drop it.
        replica: Option<Replica>,
        /// It is dropped for good.
        is_removal: bool,
    },
    Inquiry {
        which_removed: Vec<String>,
    },
}

impl Request {
    fn keep(id: PutId, replica: Option<Replica>) -> Self {
        Self::Keep {
            id: id.to_string(),
            replica,
            is_removal: false,
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Answer {
    Done,
    Fetching(u64),
    Failed(String),
    /// To a removal: the holders of which this node knew.
    Holders(BTreeSet<[u8; 32]>),
    /// To an inquiry.
    Removed(Vec<String>),
}

/// Holds puts for other nodes, and has them hold those of this one.
#[derive(Debug)]
pub(crate) struct Replicas {
    peers: Arc<Peers>,
    tasks: Tasks,
    lister: Arc<Lister>,
    reader: Arc<Reader>,
    ledger: Arc<Ledger>,
    fetching: Mutex<HashMap<PutId, (Arc<Fetch>, AbortHandle)>>,
    /// Since when holders have been missed.
    absent: Mutex<HashMap<[u8; 32], Instant>>,
}

impl Replicas {
    pub(crate) fn new(services: &Services, collections: &Collections) -> Arc<Self> {
        Arc::new(Self {
            peers: services.peers.clone(),
            tasks: services.tasks.clone(),
            lister: collections.lister.clone(),
            reader: collections.reader.clone(),
            ledger: collections.ledger.clone(),
            fetching: Mutex::default(),
            absent: Mutex::default(),
        })
    }

    /// Answers [`KEEP`].
    pub(crate) async fn answer_peer(self: Arc<Self>, _: Peer, request: Bytes) -> Option<Bytes> {
        let answer = match serde_json::from_slice(&request).ok()? {
            Request::Keep {
                id,
                replica: Some(replica),
                ..
            } => self.hold(id.parse().ok()?, replica).await,
            Request::Keep {
                id, is_removal: false, ..
            } => self.drop_put(id.parse().ok()?).await.map(|_| Answer::Done),
            Request::Keep { id, .. } => {
                let id = id.parse().ok()?;
                let holders = self.holders(id);
                self.remove(id).await.map(|_| Answer::Holders(holders))
            }
            Request::Inquiry { which_removed: mut ids } => {
                ids.retain(|id| id.parse().is_ok_and(|id| self.ledger.removals.contains(&id)));
                Ok(Answer::Removed(ids))
            }
        };
        serde_json::to_vec(&answer.unwrap_or_else(|error| Answer::Failed(error.to_string())))
            .ok()
            .map(Bytes::from)
    }

    /// Answers a peer that asks this node to hold a replica of an upload. The first request starts the download, and
    /// the peer repeats it to poll the progress.
    async fn hold(self: &Arc<Self>, id: PutId, replica: Replica) -> Result<Answer, Error> {
        let url = id.address().to_string();

        // A node that has the replica only updates its list of holders.
        if self.ledger.get(&url).is_some_and(|record| record.replica.is_some()) {
            self.ledger
                .modify(&url, |record| record.replica = Some(replica))
                .await?;
            return Ok(Answer::Done);
        }

        let mut fetching = lock(&self.fetching);
        let (fetch, _) = fetching.entry(id).or_insert_with(|| {
            let own = self.clone();
            let fetch = Arc::new(Fetch::default());
            let shared = fetch.clone();
            let task = self.tasks.spawn(async move {
                let held = async {
                    let listing = own.lister.list(&id.address(), &Caller::node()).await?;
                    let _reservation = own.ledger.reserve(listing.blobs()).await?;
                    own.reader.fetch(&listing, &Caller::node(), &fetch.progress).await?;
                    own.ledger
                        .update(&listing, |record| record.replica = Some(replica))
                        .await
                };
                match held.await {
                    Ok(()) => drop(lock(&own.fetching).remove(&id)),
                    Err(error) => drop(fetch.failure.get_or_init(|| error.to_string())),
                }
            });
            (shared, task)
        });

        let done = fetch.progress.get().0;
        let Some(failure) = fetch.failure.get().cloned() else {
            return Ok(Answer::Fetching(done));
        };

        // A failure is reported once, so that the next request starts over.
        fetching.remove(&id);
        Ok(Answer::Failed(failure))
    }

    /// Removes a put from this node, pinned or not. Returns the freed bytes.
    async fn drop_put(&self, id: PutId) -> Result<u64, Error> {
        if let Some((_, task)) = lock(&self.fetching).remove(&id) {
            task.abort();
        }
        let url = id.address().to_string();
        let mut blobs = Vec::new();
        self.lister.forget(&url);
        for record in self
            .ledger
            .records()
            .iter()
            .filter(|record| record.url.starts_with(&url))
        {
            self.ledger.change(record.url.clone(), |record| *record = None).await?;
            blobs.extend(record.digests().map(|(digest, _)| digest));
        }
        Ok(self.ledger.delete(blobs).await)
    }

    fn holders(&self, id: PutId) -> BTreeSet<[u8; 32]> {
        let record = self.ledger.get(&id.address().to_string());
        record
            .and_then(|record| Some(record.replica.as_ref()?.holders.clone()))
            .unwrap_or_default()
    }

    /// Drops a put, and refuses its name from now on.
    async fn remove(&self, id: PutId) -> Result<u64, Error> {
        self.ledger.removals.insert(id);
        // First, because it makes room on a full disk.
        let freed = self.drop_put(id).await?;
        let ledger = self.ledger.clone();
        self.tasks.blocking(move || ledger.removals.save()).await?;
        Ok(freed)
    }

    /// Removes a put from the cluster. Returns the bytes freed here, and the nodes that may still have it.
    pub(crate) async fn remove_everywhere(&self, id: PutId) -> Result<(u64, Vec<String>), Error> {
        let mut holders = self.holders(id);
        // `Keep` without a replica tells each member to drop the put, and `is_removal` makes that permanent.
        let answers = self
            .ask_all(&Request::Keep {
                id: id.to_string(),
                replica: None,
                is_removal: true,
            })
            .await;
        let freed = self.remove(id).await?;

        let mut reached = BTreeSet::from_iter(self.peers.peer().map(|me| me.0));
        for (peer, answer) in answers {
            match answer {
                Some(Answer::Holders(known)) => holders.extend(known),
                Some(Answer::Done) => {}
                // Any member may have a copy.
                _ => {
                    holders.insert(peer.0);
                    continue;
                }
            }
            reached.insert(peer.0);
        }

        let mut known = self.peers.lost_members().await;

        // If no node knows the holders, any member that has vanished may be one.
        if holders.is_empty() {
            holders.extend(known.iter().map(|member| member.peer().0));
        }
        known.extend(self.peers.members().1);
        let describe = |peer: Peer| match known.iter().rfind(|member| member.peer() == peer) {
            Some(member) => format!("{peer} ({})", member.address),
            None => peer.to_string(),
        };
        Ok((
            freed,
            holders.difference(&reached).copied().map(Peer).map(describe).collect(),
        ))
    }

    /// Catches up on the removals that this node has missed, for as long as it is in a cluster.
    pub(crate) async fn follow_removals(self: Arc<Self>) {
        let Some(mut members) = self.peers.node().map(Node::watch) else {
            return;
        };
        loop {
            let held: HashSet<PutId> = self.ledger.records().iter().filter_map(|record| record.put()).collect();
            let sample = self
                .peers
                .other_members()
                .into_iter()
                .sample(&mut rand::make_rng::<StdRng>(), SAMPLE_SIZE);
            for ids in Vec::from_iter(held).chunks(MAX_INQUIRED) {
                join_all(sample.iter().map(|(peer, _)| self.inquire(*peer, ids))).await;
            }
            if !sample.is_empty() {
                tokio::time::sleep(MIN_INQUIRY_PAUSE).await;
            }
            if let Ok(Err(_)) = tokio::time::timeout(MAX_INQUIRY_PAUSE, members.changed()).await {
                return;
            }
        }
    }

    async fn inquire(&self, peer: Peer, ids: &[PutId]) {
        let request = Request::Inquiry {
            which_removed: ids.iter().map(PutId::to_string).collect(),
        };
        let Some(Answer::Removed(removed)) = self.ask(peer, &request).await else {
            return;
        };
        for id in ids.iter().filter(|id| removed.contains(&id.to_string())) {
            let url = id.address();
            match self.remove(*id).await {
                Ok(freed) => tracing::info!(%url, freed, %peer, "a put was removed while this node was away"),
                Err(error) => tracing::warn!(%url, %error, "could not delete a removed put; check the disk"),
            }
        }
    }

    async fn ask_all(&self, request: &Request) -> Vec<(Peer, Option<Answer>)> {
        let ask = |(peer, _)| async move { (peer, self.ask(peer, request).await) };
        futures::stream::iter(self.peers.other_members())
            .map(ask)
            .buffer_unordered(CONCURRENCY)
            .collect()
            .await
    }

    async fn ask(&self, peer: Peer, request: &Request) -> Option<Answer> {
        let request = serde_json::to_vec(request).ok()?;
        serde_json::from_slice(&self.peers.ask(peer, KEEP, request.into(), KEEP_TIMEOUT).await?).ok()
    }

    /// Returns when `wanted` nodes hold a put that this one has. If too few can, a new put is withdrawn.
    pub(super) async fn replicate(
        &self,
        listing: &Listing,
        id: PutId,
        wanted: u8,
        progress: &Progress,
    ) -> Result<(), Error> {
        let before = self
            .ledger
            .get(&listing.url())
            .and_then(|record| record.replica.clone());
        let mut candidates = self.rank_candidates(id, before.as_ref());
        let me = self.peers.peer().map(|me| me.0);
        let others = usize::from(wanted).saturating_sub(1);

        // Each chosen peer has a count of its unanswered requests in a row.
        let mut chosen = Vec::<(Peer, u32)>::new();
        let mut reasons = BTreeSet::new();

        // Each round polls the chosen peers, and the next one replaces those that have failed or stay silent.
        let replica = loop {
            chosen.extend(
                std::iter::from_fn(|| candidates.pop())
                    .take(others - chosen.len())
                    .map(|(peer, _)| (peer, 0)),
            );
            if chosen.len() < others {
                if before.is_none() {
                    // `Keep` without a replica tells each member to drop its copy.
                    self.ask_all(&Request::keep(id, None)).await;
                    self.drop_put(id).await?;
                }
                let reasons = reasons.into_iter().take(3).collect::<Vec<String>>().join("; ");
                return Err(Error::NoRoom(format!(
                    "only {} of {wanted} nodes can hold it: {reasons}",
                    chosen.len() + 1
                )));
            }

            let replica = Replica {
                wanted,
                holders: chosen.iter().map(|(peer, _)| peer.0).chain(me).collect(),
            };
            let request = Request::keep(id, Some(replica.clone()));
            let mut answers = join_all(chosen.iter().map(|(peer, _)| self.ask(*peer, &request)))
                .await
                .into_iter();

            let mut held = 0;
            let mut bytes = 0;
            chosen.retain_mut(|(peer, silences)| {
                let answer = answers.next().flatten();
                *silences = if answer.is_some() { 0 } else { *silences + 1 };
                let why = match answer {
                    Some(Answer::Failed(why)) => why,
                    None if *silences >= MAX_SILENCES => "it does not answer".into(),
                    answer => {
                        held += usize::from(matches!(answer, Some(Answer::Done)));
                        bytes += match answer {
                            Some(Answer::Fetching(done)) => done.min(listing.size()),
                            answer => answer.map_or(0, |_| listing.size()),
                        };
                        return true;
                    }
                };
                reasons.insert(format!("{peer}: {why}"));
                false
            });

            progress.set((bytes, listing.size() * others as u64));
            if held == others {
                break replica;
            }
            tokio::time::sleep(POLL).await;
        };
        self.ledger
            .update(listing, |record| record.replica = Some(replica))
            .await
    }

    /// Returns the other members, the best last: holders, then those of other zones. A repeated put finds the same
    /// order.
    fn rank_candidates(&self, id: PutId, before: Option<&Replica>) -> Vec<(Peer, bool)> {
        let is_holder = |peer: &Peer| before.is_some_and(|before| before.holders.contains(&peer.0));
        let mut candidates = self.peers.other_members();
        candidates.sort_by_cached_key(|(peer, is_near)| {
            (
                is_holder(peer),
                !is_near,
                *blake3::keyed_hash(&peer.0, id.to_string().as_bytes()).as_bytes(),
            )
        });
        candidates
    }

    /// Replaces the lost holders of a put, if this node is the first of those that are left.
    pub(crate) async fn repair(self: &Arc<Self>, record: &Record) -> Result<(), Error> {
        let (Some(replica), Some(me)) = (&record.replica, self.peers.peer()) else {
            return Ok(());
        };
        let members: BTreeSet<[u8; 32]> = self
            .peers
            .other_members()
            .iter()
            .map(|(peer, _)| peer.0)
            .chain([me.0])
            .collect();

        // An absent holder still counts for a while, because it may only be restarting.
        let left: Vec<&[u8; 32]> = {
            let mut absent = lock(&self.absent);
            absent.retain(|peer, _| !members.contains(peer));
            let mut is_lost =
                |peer: &[u8; 32]| absent.entry(*peer).or_insert_with(Instant::now).elapsed() >= LOST_AFTER;
            replica
                .holders
                .iter()
                .filter(|peer| members.contains(*peer) || !is_lost(peer))
                .collect()
        };

        let wanted = usize::from(replica.wanted);
        if left.len() >= wanted
            || members.len() < wanted
            || left.iter().find(|peer| members.contains(**peer)) != Some(&&me.0)
        {
            return Ok(());
        }
        let listing = self.lister.recall(&record.url, &mut Caller::node()).await?;
        if let Address::Put { id, .. } = listing.address {
            self.replicate(&listing, id, replica.wanted, &Progress::default())
                .await?;
            tracing::info!(url = record.url, replicas = wanted, "a lost replica was replaced");
        }
        Ok(())
    }
}
