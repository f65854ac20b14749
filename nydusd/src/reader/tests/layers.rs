//! Keeps the layers of the data path in order.

use std::path::Path;

use nydus_test_support::layers::assert_imports;

#[test]
fn layers_import_only_lower_ones() {
    let layers: [(&str, &[&str]); 3] = [
        ("cache", &["cache"]),
        ("fetch", &["fetch", "cache", "trace"]),
        ("prefetch", &["prefetch", "fetch", "cache"]),
    ];
    for (layer, allowed) in layers {
        assert_imports(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), layer, allowed);
    }
}
