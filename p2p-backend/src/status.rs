//! The cluster at a glance, for the page on the metrics listener and for `nydusctl top`.
//!
//! Each node knows the `names` of what it has served, and sums itself up (`summary`). A node that is asked collects the summaries of all
//! members, and `join`s them. So nothing is sent while nobody looks.

mod join;
pub(crate) mod names;
pub(crate) mod page;
mod summary;

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use nydus_registry::control::status::{Cluster, Node, NodeState};
use nydus_scheduler::Peer;

use crate::cache::lock;
use crate::cluster::DocumentRequest;
use crate::cluster::member::{Member, Standing};
use crate::proxy::Proxy;
use crate::transfer::local::{Responder, Unanswered};
use join::Reported;
use summary::{Summary, Symptoms};

const TEND_INTERVAL: Duration = Duration::from_secs(5);
/// Members that are asked.
const MAX_ASKED: usize = 256;
const TIMEOUT: Duration = Duration::from_secs(3);
/// A collection serves for this long, and for so much longer with each member. Any client of the metrics listener can ask for one.
const FRESH: (Duration, Duration) = (Duration::from_secs(1), Duration::from_millis(40));
/// How long what has gone wrong once is shown.
const RECENT: Duration = Duration::from_secs(900);

#[derive(Debug)]
pub(crate) struct Status {
    proxy: Arc<Proxy>,
    symptoms: Mutex<Symptoms>,
    /// The members that have vanished without leaving, and since when.
    lost: Mutex<HashMap<Peer, (Member, Instant)>>,
    /// With the end of its use.
    last: tokio::sync::Mutex<Option<(Instant, Arc<Collected>)>>,
}

/// With all names, and without the private ones.
#[derive(Debug)]
pub(crate) struct Collected {
    pub(crate) full: Cluster,
    pub(crate) public: Cluster,
}

impl Responder for Status {
    fn asked(self: Arc<Self>, _: Bytes) -> BoxFuture<'static, Option<Bytes>> {
        async move { serde_json::to_vec(&self.summary().await).ok().map(Bytes::from) }.boxed()
    }
}

impl Status {
    pub(crate) fn new(proxy: &Arc<Proxy>) -> Arc<Self> {
        let (symptoms, lost, last) = Default::default();
        let own = Arc::new(Self { proxy: proxy.clone(), symptoms, lost, last });
        proxy.driver.reporter.get_or_init(|| Arc::<Self>::downgrade(&own));

        own
    }

    /// Never returns.
    pub(crate) async fn tend(self: Arc<Self>) {
        loop {
            tokio::time::sleep(TEND_INTERVAL).await;
            lock(&self.symptoms).observe(&self.proxy.driver.metrics);
            self.proxy.settle_names();
            self.proxy.driver.save_names().await;
            self.lost().await;
        }
    }

    /// Returns the members that have recently vanished.
    async fn lost(&self) -> Vec<Member> {
        let now = self.proxy.driver.lost_members().await;
        let mut lost = lock(&self.lost);
        let since = |member: &Member| lost.get(&member.peer()).map_or_else(Instant::now, |(_, since)| *since);
        *lost = now.into_iter().map(|member| (member.peer(), (member.clone(), since(&member)))).collect();
        lost.values().filter(|(_, since)| since.elapsed() < RECENT).map(|(member, _)| member.clone()).collect()
    }

    pub(crate) async fn cluster(self: &Arc<Self>) -> Arc<Collected> {
        let mut last = self.last.lock().await;
        if let Some((_, collected)) = last.as_ref().filter(|(until, _)| Instant::now() < *until) {
            return collected.clone();
        }
        let earlier = last.as_ref().map_or(&[][..], |(_, collected)| &collected.full.nodes);
        let collected = Arc::new(self.collect(earlier).await);
        let until = Instant::now() + FRESH.0 + FRESH.1 * collected.full.nodes.len() as u32;
        last.insert((until, collected)).1.clone()
    }

    async fn collect(self: &Arc<Self>, earlier: &[Node]) -> Collected {
        let (driver, time) = (&self.proxy.driver, UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64);
        let (own, mut others) = driver.members();
        // In a large cluster, the nearest.
        others.sort_by_key(|member| (Some(&member.zone) != own.as_ref().map(|own| &own.zone), member.address));
        let unasked = others.len().saturating_sub(MAX_ASKED);
        others.truncate(MAX_ASKED);
        let (summary, mut others) = tokio::join!(self.summary(), join_all(others.iter().map(|it| self.ask(it))));
        let vanished = "has vanished without leaving the cluster; check that machine, its nydus-p2p and the network";
        others.extend(self.lost().await.iter().take(MAX_ASKED).map(|member| down(member, vanished.into())));
        // A node that has stopped answering keeps its name.
        for other in others.iter_mut().filter(|other| other.node.state == NodeState::Down) {
            let known = earlier.iter().find(|node| node.address == other.node.address);
            other.summary.name = known.map(|node| node.name.clone()).unwrap_or_default();
        }
        others.sort_by_key(|other| other.node.address.parse::<std::net::SocketAddr>().ok());
        others.insert(0, Reported { node: own.as_ref().map(describe).unwrap_or_default(), summary });
        let join = move || {
            let cluster = |shows_private| Cluster { time, unasked, ..join::join(&others, shows_private) };
            Collected { full: cluster(true), public: cluster(false) }
        };
        driver.blocking(join).await
    }

    async fn ask(&self, member: &Member) -> Reported {
        let node = describe(member);
        if node.state != NodeState::Ready {
            return Reported { node, summary: Summary::default() };
        }
        let asked = self.proxy.driver.ask_member(member, DocumentRequest::Summary, Bytes::new(), summary::MAX_BYTES);
        match tokio::time::timeout(TIMEOUT, asked).await {
            Ok(Ok(bytes)) => match Summary::decode(&bytes) {
                Some(summary) => Reported { node, summary },
                None => down(member, "sends a malformed summary; check its release".into()),
            },
            Ok(Err(Unanswered::Older)) => {
                Reported { node: Node { state: NodeState::Older, ..node }, summary: Summary::default() }
            }
            Ok(Err(error @ Unanswered::Failed(_))) => down(member, error.to_string()),
            Ok(Err(error)) => down(member, format!("{error}; check its nydus-p2p and the network")),
            Err(_) => down(member, format!("does not answer within {TIMEOUT:?}; check its load and the network")),
        }
    }
}

fn describe(member: &Member) -> Node {
    let state = match member.standing {
        Standing::Joining => NodeState::Joining,
        Standing::Ready => NodeState::Ready,
        Standing::Leaving => NodeState::Leaving,
    };
    Node { address: member.address.to_string(), zone: member.zone.to_string(), state, ..Node::default() }
}

fn down(member: &Member, why: String) -> Reported {
    let summary = Summary { problems: vec![why], ..Summary::default() };
    Reported { node: Node { state: NodeState::Down, ..describe(member) }, summary }
}

/// Returns this machine's name.
pub(crate) fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

/// Parses arbitrary bytes as a manifest and as a peer's summary. For fuzzing only.
pub(crate) fn read_summary(bytes: &[u8]) {
    names::Names::default().note_manifest(&Default::default(), "registry/repository", Some("tag"), bytes);
    if let Some(summary) = Summary::decode(bytes) {
        join::join(&[summary.clone(), summary].map(|summary| Reported { node: Node::default(), summary }), false);
    }
}
