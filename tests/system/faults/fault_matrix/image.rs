//! The test image: one file per layer, and larger than the mirror's quota.

use anyhow::Result;
use nydus_tests::cluster::noise;
use nydus_tests::image::rawtar::file;
use nydus_tests::image::{Layer, smoke};

/// The number of layers and thus of blobs. The mirror's quota holds half of them.
pub(crate) const FILES: usize = 14;
/// The size of a file: several chunks.
const BYTES: usize = 2_400_000;

/// Builds the layers on top of the smoke image.
pub(crate) fn layers() -> Result<Vec<Layer>> {
    let mut layers = smoke::layers()?;
    for number in 0..FILES {
        layers.push(Layer::of(&[file(name(number), bytes(number))])?);
    }
    Ok(layers)
}

/// Returns a file's path, relative to the root.
pub(crate) fn name(number: usize) -> String {
    format!("cold/{number}")
}

/// Returns a file's incompressible content.
fn bytes(number: usize) -> Vec<u8> {
    noise(number as u64, BYTES)
}

pub(crate) fn is_correct(number: usize, found: &[u8]) -> bool {
    found == bytes(number)
}
