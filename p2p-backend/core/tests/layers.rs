//! Keeps the layers of the mirror's core in order.

use std::path::Path;

use nydus_test_support::layers::assert_layers;

/// The lowest first. The modules of one layer do not import each other.
const LAYERS: &[&[&str]] = &[
    &["counters", "newest", "origin", "questions", "tasks"],
    &["cluster"],
    &["cache"],
    &["peers", "settings"],
    &["documents", "scope"],
    &["names", "totals", "upstream"],
    &["transfer"],
    &["serve", "services"],
    &["orders"],
    &["proxy"],
    &["status"],
];

#[test]
fn layers_import_only_lower_ones() {
    assert_layers(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), LAYERS);
}
