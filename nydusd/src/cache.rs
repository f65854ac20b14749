//! The chunk cache: its files, and the state of each chunk. Does no network I/O, and is the only module that touches
//! cache files.
//!
//! ```text
//!   CacheDir -- CachedBlob (image A) -- Layout -- slots --+-- BlobCache -- CacheFile  <id>.blob.data
//!           \-- CachedBlob (image B) -- Layout -- slots --+       |            \----- ChunkMap  <id>.chunk_map
//!                                                                 \-- Claims
//! ```
//!
//! Bytes enter as [`Verified`](nydus_rafs::Verified) under a claim, and leave under a pin. An image reads only bytes
//! that matched the digest in its own bootstrap or, if that has none, bytes from its own repository (`identity`).
//!
//! The limits: `room` admits writes, `evictor` measures and decides how much must go, `eviction` chooses it,
//! `blob::removal` punches it out.

mod batch;
mod blob;
mod chunk_map;
mod claim;
mod directory;
mod donations;
mod donors;
mod eviction;
mod evictor;
mod export;
mod file;
mod history;
mod identity;
mod inventory;
mod layout;
mod maintenance;
mod memory;
mod peers;
mod pin;
mod provenance;
pub(crate) mod ranges;
mod room;
mod state;
mod stored;
mod unread;
mod usage;
mod view;

pub(crate) use batch::WriteBatch;
pub(crate) use blob::{Fill, Stored};
pub(crate) use claim::{Claim, ClaimResult, DemandSignal, InflightChunk};
pub(crate) use directory::CacheDir;
pub use directory::CacheError;
#[doc(hidden)]
pub use donors::SIBLING;
pub(crate) use donors::{Donors, Wanted};
pub(crate) use eviction::{Availability, Images};
pub(crate) use identity::Scope;
pub(crate) use layout::BLOCK;
pub(crate) use pin::ChunkBytes;
pub(crate) use provenance::Provenance;
pub(crate) use state::{ChunkState, Event};
pub(crate) use stored::is_verbatim;
pub use usage::{Usage, usage};
pub(crate) use view::{CachedBlob, OpenFiles};
