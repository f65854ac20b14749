//! Joining the cluster, and healing partitions.
//!
//! A node asks a peer from [`discovery`](super::discovery) for the member list, its own observed address, and a
//! dial-back to the address it will advertise. Only then is it ready to serve. Discovery keeps running: a seed or
//! former member that is missing from the list is either new or across a partition.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt as _;
use rand::rngs::StdRng;

use super::discovery::{Discovery, MAX_CANDIDATES};
use super::link::LinkError;
use super::log_throttle::LogThrottle;
use super::member::Standing;
use super::members::{MAX_LIST_BYTES, Members};
use super::peer::Peer;
use super::peer_cache::PeerCache;
use super::pool::{Pool, RequestError};
use super::proof::ProofError;
use super::server::{FailureLog, MEMBERS, REACH};

/// Time between discovery rounds.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(30);
/// Initial backoff after a failed round; doubles up to [`DISCOVERY_INTERVAL`].
const RETRY: Duration = Duration::from_millis(500);

/// Former members tried per round.
const MAX_FORMER_MEMBERS: usize = 3;

/// The join and discovery loop.
pub(super) struct Joining {
    pub(super) me: Peer,
    pub(super) discovery: Discovery,
    pub(super) peer_cache: PeerCache,
    pub(super) pool: Arc<Pool>,
    pub(super) members: Members,
    /// Whether the configuration fixes the advertised address.
    pub(super) advertised: bool,
    pub(super) failure_log: Mutex<FailureLog>,
    pub(super) dial_back_log: LogThrottle,
    pub(super) no_seed_log: LogThrottle,
    pub(super) rng: StdRng,
}

/// The result of joining through one address.
enum JoinOutcome {
    Joined,
    /// No usable member at that address.
    NoPeer,
    /// The peer could not reach this node.
    DialBackFailed,
    /// Another node has this node's peer id.
    DuplicateId,
}

impl Joining {
    /// Runs discovery rounds until dropped.
    pub(super) async fn run(mut self) {
        let mut wait = RETRY;
        loop {
            let settled = self.discover().await;
            wait = if settled { DISCOVERY_INTERVAL } else { (wait * 2).min(DISCOVERY_INTERVAL) };
            // Jitter.
            let part = self.rng.random_range(0.5..1.0);
            tokio::select! {
                () = tokio::time::sleep(wait.mul_f64(part)) => {}
                // Rate-limited: any host on the link can trigger this.
                () = self.discovery.changed() => tokio::time::sleep(RETRY).await,
            }
        }
    }

    /// Contacts some discovered addresses that are not in the member list; false if a retry is needed.
    async fn discover(&mut self) -> bool {
        let table = self.members.table();
        let own = table.iter().find(|member| member.peer() == self.me).cloned();
        let ready = own.as_ref().is_some_and(|own| own.standing == Standing::Ready);
        let others = table.iter().filter(|member| member.peer() != self.me);
        let current: Vec<SocketAddr> = others.map(|member| member.address).collect();
        self.peer_cache.note(&current).await;
        let mut named = self.discovery.addresses().await;
        named.retain(|address| own.as_ref().is_none_or(|own| own.address != *address));
        let count = named.len();
        if ready {
            named.retain(|address| table.iter().all(|member| member.address != *address));
        }
        // Each node starts at a different seed, to spread the load.
        if !named.is_empty() {
            let first = usize::from(self.me.0[0]) % named.len();
            named.rotate_left(first);
        }
        named.truncate(MAX_CANDIDATES);
        let gone = self.peer_cache.addresses().into_iter().filter(|address| !current.contains(address));
        let new: Vec<SocketAddr> = gone.filter(|address| !named.contains(address)).collect();
        // Vary the selection between rounds.
        let skip = if new.is_empty() { 0 } else { self.rng.random_range(0..new.len()) };
        named.extend(new.iter().cycle().skip(skip).take(new.len().min(MAX_FORMER_MEMBERS)));
        let mut joined = false;
        for address in named {
            match self.join_via(address).await {
                JoinOutcome::Joined => {
                    joined = true;
                    // One peer provides the whole list.
                    break;
                }
                JoinOutcome::DuplicateId => return false,
                JoinOutcome::DialBackFailed => return false,
                JoinOutcome::NoPeer => {}
            }
        }
        if joined || ready {
            let isolated = table.len() == 1 && !joined && count > 0;
            return !isolated;
        }
        // No peer answered: this is the first node.
        if count > 0 && self.no_seed_log.now() {
            tracing::info!(named = count, "no seed reachable yet; starting as a single-node cluster");
        }
        self.members.change(Standing::Ready, None).await;
        count == 0
    }

    async fn join_via(&mut self, address: SocketAddr) -> JoinOutcome {
        let (peer, list) = match self.request(address).await {
            Ok(answer) => answer,
            Err(error) => return self.failed(address, error),
        };
        let Ok((seen, list)) = postcard::take_from_bytes::<IpAddr>(&list) else { return JoinOutcome::NoPeer };
        let Some(found) = self.members.apply(list).await else {
            tracing::debug!(%address, "peer sent a malformed member list");
            return JoinOutcome::NoPeer;
        };
        let own = self.members.table().iter().find(|member| member.peer() == self.me).cloned();
        let Some(own) = own else { return JoinOutcome::NoPeer };
        // Our id at another address may be from an earlier boot; it is a duplicate only if it answers.
        for other in found.iter().filter(|other| other.peer() == self.me && other.address != own.address) {
            if let Err(LinkError::Proof(error @ ProofError::SamePeer(_))) =
                self.pool.linker().connect(other.address, None).await
            {
                self.failure_log().record(other.address, &LinkError::Proof(error));
                return JoinOutcome::DuplicateId;
            }
        }
        let mut at = own.address;
        if !self.advertised && !seen.is_loopback() {
            at.set_ip(seen);
        }
        if own.standing == Standing::Joining || at != own.address {
            let reach = Bytes::from(at.to_string());
            if let Err(error) = self.pool.send_unknown(address, REACH, reach).await {
                if let RequestError::Status { text, .. } = &error
                    && self.dial_back_log.now()
                {
                    tracing::error!(
                        address = %at, by = %address,
                        "dial-back failed: a member cannot reach us, so this node serves no peers: {text}; open the port of swarm.listen for TCP and UDP, or set swarm.advertise to an address that others reach"
                    );
                }
                return JoinOutcome::DialBackFailed;
            }
            self.members.change(Standing::Ready, Some(at)).await;
            tracing::info!(address = %at, members = found.len(), through = %peer, "joined the cluster");
        }
        if let Some(other) = found.into_iter().find(|member| member.peer() == peer) {
            self.members.announce(other).await;
        }
        JoinOutcome::Joined
    }

    async fn request(&self, address: SocketAddr) -> Result<(Peer, Bytes), RequestError> {
        let (peer, mut answer) = self.pool.send_unknown(address, MEMBERS, Bytes::new()).await?;
        Ok((peer, answer.whole(MAX_LIST_BYTES).await?))
    }

    fn failed(&mut self, address: SocketAddr, error: RequestError) -> JoinOutcome {
        match &error {
            RequestError::Link(link) => {
                self.failure_log().record(address, link);
                match link {
                    LinkError::Proof(ProofError::SamePeer(_)) => JoinOutcome::DuplicateId,
                    _ => JoinOutcome::NoPeer,
                }
            }
            error => {
                tracing::debug!(%address, %error, "member list request failed");
                JoinOutcome::NoPeer
            }
        }
    }

    fn failure_log(&self) -> std::sync::MutexGuard<'_, FailureLog> {
        self.failure_log.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
