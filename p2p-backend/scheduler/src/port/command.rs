//! What there is to do.

use std::ops::Range;

use super::{Caller, Credential, Failure, Incident, IncomingId, Misbehavior, OutgoingId, ReaderId, RegistryReadId};
use crate::grid::{Object, Pieces};
use crate::protocol::{Frame, Origin, PieceRequest, Report, Summary};
use crate::view::Peer;

/// Something to do.
#[derive(Debug, Clone)]
pub enum Command {
    /// Send an ask to a peer on a kept connection, or a new one; at most four per peer. Feed what comes back.
    Request {
        /// Its number.
        outgoing: OutgoingId,
        /// Whom.
        to: Peer,
        /// What.
        request: PieceRequest,
    },
    /// Take no more from this request: close its connection unless what is left of it is little. Nothing is fed for it any more.
    Cancel {
        /// Which.
        outgoing: OutgoingId,
    },
    /// Keep the bytes that arrived for this piece, on the disk and for those who wait. If the disk is full pass them on and
    /// feed [`Event::Lost`](super::Event::Lost) when they are gone.
    Keep {
        /// On which request they came; none if from the registry.
        from: Option<OutgoingId>,
        /// Of what.
        object: Object,
        /// Which.
        piece: u32,
    },
    /// Forget what arrived for this piece on this request: it is not what it should be, or came too late.
    Reject {
        /// On which request.
        outgoing: OutgoingId,
        /// Which.
        piece: u32,
    },
    /// Forget the kept bytes of these pieces, those on the disk too; nobody gets them any more.
    Drop {
        /// Of what.
        object: Object,
        /// Which.
        pieces: Pieces,
    },
    /// Readers that do not verify may have these now, too.
    Trust {
        /// Of what.
        object: Object,
        /// Which.
        pieces: Pieces,
    },

    /// Say this to the asker.
    Answer {
        /// On which request.
        incoming: IncomingId,
        /// What.
        frame: Frame,
    },
    /// Send a piece to the asker from this offset on, with [`Frame::Map`] before it and our record of who vouches after
    /// it; if it is just coming from the registry, as it comes. Feed [`Event::Sent`](super::Event::Sent).
    Send {
        /// On which request.
        incoming: IncomingId,
        /// Of what.
        object: Object,
        /// Which.
        piece: u32,
        /// From which byte.
        offset: u32,
        /// What goes before it.
        map: Frame,
    },
    /// A piece that is being sent will not be completed: break the connection.
    Abort {
        /// Which request.
        incoming: IncomingId,
    },
    /// The answer is whole.
    Close {
        /// Which request.
        incoming: IncomingId,
    },

    /// Read neighbouring pieces from the registry in one ranged request. Feed what comes.
    Read {
        /// Its number.
        reading: RegistryReadId,
        /// Of what.
        object: Object,
        /// Its size, if known.
        size: Option<u64>,
        /// Where. It is one that the configuration allows.
        origin: Origin,
        /// Which.
        pieces: Range<u32>,
        /// Bytes of the first one that came from the registry before, and need not come again.
        offset: u32,
        /// As whom.
        credential: Credential,
        /// Whether all of it is taken if the registry gives no part. Else that is [said](super::ReadEnd::RangesIgnored), and nothing taken.
        all: bool,
    },
    /// Take no more from this request. Nothing is fed for it any more.
    StopRead {
        /// Which.
        reading: RegistryReadId,
    },
    /// Ask the registry whether this caller may have this object, beside all else, and feed [`Event::Checked`](super::Event::Checked); not needed if an
    /// [`Command::Read`] with the same right is answered first.
    Check {
        /// Who.
        caller: Caller,
        /// What.
        object: Object,
        /// Where.
        origin: Origin,
    },
    /// A member says how large an object is, for readers that are [let in](Command::Grant) next. Feed [`Event::Sized`](super::Event::Sized) when the registry
    /// says it.
    PeerSize {
        /// Which.
        object: Object,
        /// In bytes, as stored.
        size: u64,
    },
    /// The reader may have bytes now. Before it, none; after it, each piece that is there and that it may believe.
    Grant {
        /// Which.
        want: ReaderId,
    },
    /// The reader will not get these.
    Fail {
        /// Which reader.
        want: ReaderId,
        /// Which pieces.
        pieces: Pieces,
        /// Why.
        why: Failure,
    },

    /// Bring news to a home. No answer is expected, and a loss does little harm.
    Report {
        /// To whom.
        to: Peer,
        /// What.
        report: Report,
    },
    /// Tell everybody.
    Gossip {
        /// What.
        summary: Summary,
    },
    /// The object is withdrawn and nobody is being sent it: its files may go.
    Unlink {
        /// Which.
        object: Object,
    },
    /// We are done with what we owed to others: the process may end.
    Drained,
    /// Log it: a member is not asked for a long time.
    Quarantine {
        /// Who.
        peer: Peer,
        /// Why.
        misbehavior: Misbehavior,
        /// Of what.
        object: Object,
        /// Which piece gave it away.
        piece: u32,
    },
    /// Log it: an object is whole. Compare it with its digest, and feed [`Event::Verified`](super::Event::Verified) or [`Event::Corrupt`](super::Event::Corrupt).
    Verify {
        /// Which.
        object: Object,
    },
    /// Count it.
    Count(Incident),
}
