//! The cluster at a glance: `GET /status` on the mirror's control socket, and `/status.json` on its metrics listener.

use std::collections::BTreeMap;
use std::time::Duration;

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
    /// What callers got beyond what origins sent and the indexer read.
    pub saved: u64,
    /// The largest first.
    pub items: Vec<Item>,
    /// The number of items beyond the limit.
    pub more_items: usize,
    pub transfers: Vec<Transfer>,
    pub problems: Vec<Problem>,
    /// What the indexer has last reported, if it runs.
    #[serde(default)]
    pub indexer: Option<Troubles>,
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

/// The bytes that a mirror has counted, over its restarts.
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
    /// Read by the indexer, through the mirror or past it. No pull needs them.
    pub indexer: u64,
    /// When the count began, in seconds since 1970; 0 if that is not known.
    pub since: u64,
}

impl Traffic {
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        let known = [self.since, other.since].into_iter().filter(|since| *since > 0);
        Self {
            served: self.served.saturating_add(other.served),
            cache: self.cache.saturating_add(other.cache),
            peers: self.peers.saturating_add(other.peers),
            origin: self.origin.saturating_add(other.origin),
            sent: self.sent.saturating_add(other.sent),
            indexer: self.indexer.saturating_add(other.indexer),
            since: known.min().unwrap_or(0),
        }
    }

    /// Returns what is set against the served bytes.
    pub fn cost(&self) -> u64 {
        self.origin.saturating_add(self.indexer)
    }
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

/// How often a [`Report`] is sent.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// A program says that it runs, at `POST /status/reports`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub program: Program,
    pub troubles: Troubles,
    /// Bytes that the indexer has read from registries since its last report.
    pub read: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Program {
    Snapshotter,
    Indexer,
}

/// By their kind, such as [`REPOSITORY`]. Anyone may see the texts, so they name no image.
pub type Troubles = BTreeMap<String, String>;

/// The index repository cannot be used.
pub const REPOSITORY: &str = "repository";
/// A registry refuses the indexer an image that pods run.
pub const REFUSED: &str = "refused";
/// Images have long waited for their indexes.
pub const BEHIND: &str = "behind";
