//! Decides from where each piece of a blob is fetched and to which peer it is sent.
//!
//! The [`Scheduler`] has no sockets, disk or clock. A driver passes it [`Event`]s and carries out its [`Command`]s: the daemon's
//! with real I/O, the simulator's with models of a thousand nodes. The same events and seed give the same commands.
//!
//! | component | owns |
//! | --- | --- |
//! | `catalog` | the cached pieces, size and origin of each blob |
//! | `download` | each missing piece and its state; requests to peers; reads of registries |
//! | `upload` | requests from peers: their queue, and those that wait for a download |
//! | `directory` | holders, home nodes and leases |
//! | `peers` | members, their health, lateness, backoff and quarantine |
//! | `clock`, `second_read` | which peer is too slow; the read of the registry that races such a peer |
//! | `timing` | measured delays and throughput, which lengthen the timeouts |
//! | `registries` | backoff and prefetch budget towards registries |
//! | `bulk` | the blobs whose requests may exceed the windows |
//! | `access`, `readers` | the authorization cache; local readers |
//! | `announcements`, `tombstones`, `sole_reader` | pending reports; deleted blobs; repositories that only this node reads |
//!
//! Components keep their collections private. Rules that involve several of them are in `scheduler`, by the event that triggers them.
//! docs/dev/protocol.md gives the reason for each rule.
#![forbid(unsafe_code)]

mod access;
mod announcements;
mod bulk;
mod catalog;
mod clock;
mod compat;
pub mod config;
mod context;
mod directory;
mod download;
pub mod grid;
mod peers;
mod place;
pub mod port;
pub mod protocol;
mod readers;
mod registries;
mod rules;
mod scheduler;
mod second_read;
mod sole_reader;
pub mod time;
mod timing;
mod tombstones;
mod upload;
pub mod view;
pub mod wire;

pub use access::{Access, AuthCache, AuthKeys, Authorization, SavedGrant};
#[doc(hidden)]
pub use bulk::FixedLimits;
pub use compat::LONGEST_READ;
pub use config::Config;
pub use download::{PieceState, ReadCause};
pub use grid::Object;
pub use port::{Command, Event};
pub use scheduler::{MAX_READ_PIECES, Scheduler};
pub use time::Time;
pub use tombstones::TOMBSTONE_LIFETIME;
pub use view::{Member, Peer, View, Zone};
