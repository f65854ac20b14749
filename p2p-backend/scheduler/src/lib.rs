//! Decides from where each piece of a blob is fetched and to which peer it is sent.
//!
//! The [`Scheduler`] has no sockets, disk or clock. A *driver* passes it [`Event`]s and carries out its [`Command`]s.
//! The daemon's driver does so with real I/O, and the simulator's with models of a thousand nodes. The same events and
//! seed give the same commands.
//!
//! The scheduler routes each event to a rule in `scheduler/`. Rules have no state: they are functions, whose parameters
//! say which of three parts they read and which they change. A part uses only those above it in this table.
//!
//! | part | component | owns |
//! | --- | --- | --- |
//! | `node` | `catalog` | the cached pieces, size and origin of each blob |
//! | | `directory` | holders, home nodes and leases |
//! | | `peers` | members, their health, lateness, backoff and quarantine |
//! | | `context`, `timing` | timers and commands; measured delays and throughput, which lengthen the timeouts |
//! | | `registries` | backoff and prefetch budget towards registries |
//! | | `bulk` | the blobs whose requests may exceed the windows |
//! | | `announcements`, `tombstones`, `sole_reader` | pending reports; deleted blobs; repositories that only this node reads |
//! | `traffic` | `download` | each missing piece and its state; requests to peers; reads of registries |
//! | | `upload` | requests from peers: their queue, and those that wait for a download |
//! | | `clock`, `second_read` | which peer is too slow; the read of the registry that races such a peer |
//! | `readers` | `access` | local readers, their pending checks, and the authorization cache |
//!
//! Components keep their collections private. docs/dev/protocol.md gives the reason for each rule. Beside the
//! scheduler, drivers call `read_ahead`, which says how far ahead of a caller pieces are wanted.
//!
//! # Terms
//!
//! | term | meaning |
//! | --- | --- |
//! | reader | A reader is a local caller that waits for pieces; a *sole reader* is the only node that reads a blob. |
//! | source | A source is a request to a peer, or a *read* of a mirror or the registry, that is to deliver a piece. |
//! | mirror | In this crate, a mirror is an upstream mirror: a `[[mirror]]` server that is read before the registry. It is not this node. |
//! | upload | An upload is the sending of a piece to a peer that has requested it. A file that a caller stores in the cluster is a *put*. |
//! | scope | A request's `Scope` is its peer, blob, group and mode. A *scoped* object is unrelated: it is in a separate part of the cache. |
//! | home node | The home node of a group of four 1 MiB pieces tracks their holders, and reads them if there is none. |
//! | holder | A holder is a node that has a piece cached or in flight, and uploads it to peers. |
//! | first holder | The first holder is the only peer that had a whole blob before other nodes began to read it. |
//! | replica | A replica is a cached copy that a node searches for among its peers because no holder has reported it. |
//! | lease | A lease lets a peer read pieces from the registry in place of their home node. |
//! | depth | A download's depth is its distance from the registry: 0 for a read, and one more for each peer in between. |
//! | `below` | This field of a request lets it wait only for downloads of a smaller depth, which prevents cycles. |
//! | window | A window limits how much is fetched at once, for one blob or for the whole node. |
//! | bulk transfer | A bulk transfer is the reading of a large file, whose requests may exceed the windows. |
//! | hedge | To hedge is to ask a second source for a piece while the first, late request stays open. |
//! | fall back | To fall back is to read a mirror or the registry because peers have made no progress. |
//! | piece time | The piece time is a moving average of the time in which 1 MiB arrives at this node. Timeouts and windows follow it. |
//! | pace | The pace is the median time in which 1 MiB arrives at this node, by which peers are judged. |
//! | debt | A peer's debt is the time that this node has waited for it, less an allowance for the bytes it has sent. |
//! | excuse | A request is excused, and its deadline extended, while the peer says that its registry is late. |
//! | pass over | To pass over a slow peer is to cancel the requests to it, and not to ask it for a while. |
//! | `PASSES_OVER` | This value of `below` says that the sender passes over a home node or holder or, in a ping, has won a race. |
//! | race | In a race, a *second read* fetches a piece from the registry while a late peer is still asked for it. |
//! | rival | The rival is the late peer against which a second read races. |
#![forbid(unsafe_code)]

mod access;
mod announcements;
mod bulk;
mod catalog;
mod clock;
pub mod config;
mod context;
mod directory;
mod download;
pub mod grid;
mod node;
mod peers;
mod place;
pub mod port;
pub mod protocol;
pub mod read_ahead;
mod readers;
mod registries;
mod rules;
mod scheduler;
mod second_read;
mod sole_reader;
mod time;
mod timing;
mod tombstones;
mod traffic;
mod upload;
mod view;
pub mod wire;

pub use access::{Access, AuthCache, AuthKeys, Authorization, SavedGrant};
pub use bulk::FixedLimits;
pub use config::Config;
pub use download::{PieceState, ReadCause};
pub use grid::Object;
pub use port::{Command, Event};
pub use scheduler::{MAX_READ_PIECES, Scheduler};
pub use time::Time;
pub use tombstones::TOMBSTONE_LIFETIME;
pub use view::{Member, Peer, View, Zone};
