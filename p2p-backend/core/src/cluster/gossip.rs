//! Broadcasts between members, over gossipsub.
//!
//! Cache summaries and tombstones use a separate mesh, so that bulk transfers never delay them. Noise authenticates the
//! remote peer, and only peers in the member list, which the cluster key guards, are admitted. Each node dials four
//! peers at growing distances in id order and hangs up on former ones, so it has about eight connections in a cluster
//! of any size. The mesh stays connected while every node reaches its successor.
//!
//! In a large cluster a node publishes to its zone only, which bounds the traffic per node. It subscribes to both
//! topics, since nodes cross the size threshold at different times and operator commands are cluster-wide. Messages are
//! signed, and forwarded only if the author is a member and within its rate limit.

use std::collections::{HashMap, VecDeque};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use libp2p::allow_block_list::{self, AllowedPeers};
use libp2p::connection_limits::{self, ConnectionLimits};
use libp2p::core::upgrade::Version;
use libp2p::gossipsub::{self, IdentTopic, MessageAcceptance, MessageAuthenticity, ValidationMode};
use libp2p::identity::Keypair;
use libp2p::multiaddr::{Multiaddr, Protocol};
use libp2p::swarm::dial_opts::DialOpts;
use libp2p::swarm::{ConnectionId, DialError, NetworkBehaviour, SwarmEvent};
use libp2p::{PeerId, SwarmBuilder, Transport as _, noise, tcp, yamux};
use nydus_control::listener::{Share, Slots};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::handshake_limit::HandshakeLimit;
use super::identity::Identity;
use super::log_throttle::LogThrottle;
use super::member::{Member, Standing, Table};
use super::members::Members;
use super::peer::{Peer, peer_id};
use super::server::HANDSHAKES;

/// Outgoing connections to peers that receive this node's summaries.
const LINKS: usize = 4;
/// Incoming connections of members: in total, and of one. Those of a member that has lost power look open for many
/// minutes.
const CONNECTIONS: Share = Share { one_in: 16, most: 512 };
const MAX_PER_MEMBER: u32 = 16;
/// How long the connection to a former neighbour stays, so that the mesh can move to the new one first.
const LINGER: Duration = Duration::from_secs(3);
/// How often missing connections are redialled.
const REDIAL_INTERVAL: Duration = Duration::from_secs(2);
/// Rate limit per author. Summaries are sent every 10 s by default and every 1 s at most, and may be delayed.
const MIN_INTERVAL: Duration = Duration::from_millis(500);
/// Fits the largest summary.
const MAX_MESSAGE_BYTES: usize = 320 << 10;

/// How long a joining node may take to appear in the member list.
const JOIN_GRACE: Duration = Duration::from_secs(5);
/// How many rejected peers are tracked, and for how long after their last attempt; they redial every
/// [`REDIAL_INTERVAL`].
const MAX_REJECTED: usize = 64;
const REJECTED_TTL: Duration = Duration::from_secs(8);

struct Topics {
    all: IdentTopic,
    zone: IdentTopic,
    /// Above this cluster size, a node publishes to its zone only.
    large: usize,
}

/// The recipients of a broadcast.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Audience {
    /// All members, or in a large cluster those of this node's zone.
    Near,
    /// All members, however many there are.
    All,
}

impl Topics {
    fn of(zone: &str, large: usize) -> Self {
        let all = "shoal/summary/1";
        Self {
            all: IdentTopic::new(all),
            zone: IdentTopic::new(format!("{all}/zone/{zone}")),
            large,
        }
    }

    /// Returns the topic to publish on in a cluster of this size.
    fn select(&self, audience: Audience, members: usize) -> &IdentTopic {
        if members > self.large && audience == Audience::Near {
            &self.zone
        } else {
            &self.all
        }
    }
}

/// Gossipsub behind an allow list.
#[derive(NetworkBehaviour)]
struct MeshBehaviour {
    allowed: allow_block_list::Behaviour<AllowedPeers>,
    limits: connection_limits::Behaviour,
    gossip: gossipsub::Behaviour,
}

type Mesh = libp2p::Swarm<MeshBehaviour>;

/// Why gossip cannot start.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct GossipError(String);

/// A mesh with a bound listener.
#[derive(derive_more::Debug)]
#[debug("Bound(port: {port:?})")]
pub(crate) struct Bound {
    mesh: Mesh,
    topics: Topics,
    pub port: u16,
}

/// A handle for publishing.
#[derive(Debug, Clone)]
pub(super) struct Gossip {
    publish: mpsc::Sender<(Audience, Bytes)>,
    port: u16,
    linked: watch::Receiver<Vec<Peer>>,
    end: CancellationToken,
}

impl Gossip {
    /// Returns the port of the listener.
    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// Returns the members with which this node has a connection.
    pub(crate) fn linked(&self) -> Vec<Peer> {
        self.linked.borrow().clone()
    }

    /// Queues a message; drops it if the queue is full.
    pub(crate) fn publish(&self, audience: Audience, text: Bytes) {
        if self.publish.try_send((audience, text)).is_err() {
            tracing::debug!("gossip queue full, message dropped");
        }
    }

    /// Closes all connections: peers are about to remove this node, and would warn about its redials.
    pub(crate) fn end(&self) {
        self.end.cancel();
    }
}

fn configuration() -> Result<gossipsub::Config, GossipError> {
    let mut builder = gossipsub::ConfigBuilder::default();
    builder
        // Many pulls finish within the default of 5 s.
        .heartbeat_initial_delay(Duration::from_millis(200))
        .heartbeat_interval(Duration::from_secs(1))
        // Clusters of two or three are meshes, too.
        .mesh_n(4)
        .mesh_n_low(2)
        .mesh_n_high(8)
        .mesh_outbound_min(1)
        .validation_mode(ValidationMode::Strict)
        .validate_messages()
        .max_transmit_size(MAX_MESSAGE_BYTES);
    builder.build().map_err(|error| GossipError(error.to_string()))
}

impl Bound {
    /// Opens the listener. With more than `large` members, the node publishes to its zone only. With `dual_stack`, an
    /// unspecified address stands for both families.
    pub(crate) async fn bind(
        identity: &Identity,
        zone: &str,
        large: usize,
        listen: SocketAddr,
        dual_stack: bool,
    ) -> Result<Self, GossipError> {
        let failed = |error: &dyn std::fmt::Display| GossipError(error.to_string());
        let mut mesh = new_mesh(identity)?;
        let topics = Topics::of(zone, large);
        for topic in [&topics.all, &topics.zone] {
            mesh.behaviour_mut()
                .gossip
                .subscribe(topic)
                .map_err(|error| failed(&error))?;
        }

        mesh.listen_on(address(listen)).map_err(|error| failed(&error))?;
        let mut port = listen.port();
        // Only a port that the OS chooses is waited for: the event needs an interface with an address.
        while port == 0 {
            match mesh.select_next_some().await {
                SwarmEvent::NewListenAddr { address, .. } => {
                    if let Some(Protocol::Tcp(chosen)) = address.iter().last() {
                        port = chosen;
                    }
                }
                SwarmEvent::ListenerError { error, .. } => return Err(failed(&error)),
                SwarmEvent::ListenerClosed { reason: Err(error), .. } => return Err(failed(&error)),
                _ => {}
            }
        }

        // libp2p's IPv6 listeners accept no IPv4.
        if dual_stack && listen.ip().is_unspecified() {
            let other = if listen.is_ipv6() {
                Ipv4Addr::UNSPECIFIED.into()
            } else {
                Ipv6Addr::UNSPECIFIED.into()
            };
            mesh.listen_on(address(SocketAddr::new(other, port)))
                .map_err(|error| failed(&error))?;
        }
        Ok(Self { mesh, topics, port })
    }

    /// Starts the gossip task, which passes members' messages to `on_message`.
    pub(crate) fn start(self, membership: Members, on_message: impl Fn(Peer, &[u8]) + Send + 'static) -> Gossip {
        let (publish, outbox) = mpsc::channel(16);
        let end = CancellationToken::new();
        let (linked_sender, linked) = watch::channel(Vec::new());
        let task = Task {
            mesh: self.mesh,
            topics: self.topics,
            me: membership.own().peer(),
            table: membership.watch(),
            membership,
            former: VecDeque::new(),
            members: HashMap::new(),
            synced: Table::default(),
            dialled: HashMap::new(),
            linked: linked_sender,
            last_message: HashMap::new(),
            rejected: HashMap::new(),
            rejection_log: LogThrottle::default(),
        };
        let ended = end.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = task.run(outbox, on_message) => {}
                () = ended.cancelled() => {}
            }
        });
        Gossip {
            publish,
            port: self.port,
            linked,
            end,
        }
    }
}

/// Builds the libp2p stack: gossipsub over TCP, Noise and yamux, with limits on connections and handshakes.
fn new_mesh(identity: &Identity) -> Result<Mesh, GossipError> {
    let failed = |error: &dyn std::fmt::Display| GossipError(error.to_string());
    let pair = Keypair::ed25519_from_bytes(*identity.seed()).map_err(|error| failed(&error))?;
    let config = configuration()?;
    let transport = tcp::tokio::Transport::new(tcp::Config::default().nodelay(true))
        .upgrade(Version::V1Lazy)
        .authenticate(noise::Config::new(&pair).map_err(|error| failed(&error))?)
        .multiplex(yamux::Config::default())
        .boxed();
    let limits = ConnectionLimits::default()
        .with_max_established_incoming(Some(CONNECTIONS.count()))
        .with_max_established_per_peer(Some(MAX_PER_MEMBER));
    let limits = connection_limits::Behaviour::new(limits);
    // The builder gives each handshake 10 s.
    let mesh: Mesh = SwarmBuilder::with_existing_identity(pair)
        .with_tokio()
        .with_other_transport(|_| HandshakeLimit {
            transport,
            slots: Slots::new("swarm.gossip_listen", HANDSHAKES),
        })
        .map_err(|error| failed(&error))?
        .with_behaviour(|pair| {
            let gossip = gossipsub::Behaviour::new(MessageAuthenticity::Signed(pair.clone()), config)?;
            Ok(MeshBehaviour {
                allowed: allow_block_list::Behaviour::default(),
                limits,
                gossip,
            })
        })
        .map_err(|error| failed(&error))?
        .build();
    Ok(mesh)
}

fn address(at: SocketAddr) -> Multiaddr {
    Multiaddr::from(at.ip().to_canonical()).with(Protocol::Tcp(at.port()))
}

/// A non-member whose connections are rejected.
#[derive(Clone, Copy)]
struct RejectedPeer {
    /// First attempt.
    since: Instant,
    /// Latest attempt.
    last: Instant,
}

/// A connection that this node has opened, or is opening.
struct Dialled {
    peer: PeerId,
    /// When the peer was last seen to be a neighbour.
    wanted: Instant,
}

struct Task {
    mesh: Mesh,
    topics: Topics,
    me: Peer,
    table: watch::Receiver<Table>,
    membership: Members,
    /// The most recent former members. They have the key, so their rejection is not logged as a warning.
    former: VecDeque<PeerId>,
    /// The allow list.
    members: HashMap<PeerId, Peer>,
    /// The member list that the allow list was made from.
    synced: Table,
    dialled: HashMap<ConnectionId, Dialled>,
    linked: watch::Sender<Vec<Peer>>,
    /// Per author, for the rate limit.
    last_message: HashMap<PeerId, Instant>,
    rejected: HashMap<PeerId, RejectedPeer>,
    rejection_log: LogThrottle,
}

impl Task {
    /// Publishes the messages of `outbox`, delivers those of peers, and keeps the connections in step with the members.
    async fn run(mut self, mut outbox: mpsc::Receiver<(Audience, Bytes)>, on_message: impl Fn(Peer, &[u8])) {
        let mut redial = tokio::time::interval(REDIAL_INTERVAL);
        let mut changes = true;
        loop {
            tokio::select! {
                queued = outbox.recv() => match queued {
                    // The node is gone.
                    None => return,
                    Some((audience, text)) => {
                        let topic = self.topics.select(audience, self.table.borrow().len()).clone();
                        if let Err(error) = self.mesh.behaviour_mut().gossip.publish(topic, text) {
                            tracing::debug!(%error, "gossip publish failed");
                        }
                    }
                },
                changed = self.table.changed(), if changes => {
                    // A closed channel is always ready, so this branch is then disabled.
                    changes = changed.is_ok();
                    self.sync_members();
                    // A mass join changes the neighbours many times a second, so a node with enough links waits for the
                    // next tick.
                    if self.dialled.len() < LINKS {
                        self.sync_links();
                    }
                }
                _ = redial.tick() => {
                    self.sync_members();
                    self.sync_links();
                }
                event = self.mesh.select_next_some() => self.handle_event(event, &on_message),
            }
        }
    }

    /// Syncs the allow list with the member list.
    fn sync_members(&mut self) {
        let table = self.table.borrow().clone();
        let before = std::mem::replace(&mut self.synced, table.clone());
        let address = |table: &Table, peer: &Peer| {
            table
                .binary_search_by_key(peer, Member::peer)
                .ok()
                .map(|at| table[at].address)
        };
        // A connection from or to an old address looks open for many minutes, so it is closed when either end moves.
        let moved = |peer: &Peer| address(&before, peer) != address(&table, peer);
        let own_moved = moved(&self.me);
        self.members.retain(|id, peer| {
            let stays = address(&table, peer).is_some();
            if !stays {
                self.mesh.behaviour_mut().allowed.disallow_peer(*id);
                // A former member has the cluster key, so its refused connections deserve no warning.
                self.former.push_front(*id);
                self.former.truncate(MAX_REJECTED);
            } else if (own_moved || moved(peer)) && self.mesh.is_connected(id) {
                let _ = self.mesh.disconnect_peer_id(*id);
            }
            stays
        });

        for peer in table
            .iter()
            .map(Member::peer)
            .filter(|peer| address(&before, peer).is_none())
        {
            if let Some(id) = peer_id(peer) {
                self.mesh.behaviour_mut().allowed.allow_peer(id);
                self.members.insert(id, peer);
            }
        }

        // These times limit each author's rate of messages, and are of no use after the interval.
        self.last_message.retain(|_, at| at.elapsed() < MIN_INTERVAL);
    }

    /// Dials missing neighbours, and disconnects from former ones.
    fn sync_links(&mut self) {
        let table = self.synced.clone();
        let now = Instant::now();
        for member in neighbours(&table, &self.me, self.topics.large) {
            let Some(peer) = peer_id(member.peer()) else { continue };
            for link in self.dialled.values_mut().filter(|link| link.peer == peer) {
                link.wanted = now;
            }
            let at = SocketAddr::new(member.address.ip(), member.gossip);
            // From the listener's port, two nodes that dial each other at once would share one TCP connection.
            let dial = DialOpts::peer_id(peer)
                .addresses(vec![address(at)])
                .allocate_new_port()
                .build();
            let connection = dial.connection_id();
            match self.mesh.dial(dial) {
                Ok(()) => {
                    self.dialled.insert(connection, Dialled { peer, wanted: now });
                    // The neighbour admits only members, and may not know this node yet.
                    self.membership.try_announce(member.clone());
                }
                // Connected, or dialling.
                Err(DialError::DialPeerConditionFalse(_)) => {}
                Err(error) => tracing::debug!(%error, %at, "gossip dial failed"),
            }
        }

        // The connection to a former neighbour lingers, so that the mesh can move to the new one first.
        for (connection, _) in self.dialled.iter().filter(|(_, link)| now - link.wanted >= LINGER) {
            self.mesh.close_connection(*connection);
        }
    }

    fn publish_links(&self) {
        let linked = self
            .mesh
            .connected_peers()
            .filter_map(|id| self.members.get(id).copied());
        self.linked.send_replace(linked.collect());
    }

    /// Records a rejection; true if the peer has been retrying for longer than a join takes.
    fn record_rejection(&mut self, id: PeerId) -> bool {
        let now = Instant::now();
        let members = &self.members;
        // A pause resets the record: the peer may be a member that restarted.
        self.rejected
            .retain(|id, peer| now - peer.last < REJECTED_TTL && !members.contains_key(id));
        if members.contains_key(&id) || self.former.contains(&id) || self.rejected.len() >= MAX_REJECTED {
            return false;
        }
        let peer = self
            .rejected
            .entry(id)
            .or_insert(RejectedPeer { since: now, last: now });
        peer.last = now;
        now - peer.since >= JOIN_GRACE
    }

    /// Handles an event of libp2p: delivers a message, or records a change of the connections.
    fn handle_event(&mut self, event: SwarmEvent<MeshBehaviourEvent>, on_message: &impl Fn(Peer, &[u8])) {
        match event {
            SwarmEvent::Behaviour(MeshBehaviourEvent::Gossip(gossipsub::Event::Message {
                propagation_source,
                message_id,
                message,
            })) => {
                // Gossipsub forwards a message only after it has been reported as valid.
                let acceptance = self.deliver(&message, on_message);
                let gossip = &mut self.mesh.behaviour_mut().gossip;
                let _ = gossip.report_message_validation_result(&message_id, &propagation_source, acceptance);
            }
            SwarmEvent::IncomingConnectionError {
                send_back_addr,
                peer_id,
                error,
                ..
            } => {
                // A joining node is refused until it is known, so only one that keeps trying causes a warning.
                if peer_id.is_some_and(|id| self.record_rejection(id)) && self.rejection_log.now() {
                    tracing::warn!(
                        from = %send_back_addr, peer = ?peer_id,
                        "gossip connection from a non-member refused; if it belongs to this cluster, put our key \
                         into its swarm.cluster_key_file, else block its access to swarm.gossip_listen"
                    );
                } else {
                    tracing::debug!(from = %send_back_addr, %error, "incoming gossip connection failed");
                }
            }
            SwarmEvent::OutgoingConnectionError {
                connection_id,
                peer_id,
                error,
            } => {
                self.dialled.remove(&connection_id);
                tracing::debug!(
                    peer = ?peer_id,
                    %error,
                    "gossip peer unreachable; check that the port of swarm.gossip_listen is open"
                );
            }
            // The list of connected members is published only within this node, and is not gossiped.
            SwarmEvent::ConnectionEstablished { .. } => self.publish_links(),
            SwarmEvent::ConnectionClosed { connection_id, .. } => {
                self.dialled.remove(&connection_id);
                self.publish_links();
            }
            _ => {}
        }
    }

    /// Hands a message to `on_message`, unless its author is unknown or sends too often.
    fn deliver(&mut self, message: &gossipsub::Message, on_message: &impl Fn(Peer, &[u8])) -> MessageAcceptance {
        let author = message
            .source
            .and_then(|id| self.members.get(&id).map(|peer| (*peer, id)));
        // A message may arrive before its author is in the member list.
        let Some((peer, id)) = author else {
            return MessageAcceptance::Ignore;
        };
        let now = Instant::now();
        let before = self.last_message.insert(id, now);
        if before.is_some_and(|before| now - before < MIN_INTERVAL) {
            return MessageAcceptance::Ignore;
        }
        on_message(peer, &message.data);
        MessageAcceptance::Accept
    }
}

/// Returns the peers to dial: successors at distances 1, b, b², b³ among b⁴ members. In a large cluster they come from
/// the node's zone, plus one from another zone, which carries cluster-wide messages. A joining node dials none.
fn neighbours<'t>(table: &'t Table, me: &Peer, large: usize) -> Vec<&'t Member> {
    let large = table.len() > large;
    let Ok(place) = table.binary_search_by_key(me, Member::peer) else {
        return Vec::new();
    };
    let me = &table[place];
    if me.standing == Standing::Joining {
        return Vec::new();
    }

    // A member whose gossip port is unreachable announces port 0.
    let listens = |member: &&Member| member.gossip != 0 && member.standing == Standing::Ready;
    let concerns = |member: &&Member| !large || member.zone == me.zone;
    let all = table
        .iter()
        .filter(|member| member.peer() == me.peer() || (listens(member) && concerns(member)));
    let all: Vec<&Member> = all.collect();
    let Some(own) = all.iter().position(|member| member.peer() == me.peer()) else {
        return Vec::new();
    };

    // The base is at least 2, so that the rounded distances differ.
    let base = (all.len() as f64).powf(1.0 / LINKS as f64).max(2.0);
    let distances = std::iter::successors(Some(1.0), |distance| Some(distance * base));
    let distances = distances
        .map(|distance| distance.round() as usize)
        .take_while(|distance| *distance < all.len());
    let near = distances.map(|distance| all[(own + distance) % all.len()]);

    let behind = table[place..].iter().chain(&table[..place]).filter(listens);
    let beyond = behind.filter(|member| large && member.zone != me.zone).take(1);
    near.take(LINKS).chain(beyond).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn only_large_clusters_publish_per_zone() {
        let topic = |zone, audience, members| Topics::of(zone, 2000).select(audience, members).hash();
        assert_eq!(topic("a", Audience::Near, 2000), topic("b", Audience::Near, 2));
        assert_eq!(topic("a", Audience::Near, 2001), topic("a", Audience::Near, 9000));
        assert_ne!(topic("a", Audience::Near, 2001), topic("b", Audience::Near, 9000));
        assert_eq!(topic("a", Audience::All, 2001), topic("b", Audience::Near, 2));
    }

    #[test]
    fn connection_count_is_constant() {
        for table in [crowd(16, 1), crowd(100, 1), crowd(700, 1)] {
            let mut links = HashMap::<Peer, usize>::new();
            for member in table.iter() {
                for other in neighbours(&table, &member.peer(), 2000) {
                    [member, other]
                        .iter()
                        .for_each(|end| *links.entry(end.peer()).or_default() += 1);
                }
            }
            assert!(links.len() == table.len() && links.values().all(|count| *count == 8));
        }
    }

    /// Selects the links that a test counts.
    type Counts = fn(&Member, &Member) -> bool;

    /// Returns a member list spread evenly over `zones`.
    fn crowd(members: u32, zones: u32) -> Table {
        let member = |number: u32| {
            let peer = Peer(*blake3::hash(&number.to_le_bytes()).as_bytes());
            let zone = format!("z{}", number % zones);
            let mut member = Member::new(peer, (Ipv4Addr::from(number + 1), 1).into(), &zone, 1, 1);
            (member.gossip, member.standing) = (2, Standing::Ready);
            member
        };
        let mut all: Vec<Member> = (0..members).map(member).collect();
        all.sort_by_key(Member::peer);
        Arc::new(all)
    }

    #[test]
    fn neighbours_connect_all_zones() {
        let own = |one: &Member, other: &Member| one.zone == other.zone;
        let any = |_: &Member, _: &Member| true;
        let cases = [
            (crowd(100, 3), any as Counts, 100, 8),
            (crowd(3000, 3), own as Counts, 1000, 20),
            (crowd(3000, 3), any as Counts, 3000, 24),
        ];
        for (table, counts, reach, hops) in cases {
            let near = |peer: &Peer| {
                let all = neighbours(&table, peer, 2000).into_iter();
                all.filter(|member| counts(member, &table[0]))
                    .map(Member::peer)
                    .collect::<Vec<_>>()
            };
            let mut reached = std::collections::BTreeSet::from([table[0].peer()]);
            let mut edge = vec![table[0].peer()];
            let mut steps = 0;
            while !edge.is_empty() {
                let next: Vec<Peer> = edge.iter().flat_map(near).collect();
                edge = next.into_iter().filter(|peer| reached.insert(*peer)).collect();
                steps += 1;
            }
            assert_eq!(reached.len(), reach);
            assert!(steps <= hops, "in {steps} steps");
            for member in table.iter() {
                let links = neighbours(&table, &member.peer(), 2000);
                assert!(
                    links.iter().filter(|other| counts(other, member)).count() <= LINKS + usize::from(reach > 1000)
                );
                assert!(links.len() <= LINKS + 1);
            }
        }
    }
}
