//! What everybody is told: gossipsub between members.
//!
//! Few words that are for all (what a node holds, and what is to be forgotten) go through a mesh of connections of their own, so
//! that bulk never delays them. Noise proves who is at the other end, and only members are let in: those in the list that the cluster
//! key guards. Each node connects to those at distances 1, 2, 4, … in the order of the peers, which keeps the
//! mesh whole as long as every node reaches its neighbour.
//!
//! In a large cluster a node speaks to its own zone only, so that nobody hears of thousands; it listens to both, as members do not
//! grow many at the same moment, and what an operator has said is for all. Messages are signed by their authors, and passed on only if the author is a member and did not speak a moment ago.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use libp2p::allow_block_list::{self, AllowedPeers};
use libp2p::gossipsub::{self, IdentTopic, MessageAcceptance, MessageAuthenticity, ValidationMode};
use libp2p::identity::Keypair;
use libp2p::multiaddr::{Multiaddr, Protocol};
use libp2p::swarm::{DialError, NetworkBehaviour, SwarmEvent};
use libp2p::{PeerId, SwarmBuilder, noise, tcp, yamux};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::identity::Identity;
use super::log_throttle::LogThrottle;
use super::member::{Member, Standing};
use super::members::Table;
use super::peer::{Peer, peer_id};

/// Connections that a node opens to those who hear what it holds.
const LINKS: usize = 8;
/// How often it looks whether they are there.
const LOOK: Duration = Duration::from_secs(2);
/// An author that speaks more often is not passed on: once in 10 s is what is agreed, once a second the most that can be configured,
/// and messages can be late.
const OFTEN: Duration = Duration::from_millis(500);
/// Bytes of a message: a summary of the most objects.
const MOST: usize = 320 << 10;

/// How long it may take until a member that joins is known here.
const JOINING: Duration = Duration::from_secs(5);
/// Strangers that are remembered, and how long they are after they were last seen: a member that is refused tries every [`LOOK`].
const MOST_STRANGERS: usize = 64;
const PAUSE: Duration = Duration::from_secs(8);

/// What is spoken of to whom.
struct Topics {
    all: IdentTopic,
    zone: IdentTopic,
    /// With more members than this, each speaks to its own zone only.
    large: usize,
}

/// Whom something is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audience {
    /// All members, or in a large cluster those of our zone.
    Near,
    /// All members, however many there are.
    All,
}

impl Topics {
    fn of(zone: &str, large: usize) -> Self {
        let all = "shoal/summary/1";
        Self { all: IdentTopic::new(all), zone: IdentTopic::new(format!("{all}/zone/{zone}")), large }
    }

    /// Returns the topic on which one of so many members speaks.
    fn for_whom(&self, audience: Audience, members: usize) -> &IdentTopic {
        if members > self.large && audience == Audience::Near { &self.zone } else { &self.all }
    }
}

/// Gossip among those who are allowed to be there.
#[derive(NetworkBehaviour)]
struct Talk {
    allowed: allow_block_list::Behaviour<AllowedPeers>,
    gossip: gossipsub::Behaviour,
}

type Mesh = libp2p::Swarm<Talk>;

/// Why there is no gossip; completes "cannot set up gossip".
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct GossipError(String);

/// A mesh that listens.
pub(super) struct Bound {
    mesh: Mesh,
    topics: Topics,
    /// Where it listens.
    pub(super) port: u16,
}

impl std::fmt::Debug for Bound {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Bound").field("port", &self.port).finish_non_exhaustive()
    }
}

/// Says things to everybody.
#[derive(Debug, Clone)]
pub(super) struct Gossip {
    say: mpsc::Sender<(Audience, Bytes)>,
    end: CancellationToken,
}

impl Gossip {
    /// Says it, unless much is waiting to be said.
    pub(super) fn say(&self, audience: Audience, text: Bytes) {
        if self.say.try_send((audience, text)).is_err() {
            tracing::debug!("gossip is not keeping up");
        }
    }

    /// Ends all connections: others are about to strike us off their list, and would take us for a stranger who insists.
    pub(super) fn end(&self) {
        self.end.cancel();
    }
}

fn configuration() -> Result<gossipsub::Config, GossipError> {
    let mut builder = gossipsub::ConfigBuilder::default();
    builder
        // The default of 5 s is longer than many a crowd lasts.
        .heartbeat_initial_delay(Duration::from_millis(200))
        .heartbeat_interval(Duration::from_secs(1))
        // Clusters of two or three are meshes, too.
        .mesh_n(4)
        .mesh_n_low(2)
        .mesh_n_high(8)
        .mesh_outbound_min(1)
        .validation_mode(ValidationMode::Strict)
        .validate_messages()
        .max_transmit_size(MOST);
    builder.build().map_err(|error| GossipError(error.to_string()))
}

impl Bound {
    /// Opens the listener. With more than `large` members, each speaks to its own zone only.
    pub(super) async fn bind(
        identity: &Identity,
        zone: &str,
        large: usize,
        listen: SocketAddr,
    ) -> Result<Self, GossipError> {
        let failed = |error: &dyn std::fmt::Display| GossipError(error.to_string());
        let pair = Keypair::ed25519_from_bytes(*identity.seed()).map_err(|error| failed(&error))?;
        let config = configuration()?;
        let mut mesh: Mesh = SwarmBuilder::with_existing_identity(pair)
            .with_tokio()
            .with_tcp(tcp::Config::default().nodelay(true), noise::Config::new, yamux::Config::default)
            .map_err(|error| failed(&error))?
            .with_behaviour(|pair| {
                let gossip = gossipsub::Behaviour::new(MessageAuthenticity::Signed(pair.clone()), config)?;
                Ok(Talk { allowed: allow_block_list::Behaviour::default(), gossip })
            })
            .map_err(|error| failed(&error))?
            .build();
        let topics = Topics::of(zone, large);
        for topic in [&topics.all, &topics.zone] {
            mesh.behaviour_mut().gossip.subscribe(topic).map_err(|error| failed(&error))?;
        }
        mesh.listen_on(address(listen)).map_err(|error| failed(&error))?;
        loop {
            match mesh.select_next_some().await {
                SwarmEvent::NewListenAddr { address, .. } => {
                    let port = address.iter().find_map(|part| match part {
                        Protocol::Tcp(port) => Some(port),
                        _ => None,
                    });
                    return Ok(Self { mesh, topics, port: port.unwrap_or(listen.port()) });
                }
                SwarmEvent::ListenerError { error, .. } => return Err(failed(&error)),
                SwarmEvent::ListenerClosed { reason: Err(error), .. } => return Err(failed(&error)),
                _ => {}
            }
        }
    }

    /// Begins to listen to members and to speak; what members say goes to `hear`.
    pub(super) fn start(
        self,
        me: Peer,
        table: watch::Receiver<Table>,
        hear: impl Fn(Peer, &[u8]) + Send + 'static,
    ) -> Gossip {
        let (say, says) = mpsc::channel(16);
        let end = CancellationToken::new();
        let task = Task {
            mesh: self.mesh,
            topics: self.topics,
            me,
            table,
            members: HashMap::new(),
            heard: HashMap::new(),
            strangers: HashMap::new(),
            told: LogThrottle::default(),
        };
        let ended = end.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = task.run(says, hear) => {}
                () = ended.cancelled() => {}
            }
        });
        Gossip { say, end }
    }
}

fn address(at: SocketAddr) -> Multiaddr {
    Multiaddr::from(at.ip()).with(Protocol::Tcp(at.port()))
}

/// One who is refused.
#[derive(Clone, Copy)]
struct Stranger {
    /// When that began.
    since: Instant,
    /// When it last was.
    last: Instant,
}

struct Task {
    mesh: Mesh,
    topics: Topics,
    me: Peer,
    table: watch::Receiver<Table>,
    /// Who is let in.
    members: HashMap<PeerId, Peer>,
    /// When each author last spoke.
    heard: HashMap<PeerId, Instant>,
    /// Who was refused as no member.
    strangers: HashMap<PeerId, Stranger>,
    told: LogThrottle,
}

impl Task {
    async fn run(mut self, mut says: mpsc::Receiver<(Audience, Bytes)>, hear: impl Fn(Peer, &[u8])) {
        let mut look = tokio::time::interval(LOOK);
        let mut changes = true;
        loop {
            tokio::select! {
                said = says.recv() => match said {
                    // The node is gone.
                    None => return,
                    Some((audience, text)) => {
                        let topic = self.topics.for_whom(audience, self.table.borrow().len()).clone();
                        if let Err(error) = self.mesh.behaviour_mut().gossip.publish(topic, text) {
                            tracing::debug!(%error, "nobody to tell");
                        }
                    }
                },
                changed = self.table.changed(), if changes => {
                    changes = changed.is_ok();
                    self.link();
                }
                _ = look.tick() => self.link(),
                event = self.mesh.select_next_some() => self.take(event, &hear),
            }
        }
    }

    /// Lets members in and nobody else, and connects to those to whom this node should be connected.
    fn link(&mut self) {
        let table = self.table.borrow().clone();
        let members: HashMap<PeerId, Peer> =
            table.iter().filter_map(|member| Some((peer_id(member.peer())?, member.peer()))).collect();
        let allowed = &mut self.mesh.behaviour_mut().allowed;
        for gone in self.members.keys().filter(|id| !members.contains_key(id)) {
            allowed.disallow_peer(*gone);
        }
        for new in members.keys().filter(|id| !self.members.contains_key(id)) {
            allowed.allow_peer(*new);
        }
        self.members = members;
        self.heard.retain(|_, at| at.elapsed() < OFTEN);
        for member in neighbours(&table, &self.me, self.topics.large) {
            let Some(id) = peer_id(member.peer()) else { continue };
            if self.mesh.is_connected(&id) {
                continue;
            }
            let at = SocketAddr::new(member.address.ip(), member.gossip);
            match self.mesh.dial(address(at).with(Protocol::P2p(id))) {
                Ok(()) | Err(DialError::DialPeerConditionFalse(_)) => {}
                Err(error) => tracing::debug!(%error, %at, "could not begin to connect for gossip"),
            }
        }
    }

    /// Whether one who is refused has come for so long that it is not just joining.
    fn is_stranger(&mut self, id: PeerId) -> bool {
        let now = Instant::now();
        let members = &self.members;
        // One who paused has been away, as a member that is started again.
        self.strangers.retain(|id, stranger| now - stranger.last < PAUSE && !members.contains_key(id));
        if members.contains_key(&id) || self.strangers.len() >= MOST_STRANGERS {
            return false;
        }
        let stranger = self.strangers.entry(id).or_insert(Stranger { since: now, last: now });
        stranger.last = now;
        now - stranger.since >= JOINING
    }

    fn take(&mut self, event: SwarmEvent<TalkEvent>, hear: &impl Fn(Peer, &[u8])) {
        match event {
            SwarmEvent::Behaviour(TalkEvent::Gossip(gossipsub::Event::Message {
                propagation_source,
                message_id,
                message,
            })) => {
                let author = message.source.and_then(|id| self.members.get(&id).map(|peer| (*peer, id)));
                let acceptance = match author {
                    Some((peer, id)) => {
                        let now = Instant::now();
                        let often = self.heard.insert(id, now).is_some_and(|before| now - before < OFTEN);
                        if often {
                            MessageAcceptance::Ignore
                        } else {
                            hear(peer, &message.data);
                            MessageAcceptance::Accept
                        }
                    }
                    // News of a member may come before news of its joining.
                    None => MessageAcceptance::Ignore,
                };
                let gossip = &mut self.mesh.behaviour_mut().gossip;
                let _ = gossip.report_message_validation_result(&message_id, &propagation_source, acceptance);
            }
            SwarmEvent::IncomingConnectionError { send_back_addr, peer_id, error, .. } => {
                if peer_id.is_some_and(|id| self.is_stranger(id)) && self.told.now() {
                    tracing::warn!(
                        from = %send_back_addr, peer = ?peer_id,
                        "one who is no member connects for gossip and is refused; if it is a node of this cluster, put our key into its swarm.cluster_key_file, else keep the port of swarm.gossip_listen from it"
                    );
                } else {
                    tracing::debug!(from = %send_back_addr, %error, "a connection for gossip did not come about");
                }
            }
            SwarmEvent::OutgoingConnectionError { peer_id, error, .. } => {
                tracing::debug!(peer = ?peer_id, %error, "could not connect for gossip; check that the port of swarm.gossip_listen is open");
            }
            _ => {}
        }
    }
}

/// Returns those to whom a node connects: at distances 1, 2, 4, … behind it, among all, or among its zone if that is to whom it speaks.
/// Then one is of another zone: by way of such links goes what is for all.
fn neighbours<'t>(table: &'t Table, me: &Peer, large: usize) -> Vec<&'t Member> {
    let large = table.len() > large;
    let Ok(place) = table.binary_search_by_key(me, Member::peer) else { return Vec::new() };
    let me = &table[place];
    let listens = |member: &&Member| member.gossip != 0 && member.standing != Standing::Leaving;
    let concerns = |member: &&Member| !large || member.zone == me.zone;
    let all = table.iter().filter(|member| member.peer() == me.peer() || (listens(member) && concerns(member)));
    let all: Vec<&Member> = all.collect();
    let Some(own) = all.iter().position(|member| member.peer() == me.peer()) else { return Vec::new() };
    let distances = (0..usize::BITS).map(|power| 1 << power).take_while(|distance| *distance < all.len());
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
    fn few_speak_to_all_and_many_to_their_zone() {
        let topic = |zone, audience, members| Topics::of(zone, 2000).for_whom(audience, members).hash();
        assert_eq!(topic("a", Audience::Near, 2000), topic("b", Audience::Near, 2));
        assert_eq!(topic("a", Audience::Near, 2001), topic("a", Audience::Near, 9000));
        assert_ne!(topic("a", Audience::Near, 2001), topic("b", Audience::Near, 9000));
        assert_eq!(topic("a", Audience::All, 2001), topic("b", Audience::Near, 2));
    }

    /// Whether a link from one member to another one counts.
    type Counts = fn(&Member, &Member) -> bool;

    /// Returns so many members, in as many zones.
    fn crowd(members: u32, zones: u32) -> Table {
        let member = |number: u32| {
            let peer = Peer(*blake3::hash(&number.to_le_bytes()).as_bytes());
            let zone = format!("z{}", number % zones);
            let mut member = Member::new(peer, (std::net::Ipv4Addr::from(number + 1), 1).into(), &zone, 1, 1);
            member.gossip = 2;
            member
        };
        let mut all: Vec<Member> = (0..members).map(member).collect();
        all.sort_by_key(Member::peer);
        Arc::new(all)
    }

    #[test]
    fn the_neighbours_connect_all_of_a_zone_and_the_zones_with_each_other() {
        let own = |one: &Member, other: &Member| one.zone == other.zone;
        let any = |_: &Member, _: &Member| true;
        let cases = [
            (crowd(100, 3), any as Counts, 100, 8),
            (crowd(3000, 3), own as Counts, 1000, 16),
            (crowd(3000, 3), any as Counts, 3000, 20),
        ];
        for (table, counts, reach, hops) in cases {
            let near = |peer: &Peer| {
                let all = neighbours(&table, peer, 2000).into_iter();
                all.filter(|member| counts(member, &table[0])).map(Member::peer).collect::<Vec<_>>()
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
