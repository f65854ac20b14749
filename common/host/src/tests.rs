//! Keeps the layers of this crate in order.

use std::path::Path;

use nydus_test_support::layers::assert_layers;

/// The lowest first. The modules of one layer do not import each other.
const LAYERS: &[&[&str]] = &[
    &[
        "activation",
        "backoff",
        "heap",
        "idmap",
        "load",
        "lru",
        "mounts",
        "notify",
        "priority",
        "private",
        "processes",
        "sync",
        "tests",
        "text",
        "units",
        "window",
    ],
    &["buffer", "confinement", "input", "ports"],
    &["kubelet", "sockets", "uncached"],
    &["space"],
];

#[test]
fn layers_import_only_lower_ones() {
    assert_layers(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), LAYERS);
}
