//! The chunk cache: its files, and the state of each chunk. Does no network I/O. Other programs delete cache files
//! through [`nydusd_api::cache_files`].
//!
//! ```text
//!   CacheDir -- CachedBlob (image A) -- ChunkLayout -- slots --+-- BlobCache -- CacheFile  <id>.blob.data
//!           \-- CachedBlob (image B) -- ChunkLayout -- slots --+       |            \----- ChunkMap  <id>.chunk_map
//!                                                                      \-- Claims
//! ```
//!
//! Bytes enter as [`Verified`](nydus_rafs::Verified) under a claim, and leave under a pin. An image reads only bytes
//! that matched the digest in its own bootstrap or, if that has none, bytes from its own repository (`identity`).
//!
//! Imports run one way. `directory` and its modules see all blobs, and use the others. The code of one blob knows
//! of the directory only what is in `shared`.
//!
//! The limits: `room` admits writes, `evictor` measures and decides how much must go, `eviction` chooses it,
//! `blob::removal` punches it out.

mod batch;
mod blob;
mod chunk_map;
mod claim;
mod directory;
mod donations;
mod export;
mod export_lock;
mod file;
mod history;
mod identity;
mod layout;
mod memory;
mod migrate;
mod pin;
mod provenance;
pub(crate) mod ranges;
mod room;
mod shared;
mod state;
mod stored;
mod unread;
mod view;

pub(crate) use batch::WriteBatch;
pub(crate) use blob::{Fill, Stored};
pub(crate) use claim::{Claim, ClaimResult, Claimant, DemandSignal, InflightChunk};
pub(crate) use directory::CacheDir;
pub use directory::CacheError;
pub use directory::donors::SIBLING;
pub(crate) use directory::donors::{Donors, Wanted};
pub(crate) use directory::eviction::{Availability, Images};
pub(crate) use history::Counter;
pub(crate) use identity::Scope;
pub(crate) use layout::BLOCK;
pub(crate) use pin::ChunkBytes;
pub(crate) use provenance::Provenance;
pub(crate) use state::{ChunkState, Event};
pub(crate) use stored::is_verbatim;
pub(crate) use view::{CachedBlob, OpenFiles};
