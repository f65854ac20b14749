//! Keeps the layers of the converter in order.
//!
//! Each list has the lowest layer first. The modules of one layer do not import each other.

use std::path::Path;

use nydus_test_support::layers::{assert_layers, assert_layers_within};

const CRATE: &[&[&str]] = &[
    &[
        "allocator",
        "chunk_size",
        "gzip",
        "hashing",
        "oci",
        "path",
        "priority",
        "recipe",
        "spool",
        "tar",
        "tree",
        "zran",
    ],
    &["bootstrap"],
    &["bundle", "dictionary", "prefetch"],
    &["pack"],
    &["layer"],
    &["extract", "overlay"],
    &["image", "verify"],
    &["nydusify"],
];

const NYDUSIFY: &[&[&str]] = &[
    &["transfer"],
    &["chunkdict", "copy", "index", "mount", "source"],
    &["build", "check", "convert", "indexer", "profile"],
    &["commit", "optimize"],
];

const TRANSFER: &[&[&str]] = &[
    &["layout", "progress"],
    &["location"],
    &["mirror", "retry"],
    &["download", "fetch", "referrers"],
    &["store"],
    &["blob_file", "push", "readback"],
    &["draft"],
];

const SOURCE: &[&[&str]] = &[&["artifact"], &["layer"], &["files"], &["base"]];

const CONVERT: &[&[&str]] = &[
    &["assembly", "cache", "dictionary", "marker"],
    &["request"],
    &["profiles"],
    &["conversion", "reverse"],
];

#[test]
fn layers_import_only_lower_ones() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    assert_layers(&src, CRATE);
    assert_layers_within(&src, "nydusify", NYDUSIFY);
    assert_layers_within(&src, "nydusify::transfer", TRANSFER);
    assert_layers_within(&src, "nydusify::source", SOURCE);
    assert_layers_within(&src, "nydusify::convert", CONVERT);
}
