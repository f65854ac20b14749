//! Status reports for the operator.

use std::collections::BTreeMap;

use nydus_rafs::Digest;
use nydus_registry::control::CachedBlob;
use nydus_registry::overview::{Blob, Diagnosis, Peer, Status};
use nydus_scheduler::protocol::Urgency;

use super::readers::LocalReader;
use super::{Driver, view};
use crate::cluster::member::{Member, Standing};
use crate::counters::SourceLabel;

fn standing(member: &Member) -> String {
    match member.standing {
        Standing::Joining => "joining",
        Standing::Ready => "ready",
        Standing::Leaving => "leaving",
    }
    .into()
}

impl Driver {
    /// Returns the node's status, or `None` before it has started.
    pub(crate) fn status(&self) -> Option<Diagnosis> {
        let (node, metrics) = (self.node()?, &self.metrics);
        let table = node.table();
        let own = view::find(&table, &node.identity().peer())?;
        let bytes = |source| metrics.bytes.get_or_create(&SourceLabel { source }).get();
        let (registry, peers) = (bytes("registry"), bytes("peer"));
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
        Some(Diagnosis { status, problems: node.problems() })
    }

    /// Returns the blobs in flight, each with whether no reader waits for it, and whether this node reads its origin.
    pub(crate) fn fetching(&self) -> BTreeMap<Digest, (bool, bool)> {
        let (state, mut all) = (self.state(), BTreeMap::new());
        for LocalReader { context, .. } in state.readers.values() {
            all.entry(context.digest()).or_insert((true, false)).0 &= context.urgency == Urgency::Prefetch;
        }
        for read in state.reads.values() {
            all.entry(read.object().0).or_insert((false, false)).1 = true;
        }
        all
    }

    /// Lists the cluster members.
    pub(crate) fn peers(&self) -> Vec<Peer> {
        let Some(node) = self.node() else { return Vec::new() };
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

    /// Lists the cached blobs.
    pub(crate) fn blobs(&self) -> Vec<Blob> {
        let stated = self.store.stated();
        let describe = |(name, blob, proved): (_, CachedBlob, _)| Blob {
            digest: format!("sha256:{}", stated.get(&name).unwrap_or(&name)),
            size: blob.size,
            stored_bytes: blob.cached,
            proved,
        };
        let mut blobs: Vec<Blob> = self.store.list().into_iter().map(describe).collect();
        blobs.sort_by(|one, other| one.digest.cmp(&other.digest));
        blobs
    }
}
