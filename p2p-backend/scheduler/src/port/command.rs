//! Commands from the scheduler to the driver.

use std::ops::Range;

use crate::access::Access;
use crate::grid::{Object, Pieces};
use crate::port::{
    Credential, Failure, Incident, IncomingId, Misbehavior, OutgoingId, ReaderId, RegistryReadId, Upstream,
};
use crate::protocol::{Frame, Origin, PieceRequest, Report, Sum, Summary};
use crate::view::Peer;

#[derive(Debug, Clone)]
pub enum Command {
    /// Send a request to a peer.
    Request {
        outgoing: OutgoingId,
        to: Peer,
        request: PieceRequest,
    },
    /// Drop a request; no more events for it.
    Cancel { outgoing: OutgoingId },
    /// Sign the hash of a piece from an upstream; precedes its `Keep`.
    Attest { object: Object, piece: u32, sum: Sum },
    /// Cache a piece from a peer or (`from` is none) an upstream. If the disk is full, pass it on and send `Lost`.
    Keep {
        from: Option<OutgoingId>,
        object: Object,
        piece: u32,
    },
    /// Discard an arrived piece that is wrong or late.
    Reject { outgoing: OutgoingId, piece: u32 },
    /// Remove pieces from the cache.
    Drop { object: Object, pieces: Pieces },
    /// Release pieces to readers that do not verify.
    Trust { object: Object, pieces: Pieces },
    /// Send a frame.
    Answer { incoming: IncomingId, frame: Frame },
    /// Send `map`, a piece from `offset` on, and its attestation; stream it if it is still arriving.
    Send {
        incoming: IncomingId,
        object: Object,
        piece: u32,
        offset: u32,
        map: Frame,
    },
    /// Break the connection: a piece will not be completed.
    Abort { incoming: IncomingId },
    /// End the response.
    Close { incoming: IncomingId },
    /// Read from an upstream.
    Read(ReadRequest),
    /// Drop a read; no more events for it.
    StopRead { reading: RegistryReadId },
    /// Ask the registry whether a caller may read a blob, unless a read that [authorizes](ReadRequest::authorizes) it
    /// is answered.
    Check { access: Access },
    /// A peer's claim of a size, for the readers that are granted next.
    PeerSize { object: Object, size: u64 },
    /// The reader may have bytes from now on.
    Grant { want: ReaderId },
    /// The reader will not get these pieces.
    Fail {
        want: ReaderId,
        pieces: Pieces,
        why: Failure,
    },
    /// Send holder updates to a home node; a loss does little harm.
    Report { to: Peer, report: Report },
    /// Publish to all members.
    Gossip { summary: Summary },
    /// Delete the files of a withdrawn blob.
    Unlink { object: Object },
    /// The last upload of a leaving node has ended.
    Drained,
    /// Log a quarantine, with the piece that was the evidence.
    Quarantine {
        peer: Peer,
        misbehavior: Misbehavior,
        object: Object,
        piece: u32,
    },
    /// Compare a complete blob with its digest, and send `Verified` or `Corrupt`.
    Verify { object: Object },
    /// Count it in the metrics.
    Count(Incident),
}

/// One ranged request for neighbouring pieces.
#[derive(Debug, Clone)]
pub struct ReadRequest {
    pub reading: RegistryReadId,
    pub upstream: Upstream,
    pub object: Object,
    pub size: Option<u64>,
    /// Its registry is a configured one.
    pub origin: Origin,
    pub credential: Credential,
    pub pieces: Range<u32>,
    /// Bytes of the first piece that came before, and need not come again.
    pub offset: u32,
    /// Take the whole blob if the range is ignored.
    pub all: bool,
    /// Its answer authorizes the caller, so it must not skip the registry by a remembered redirect.
    pub authorizes: bool,
}

impl ReadRequest {
    pub fn access(&self) -> Access {
        Access {
            caller: self.credential.caller(),
            object: self.object,
            origin: self.origin.clone(),
        }
    }
}
