//! The interface between the [`Scheduler`](crate::Scheduler) and its driver.
//!
//! The driver passes each [`Event`] to `step`, carries out every [`Command`] in order, and sends [`Event::Tick`] when
//! `wake` is due. It may be late, but drops no command.
//!
//! ```text
//!   readers ──Want──────▶ ┌───────────┐ ──Request──────▶ peer ──────Framed, Bytes, Arrived, Ended──▶
//!   peers ────Requested─▶ │ Scheduler │ ──Answer, Send─▶ that peer ─Sent, Disconnected─────────────▶
//!   views, reports ─────▶ └───────────┘ ──Read─────────▶ upstream ──ReadBytes, ReadPiece, ReadEnded▶
//! ```
#![expect(missing_docs, reason = "a variant's text explains its fields")]

mod command;
mod event;

use std::time::Duration;

pub use command::{Command, ReadRequest};
pub use event::Event;

/// The driver's connections to one peer for piece requests. Each is occupied until its response ends, and further
/// requests wait.
pub const PEER_CONNECTIONS: usize = 8;

/// A request to a peer, numbered by the scheduler.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OutgoingId(pub u64);

/// A request from a peer, numbered uniquely by the driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IncomingId(pub u64);

/// A request to an upstream, numbered in ascending order by the scheduler.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RegistryReadId(pub u64);

/// A local reader of a range of pieces, numbered uniquely by the driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReaderId(pub u64);

/// The [keyed hash](crate::AuthKeys::caller) of a local caller's token; none for an anonymous caller.
pub type Caller = Option<[u8; 32]>;

/// The terms of a local reader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reader {
    pub caller: Caller,
    /// It was granted before, and may read to its end.
    pub authorized: bool,
    /// Only the registry's next answer authorizes it: no cached grant, and no peer's word.
    pub revalidates: bool,
    /// It verifies the bytes against its own digests.
    pub verifies: bool,
    /// It got wrong bytes, and accepts only the registry's.
    pub no_peer: bool,
    /// The blob failed its digest with bytes from mirrors.
    pub no_mirror: bool,
    /// It is a node of a cluster that uses this one as its mirror. Peers may be waiting for it, so it waits for no
    /// peer's download.
    pub relayed: bool,
}

/// In which order a reader needs its pieces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    InOrder,
    Any,
}

/// The target of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Upstream {
    /// An index into [`Config::mirrors`](crate::Config::mirrors).
    Mirror(usize),
    Registry,
}

/// The credential of an upstream read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Credential {
    /// Anonymously, or with the account that this node lends.
    Own,
    /// The token of a local caller.
    Caller([u8; 32]),
}

impl Credential {
    pub fn caller(self) -> Caller {
        if let Self::Caller(caller) = self {
            Some(caller)
        } else {
            None
        }
    }
}

/// How a request to a peer ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    Finished,
    /// No connection, or one to another identity.
    Refused,
    /// An error status.
    Declined,
    /// A broken connection or a malformed response.
    Broken,
}

/// The outcome of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadEnd {
    Finished,
    /// 401, 403 or 404 for this credential.
    Denied,
    /// 429, with its `Retry-After` or a second.
    RateLimited(Duration),
    /// The whole blob came for a range, and was not taken.
    RangesIgnored,
    /// Another size, no such range, or something that is no blob.
    Invalid,
    TimedOut,
    /// No connection, a broken one, or 5xx.
    Failed,
}

/// The registry's answer to whether a caller may read a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Granted,
    Denied,
    /// 429, 5xx or a timeout.
    Unknown,
}

/// Why a peer is in quarantine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Misbehavior {
    /// Its bytes did not match their attestation.
    Bytes,
    /// It signed a hash that the registry's bytes refute.
    FalseAttestation,
    /// It signed two hashes for one piece.
    ConflictingAttestations,
    /// It stated a size that the registry refutes.
    Size,
}

/// Why a reader does not get a piece.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// The registry refuses the caller.
    Denied,
    /// The registry could not be asked about the caller.
    Unproved,
    /// The registry refuses this node and every waiting peer.
    Refused,
    /// No peer has it, and the registry fails.
    Unavailable,
    /// The blob has a tombstone.
    Forgotten,
}

/// An event that the metrics count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Incident {
    Hedge,
    Silent,
    RegistryFallback,
    Referral,
    Lease,
}
