//! The commands of `nydusify`: images in registries and OCI layouts.

pub mod build;
pub mod check;
pub mod chunkdict;
pub mod commit;
pub mod convert;
pub mod copy;
pub mod index;
pub mod indexer;
pub mod mount;
pub mod optimize;
pub mod profile;

mod source;
mod transfer;

pub use self::convert::{dictionary, reverse};
pub use self::transfer::{fetch, layout, location, progress, store};
