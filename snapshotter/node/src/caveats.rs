//! The settings of containerd that do not apply under Shoal, or that limit it. `install` and `doctor` print them.

use anyhow::Result;
use nydus_node::config::Config;
use nydus_node::hosts::Cri;
use toml_edit::Item;

use crate::containerd::Containerd;
use crate::reload;
use crate::root;
use crate::settings::Dump;

const PARALLEL_UNPACKS: &[&str] = &["plugins", "io.containerd.transfer.v1.local", "max_concurrent_unpacks"];
const SLOW_CHOWN: &[&str] = &["plugins", "io.containerd.snapshotter.v1.overlayfs", "slow_chown"];
const CRI: [&str; 2] = ["io.containerd.cri.v1.images", "io.containerd.grpc.v1.cri"];

/// Lists the settings of containerd that lose their effect with Shoal, or limit it.
/// `dump` has the present settings, and `installed` those with Shoal's.
pub(crate) fn list(
    containerd: &Containerd,
    dump: &Dump,
    installed: &Dump,
    snapshotter: &Config,
) -> Result<Vec<String>> {
    let mut caveats = Vec::new();
    if dump.cri_switch("discard_unpacked_layers") == Some(true) {
        caveats.push(
            "discard_unpacked_layers does not apply: new images keep their compressed layers, so that \
             they can return to overlayfs"
                .to_owned(),
        );
    }
    let unpacks = dump.0.get(PARALLEL_UNPACKS).and_then(Item::as_integer);
    if unpacks.is_some_and(|count| count > 1) {
        caveats.push(
            "max_concurrent_unpacks does not apply: the snapshotter has no parallel unpack, because it \
             needs a layer's parent to skip it"
                .to_owned(),
        );
    }
    if dump.0.holds(SLOW_CHOWN, &true.into()) {
        caveats.push(
            "slow_chown does not apply: files are always copied where the kernel cannot map their owners".to_owned(),
        );
    }
    let headers = CRI
        .iter()
        .find_map(|plugin| dump.0.get(&["plugins", plugin, "registry", "headers"])?.as_table_like());
    if headers.is_some_and(|headers| !headers.is_empty()) {
        caveats.push(
            "lazy reads do not send registry.headers: if a registry demands one, put it into its hosts.toml".to_owned(),
        );
    }
    if let Some(handler) = Cri::of_dump(&installed.0.text())?.foreign_handler() {
        caveats.push(format!(
            "the runtime handler {handler} has a snapshotter of its own, so unconverted images are downloaded \
             whole, and its pods cannot run Nydus images"
        ));
    }
    if let Some(root) = root::other_disk(containerd, dump, &snapshotter.root) {
        caveats.push(format!(
            "containerd's root or overlayfs's root_path does not apply: new layers go to {}, which is not on the \
             disk of {root}",
            snapshotter.root.display()
        ));
    }
    if let Some(handler) = reload::handler_that_loses_gpus(dump) {
        caveats.push(format!(
            "the runtime handler {handler} has NVIDIA's runtime and systemd's cgroups. Unless they get their GPUs by \
             CDI, its containers can lose them at `systemctl daemon-reload`. Shoal therefore avoids that, and changes \
             of its units take effect at the next boot"
        ));
    }
    Ok(caveats)
}
