//! The layers of the crate. Cargo builds the program for the system tests only because the crate has this test.

use std::path::Path;

use nydus_test_support::layers::assert_layers;

#[test]
fn no_import_points_upward() {
    assert_layers(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("src"),
        &[
            // Plumbing, and the journal.
            &["block", "client", "document", "http", "service"],
            &["node", "selinux", "starts"],
            &["files", "proxy"],
            &["differ", "journal"],
            &["records"],
            // The node's programs.
            &["settings"],
            &["docker", "images"],
            &["containerd"],
            &["config_path", "providers", "reload", "root"],
            &["caveats", "kubelet", "pull_mode", "retirement"],
            // Changes to them.
            &["edits", "purge"],
            &["adopt", "transaction"],
            // Commands.
            &["install", "pulls"],
            &["doctor", "reapply", "sources", "upgrade"],
            &["hold_ports", "pod", "retire"],
            &["tests"],
        ],
    );
}
