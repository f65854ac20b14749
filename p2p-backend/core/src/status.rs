//! The cluster at a glance, for the page on the metrics listener and for `nydusctl top`.
//!
//! Each node knows the `names` of what it has served, and sums itself up (`summary`). A node that is asked collects the
//! summaries of all members, and `join`s them. So nothing is sent while nobody looks.

mod failures;
mod join;
pub mod overview;
pub mod page;
mod programs;
pub mod registries;
mod summary;

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::Bytes;
use futures::future::join_all;
use nydus_control::socket::status::{Cluster, Node, NodeState, Program, Report, UnreadableImage};
use nydus_control::socket::unshared::Unshared;
use nydus_host::sync::lock;
use nydus_scheduler::Peer;

use crate::cache::store::{Inspector, Store};
use crate::cluster::member::{Member, Standing};
use crate::cluster::{DocumentRequest, PeerRoute};
use crate::counters::Metrics;
use crate::documents::Documents;
use crate::names::{MAX_BLOBS, Names, key};
use crate::peers::{Peers, Unanswered, host_name};
use crate::proxy::Proxy;
use crate::proxy::naming::Naming;
use crate::services::Services;
use crate::tasks::Tasks;
use crate::totals::Totals;
use crate::transfer::Driver;
use crate::upstream::Upstreams;
use failures::Failures;
use join::Reported;
use overview::Overview;
use programs::Programs;
use registries::Registries;
use summary::{Fetching, MAX_SLOW_PEERS, MAX_TRANSFERS, MAX_UNREADABLE, Summary, Symptoms};

pub const SUMMARY: PeerRoute = DocumentRequest::Summary.route();

const TEND_INTERVAL: Duration = Duration::from_secs(5);
/// Members that are asked.
const MAX_ASKED: usize = 256;
const TIMEOUT: Duration = Duration::from_secs(3);
/// A collection serves for this long. Any client of the metrics listener can ask for one.
const FRESH: Duration = Duration::from_secs(1);
/// And for so much longer with each member.
const FRESH_PER_MEMBER: Duration = Duration::from_millis(40);
/// How long what has gone wrong once is shown.
const RECENT: Duration = Duration::from_secs(900);
const SLOW_ROUTE: &str =
    "reads a registry much more slowly than its peers, which read for it; check its route and proxy";

#[derive(Debug)]
pub struct Status {
    driver: Arc<Driver>,
    store: Arc<Store>,
    upstreams: Arc<Upstreams>,
    documents: Arc<Documents>,
    names: Arc<Names>,
    totals: Arc<Totals>,
    peers: Arc<Peers>,
    metrics: Arc<Metrics>,
    tasks: Tasks,
    naming: Arc<Naming>,
    pub overview: Arc<Overview>,
    pub registries: Arc<Registries>,
    symptoms: Mutex<Symptoms>,
    failures: Mutex<Failures>,
    programs: Mutex<Programs>,
    /// The members that have vanished without leaving, and since when.
    lost: Mutex<HashMap<Peer, (Member, Instant)>>,
    /// With the end of its use.
    last: tokio::sync::Mutex<Option<(Instant, Arc<Collected>)>>,
}

/// With all names, and without the private ones.
#[derive(Debug)]
pub struct Collected {
    pub full: Cluster,
    pub public: Cluster,
    pub unshared: Unshared,
}

impl Status {
    pub fn new(services: &Services, proxy: &Arc<Proxy>, registries: Arc<Registries>) -> Arc<Self> {
        Arc::new(Self {
            driver: services.driver.clone(),
            store: services.store.clone(),
            upstreams: services.upstreams.clone(),
            documents: services.documents.clone(),
            names: services.names.clone(),
            totals: services.totals.clone(),
            peers: services.peers.clone(),
            metrics: services.metrics.clone(),
            tasks: services.tasks.clone(),
            naming: proxy.naming.clone(),
            overview: Overview::new(services, &proxy.naming),
            registries,
            symptoms: Mutex::default(),
            failures: Mutex::default(),
            programs: Programs::new().into(),
            lost: Mutex::default(),
            last: tokio::sync::Mutex::default(),
        })
    }

    /// Answers [`SUMMARY`].
    pub async fn answer_peer(self: Arc<Self>, _: Peer, _: Bytes) -> Option<Bytes> {
        serde_json::to_vec(&self.summary().await).ok().map(Bytes::from)
    }

    pub fn update_failures(&self, reported: Vec<UnreadableImage>) {
        let mut failures = lock(&self.failures);
        failures.update(reported, Instant::now());
        self.metrics
            .unreadable
            .set(i64::try_from(failures.images().len()).unwrap_or(i64::MAX));
    }

    pub fn note_report(
        &self,
        Report {
            program,
            troubles,
            read,
        }: Report,
    ) {
        self.metrics.indexer.inc_by(read);
        let mut programs = lock(&self.programs);
        programs.note(program, troubles, Instant::now());
        programs.set_gauges(&self.metrics, Instant::now());
    }

    /// Never returns.
    pub async fn tend(self: Arc<Self>) {
        loop {
            tokio::time::sleep(TEND_INTERVAL).await;
            lock(&self.symptoms).observe(&self.metrics);
            self.update_failures(Vec::new());
            self.naming.settle_names();
            lock(&self.programs).set_gauges(&self.metrics, Instant::now());
            self.names.save(&self.documents).await;
            self.totals.save().await;
            self.lost().await;
        }
    }

    /// Returns the members that have recently vanished.
    async fn lost(&self) -> Vec<Member> {
        let now = self.peers.lost_members().await;
        let mut lost = lock(&self.lost);
        let since = |member: &Member| lost.get(&member.peer()).map_or_else(Instant::now, |(_, since)| *since);
        *lost = now
            .into_iter()
            .map(|member| (member.peer(), (member.clone(), since(&member))))
            .collect();
        lost.values()
            .filter(|(_, since)| since.elapsed() < RECENT)
            .map(|(member, _)| member.clone())
            .collect()
    }

    pub async fn cluster(self: &Arc<Self>) -> Arc<Collected> {
        let mut last = self.last.lock().await;
        if let Some((_, collected)) = last.as_ref().filter(|(until, _)| Instant::now() < *until) {
            return collected.clone();
        }
        let earlier = last.as_ref().map_or(&[][..], |(_, collected)| &collected.full.nodes);
        let collected = Arc::new(self.collect(earlier).await);
        let until = Instant::now() + FRESH + FRESH_PER_MEMBER * collected.full.nodes.len() as u32;
        last.insert((until, collected)).1.clone()
    }

    /// Asks the members for their summaries, and builds the cluster's status with and without private names. `earlier`
    /// has the nodes of the previous status.
    async fn collect(self: &Arc<Self>, earlier: &[Node]) -> Collected {
        let time = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        let (own, mut others) = self.peers.members();
        // In a large cluster, only the nearest members are asked.
        others.sort_by_key(|member| (Some(&member.zone) != own.as_ref().map(|own| &own.zone), member.address));
        let unasked = others.len().saturating_sub(MAX_ASKED);
        others.truncate(MAX_ASKED);
        let (mut summary, mut others) = tokio::join!(self.summary(), join_all(others.iter().map(|it| self.ask(it))));
        // The indexer may run on a node that is not asked.
        summary.misses_indexer &= unasked == 0;
        let vanished = "has vanished without leaving the cluster; check that machine, its nydus-p2p and the network";
        others.extend(
            self.lost()
                .await
                .iter()
                .take(MAX_ASKED)
                .map(|member| down(member, vanished.into())),
        );

        // A node that has stopped answering keeps its name.
        for other in others.iter_mut().filter(|other| other.node.state == NodeState::Down) {
            let known = earlier.iter().find(|node| node.address == other.node.address);
            other.summary.name = known.map(|node| node.name.clone()).unwrap_or_default();
        }
        others.sort_by_key(|other| other.node.address.parse::<std::net::SocketAddr>().ok());
        others.insert(
            0,
            Reported {
                node: own.as_ref().map(describe).unwrap_or_default(),
                summary,
            },
        );

        let join = move || {
            let cluster = |shows_private| Cluster {
                time,
                unasked,
                ..join::join(&others, shows_private)
            };
            let mut unshared = Unshared::default();
            for other in others.iter() {
                registries::merge(&mut unshared, &other.summary.unshared);
            }
            Collected {
                full: cluster(true),
                public: cluster(false),
                unshared,
            }
        };
        self.tasks.blocking(join).await
    }

    /// Asks a ready member for its summary. A failure becomes the node's state in the report.
    async fn ask(&self, member: &Member) -> Reported {
        let node = describe(member);
        if node.state != NodeState::Ready {
            return Reported {
                node,
                summary: Summary::default(),
            };
        }
        let asked = self.peers.ask_member(member, SUMMARY, Bytes::new(), summary::MAX_BYTES);
        match tokio::time::timeout(TIMEOUT, asked).await {
            Ok(Ok(bytes)) => match Summary::decode(&bytes) {
                Some(summary) => Reported { node, summary },
                None => down(member, "sends a malformed summary; check its release".into()),
            },
            Ok(Err(error @ Unanswered::Failed(_))) => down(member, error.to_string()),
            Ok(Err(error)) => down(member, format!("{error}; check its nydus-p2p and the network")),
            Err(_) => down(
                member,
                format!("does not answer within {TIMEOUT:?}; check its load and the network"),
            ),
        }
    }

    async fn summary(self: &Arc<Self>) -> Summary {
        let own = self.clone();
        self.tasks.blocking(move || own.sum_up()).await
    }

    fn slow_peers(&self) -> Vec<String> {
        let slow = self.driver.slow_peers();
        let members = self
            .peers
            .members()
            .1
            .into_iter()
            .filter(|member| slow.contains(&member.peer()));
        members
            .take(MAX_SLOW_PEERS)
            .map(|member| member.address.to_string())
            .collect()
    }

    /// Summarizes this node's traffic, problems, cache and transfers. Blocks, because it visits every cached blob.
    fn sum_up(&self) -> Summary {
        let metrics = &self.metrics;
        let failures = lock(&self.failures);
        let mut problems = Vec::from_iter(failures.problem());
        let unreadable = failures.images().into_iter().take(MAX_UNREADABLE).collect();
        drop(failures);
        let programs = lock(&self.programs);
        let now = Instant::now();
        problems.extend(programs.problems(now));
        let indexer = programs.troubles(Program::Indexer, now).cloned();
        let misses_indexer = programs.misses(Program::Indexer, now);
        drop(programs);
        problems.extend(
            self.overview
                .status()
                .into_iter()
                .flat_map(|diagnosis| diagnosis.problems),
        );
        problems.extend(lock(&self.symptoms).observe(metrics));
        problems.extend(self.upstreams.links().problems());
        if self.driver.has_slow_route() {
            problems.push(SLOW_ROUTE.to_owned());
        }

        let mut blobs = Inspector::of(&self.store).list();
        blobs.sort_unstable_by_key(|(_, blob, _)| std::cmp::Reverse(blob.cached));
        let fetching = self
            .driver
            .fetching()
            .into_iter()
            .take(MAX_TRANSFERS)
            .map(|(digest, transfer)| Fetching {
                blob: key(&[&digest.0]),
                is_prefetch: transfer.is_prefetch,
                reads_origin: transfer.reads_origin,
            });

        // Some images may have turned out to be public, so that their names can be shown.
        self.naming.settle_names();
        Summary {
            name: host_name(),
            traffic: self.totals.now(),
            indexer,
            misses_indexer,
            stored: self.store.cached(),
            room: self.store.space().room(),
            problems,
            unreadable,
            slow_peers: self.slow_peers(),
            unshared: self.registries.unshared(&[]),
            names: self.names.all(),
            held: blobs
                .iter()
                .take(MAX_BLOBS)
                .map(|(digest, blob, _)| (key(&[&digest.0]), blob.cached))
                .collect(),
            fetching: fetching.collect(),
        }
    }
}

fn describe(member: &Member) -> Node {
    let state = match member.standing {
        Standing::Joining => NodeState::Joining,
        Standing::Ready => NodeState::Ready,
        Standing::Leaving => NodeState::Leaving,
    };
    Node {
        address: member.address.to_string(),
        zone: member.zone.to_string(),
        state,
        ..Node::default()
    }
}

fn down(member: &Member, why: String) -> Reported {
    let summary = Summary {
        problems: vec![why],
        ..Summary::default()
    };
    Reported {
        node: Node {
            state: NodeState::Down,
            ..describe(member)
        },
        summary,
    }
}

/// Parses arbitrary bytes as a manifest and as a peer's summary. For fuzzing only.
pub fn read_summary(bytes: &[u8]) {
    Names::default().note_manifest(&Default::default(), "registry/repository", Some("tag"), bytes);
    if let Some(summary) = Summary::decode(bytes) {
        join::join(
            &[summary.clone(), summary].map(|summary| Reported {
                node: Node::default(),
                summary,
            }),
            false,
        );
    }
}
