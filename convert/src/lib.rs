//! Builds RAFS images.
//!
//! [`tar`] reads a layer, [`layer`] builds its tree, [`pack`] writes its file contents to a blob, and [`overlay`]
//! merges the trees of all layers. [`bootstrap`] writes the merged tree, and [`verify`] compares the result with its
//! source. `nydus-image` does this for local files ([`image`]), `nydusify` for images in registries ([`nydusify`]).
#![deny(unsafe_code)]

pub mod allocator;
mod bootstrap;
mod bundle;
pub mod chunk_size;
mod dictionary;
pub mod extract;
mod gzip;
mod hashing;
pub mod image;
pub mod layer;
pub mod nydusify;
pub mod oci;
mod overlay;
pub mod pack;
pub(crate) mod path;
pub mod prefetch;
mod recipe;
mod spool;
pub mod tar;
mod tree;
mod verify;
mod zran;
