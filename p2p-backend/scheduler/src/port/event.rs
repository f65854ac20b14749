//! What happens, as the driver tells it.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::{Caller, End, IncomingId, Order, OutgoingId, ReadEnd, Reader, ReaderId, RegistryReadId, Verdict};
use crate::grid::{Object, Pieces};
use crate::protocol::{Frame, Origin, PieceAttestation, PieceRequest, Report, Sum, Summary, Urgency};
use crate::view::{Peer, View};

/// Something that happened.
#[derive(Debug, Clone)]
pub enum Event {
    /// Time has passed.
    Tick,
    /// The members are these now. Changes within 100 ms should come as one.
    View(Arc<View>),
    /// A member told the driver of another one, and where it is, before the view has it. It comes before what names it.
    Introduced {
        /// On which request; nobody is introduced otherwise.
        outgoing: OutgoingId,
        /// Who.
        peer: Peer,
    },

    /// A local reader wants pieces. What is there already may be left out, and does no harm.
    Want {
        /// Its number.
        want: ReaderId,
        /// Of what.
        object: Object,
        /// Its size as stored, if known.
        size: Option<u64>,
        /// Where it can be read.
        origin: Origin,
        /// Which.
        pieces: Range<u32>,
        /// How soon.
        urgency: Urgency,
        /// In which order.
        order: Order,
        /// For whom.
        reader: Reader,
    },
    /// The reader has what it wanted, or is gone. Always sent, in the end.
    Unwant {
        /// Which.
        want: ReaderId,
    },
    /// What the registry said to an [`Command::Check`](super::Command::Check). What it says to an [`Command::Read`](super::Command::Read) with the same right is said by that.
    Checked {
        /// Whose right.
        caller: Caller,
        /// To what.
        object: Object,
        /// Where.
        origin: Origin,
        /// What it said.
        verdict: Verdict,
    },

    /// The cache has these, from an earlier life; each with who vouched for it. Before anything is asked of us.
    Restored {
        /// Of what.
        object: Object,
        /// Its size.
        size: Option<u64>,
        /// The pieces.
        pieces: Vec<(u32, PieceAttestation)>,
        /// Whether the whole was compared with its digest once.
        sealed: bool,
    },
    /// The cache wants to delete an object, or parts could not be read any more. [`Command::Unlink`](super::Command::Unlink) follows when it may.
    Evict {
        /// Which.
        object: Object,
    },
    /// A piece that was kept cannot be read any more; it is as if it had never come.
    Lost {
        /// Of what.
        object: Object,
        /// Which.
        piece: u32,
    },
    /// The registry says how large an object is.
    Sized {
        /// Which.
        object: Object,
        /// In bytes, as stored.
        size: u64,
    },
    /// The registry sends us all of an object where we asked for a part. Any other part can be read there at once, or soon.
    RangesIgnored {
        /// Which.
        object: Object,
    },
    /// The registry let somebody in to an object, and does not say how large it is.
    SizeUnknown {
        /// Which.
        object: Object,
    },
    /// All pieces are there, and the whole matches its digest.
    Verified {
        /// Which.
        object: Object,
    },
    /// A reader that verifies, or the whole's digest, says that these pieces are wrong.
    Corrupt {
        /// Of what.
        object: Object,
        /// Which.
        pieces: Pieces,
    },
    /// The operator wants this object forgotten everywhere.
    Forget {
        /// Which.
        object: Object,
        /// For how long, a day at most.
        lasts: Duration,
    },
    /// This node is to leave: nothing new is begun for others, and everybody is told.
    Drain,

    /// A member asks. `from` is proved.
    Requested {
        /// Who.
        from: Peer,
        /// The number of the request.
        incoming: IncomingId,
        /// What.
        request: PieceRequest,
    },
    /// All bytes of a piece that we [sent](super::Command::Send) were taken by the other side's connection.
    Sent {
        /// On which request.
        incoming: IncomingId,
        /// Which.
        piece: u32,
    },
    /// The asker hung up, or its connection broke. Not after [`Command::Close`](super::Command::Close).
    Disconnected {
        /// Which request.
        incoming: IncomingId,
    },
    /// A member has news for a home. `from` is proved.
    Reported {
        /// Who.
        from: Peer,
        /// The news.
        report: Report,
    },
    /// A member tells everybody what it holds. `from` is its author.
    Summarized {
        /// Who.
        from: Peer,
        /// What.
        summary: Summary,
    },

    /// The peer whom we asked says something. A [`Frame::Map`] comes before the bytes of the piece that it goes with.
    Framed {
        /// To which request.
        outgoing: OutgoingId,
        /// What.
        frame: Frame,
    },
    /// Bytes of a piece have come from a peer; at least once for the first byte, and then every 64 KiB or so.
    Bytes {
        /// On which request.
        outgoing: OutgoingId,
        /// Which piece.
        piece: u32,
        /// How many of it are there now, those that came from others before included.
        got: u32,
    },
    /// All bytes of a piece have come from a peer. The driver has hashed them, and holds them until it is told to
    /// [keep](super::Command::Keep) or to [reject](super::Command::Reject) them.
    Arrived {
        /// On which request.
        outgoing: OutgoingId,
        /// Which.
        piece: u32,
        /// The BLAKE3 of what came.
        sum: Sum,
        /// What the sender says that it is, if the signature on it is good.
        attestation: Option<PieceAttestation>,
    },
    /// No more will come.
    Ended {
        /// On which request.
        outgoing: OutgoingId,
        /// Why.
        end: End,
    },

    /// Bytes have come from the registry; at least once for the first byte of each piece, and every 64 KiB or so.
    ReadBytes {
        /// On which request.
        reading: RegistryReadId,
        /// Which piece.
        piece: u32,
        /// How many of it are there now.
        got: u32,
    },
    /// All bytes of a piece have come from the registry. The driver signs its hash in our name and stores it with the piece.
    ReadPiece {
        /// On which request.
        reading: RegistryReadId,
        /// Which.
        piece: u32,
        /// Its BLAKE3.
        sum: Sum,
    },
    /// No more will come.
    ReadEnded {
        /// On which request.
        reading: RegistryReadId,
        /// Why.
        end: ReadEnd,
    },
}
