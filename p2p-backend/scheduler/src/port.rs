//! What a driver tells the [`Scheduler`](super::Scheduler), and what it has to do for it.
//!
//! The driver has sockets, disks and a clock, and no opinion. It calls [`Scheduler::step`](super::Scheduler::step) with each thing
//! that happened, does every [`Command`] in order, and sends [`Event::Tick`] when [`Scheduler::wake`](super::Scheduler::wake) says so.
//! It may do outputs late (that is what a busy machine looks like), but it drops none, and it never invents an input.
//!
//! ```text
//!   readers ──Want──▶ ┌───────┐ ──Ask──▶ peers ──Frame, Bytes, Arrived, Ended──▶ back in
//!   peers ───Asked──▶ │ Swarm │ ──Answer, Send──▶ that peer ──Sent, Hung──▶ back in
//!   members, news ──▶ └───────┘ ──Read──▶ registry ──ReadBytes, ReadPiece, ReadEnded──▶ back in
//! ```

mod command;
mod event;

use std::time::Duration;

pub use command::Command;
pub use event::Event;

/// A request of ours to a peer, numbered by the swarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OutgoingId(pub u64);

/// A peer's request to us, numbered by the driver; never twice the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IncomingId(pub u64);

/// A request of ours to a registry, numbered by the swarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RegistryReadId(pub u64);

/// Something that a local reader wants, numbered by the driver; never twice the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReaderId(pub u64);

/// Stands for the token of a local caller: a keyed hash, so that no token is in here. None is a caller without one.
pub type Caller = Option<[u8; 32]>;

/// Who reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reader {
    /// With whose right.
    pub caller: Caller,
    /// It compares what it gets with a digest of its own, so that wrong bytes do it no harm.
    pub verifies: bool,
    /// It was given wrong bytes by peers and wants the registry's.
    pub no_peer: bool,
}

/// In which order pieces are of use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// The first first: somebody reads on.
    InOrder,
    /// Any: they are all needed, and it is for the swarm to choose which come first.
    Any,
}

/// How a registry was asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Credential {
    /// Anonymously, or with what this node's configuration has for the registry.
    Own,
    /// With the token of this local caller: the registry let it in, or says so now.
    Caller([u8; 32]),
}

impl Credential {
    /// Returns whose right it is.
    pub(super) fn caller(self) -> Caller {
        match self {
            Self::Own => None,
            Self::Caller(caller) => Some(caller),
        }
    }
}

/// How a request to a peer ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// Its last frame said so.
    Finished,
    /// It could not be connected to, or is not who it should be.
    Refused,
    /// It lives, and answered that it does not do that.
    Declined,
    /// The connection broke, or what came was no message.
    Broken,
}

/// How a request to a registry ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadEnd {
    /// All bytes came.
    Finished,
    /// 401, 403 or 404 for this credential.
    Denied,
    /// 429 or 503; how long it wants to be left alone (a second where it does not say).
    RateLimited(Duration),
    /// It would send all of the object instead of a part, which was not to be taken.
    RangesIgnored,
    /// An answer that makes no sense for this object: another size, nothing at this range, something that is no blob.
    Invalid,
    /// Anything else: no connection, silence, 5xx, a body that ends early.
    Failed,
}

/// What a registry says about a caller and an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The caller may have it (2xx or a redirect that was not followed).
    Granted,
    /// It may not (401, 403, 404).
    Denied,
    /// No answer that says either (429, 5xx, silence).
    Unknown,
}

/// Why somebody is in quarantine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Misbehavior {
    /// It sent bytes that are not what it said.
    Bytes,
    /// It signed a hash that is not that of the registry's bytes.
    FalseAttestation,
    /// It signed two hashes for one piece.
    ConflictingAttestations,
    /// It said that an object has another size than it has.
    Size,
}

/// Why a piece cannot be had.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// The caller has no right to it. It gets no byte, of this or any other piece.
    Denied,
    /// The caller's right is not known, and the registry cannot be asked.
    Unproved,
    /// The registry refuses it to us and to everybody who asked us.
    Refused,
    /// Nobody has it, and the registry fails.
    Unavailable,
    /// It was forgotten.
    Forgotten,
}

/// Things worth counting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Incident {
    /// A second source was asked because the first was slow.
    Hedge,
    /// A source was left because it was silent.
    Silent,
    /// We went to the registry although we are not the home.
    RegistryFallback,
    /// We sent somebody on.
    Referral,
    /// We read for others what they cannot read, or let them read it.
    Lease,
}
