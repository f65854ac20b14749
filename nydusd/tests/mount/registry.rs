//! The golden images in a mock registry.

use nydus_test_support::registry::{MockRegistry, Mode};
use serde_json::{Value, json};

use super::fixture::file;

const REPOSITORY: &str = "library/test";

/// Starts a registry with the blobs of an image.
pub(crate) fn registry_of(variant: &str, mode: Mode) -> MockRegistry {
    let registry = MockRegistry::with_files(REPOSITORY, &file(variant, "blobs")).unwrap();
    registry.set(mode);
    registry
}

/// Returns the `backend` of a configuration that reads them.
pub(crate) fn backend_of(registry: &MockRegistry) -> Value {
    json!({"type": "registry", "config": {"scheme": "http", "host": registry.host, "repo": REPOSITORY}})
}

/// Counts the stalled requests, without a mount's one-byte warm-up.
pub(crate) fn stalled_reads(registry: &MockRegistry) -> usize {
    registry
        .stalled()
        .iter()
        .filter(|request| request.range() != Some((0, 0)))
        .count()
}
