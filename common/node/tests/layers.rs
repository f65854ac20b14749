//! Keeps the layers of this crate in order.

use std::path::Path;

use nydus_test_support::layers::assert_layers;

/// The lowest first. The modules of one layer do not import each other.
const LAYERS: &[&[&str]] = &[
    &[
        "blocking",
        "cli",
        "containerd",
        "docker",
        "jobs",
        "kubernetes",
        "labels",
        "log_link",
        "mirror",
        "names",
        "programs",
        "scratch",
    ],
    &["layout", "registries"],
    &["auth", "hosts"],
    &["template"],
    &["estargz", "index_repository"],
    &["unconverted"],
    &["config"],
];

#[test]
fn layers_import_only_lower_ones() {
    assert_layers(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), LAYERS);
}
