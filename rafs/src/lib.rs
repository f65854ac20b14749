//! The RAFS image format: metadata, chunks and codecs.
//!
//! An image has one *bootstrap* (names, attributes, and the chunks of each file) and any number of *blobs* (the
//! compressed chunks). This crate reads and writes both, and opens no files or connections. It also reads the
//! format of Nydus 3.
//!
//! *Stored* bytes are bytes as they are in a blob; *plain* bytes are bytes as read from a file.
#![forbid(unsafe_code)]

pub mod blob;
pub mod bootstrap;
mod chunk;
mod cipher;
pub mod codec;
mod digest;
pub mod elf;
mod error;
pub mod estargz;
mod flags;
mod metadata;
mod pack;
pub mod profile;
mod programs32;
mod record;
pub mod tree;
mod v5;
mod v6;
mod v7;
pub mod verified;
mod view;
pub mod write;
mod write_cache;
mod zran;

pub use bootstrap::{Attr, BlobInfo, Bootstrap, Device, Extent, FormatError, Ino, Kind};
pub use chunk::{Chunk, ChunkIndex, ChunkTable, Codec, Compressor, Container};
pub use cipher::Cipher;
pub use digest::{Algorithm, BlobId, Digest, Sha256};
pub use flags::Flags;
pub use pack::Pack;
pub use programs32::Programs32;
pub use tree::{Node, NodeId, NodeKind, Stat, Tree};
pub use verified::Verified;
pub use write::Version;
