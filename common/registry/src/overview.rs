//! A cluster node's status: the JSON at `/swarm/…` on the metrics listener, which `nydusctl swarm` reads.

use serde::{Deserialize, Serialize};

/// `/swarm/status`: the node itself.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// Its peer id.
    pub peer: String,
    /// Its advertised address.
    pub address: String,
    /// Its zone; may be empty.
    pub zone: String,
    /// `joining`, `ready` or `leaving`.
    pub standing: String,
    /// Ready members, including this node.
    pub members: u64,
    /// Bytes of pieces on its disk.
    pub stored_bytes: u64,
    /// Bytes received from registries since its start.
    pub registry_bytes: u64,
    /// Bytes received from peers since its start.
    pub peer_bytes: u64,
    /// Bytes sent to peers since its start.
    pub sent_bytes: u64,
    /// The share of received bytes that came from registries; none if it has received nothing.
    pub egress_ratio: Option<f64>,
    /// Peers quarantined since its start.
    pub quarantines: u64,
}

/// `/swarm/status` in full.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Diagnosis {
    /// The node's state and traffic.
    #[serde(flatten)]
    pub status: Status,
    /// Membership problems, each with its fix.
    #[serde(default)]
    pub problems: Vec<String>,
}

/// The answer to `/swarm/forget/…` on the control socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    /// Nodes that gossip reaches from this one, itself included.
    pub reachable: u64,
    /// Nodes in its member list.
    pub members: u64,
}

/// An entry of `/swarm/peers`: a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// Its peer id.
    pub peer: String,
    /// Its advertised address.
    pub address: String,
    /// Its zone; may be empty.
    pub zone: String,
    /// `joining`, `ready` or `leaving`.
    pub standing: String,
    /// Its boot counter.
    pub boot: u32,
    /// Its cache generation.
    pub generation: u64,
    /// Whether it is this node.
    pub own: bool,
}

/// An entry of `/swarm/blobs`: a fully or partly cached blob.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blob {
    /// `sha256:` and its digest.
    pub digest: String,
    /// Its size as stored.
    pub size: u64,
    /// Cached bytes.
    pub stored_bytes: u64,
    /// Whether the whole blob matched its digest.
    pub proved: bool,
}
