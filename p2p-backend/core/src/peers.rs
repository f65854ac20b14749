//! The other nodes as this one sees them: who is a member, requests to them, and their signatures.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use nydus_host::sync::lock;
use nydus_rafs::Digest;
use nydus_scheduler::config::Trust;
use nydus_scheduler::{Object, Peer, View};

use crate::cache::document::MAX_DOCUMENT;
use crate::cluster::identity::Identity;
use crate::cluster::member::{Member, Standing};
use crate::cluster::{Node, PeerRoute, RequestError, SignedAttestation, Table};

/// No piece has this number, so a signature of sums is no attestation.
const WHOLE: u32 = u32::MAX;

/// Why a member has not answered; completes "it".
#[derive(Debug, thiserror::Error)]
pub enum Unanswered {
    #[error("has left the cluster, or is down")]
    Gone,
    #[error("cannot be reached: {0}")]
    Failed(RequestError),
}

/// A node without `[swarm]` has no identity, and no members.
#[derive(Debug)]
pub struct Peers {
    identity: Option<Arc<Identity>>,
    /// Set when the node starts, which is after all that answers its peers has been made.
    node: OnceLock<Node>,
    view: Mutex<Arc<View>>,
    trust: Trust,
}

impl Peers {
    pub fn new(identity: Option<Arc<Identity>>, trust: Trust) -> Arc<Self> {
        Arc::new(Self {
            identity,
            node: OnceLock::new(),
            view: Mutex::default(),
            trust,
        })
    }

    pub fn identity(&self) -> Option<&Identity> {
        self.identity.as_deref()
    }

    pub fn join(&self, node: Node) -> &Node {
        self.node.get_or_init(|| node)
    }

    pub fn node(&self) -> Option<&Node> {
        self.node.get()
    }

    pub(crate) fn set_view(&self, view: Arc<View>) {
        *lock(&self.view) = view;
    }

    /// Whether this node takes no member's word.
    pub fn wants_proof(&self) -> bool {
        self.trust == Trust::Proof
    }

    /// Returns the other members in the order of their rank for a key.
    pub(crate) fn homes(&self, key: Digest) -> Vec<Peer> {
        let Some(me) = self.identity.as_ref().map(|identity| identity.peer()) else {
            return Vec::new();
        };
        let view = lock(&self.view).clone();
        view.homes_among(&Object(key), 0, |peer| *peer != me)
    }

    /// Returns the cluster-wide home node of a group, unless that is this node.
    pub fn home(&self, object: Object, group: u32) -> Option<Member> {
        let me = self.peer()?;
        let view = lock(&self.view).clone();
        let home = view
            .homes(&me, &object, group)
            .all
            .first()
            .copied()
            .filter(|home| *home != me)?;
        find(&self.node()?.table(), &home)
    }

    /// Returns the cluster-wide home nodes of the first so many `groups`. This node may be one of them.
    pub(crate) fn homes_of_groups(&self, object: Object, groups: u32) -> BTreeSet<Peer> {
        let view = lock(&self.view).clone();
        let home = |group: u32| view.homes(&self.peer()?, &object, group).all.first().copied();
        (0..groups).map_while(home).collect()
    }

    /// None if the peer fails, or has no such route.
    pub async fn ask(&self, peer: Peer, route: PeerRoute, body: Bytes, limit: Duration) -> Option<Bytes> {
        let node = self.node()?;
        let member = find(&node.table(), &peer)?;
        let answer = tokio::time::timeout(limit, node.ask(&member, route, body, MAX_DOCUMENT)).await;
        let answer = answer
            .map_err(|error| error.to_string())
            .and_then(|answer| answer.map_err(|error| error.to_string()));
        answer
            .inspect_err(|error| tracing::debug!(%peer, request = route.0, error, "no answer about metadata"))
            .ok()
    }

    pub fn peer(&self) -> Option<Peer> {
        self.identity.as_ref().map(|identity| identity.peer())
    }

    /// Returns the other ready members, each with whether it is in this node's zone.
    pub fn other_members(&self) -> Vec<(Peer, bool)> {
        let Some(table) = self.node().map(|node| node.table()) else {
            return Vec::new();
        };
        let zone = table
            .iter()
            .find(|member| Some(member.peer()) == self.peer())
            .map(|member| &member.zone);
        let others = table
            .iter()
            .filter(|member| member.standing == Standing::Ready && Some(member.peer()) != self.peer());
        others
            .map(|member| (member.peer(), Some(&member.zone) == zone))
            .collect()
    }

    /// Returns this node's record, and those of the other members.
    pub fn members(&self) -> (Option<Member>, Vec<Member>) {
        let table = self.node().map(|node| node.table()).unwrap_or_default();
        let (mut own, others): (Vec<_>, _) = table.iter().cloned().partition(|it| Some(it.peer()) == self.peer());
        (own.pop(), others)
    }

    pub async fn lost_members(&self) -> Vec<Member> {
        let Some(node) = self.node() else { return Vec::new() };
        node.lost().await
    }

    /// Waits until this node is a ready member, or for `limit`, and until its cluster has formed.
    pub async fn await_joining(&self, limit: Duration) {
        let Some((node, me)) = self.node().zip(self.peer()) else {
            return;
        };
        let is_ready = |table: &Table| find(table, &me).is_some_and(|own| own.standing != Standing::Joining);
        // Its peers then fail with their own causes.
        drop(tokio::time::timeout(limit, node.watch().wait_for(is_ready)).await);
        node.formed().wait().await;
    }

    /// Returns an answer of at most `limit` bytes. It waits for as long as the peer is a member.
    pub async fn ask_member(
        &self,
        member: &Member,
        route: PeerRoute,
        body: Bytes,
        limit: usize,
    ) -> Result<Bytes, Unanswered> {
        let node = self.node().ok_or(Unanswered::Gone)?;
        let mut members = node.watch();
        let gone = async {
            members
                .wait_for(|table| find(table, &member.peer()).is_none())
                .await
                .is_ok()
        };
        tokio::select! {
            biased;
            _ = gone => Err(Unanswered::Gone),
            answer = node.ask(member, route, body, limit) => answer.map_err(Unanswered::Failed),
        }
    }

    /// Signs that `sums` are those of the files `of`; none without a cluster.
    pub fn sign_sums(&self, of: &Digest, sums: &[u8]) -> Option<Vec<u8>> {
        let signed = SignedAttestation::sign(self.identity.as_ref()?, of, WHOLE, blake3::hash(sums).into());
        Some([&signed.by.0[..], &signed.signature.0].concat())
    }

    /// Returns the member that made a signature of [`Self::sign_sums`], unless this node takes no member's word.
    pub fn trusted_signer(&self, of: &Digest, sums: &[u8], signature: &[u8]) -> Option<Peer> {
        let (by, signature) = signature.split_first_chunk()?;
        let by = Peer(*by);
        let signature = crate::cluster::peer::Signature(signature.try_into().ok()?);
        let is_member = self.other_members().iter().any(|(peer, _)| *peer == by);
        let holds = SignedAttestation {
            by,
            sum: blake3::hash(sums).into(),
            signature,
        }
        .holds(of, WHOLE);
        (is_member && holds && !self.wants_proof()).then_some(by)
    }
}

pub fn find(table: &Table, peer: &Peer) -> Option<Member> {
    table
        .binary_search_by_key(peer, Member::peer)
        .ok()
        .map(|at| table[at].clone())
}

/// Returns this machine's name.
pub fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname")
        .unwrap_or_default()
        .trim()
        .to_owned()
}
