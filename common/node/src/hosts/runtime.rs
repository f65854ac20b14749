//! The settings of containerd that decide how layers are unpacked and mounted.

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use toml::{Table, Value};

const OVERLAYFS: &str = "io.containerd.snapshotter.v1.overlayfs";
/// CRI's two sections from containerd 2.0 on, and its only one before.
const IMAGES: &str = "io.containerd.cri.v1.images";
const RUNTIME: &str = "io.containerd.cri.v1.runtime";
const OLD: &str = "io.containerd.grpc.v1.cri";

/// What the snapshotter follows so that containers behave as on overlayfs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Runtime {
    pub overlayfs: Overlayfs,
    /// A runtime handler with a snapshotter of its own. containerd unpacks images for it from the content store, and
    /// fetches nothing.
    pub foreign_handler: Option<String>,
    /// Whether CRI maps the IDs of an image's `VOLUME` into the pod's user namespace, as it does from containerd 2.0
    /// on.
    pub maps_volumes: bool,
}

/// The keys of containerd's own snapshotter.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Overlayfs {
    pub mount_options: Vec<String>,
    pub upperdir_label: bool,
    pub sync_remove: bool,
}

impl Runtime {
    pub fn of_dump(dump: &Table) -> Result<Self> {
        let overlayfs = plugin(dump, OVERLAYFS).cloned().map(Value::try_into).transpose();
        let overlayfs = overlayfs
            .context("reading the settings of overlayfs")?
            .unwrap_or_default();
        Ok(Self {
            overlayfs,
            foreign_handler: foreign_handler(dump),
            maps_volumes: plugin(dump, RUNTIME).is_some(),
        })
    }
}

fn foreign_handler(dump: &Table) -> Option<String> {
    fn snapshotter(section: &Value) -> Option<&str> {
        section.get("snapshotter")?.as_str().filter(|name| !name.is_empty())
    }
    let section = plugin(dump, RUNTIME).or(plugin(dump, OLD))?.get("containerd")?;
    let default = snapshotter(plugin(dump, IMAGES).unwrap_or(section))?;
    // With a built-in snapshotter as the default, only the pulls that ask for lazy loading come here.
    dump.get("proxy_plugins")?.get(default)?;
    let mut handlers = section.get("runtimes")?.as_table()?.iter();
    handlers
        .find(|(_, handler)| snapshotter(handler).is_some_and(|own| own != default))
        .map(|(name, _)| name.clone())
}

fn plugin<'d>(dump: &'d Table, name: &str) -> Option<&'d Value> {
    dump.get("plugins")?.get(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handler_is_foreign_if_its_pulls_go_to_another_proxy() {
        for (images, runtime) in [(format!("{IMAGES:?}"), RUNTIME), (format!("{OLD:?}.containerd"), OLD)] {
            for (default, own, expected) in [
                ("nydus", "devmapper", Some("kata")),
                ("nydus", "nydus", None),
                ("nydus", "", None),
                ("overlayfs", "nydus", None),
            ] {
                let dump = format!(
                    "proxy_plugins.nydus.type = 'snapshot'\nplugins.{images}.snapshotter = {default:?}\n\
                     plugins.{runtime:?}.containerd.runtimes.kata.snapshotter = {own:?}"
                );
                assert_eq!(foreign_handler(&dump.parse().unwrap()).as_deref(), expected, "{dump}");
            }
        }
    }
}
