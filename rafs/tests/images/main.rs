//! Tests with upstream's images, generated trees and hostile input.

mod blob;
mod fixtures;
mod head;
mod hostile;
mod kernel;
mod nydus3;
mod read;
mod roundtrip;
mod trees;
mod write;
