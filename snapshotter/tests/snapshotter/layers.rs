//! Keeps the layers of the snapshotter in order.

use std::path::Path;

use nydus_test_support::layers::assert_layers;

/// The lowest first. The modules of one layer do not import each other.
const LAYERS: &[&[&str]] = &[
    &[
        "cli",
        "containerd",
        "docker",
        "jobs",
        "kubernetes",
        "labels",
        "log_link",
        "names",
        "programs",
        "status",
        "turns",
        "usage",
    ],
    &["blocking", "layout", "meta"],
    &["auth", "hosts"],
    &["repositories"],
    &["daemons"],
    &["snapshots"],
    &["api"],
    &["config"],
    &["run"],
];

#[test]
fn layers_import_only_lower_ones() {
    assert_layers(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), LAYERS);
}
