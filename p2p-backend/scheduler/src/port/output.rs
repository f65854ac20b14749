//! What there is to do.

use std::ops::Range;

use super::{Blame, Caller, Credential, Event, Exchange, Failure, Inbound, Reading, Want};
use crate::grid::{Object, Pieces};
use crate::members::Peer;
use crate::message::{Ask, Frame, Origin, Report, Summary};

/// Something to do.
#[derive(Debug, Clone)]
pub enum Output {
    /// Send an ask to a peer on a kept connection, or a new one; at most four per peer. Feed what comes back.
    Ask {
        /// Its number.
        exchange: Exchange,
        /// Whom.
        to: Peer,
        /// What.
        ask: Ask,
    },
    /// Take no more from this request: close its connection unless what is left of it is little. Nothing is fed for it any more.
    Leave {
        /// Which.
        exchange: Exchange,
    },
    /// Keep the bytes that arrived for this piece, on the disk and for those who wait. If the disk is full pass them on and
    /// feed [`Input::Lost`](super::Input::Lost) when they are gone.
    Keep {
        /// On which request they came; none if from the registry.
        from: Option<Exchange>,
        /// Of what.
        object: Object,
        /// Which.
        piece: u32,
    },
    /// Forget what arrived for this piece on this request: it is not what it should be, or came too late.
    Reject {
        /// On which request.
        exchange: Exchange,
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
        inbound: Inbound,
        /// What.
        frame: Frame,
    },
    /// Send a piece to the asker from this offset on, with [`Frame::Map`] before it and our record of who vouches after
    /// it; if it is just coming from the registry, as it comes. Feed [`Input::Sent`](super::Input::Sent).
    Send {
        /// On which request.
        inbound: Inbound,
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
        inbound: Inbound,
    },
    /// The answer is whole.
    Close {
        /// Which request.
        inbound: Inbound,
    },

    /// Read neighbouring pieces from the registry in one ranged request. Feed what comes.
    Read {
        /// Its number.
        reading: Reading,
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
        /// Whether all of it is taken if the registry gives no part. Else that is [said](super::ReadEnd::Undivided), and nothing taken.
        all: bool,
    },
    /// Take no more from this request. Nothing is fed for it any more.
    StopRead {
        /// Which.
        reading: Reading,
    },
    /// Ask the registry whether this caller may have this object, beside all else, and feed [`Input::Checked`](super::Input::Checked); not needed if an
    /// [`Output::Read`] with the same right is answered first.
    Check {
        /// Who.
        caller: Caller,
        /// What.
        object: Object,
        /// Where.
        origin: Origin,
    },
    /// A member says how large an object is, for readers that are [let in](Output::Grant) next. Feed [`Input::Sized`](super::Input::Sized) when the registry
    /// says it.
    Told {
        /// Which.
        object: Object,
        /// In bytes, as stored.
        size: u64,
    },
    /// The reader may have bytes now. Before it, none; after it, each piece that is there and that it may believe.
    Grant {
        /// Which.
        want: Want,
    },
    /// The reader will not get these.
    Fail {
        /// Which reader.
        want: Want,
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
        blame: Blame,
        /// Of what.
        object: Object,
        /// Which piece gave it away.
        piece: u32,
    },
    /// Log it: an object is whole. Compare it with its digest, and feed [`Input::Sealed`](super::Input::Sealed) or [`Input::Wrong`](super::Input::Wrong).
    Whole {
        /// Which.
        object: Object,
    },
    /// Count it.
    Count(Event),
}
