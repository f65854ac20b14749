//! Joining the cluster, and healing partitions.
//!
//! A node asks a peer from [`discovery`](super::discovery) for the member list, its own observed address, and a
//! dial-back to the address it will advertise. It is ready to serve once a member has also answered over UDP. It goes
//! through these steps again whenever the answers stop, as they do when its address changes. The first node of a
//! cluster has no peer to ask, so it asks the first one that joins through it.
//!
//! Discovery keeps running: a seed or former member that is missing from the list is either new or across a partition.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use nydus_host::backoff::doubling;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

use super::address::{Addressing, canonical, source_towards};
use super::discovery::{Discovery, MAX_CANDIDATES};
use super::forming::{self, Forming, Seeds};
use super::gossip::Gossip;
use super::identity::Identity;
use super::link::LinkError;
use super::member::{Member, Standing};
use super::members::{MAX_LIST_BYTES, Members, read_list};
use super::peer::Peer;
use super::peer_cache::PeerCache;
use super::pool::{Pool, RequestError};
use super::problems::{Problems, Subject};
use super::proof::ProofError;
use super::server::{FailureLog, MEMBERS, REACH, REACH_GOSSIP};

/// Time between discovery rounds.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(30);
/// Backoff after a failed round: the first, and the longest.
const RETRY: Duration = Duration::from_millis(500);
const MAX_RETRY: Duration = Duration::from_secs(8);
/// How often, and at what interval, a node announces itself before it concludes that UDP does not get through.
const ANNOUNCEMENTS: usize = 10;
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for one request, which may include the peer's dial-back.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Current members, and former ones, tried per round.
const SAMPLE: usize = 3;

/// The join and discovery loop.
pub(super) struct Joining {
    pub identity: Arc<Identity>,
    pub(super) discovery: Discovery,
    pub(super) peer_cache: PeerCache,
    pub(super) pool: Arc<Pool>,
    pub members: Members,
    pub(super) gossip: Gossip,
    pub(super) addressing: Addressing,
    pub(super) problems: Problems,
    pub rng: StdRng,
    pub history: History,
    pub(super) forming: Forming,
}

/// State kept between rounds.
#[derive(Default)]
pub(super) struct History {
    failure_log: FailureLog,
    /// Consecutive rounds in which a member could not reach this node. One alone may be due to that member's restart.
    unreachable: u32,
    /// Likewise for the gossip port.
    gossip_unreachable: u32,
    /// Where a member last reached the gossip port.
    gossip_confirmed: Option<SocketAddr>,
    /// The addresses of the seeds in the last round, and how many names had none.
    seeds: Vec<SocketAddr>,
    unresolved: usize,
    /// The addresses that have accepted a connection while the cluster was forming.
    listening: Vec<SocketAddr>,
}

/// Why joining through one address failed.
#[derive(Debug, thiserror::Error)]
enum JoinError {
    #[error("{0}")]
    NoPeer(String),
    #[error("the address belongs to this node")]
    Ourselves,
    #[error("{}", ProofError::SamePeer(*.0))]
    DuplicateId(Peer),
    #[error(
        "dial-back failed: a member cannot reach us at {address}, so this node serves no peers: {by} reports: \
         {reason}; open the port of swarm.listen for TCP and UDP, or set swarm.advertise to an address that others \
         reach"
    )]
    DialBack {
        address: SocketAddr,
        by: SocketAddr,
        reason: String,
    },
    #[error(
        "no answer over UDP from {peer}, although TCP works, so this node serves no peers; open the port of \
         swarm.listen ({address}) for UDP on both nodes"
    )]
    NoUdp { address: SocketAddr, peer: SocketAddr },
}

impl Joining {
    /// Runs discovery rounds until dropped.
    pub(crate) async fn run(self) {
        tokio::join!(forming::exchange_lists(self.members.clone()), self.repeat_rounds());
    }

    async fn repeat_rounds(mut self) {
        let mut contact = self.members.watch_contact();
        let retries = || doubling((2 * RETRY, MAX_RETRY));
        let mut backoff = retries();
        loop {
            contact.mark_unchanged();
            let has_joined = self.discover().await;
            if self.is_forming() {
                tokio::time::sleep(forming::INTERVAL).await;
                continue;
            }
            let settled = has_joined && self.check_gossip().await;
            self.save_identity().await;
            if settled {
                backoff = retries();
            }
            let wait = if settled { DISCOVERY_INTERVAL } else { backoff.delay() };
            // Jitter.
            let part = self.rng.random_range(0.5..1.0);
            tokio::select! {
                () = tokio::time::sleep(wait.mul_f64(part)) => {}
                // Rate-limited: any host on the link can trigger this.
                () = self.discovery.changed() => tokio::time::sleep(RETRY).await,
                Ok(()) = contact.changed() => tokio::time::sleep(ANNOUNCE_INTERVAL).await,
            }
        }
    }

    /// Whether, after this round, more members are expected at any moment.
    fn is_forming(&mut self) -> bool {
        // No wait opens a closed port.
        if self.history.unreachable > 0 {
            self.forming.end();
        }
        if !self.forming.formed.is_reached() {
            self.forming.observe(self.seeds(), self.members.table());
        }
        !self.forming.formed.is_reached()
    }

    fn seeds(&self) -> Seeds {
        let History { seeds, listening, .. } = &self.history;
        let own = self.members.own().address;
        let table = self.members.table();
        let is_own = |seed: &SocketAddr| {
            *seed == own || (seed.port() == own.port() && source_towards(seed.ip()) == Some(seed.ip()))
        };
        let is_member = |seed: &SocketAddr| table.iter().any(|member| canonical(member.address) == *seed);
        let missing = seeds
            .iter()
            .filter(|seed| !(is_member(seed) || listening.contains(seed) || is_own(seed)));
        Seeds {
            missing: self.history.unresolved + missing.count(),
            include_this_node: seeds.iter().any(is_own),
        }
    }

    /// Whether this node is a member whose address and boot counter are known to work.
    fn is_confirmed(&self) -> bool {
        let own = self.members.own();
        let contact = self.members.contact();
        own.standing == Standing::Ready && contact.answered && contact.highest_boot <= own.boot
    }

    /// Contacts some addresses until one is a member; false if a retry is needed.
    async fn discover(&mut self) -> bool {
        let mut candidates = self.candidates().await;
        let mut tried = Vec::new();
        let mut absent = Vec::new();
        let mut unreachable = None;
        while tried.len() <= MAX_CANDIDATES + 2 * SAMPLE {
            // A peer that has joined through this node goes first, because the first node may know no other to ask.
            let mut next = self
                .members
                .contact()
                .caller
                .into_iter()
                .chain(std::iter::from_fn(|| candidates.pop_front()));
            let Some(address) = next.find(|address| !tried.contains(address)) else {
                break;
            };
            tried.push(address);
            match self.join_via(address).await {
                // One peer provides the whole list.
                Ok(()) => break,
                Err(JoinError::Ourselves) => {}
                Err(JoinError::NoPeer(reason)) => absent.push((address, reason)),
                Err(error @ JoinError::DuplicateId(_)) => {
                    self.problems.set(Subject::Membership, &error.to_string());
                    return false;
                }
                // The fault may be that peer's, so one more is tried.
                Err(error) if unreachable.is_none() => unreachable = Some(error),
                Err(_) => break,
            }
        }

        // This node is confirmed once a member has answered it at its advertised address.
        if self.is_confirmed() {
            self.history.unreachable = 0;
            self.problems.clear(Subject::Seeds);
            self.problems.clear(Subject::Membership);
            return true;
        }
        match unreachable {
            Some(error) => self.note_unreachable(&error).await,
            None => return self.start_single_node_cluster(&absent, tried.len()).await,
        }
        false
    }

    /// Returns the addresses to try: seeds and former members, and current ones if this node needs their confirmation.
    async fn candidates(&mut self) -> VecDeque<SocketAddr> {
        let own = self.members.own();
        let table = self.members.table();
        let others = table.iter().filter(|member| member.peer() != own.peer());
        let mut others: Vec<&Member> = others.collect();
        // The members' addresses are saved, so that they can be tried after a restart or a partition.
        self.peer_cache
            .note(
                &others
                    .iter()
                    .map(|member| canonical(member.address))
                    .collect::<Vec<_>>(),
            )
            .await;

        others.shuffle(&mut self.rng);
        others.sort_by_key(|member| member.standing != Standing::Ready);
        let mut current: Vec<SocketAddr> = others.iter().map(|member| canonical(member.address)).collect();
        let mut named = self.resolve_seeds(current.is_empty()).await;
        let mut former = self.peer_cache.addresses();
        former.retain(|address| !current.contains(address) && !named.contains(address));
        named.retain(|address| *address != own.address);
        // A confirmed node looks only for nodes that are missing from its list: new ones, or those across a partition.
        if self.is_confirmed() {
            named.retain(|address| !current.contains(address));
            current.clear();
        }

        // The order varies between nodes and rounds, to spread the load.
        named.shuffle(&mut self.rng);
        former.shuffle(&mut self.rng);
        // Routable addresses come first, and among them IPv4, so that dual-stack nodes choose the same family.
        named.sort_by_cached_key(|address| (source_towards(address.ip()).is_none(), address.is_ipv6()));
        let [named, current, former] = [(named, MAX_CANDIDATES), (current, SAMPLE), (former, SAMPLE)]
            .map(|(addresses, most)| addresses.into_iter().take(most));
        current.chain(named).chain(former).collect()
    }

    /// Returns the seeds' addresses in the IP families that this node listens on, and reports failures as a problem.
    /// `alone` says that no other member is known.
    async fn resolve_seeds(&mut self, alone: bool) -> Vec<SocketAddr> {
        let (mut addresses, mut failures) = self.discovery.addresses().await;
        let foreign = addresses
            .iter()
            .find(|address| !self.addressing.serves(address.ip()))
            .copied();
        addresses.retain(|address| self.addressing.serves(address.ip()));
        // These tell how many seeds are missing, which decides whether a starting node waits for more members.
        self.history.seeds.clone_from(&addresses);
        self.history.unresolved = failures.len();
        if let Some(address) = foreign.filter(|_| addresses.is_empty()) {
            failures.push(format!(
                "seed {address} has an IPv6 address, but this node listens on IPv4 only; set swarm.listen to \
                 \"[::]:{}\"",
                self.members.own().address.port()
            ));
        }

        let text = failures.join(". ");
        if failures.is_empty() {
            self.problems.clear(Subject::Names);
        } else if self.problems.set(Subject::Names, &text) {
            // The name of a restarting node may be missing for a moment, so only a node without any contact warns.
            if alone && addresses.is_empty() {
                tracing::warn!("{text}");
            } else {
                tracing::info!("{text}");
            }
        }
        addresses
    }

    /// No peer answered, so this is the first node. Returns false if there may be a peer to wait for, so that the next
    /// round comes sooner. `tried` counts the contacted addresses, including any that proved to be this node's own, and
    /// `absent` lists those at which no peer answered.
    async fn start_single_node_cluster(&mut self, absent: &[(SocketAddr, String)], tried: usize) -> bool {
        self.history.unreachable = 0;
        self.problems.clear(Subject::Membership);
        let own = self.members.own();
        if let Some((address, reason)) = absent.first() {
            let text = format!("no seed or former member reachable, such as {address}: {reason}");
            if self.problems.set(Subject::Seeds, &text) && own.standing == Standing::Joining {
                tracing::info!(
                    named = absent.len(),
                    "no seed reachable yet; starting as a single-node cluster"
                );
            }
        } else {
            self.problems.clear(Subject::Seeds);
        }

        // The network may have come up or changed since the last guess.
        let guess = self.addressing != Addressing::Fixed && self.members.table().len() == 1;
        let ip = if guess {
            self.addressing.guess()
        } else {
            own.address.ip()
        };
        self.members
            .change(Standing::Ready, Some(SocketAddr::new(ip, own.address.port())))
            .await;

        // A seed whose name does not resolve was not tried, but is listed as a problem.
        tried == 0 && self.problems.list().is_empty()
    }

    /// Handles a round in which a peer answered but could not reach this node. If that recurs, this node stops counting
    /// as ready, and reports the problem.
    async fn note_unreachable(&mut self, error: &JoinError) {
        self.problems.clear(Subject::Seeds);
        self.history.unreachable += 1;

        // The first node of a cluster has an open port if it receives a newcomer's packets; the newcomer reports its
        // own problem.
        let others_ready = self
            .members
            .table()
            .iter()
            .filter(|member| member.standing == Standing::Ready)
            .count()
            > 1;
        let first = self.members.own().standing == Standing::Ready && !others_ready;
        let peers_fault = matches!(error, JoinError::NoUdp { .. }) && first && self.members.contact().heard;
        // A single failure may be due to a restart of that peer.
        if self.history.unreachable < 2 || peers_fault {
            return tracing::debug!("{error}");
        }
        self.members.change(Standing::Joining, None).await;
        if self.problems.set(Subject::Membership, &error.to_string()) {
            tracing::error!("{error}");
        }
    }

    /// Fetches the member list from the peer at `address`, and joins its cluster.
    async fn join_via(&mut self, address: SocketAddr) -> Result<(), JoinError> {
        let answer = self.request(address, MEMBERS, String::new()).await;
        // While the cluster is forming, any address that accepts a connection is noted as a running node.
        if !(self.forming.formed.is_reached() || matches!(answer, Err(RequestError::Link(LinkError::Connect(_))))) {
            self.history.listening.push(address);
        }

        let (peer, answer) = answer.map_err(|e| self.failed(address, &e))?;
        let malformed = || JoinError::NoPeer("malformed member list".into());
        // `seen` is this node's IP address as the peer sees it.
        let (seen, list) = postcard::take_from_bytes::<IpAddr>(&answer).map_err(|_| malformed())?;
        let records = read_list(list).ok_or_else(malformed)?;
        let confirmed = self.is_confirmed();
        let known = self.members.table().binary_search_by_key(&peer, Member::peer).is_ok();
        // The list may show that another node uses this node's id, or that this node's boot counter is behind.
        self.check_own_records(&records).await?;
        let found = self.members.apply(list).await.ok_or_else(malformed)?;
        let other = found
            .iter()
            .find(|member| member.peer() == peer)
            .ok_or_else(malformed)?;

        // Before this node counts as ready, the peer must reach it over TCP, and a member must answer it over UDP. A
        // working member skips that, unless the peer is new to it.
        if !(confirmed && known) {
            let own = self.members.own();
            let at = self
                .dial_back(address, self.addressing.offers(own.address, confirmed, seen))
                .await?;
            self.members.change(own.standing, Some(at)).await;
            if !self.await_answer(other).await {
                return Err(JoinError::NoUdp {
                    address: at,
                    peer: other.address,
                });
            }
            self.members.change(Standing::Ready, None).await;
            if own.standing == Standing::Joining || at != own.address {
                tracing::info!(address = %at, members = found.len(), through = %peer, "joined the cluster");
            }
        }
        self.members.announce(other.clone()).await;
        Ok(())
    }

    /// Checks a member's records of this node's peer id for duplicates and later boots.
    async fn check_own_records(&mut self, records: &[foca::Member<Member>]) -> Result<(), JoinError> {
        let own = self.members.own();
        let mut highest = self.members.contact().highest_boot;
        for record in records.iter().filter(|record| record.id().peer() == own.peer()) {
            let other = record.id();
            highest = highest.max(other.boot);
            // This id at another address may be from an earlier boot; it is a duplicate only if it answers.
            if record.state() != foca::State::Down
                && other.address != own.address
                && let Err(error @ LinkError::Proof(ProofError::SamePeer(_))) =
                    self.pool.linker().connect(other.address, None).await
            {
                return Err(self.failed(other.address, &error.into()));
            }
        }
        self.catch_up(highest).await;
        Ok(())
    }

    /// Raises the boot counter above the one that members know; until then they drop this node's packets as replays.
    async fn catch_up(&mut self, known: u32) {
        if known > self.identity.boot() {
            tracing::info!(
                known,
                "members know a later boot of this node, as after a restore; raising the counter"
            );
            self.identity.raise_boot(known.saturating_add(1));
            self.save_identity().await;
            self.members.raise_boot(self.identity.boot()).await;
        }
    }

    /// Saves the identity if its file is out of date.
    async fn save_identity(&self) {
        let identity = self.identity.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || identity.save()).await {
            tracing::debug!(%error, "could not save the node identity; retrying later");
        }
    }

    /// Returns the first of `offers` at which the member `by` reaches this node.
    async fn dial_back(&mut self, by: SocketAddr, offers: Vec<SocketAddr>) -> Result<SocketAddr, JoinError> {
        let mut failure = None;
        for address in offers {
            match self.request(by, REACH, address.to_string()).await {
                Ok(_) => return Ok(address),
                Err(RequestError::Status { text, .. }) => {
                    failure.get_or_insert(JoinError::DialBack {
                        address,
                        by,
                        reason: text,
                    });
                }
                Err(error) => return Err(self.failed(by, &error)),
            }
        }
        Err(failure.unwrap_or(JoinError::Ourselves))
    }

    /// Announces this node to `peer`, and then to other members too, until one answers; false if none does.
    async fn await_answer(&mut self, peer: &Member) -> bool {
        let me = self.identity.peer();
        let mut contact = self.members.watch_contact();
        for attempt in 0..ANNOUNCEMENTS {
            self.catch_up(self.members.contact().highest_boot).await;
            let table = self.members.table();
            // The list has the newer record if the peer has corrected its own address meanwhile.
            let latest = table.iter().find(|member| member.peer() == peer.peer());
            self.members.announce(latest.unwrap_or(peer).clone()).await;
            let other = &table[self.rng.random_range(0..table.len())];
            if attempt > 0 && other.peer() != me {
                self.members.announce(other.clone()).await;
            }
            let answered = async { contact.wait_for(|contact| contact.answered).await.is_ok() };
            if tokio::time::timeout(ANNOUNCE_INTERVAL, answered).await == Ok(true) {
                return true;
            }
        }
        false
    }

    /// Has a member dial the gossip port, unless that is known to work; false if a retry is needed.
    ///
    /// While the port is closed, the member record names none, so that peers choose other neighbours.
    async fn check_gossip(&mut self) -> bool {
        let own = self.members.own();
        let table = self.members.table();
        let address = SocketAddr::new(own.address.ip(), self.gossip.port());
        let mut others: Vec<&Member> = table
            .iter()
            .filter(|member| member.peer() != own.peer() && member.standing == Standing::Ready)
            .collect();
        others.shuffle(&mut self.rng);
        let works = self.history.gossip_confirmed == Some(address) && !self.gossip.linked().is_empty();
        let Some(by) = others.first().filter(|_| !works).map(|member| member.address) else {
            return true;
        };

        match self.request(by, REACH_GOSSIP, address.to_string()).await {
            Ok(_) => {
                self.history.gossip_confirmed = Some(address);
                self.history.gossip_unreachable = 0;
                self.members.set_gossip_port(address.port()).await;
                if self.problems.clear(Subject::Gossip) {
                    tracing::info!(%address, "gossip port reachable again");
                }
                true
            }
            // This status says that the member could not connect to the port.
            Err(RequestError::Status {
                status: StatusCode::FAILED_DEPENDENCY,
                text,
            }) => {
                self.note_gossip_unreachable(by, address, &text).await;
                false
            }
            Err(error) => {
                tracing::debug!(%by, %error, "gossip port not checked");
                false
            }
        }
    }

    /// Withdraws the gossip port and reports the problem from the second failed check on.
    async fn note_gossip_unreachable(&mut self, by: SocketAddr, address: SocketAddr, text: &str) {
        self.history.gossip_confirmed = None;
        self.history.gossip_unreachable += 1;
        if self.history.gossip_unreachable >= 2 {
            let text = format!(
                "gossip port unreachable: {by} cannot connect to {address}: {text}; `swarm forget` may miss \
                              this node: open the port of swarm.gossip_listen for TCP"
            );
            self.members.set_gossip_port(0).await;
            if self.problems.set(Subject::Gossip, &text) {
                tracing::warn!("{text}");
            }
        }
    }

    async fn request(&self, to: SocketAddr, path: &'static str, body: String) -> Result<(Peer, Bytes), RequestError> {
        let request = async {
            let (peer, mut answer) = self.pool.send_unknown(to, path, body.into()).await?;
            Ok((peer, answer.whole(MAX_LIST_BYTES).await?))
        };
        let timed_out = |_| Err(LinkError::Connect(std::io::ErrorKind::TimedOut.into()).into());
        tokio::time::timeout(REQUEST_TIMEOUT, request)
            .await
            .unwrap_or_else(timed_out)
    }

    fn failed(&mut self, address: SocketAddr, error: &RequestError) -> JoinError {
        match error {
            RequestError::Link(link) => self.history.failure_log.record(address, link),
            error => tracing::debug!(%address, %error, "join request failed"),
        }
        match error {
            RequestError::Link(LinkError::Proof(ProofError::SamePeer(peer))) => JoinError::DuplicateId(*peer),
            RequestError::Link(LinkError::Proof(ProofError::Ourselves)) => JoinError::Ourselves,
            error => JoinError::NoPeer(error.to_string()),
        }
    }
}
