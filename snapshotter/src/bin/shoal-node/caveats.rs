//! The settings of containerd that do not apply under Shoal, or that limit it. `install` and `doctor` print them.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nydus_snapshotter::config::Config;
use toml_edit::Item;

use crate::containerd::Containerd;
use crate::settings::{Dump, NYDUS};

const PARALLEL_UNPACKS: &[&str] = &["plugins", "io.containerd.transfer.v1.local", "max_concurrent_unpacks"];
const SLOW_CHOWN: &[&str] = &["plugins", "io.containerd.snapshotter.v1.overlayfs", "slow_chown"];
/// The tables in which a runtime handler can name its snapshotter.
const HANDLERS: [&[&str]; 3] = [
    &["plugins", "io.containerd.grpc.v1.cri", "containerd", "runtimes"],
    &["plugins", "io.containerd.cri.v1.runtime", "containerd", "runtimes"],
    &["plugins", "io.containerd.cri.v1.images", "runtime_platforms"],
];

pub(crate) fn list(containerd: &Containerd, dump: &Dump, snapshotter: &Config) -> Vec<String> {
    let mut caveats = Vec::new();
    if dump.cri_switch("discard_unpacked_layers") == Some(true) {
        caveats.push("discard_unpacked_layers does not apply: new images keep their compressed layers, so that they can return to overlayfs".to_owned());
    }
    if dump.0.get(PARALLEL_UNPACKS).and_then(Item::as_integer).is_some_and(|count| count > 1) {
        caveats.push("max_concurrent_unpacks does not apply: the snapshotter has no parallel unpack, because it needs a layer's parent to skip it".to_owned());
    }
    if dump.0.holds(SLOW_CHOWN, &true.into()) {
        caveats.push(
            "slow_chown does not apply: files are always copied where the kernel cannot map their owners".to_owned(),
        );
    }
    for (handler, settings) in
        HANDLERS.iter().filter_map(|path| dump.0.get(path)?.as_table_like()).flat_map(|table| table.iter())
    {
        if let Some(other) =
            settings.get("snapshotter").and_then(Item::as_str).filter(|name| ![NYDUS, ""].contains(name))
        {
            caveats.push(format!(
                "the runtime handler {handler} has the snapshotter {other}, so unconverted images are downloaded whole, and its \
                 pods cannot run Nydus images"
            ));
        }
    }
    if let Some(root) = containerd.custom_root(dump).filter(|root| device(root.as_ref()) != device(&snapshotter.root)) {
        caveats.push(format!(
            "containerd's root or overlayfs's root_path does not apply: new layers go to {}, which is not on the disk of {root}",
            snapshotter.root.display()
        ));
    }
    caveats
}

/// Returns the file system on which a directory is, or would be made.
fn device(directory: &Path) -> Option<u64> {
    directory.ancestors().find_map(|path| Some(path.metadata().ok()?.dev()))
}
