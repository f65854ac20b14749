//! The cluster at a glance: `GET /status` on the mirror's control socket, and `/status.json` on its metrics listener.

use serde::{Deserialize, Serialize};

/// What the nodes have said of themselves. Other entries name a node by its position in `nodes`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// Milliseconds since 1970.
    pub time: u64,
    /// This node first.
    pub nodes: Vec<Node>,
    /// The members beyond the limit of those that are asked.
    pub unasked: usize,
    /// The sums over `nodes`.
    pub traffic: Traffic,
    /// What callers got beyond what origins sent.
    pub saved: u64,
    /// The largest first.
    pub items: Vec<Item>,
    /// The number of items beyond the limit.
    pub more_items: usize,
    pub transfers: Vec<Transfer>,
    pub problems: Vec<Problem>,
}

/// A node of a [`Cluster`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its host name, or else its address.
    pub name: String,
    /// Empty without a cluster.
    pub address: String,
    pub zone: String,
    pub state: NodeState,
    pub traffic: Traffic,
    /// Bytes of its cache, and what that may take.
    pub stored: u64,
    pub room: u64,
}

/// The state of a [`Node`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    #[default]
    Ready,
    Joining,
    Leaving,
    /// It does not answer, or has vanished.
    Down,
}

/// Bytes since the start of a mirror.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Traffic {
    /// To callers.
    pub served: u64,
    /// Read from its disk for them.
    pub cache: u64,
    /// Received from peers, and from registries, sources and other mirrors.
    pub peers: u64,
    pub origin: u64,
    /// To peers.
    pub sent: u64,
}

/// An image, a model, a file, or a group of packages or small files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    /// `None` if it is private, and hidden.
    pub name: Option<String>,
    /// Of its known blobs.
    pub size: u64,
    /// The nodes that have some of it, with their bytes.
    pub held: Vec<(usize, u64)>,
}

/// A node is fetching an item.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfer {
    pub node: usize,
    /// As in [`Item`].
    pub name: Option<String>,
    pub size: u64,
    pub held: u64,
    /// No reader waits for it.
    pub is_prefetch: bool,
    pub reads_origin: bool,
}

/// What is wrong with a node, and the fix.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    pub node: usize,
    pub text: String,
}

/// Seconds for which a failed read is a problem.
pub const RECENT_FAILURE: u64 = 300;

/// Containers of this node could not read an image. The snapshotter sends a list of these to `POST /status/failures`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnreadableImage {
    pub image: String,
    /// A word such as `denied`, as nydusd counts it.
    pub cause: String,
    /// Seconds since the last failed read.
    pub age: u64,
}
