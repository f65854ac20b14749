//! Status reports for the operator.

use std::sync::Arc;

use nydus_control::socket::CachedBlob;
use nydus_rafs::Digest;
use nydus_registry::overview::{Blob, Diagnosis, Peer, Status};

use crate::cache::store::{Inspector, Store};
use crate::cluster::member::{Member, Standing};
use crate::counters::{Metrics, SourceLabel};
use crate::names::Names;
use crate::peers::{Peers, find};
use crate::proxy::naming::Naming;
use crate::services::Services;

fn standing(member: &Member) -> String {
    match member.standing {
        Standing::Joining => "joining",
        Standing::Ready => "ready",
        Standing::Leaving => "leaving",
    }
    .into()
}

/// What `nydusctl swarm` shows of this node.
#[derive(Debug)]
pub struct Overview {
    store: Arc<Store>,
    peers: Arc<Peers>,
    metrics: Arc<Metrics>,
    names: Arc<Names>,
    naming: Arc<Naming>,
}

impl Overview {
    pub fn new(services: &Services, naming: &Arc<Naming>) -> Arc<Self> {
        Arc::new(Self {
            store: services.store.clone(),
            peers: services.peers.clone(),
            metrics: services.metrics.clone(),
            names: services.names.clone(),
            naming: naming.clone(),
        })
    }

    /// Returns the node's status, or `None` before it has started.
    pub fn status(&self) -> Option<Diagnosis> {
        let node = self.peers.node()?;
        let metrics = &self.metrics;
        let table = node.table();
        let own = find(&table, &node.identity().peer())?;
        let bytes = |source| metrics.bytes.get_or_create(&SourceLabel { source }).get();
        let registry = bytes("registry");
        let peers = bytes("peer");
        let taken = registry + peers;
        let status = Status {
            peer: own.peer().to_string(),
            address: own.address.to_string(),
            zone: own.zone.to_string(),
            standing: standing(&own),
            members: table.iter().filter(|member| member.standing == Standing::Ready).count() as u64,
            stored_bytes: self.store.cached(),
            registry_bytes: registry,
            peer_bytes: peers,
            sent_bytes: metrics.to_peers.get(),
            egress_ratio: (taken > 0).then(|| registry as f64 / taken as f64),
            quarantines: metrics.quarantines.get(),
        };
        Some(Diagnosis {
            status,
            problems: node.problems(),
        })
    }

    /// Lists the cluster members.
    pub fn peers(&self) -> Vec<Peer> {
        let Some(node) = self.peers.node() else {
            return Vec::new();
        };
        let me = node.identity().peer();
        let describe = |member: &Member| Peer {
            peer: member.peer().to_string(),
            address: member.address.to_string(),
            zone: member.zone.to_string(),
            standing: standing(member),
            boot: member.boot,
            generation: member.generation,
            own: member.peer() == me,
        };
        node.table().iter().map(describe).collect()
    }

    /// Lists the cached blobs that callers have read without a credential. A digest can be enough to read the others.
    pub fn public_blobs(&self) -> Vec<Blob> {
        self.naming.settle_names();
        self.list(|name| self.names.is_public_blob(name))
    }

    /// Lists all cached blobs, for the control socket.
    pub fn blobs(&self) -> Vec<Blob> {
        self.list(|_| true)
    }

    fn list(&self, shows: impl Fn(&Digest) -> bool) -> Vec<Blob> {
        let stated = self.store.stated_digests();
        let describe = |(name, blob, proved): (_, CachedBlob, _)| Blob {
            digest: format!("sha256:{}", stated.get(&name).unwrap_or(&name)),
            size: blob.size,
            stored_bytes: blob.cached,
            proved,
        };
        let cached = Inspector::of(&self.store).list().into_iter();
        let mut blobs: Vec<Blob> = cached.filter(|(name, ..)| shows(name)).map(describe).collect();
        blobs.sort_by(|one, other| one.digest.cmp(&other.digest));
        blobs
    }
}
