//! The settings of containerd that decide how layers are unpacked and mounted.

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use toml::{Table, Value};

const OVERLAYFS: &str = "io.containerd.snapshotter.v1.overlayfs";

/// What the snapshotter follows so that containers behave as on overlayfs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Runtime {
    pub(crate) overlayfs: Overlayfs,
}

/// The keys of containerd's own snapshotter.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Overlayfs {
    pub(crate) mount_options: Vec<String>,
    pub(crate) upperdir_label: bool,
    pub(crate) sync_remove: bool,
}

impl Runtime {
    pub(super) fn of_dump(dump: &Table) -> Result<Self> {
        let overlayfs = plugin(dump, OVERLAYFS).cloned().map(Value::try_into).transpose();
        let overlayfs = overlayfs.context("reading the settings of overlayfs")?.unwrap_or_default();
        Ok(Self { overlayfs })
    }
}

fn plugin<'d>(dump: &'d Table, name: &str) -> Option<&'d Value> {
    dump.get("plugins")?.get(name)
}
