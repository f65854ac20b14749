//! Events from the driver to the scheduler.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::access::Access;
use crate::grid::{Object, Pieces};
use crate::port::{End, IncomingId, Order, OutgoingId, ReadEnd, Reader, ReaderId, RegistryReadId, Verdict};
use crate::protocol::{Frame, Origin, PieceAttestation, PieceRequest, Report, Sum, Summary, Urgency};
use crate::view::{Peer, View};

/// Something that happened. The driver has authenticated every `from`.
#[derive(Debug, Clone)]
pub enum Event {
    /// A timer is due.
    Tick,
    /// The current members; changes within 100 ms should come as one. A node without a cluster has an empty view.
    View(Arc<View>),
    /// A response carried the address of a peer that the view may lack; precedes the frame that names it.
    Introduced { outgoing: OutgoingId, peer: Peer },
    /// A local reader wants pieces; cached ones may be among them.
    Want {
        want: ReaderId,
        object: Object,
        size: Option<u64>,
        origin: Origin,
        pieces: Range<u32>,
        urgency: Urgency,
        order: Order,
        reader: Reader,
    },
    /// The reader is done or gone; follows every `Want`.
    Unwant { want: ReaderId },
    /// The registry's answer to [`Command::Check`](super::Command::Check).
    Checked { access: Access, verdict: Verdict },
    /// Cached pieces that the scheduler does not know of; `sealed` if the whole matched its digest.
    Restored {
        object: Object,
        size: Option<u64>,
        pieces: Vec<(u32, PieceAttestation)>,
        sealed: bool,
    },
    /// The cache wants to delete a blob; [`Command::Unlink`](super::Command::Unlink) follows.
    Evict { object: Object },
    /// A piece is no longer in the cache.
    Lost { object: Object, piece: u32 },
    /// The registry stated the size of a blob.
    Sized { object: Object, size: u64 },
    /// The registry authorized a caller and stated no size.
    SizeUnknown { object: Object },
    /// The registry sends the whole blob for a range, and the driver spools it.
    RangesIgnored { object: Object },
    /// The whole matches its digest.
    Verified { object: Object },
    /// A verifying reader, or the digest of the whole, rejects these pieces.
    Corrupt { object: Object, pieces: Pieces },
    /// The operator deletes a blob from the cluster, for a day at most.
    Forget { object: Object, lasts: Duration },
    /// This node leaves the cluster.
    Drain,
    /// A peer requests pieces.
    Requested {
        from: Peer,
        incoming: IncomingId,
        request: PieceRequest,
    },
    /// The connection has taken all bytes of a piece.
    Sent { incoming: IncomingId, piece: u32 },
    /// The peer's connection ended before the response did.
    Disconnected { incoming: IncomingId },
    /// Holder updates for this node as a home node.
    Reported { from: Peer, report: Report },
    /// Gossip, by its author.
    Summarized { from: Peer, summary: Summary },
    /// A frame of a response; a [`Frame::Map`] precedes each piece.
    Framed { outgoing: OutgoingId, frame: Frame },
    /// `got` bytes of a piece are here, resumed ones included; sent for the first bytes and about every 64 KiB.
    Bytes { outgoing: OutgoingId, piece: u32, got: u32 },
    /// A whole piece with its BLAKE3, and its attestation if the signature is valid. The driver holds it until `Keep`
    /// or `Reject`.
    Arrived {
        outgoing: OutgoingId,
        piece: u32,
        sum: Sum,
        attestation: Option<PieceAttestation>,
    },
    /// A response has ended.
    Ended { outgoing: OutgoingId, end: End },
    /// The upstream's headers are good; implied by `ReadBytes`.
    ReadAccepted { reading: RegistryReadId },
    /// As `Bytes`, from an upstream.
    ReadBytes {
        reading: RegistryReadId,
        piece: u32,
        got: u32,
    },
    /// A whole piece from an upstream, with its BLAKE3.
    ReadPiece {
        reading: RegistryReadId,
        piece: u32,
        sum: Sum,
    },
    /// A read has ended.
    ReadEnded { reading: RegistryReadId, end: ReadEnd },
}
