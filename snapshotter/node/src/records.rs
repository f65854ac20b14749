//! What the main journal knows of an installation beside its files. It is stored, so earlier and later releases read
//! it too.

mod migrate;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Result;
use nydus_control::mirror_config::LISTEN;
use serde::{Deserialize, Serialize};

use crate::files::Change;
use crate::journal;
use crate::service::Service;

pub(crate) type Journal = journal::Journal<Records>;

pub(crate) fn open() -> Result<Journal> {
    let mut journal = Journal::open(Path::new(journal::DIRECTORY))?;
    migrate::run(&mut journal);
    Ok(journal)
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Records {
    /// Of the format; see [`migrate`].
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u32>,
    pub(crate) retirement: Retirement,
    pub(crate) pulls: Pulls,
    pub(crate) kept: Kept,
}

impl Records {
    /// Whether pulls through the mirror are wanted, or containerd's files still have the settings for them.
    pub(crate) fn has_sharing(&self) -> bool {
        self.kept.pulls.is_some() || !self.pulls.config.is_empty()
    }
}

/// What the second phase of a retirement does.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Retirement {
    pub(crate) no_containerd: bool,
    pub(crate) remove: Vec<PathBuf>,
}

/// What is known of containerd's pulls through the mirror.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Pulls {
    /// The edits that have set `config_path`, oldest first.
    pub(crate) config: Vec<Change>,
    /// The chart's mirror outlives the snapshotter, so a retirement leaves them, and this journal.
    pub(crate) are_the_charts: bool,
}

/// The services whose settings `reapply` puts back, each as it ran: the command of a unit may have only variables.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Kept {
    pub(crate) containerd: Option<Service>,
    /// containerd gets the snapshotter, and not only the mirror.
    pub(crate) has_snapshotter: bool,
    pub(crate) pulls: Option<Selection>,
    /// The mode for which containerd's files were last edited.
    pub(crate) pull_mode: Option<PullMode>,
    /// Shoal has left `disable_snapshot_annotations` at its default, so another value is not its to take back.
    pub(crate) has_left_annotations: bool,
    pub(crate) kubelet: Option<Service>,
    /// The snapshotter's configuration.
    pub(crate) config: PathBuf,
    /// Its socket, which must be known also when that file is broken.
    pub(crate) socket: PathBuf,
    /// Pods use overlayfs until the snapshotter answers.
    pub(crate) is_falling_back: bool,
    /// By a retirement, even a cancelled one. Only `install` undoes that, because it adopts the layers that have come
    /// since.
    pub(crate) is_deselected: bool,
}

/// How CRI pulls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PullMode {
    Transfer,
    /// The node would pull locally without Shoal too.
    Local,
    /// Only Shoal's settings make the pulls local, but the transfer service would miss a `hosts.toml`.
    LocalForHosts,
}

/// The pulls that go through the mirror. The default is none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, smart_default::SmartDefault)]
pub(crate) struct Selection {
    pub(crate) all: bool,
    /// Each with the URL that containerd gets for it, if it has no `hosts.toml` yet.
    pub(crate) named: BTreeMap<String, Option<String>>,
    #[default(LISTEN)]
    pub(crate) mirror: SocketAddr,
    /// Those that get a `hosts.toml` for Docker. All else is for containerd.
    #[serde(default)]
    pub(crate) docker: BTreeMap<String, Security>,
}

impl Selection {
    pub(crate) fn is_empty(&self) -> bool {
        !self.all && self.named.is_empty()
    }
}

/// Whether Docker's `insecure-registries` has a registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Security {
    Verified,
    Insecure,
}
