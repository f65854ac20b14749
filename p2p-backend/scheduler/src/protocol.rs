//! The messages that peers exchange about pieces; `wire` encodes them.
//!
//! A [`PieceRequest`] names pieces of one group. The response is a stream of [`Frame`]s and pieces, which ends when
//! every requested piece has been sent, referred or refused. [`Report`] and [`Summary`] have no response.

use std::sync::Arc;

use super::grid::{Mask, Object, Pieces};
use super::view::Peer;

/// An object's source, `<registry>/<repository>`, as the first caller named it.
pub type Origin = Arc<str>;

/// Request priority. Later variants overtake earlier ones in every queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Urgency {
    /// A background fetch.
    Prefetch,
    /// A reader is waiting.
    Demand,
}

/// The role in which a peer is asked, which determines its possible responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RequestMode {
    /// A peer that holds or is fetching the piece: data, busy or gone.
    Holder,
    /// The home node: data, a referral, or keepalives while it fetches.
    Home,
    /// The home node, after two referrals or a useless one: data or keepalives.
    NoReferral,
    /// Sent by a home node that looks for replicas: cached data or gone. Triggers no fetch.
    CachedOnly,
}

/// A request for pieces of one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PieceRequest {
    /// The object.
    pub object: Object,
    /// The stored size of the object, if the requester knows it.
    pub size: Option<u64>,
    /// The repository that serves it.
    pub origin: Origin,
    /// The group.
    pub group: u32,
    /// The pieces.
    pub mask: Mask,
    /// The resume offset within the piece; only valid with a single piece.
    pub offset: u32,
    /// The role of the receiver.
    pub mode: RequestMode,
    /// A peer that is itself waiting may queue the requester only if its depth is less than this; prevents wait cycles.
    pub below: u8,
    /// The priority.
    pub urgency: Urgency,
    /// The requester can take a lease: the registry accepted its caller's token, or needs none.
    pub can_read: bool,
    /// A reader on the requester awaits authorization, which [`Frame::Public`] would provide.
    pub unauthorized: bool,
    /// The requester's pieces, so that the receiver can fetch from it or refer peers to it.
    pub have: Pieces,
    /// The requester's upload backlog, in pieces.
    pub backlog: u8,
}

/// As [`PieceRequest::below`]: the requester passes over the home nodes before the receiver. Older nodes see a depth
/// that none reaches.
///
/// To the first home node it says that the holder which that has named is slow, and in a ping that the receiver has
/// lost a race.
pub(crate) const PASSES_OVER: u8 = u8::MAX - 1;

/// A node that holds or is fetching pieces of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Holder {
    /// Its peer id.
    pub peer: Peer,
    /// Cached pieces.
    pub have: Mask,
    /// In-flight pieces.
    pub coming: Mask,
    /// Its estimated upload backlog, in pieces.
    pub backlog: u8,
}

/// A node's pieces of an object, and its load.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HaveMap {
    /// Cached pieces.
    pub have: Pieces,
    /// In-flight pieces.
    pub coming: Pieces,
    /// Its upload backlog, in pieces.
    pub backlog: u8,
    /// Other known holders.
    pub others: Vec<Other>,
    /// The size of the object, if known.
    pub size: Option<Size>,
}

/// An object's size as a peer reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Size {
    /// In bytes, as stored.
    pub bytes: u64,
    /// Known from the registry or the digest of the whole, and not from another member.
    pub sure: bool,
}

/// Second-hand information about a holder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Other {
    /// Its peer id.
    pub peer: Peer,
    /// Cached pieces.
    pub have: Pieces,
    /// Its estimated upload backlog, in pieces.
    pub backlog: u8,
}

/// A piece's hash, signed by the node that read the piece from the registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PieceAttestation {
    /// The signer.
    pub by: Peer,
    /// The BLAKE3 of the piece.
    pub sum: Sum,
}

/// The BLAKE3 of a piece.
pub type Sum = [u8; 32];

/// The value of `retry_after`, in milliseconds, with which a keepalive says that the registry is late.
pub(crate) const HELD_UP: u32 = 1;

/// A part of the response to a [`PieceRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// A keepalive: the pieces will follow. Sent every [`keepalive_interval`](super::Config::keepalive_interval).
    Pending {
        /// The pieces concerned.
        mask: Mask,
        /// Nodes between the sender and the registry; none if it has the pieces and the upload is queued.
        depth: Option<u8>,
        /// The registry's backoff, in milliseconds.
        retry_after: u32,
    },
    /// A referral to other holders; final for these pieces.
    Refer {
        /// The pieces concerned.
        mask: Mask,
        /// Up to [`MAX_HOLDERS`].
        holders: Vec<Holder>,
    },
    /// The sender is overloaded. It may name idle holders, as a hint that does not count as a referral.
    Busy {
        /// The pieces concerned.
        mask: Mask,
        /// Up to [`MAX_HOLDERS`].
        holders: Vec<Holder>,
    },
    /// The sender neither holds nor expects these pieces.
    Gone {
        /// The pieces concerned.
        mask: Mask,
    },
    /// The requester is to read these from the registry: it is the sole reader, or the home node lacks access.
    Lease {
        /// The pieces concerned.
        mask: Mask,
    },
    /// Refused: the sender does not serve this origin, or the object has a tombstone.
    Denied {
        /// The pieces concerned.
        mask: Mask,
    },
    /// The sender's pieces; accompanies every piece.
    Map(HaveMap),
    /// The object is public: the sender read it from the request's origin without a credential.
    Public {
        /// Its size as stored.
        size: u64,
        /// Remaining validity, in seconds.
        lasts: u32,
    },
}

impl Frame {
    /// Returns the pieces that it is about.
    pub fn mask(&self) -> Mask {
        match self {
            Self::Pending { mask, .. }
            | Self::Refer { mask, .. }
            | Self::Busy { mask, .. }
            | Self::Gone { mask }
            | Self::Lease { mask }
            | Self::Denied { mask } => *mask,
            Self::Map(_) | Self::Public { .. } => Mask::NONE,
        }
    }

    /// Returns the members that it names.
    pub fn named(&self) -> impl Iterator<Item = Peer> {
        let (holders, others): (&[Holder], &[Other]) = match self {
            Self::Refer { holders, .. } | Self::Busy { holders, .. } => (holders, &[]),
            Self::Map(map) => (&[], &map.others),
            _ => (&[], &[]),
        };
        holders
            .iter()
            .map(|holder| holder.peer)
            .chain(others.iter().map(|other| other.peer))
    }
}

/// Maximum number of holders in a referral or a have-map.
pub const MAX_HOLDERS: usize = 3;

/// An update about one group, for its home node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HolderUpdate {
    /// The object.
    pub object: Object,
    /// The group index.
    pub group: u32,
    /// The sender's cached pieces.
    pub have: Mask,
    /// Pieces that the sender is reading from the registry under a lease.
    pub reading: Mask,
    /// Whether this replaces the home node's record instead of adding to it.
    pub all: bool,
}

/// Updates for a home node: completed pieces, leases, withdrawals.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Report {
    /// The sender's upload backlog, in pieces.
    pub backlog: u8,
    /// At most `MAX_UPDATES`.
    pub updates: Vec<HolderUpdate>,
}

/// Maximum number of updates per report.
pub(crate) const MAX_UPDATES: usize = 1024;

/// A broadcast of a node's cache contents; supersedes earlier ones.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Summary {
    /// The sender's cache generation; invalidates the claims of older generations.
    pub generation: u64,
    /// Objects with at least one piece, and their cached share in tenths; at most [`MAX_OBJECTS`].
    pub objects: Vec<(Object, u8)>,
    /// Tombstones, with their remaining lifetime in seconds.
    pub forgotten: Vec<(Object, u32)>,
}

/// Maximum number of objects per summary.
pub const MAX_OBJECTS: usize = 4096;
