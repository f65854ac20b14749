//! Keeps the layers of the mirror in order.

use std::path::Path;

use nydus_test_support::layers::assert_layers;

/// The lowest first. The modules of one layer do not import each other.
const LAYERS: &[&[&str]] = &[
    &["sources"],
    &["collections", "migrate"],
    &["layers", "models", "preheat", "puts"],
    &["handoffs", "pins"],
    &["mirror"],
];

#[test]
fn layers_import_only_lower_ones() {
    assert_layers(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), LAYERS);
}
