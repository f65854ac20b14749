//! Cluster membership, discovery and peer transport. Decisions about pieces belong to the scheduler.
//!
//! Every connection is a `link`: TLS with the peers' identity keys (`tls`), then a `proof` that both ends know the
//! cluster [`key`]. `joining` joins the cluster, `members` keeps the member list, `server` passes requests to a
//! [`PeerHandler`], [`Node::request`] sends them over a connection `pool`, and `gossip` broadcasts.

mod address;
mod attestation;
mod config;
mod contact;
pub mod crowd;
mod discovery;
mod forming;
pub mod fuzz;
mod gossip;
mod handshake_limit;
pub mod identity;
mod joining;
pub mod key;
mod link;
mod log_throttle;
mod mdns;
pub mod member;
mod members;
pub mod peer;
mod peer_cache;
mod pool;
mod problems;
mod proof;
mod records;
mod routes;
mod sealed;
mod server;
mod timers;
mod tls;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nydus_host::sync::lock;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use address::Addressing;
pub use attestation::SignedAttestation;
pub use config::Config;
use discovery::Discovery;
pub(crate) use forming::Formed;
use forming::Forming;
use gossip::Gossip;
pub(crate) use gossip::{Audience, GossipError};
use identity::{Identity, IdentityError};
use joining::{History, Joining};
use key::{ClusterKeys, KeyError};
use link::Linker;
use mdns::Mdns;
pub(crate) use member::Table;
use member::{Member, Standing};
use members::{Members, Start};
use peer::Peer;
use peer_cache::PeerCache;
pub use pool::Answer;
use pool::Pool;
pub(crate) use pool::RequestError;
use problems::Problems;
pub use records::Record;
pub(crate) use records::Records;
pub use routes::DocumentRequest;
pub use routes::{PeerRoute, PeerRoutes};
use sealed::{Opener, Sealer};
use server::Server;
pub use server::{BrokenOff, Parts, PeerHandler};
use tls::Tls;

/// Why a cluster node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The identity cannot be loaded or created.
    #[error("cannot load the node identity: {0}")]
    Identity(#[from] IdentityError),
    /// The cluster key cannot be loaded.
    #[error("cannot read the cluster key: {0}")]
    Key(#[from] KeyError),
    /// An address cannot be listened on.
    #[error("cannot listen on {address} ({key}, {protocol}): {source}; is another nydus-p2p running?")]
    Listen {
        /// The configuration key.
        key: &'static str,
        /// The address.
        address: SocketAddr,
        /// TCP or UDP.
        protocol: &'static str,
        /// The OS error.
        source: std::io::Error,
    },
    /// Gossip cannot be set up.
    #[error("cannot listen for gossip on {address} (swarm.gossip_listen): {source}; is another nydus-p2p running?")]
    Gossip {
        /// The address.
        address: SocketAddr,
        /// The cause.
        source: GossipError,
    },
    /// TLS cannot be set up.
    #[error("cannot set up TLS: {0}")]
    Tls(#[from] rustls::Error),
}

/// For this long after its start, a node adds its address to piece requests: SWIM may not have spread it yet.
const ADVERTISE_PERIOD: Duration = Duration::from_secs(60);

/// Longest wait for an introduced peer to appear in the member list.
const INTRODUCTION_TIMEOUT: Duration = Duration::from_millis(100);

/// A node with bound sockets; [`Bound::start`] joins the cluster.
#[derive(Debug)]
pub struct Bound {
    config: Config,
    identity: Arc<Identity>,
    peer_cache: PeerCache,
    keys: ClusterKeys,
    tls: Option<Tls>,
    listener: TcpListener,
    socket: UdpSocket,
    gossip: gossip::Bound,
}

/// A member of a cluster.
#[derive(Debug)]
pub struct Node {
    identity: Arc<Identity>,
    pool: Arc<Pool>,
    members: Members,
    gossip: Gossip,
    problems: Problems,
    formed: Formed,
    started: Instant,
    quit: CancellationToken,
    joining: JoinHandle<()>,
    serving: Mutex<Option<JoinHandle<()>>>,
}

impl Bound {
    /// Validates the key files that [`Bound::bind`] reads; opens no socket and changes nothing. Blocks.
    pub fn check(config: &Config, data_dir: &Path) -> Result<(), NodeError> {
        ClusterKeys::read(&config.cluster_key_file)?;
        Ok(Identity::check(data_dir)?)
    }

    /// Loads the identity in `data_dir` and the cluster key, and binds the sockets.
    pub async fn bind(config: Config, data_dir: &Path) -> Result<Self, NodeError> {
        let dir = data_dir.to_owned();
        let key_file = config.cluster_key_file.clone();
        let read = move || {
            let identity = Identity::take_up(&dir)?;
            Ok::<_, NodeError>((identity, ClusterKeys::read(&key_file)?, PeerCache::read(&dir)))
        };
        let (identity, keys, peer_cache) = match tokio::task::spawn_blocking(read).await {
            Ok(read) => read?,
            Err(panicked) => std::panic::resume_unwind(panicked.into_panic()),
        };

        let address = config.listen;
        let failed = |protocol| {
            move |source| NodeError::Listen {
                key: "swarm.listen",
                address,
                protocol,
                source,
            }
        };
        let listener = TcpListener::bind(address).await.map_err(failed("TCP"))?;
        // If the OS chose the TCP port, UDP uses the same one.
        let address = listener.local_addr().map_err(failed("TCP"))?;
        let socket = UdpSocket::bind(address).await.map_err(failed("UDP"))?;

        let address = config.gossip_listen;
        let dual_stack = address.is_ipv6() || config.listen.is_ipv6();
        let bound = gossip::Bound::bind(&identity, &config.zone, config.gossip_members, address, dual_stack).await;
        let gossip = bound.map_err(|source| NodeError::Gossip { address, source })?;
        let tls = if config.tls { Some(Tls::new(&identity)?) } else { None };
        Ok(Self {
            config,
            identity: Arc::new(identity),
            peer_cache,
            keys,
            tls,
            listener,
            socket,
            gossip,
        })
    }

    /// Returns this node's identity.
    pub fn identity(&self) -> &Arc<Identity> {
        &self.identity
    }

    /// Returns the listen address.
    pub fn address(&self) -> SocketAddr {
        self.listener.local_addr().unwrap_or(self.config.listen)
    }

    /// Starts discovery, and serves peers through `handler`.
    pub fn start(self, handler: Arc<dyn PeerHandler>) -> Result<Node, NodeError> {
        let routes = PeerRoutes::of_handler(&handler);
        self.start_with(handler, routes)
    }

    /// Starts membership, gossip, the peer server and the task that joins the cluster. `handler` gets the messages
    /// about pieces, and `routes` the other requests of peers.
    pub fn start_with(self, handler: Arc<dyn PeerHandler>, routes: PeerRoutes) -> Result<Node, NodeError> {
        let configured = SocketAddr::new(self.config.listen.ip(), self.address().port());
        let address = self.config.advertise.unwrap_or(configured);
        let mdns = self.start_mdns(address);
        let addressing = Addressing::of(self.config.listen, self.config.advertise);
        let me = self.own_member(address, addressing);

        // The sealer encrypts membership packets under the cluster key, and the opener decrypts them.
        let sealer = Sealer::new(&self.identity, &self.keys)?;
        let opener = Opener::new(self.identity.peer(), self.keys.clone());
        let members = Members::start(Start {
            me,
            socket: self.socket,
            sealer,
            opener,
            capacity: self.config.most_members,
        });

        // The linker authenticates the TCP connections between nodes, both outgoing and incoming.
        let linker = Linker {
            identity: self.identity.clone(),
            keys: self.keys,
            tls: self.tls,
        };
        let pool = Pool::new(linker.clone());
        let receiver = handler.clone();
        let gossip = self
            .gossip
            .start(members.clone(), move |from, text| receiver.gossiped(from, text));

        let problems = Problems::default();
        let forming = Forming::begin();
        let formed = forming.formed.clone();
        let joining = Joining {
            forming,
            identity: self.identity.clone(),
            discovery: Discovery::new(self.config.seeds, mdns),
            peer_cache: self.peer_cache,
            pool: pool.clone(),
            members: members.clone(),
            gossip: gossip.clone(),
            addressing,
            problems: problems.clone(),
            rng: rand::make_rng(),
            history: History::default(),
        };

        let quit = CancellationToken::new();
        let server = Arc::new(Server {
            linker,
            members: members.clone(),
            handler,
            routes,
            failure_log: Mutex::default(),
            connections: Mutex::default(),
            handshakes: Mutex::default(),
        });
        let serving = tokio::spawn(server.run(self.listener, quit.clone()));
        let joining = tokio::spawn(joining.run());

        Ok(Node {
            identity: self.identity,
            pool,
            members,
            gossip,
            problems,
            formed,
            started: Instant::now(),
            quit,
            joining,
            serving: Mutex::new(Some(serving)),
        })
    }

    /// Announces `address` by mDNS, if the configuration asks for that.
    fn start_mdns(&self, address: SocketAddr) -> Option<Mdns> {
        let mdns = self
            .config
            .mdns
            .then(|| Mdns::start(self.identity.peer(), address, self.config.listen, self.keys.clone()))
            .transpose();
        mdns.unwrap_or_else(|error| {
            // The node runs without it, because mDNS only provides hints.
            tracing::warn!(%error, "could not start mDNS discovery; see swarm.mdns, and list members in swarm.seeds");
            None
        })
    }

    /// Returns this node's entry in the member list.
    fn own_member(&self, mut address: SocketAddr, addressing: Addressing) -> Member {
        if addressing != Addressing::Fixed {
            address.set_ip(addressing.guess());
        }

        let mut me = Member::new(
            self.identity.peer(),
            address,
            &self.config.zone,
            self.identity.boot(),
            self.identity.generation(),
        );
        me.gossip = self.gossip.port;
        me
    }
}

impl Node {
    /// Returns this node's identity.
    pub fn identity(&self) -> &Arc<Identity> {
        &self.identity
    }

    pub(crate) fn formed(&self) -> &Formed {
        &self.formed
    }

    /// Returns the live members.
    pub fn table(&self) -> Table {
        self.members.table()
    }

    /// Returns the members that went down in the last hour without leaving.
    pub async fn lost(&self) -> Vec<Member> {
        self.members.lost().await.unwrap_or_default()
    }

    /// Subscribes to changes of the member list.
    pub fn watch(&self) -> watch::Receiver<Table> {
        self.members.watch()
    }

    /// Sends an encoded piece request to a member, and calls `on_step` after each step of a handshake.
    pub(crate) async fn request(
        &self,
        to: &Member,
        body: Bytes,
        on_step: link::OnStep<'_>,
    ) -> Result<Answer, RequestError> {
        let own = || {
            self.table()
                .iter()
                .find(|member| member.peer() == self.identity.peer())
                .cloned()
        };
        let own = (self.started.elapsed() < ADVERTISE_PERIOD)
            .then(own)
            .flatten()
            .map(|own| members::write_list([own]));
        self.pool.request(to.peer(), to.address, body, own, on_step).await
    }

    /// Encodes the addresses of `peers` for a node that may lack them; none if all are unknown.
    pub(crate) fn introduction(&self, peers: &[Peer]) -> Option<Bytes> {
        let table = self.table();
        let known = peers
            .iter()
            .filter_map(|peer| table.binary_search_by_key(peer, Member::peer).ok());
        let known: Vec<Member> = known.map(|at| table[at].clone()).collect();
        (!known.is_empty()).then(|| members::write_list(known))
    }

    /// Applies a member's introduction and returns the accepted peers. SWIM probes them like any other member.
    pub(crate) async fn introduce(&self, list: &[u8]) -> Vec<Peer> {
        let mut watch = self.watch();
        let found = self.members.apply(list).await.unwrap_or_default();
        let peers: Vec<Peer> = found.iter().map(Member::peer).collect();
        let all = |table: &Table| {
            peers
                .iter()
                .all(|peer| table.binary_search_by_key(peer, Member::peer).is_ok())
        };
        // May time out: an introduction does not revive a peer that is marked down.
        let _ = tokio::time::timeout(INTRODUCTION_TIMEOUT, watch.wait_for(all)).await;
        let table = self.table();
        peers
            .into_iter()
            .filter(|peer| table.binary_search_by_key(peer, Member::peer).is_ok())
            .collect()
    }

    /// Sends holder updates to a member.
    pub(crate) async fn report(&self, to: &Member, report: Bytes) -> Result<(), RequestError> {
        let mut answer = self.pool.report(to.peer(), to.address, report).await?;
        answer.whole(4096).await.map(drop)
    }

    /// Returns a member's answer of at most `limit` bytes.
    pub(crate) async fn ask(
        &self,
        to: &Member,
        route: PeerRoute,
        body: Bytes,
        limit: usize,
    ) -> Result<Bytes, RequestError> {
        self.pool
            .ask(to.peer(), to.address, route, body)
            .await?
            .whole(limit)
            .await
    }

    /// Broadcasts a message.
    pub(crate) fn gossip(&self, audience: Audience, text: Bytes) {
        self.gossip.publish(audience, text);
    }

    /// Returns how many ready members a broadcast reaches, including this node.
    pub(crate) fn gossip_reach(&self) -> usize {
        let linked = self.gossip.linked();
        // A member with an open port has other neighbours; one without is known to be reached only if it is linked to
        // this node.
        let reached = |member: &&Member| {
            let other = member.peer() != self.identity.peer() && member.standing == Standing::Ready;
            other && !linked.is_empty() && (member.gossip != 0 || linked.contains(&member.peer()))
        };
        1 + self.table().iter().filter(reached).count()
    }

    /// Returns the current membership problems, each with its fix.
    pub(crate) fn problems(&self) -> Vec<String> {
        self.problems.list()
    }

    /// Drops pooled connections to former members.
    pub fn forget(&self, table: &Table) {
        self.pool
            .forget(|peer| table.binary_search_by_key(peer, Member::peer).is_ok());
    }

    /// Announces that this node is draining, so that peers send it no new requests.
    pub(crate) async fn say_leaving(&self) {
        self.joining.abort();
        self.members.change(Standing::Leaving, None).await;
    }

    /// Announces the departure, stops accepting requests, and aborts those still in flight at `end`.
    pub async fn leave(&self, end: tokio::time::Instant) {
        self.joining.abort();
        self.gossip.end();
        self.members.leave().await;
        self.quit.cancel();
        let serving = lock(&self.serving).take();
        if let Some(mut serving) = serving
            && tokio::time::timeout_at(end, &mut serving).await.is_err()
        {
            serving.abort();
        }
    }
}

#[cfg(test)]
mod tests;
