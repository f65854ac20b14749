//! The chart's values, as its ConfigMap passes them to the installer.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nydus_host::{input, text};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::records::Selection;
use crate::service::Service;
use crate::settings::Dump;
use crate::sources::Addresses;

/// What the installer makes of its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum State {
    Present,
    Absent,
}

/// Unknown keys are ignored: during an upgrade an old pod may read the new ConfigMap.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Settings {
    pub(super) containerd: Containerd,
    /// None on nodes that run only the mirror.
    pub(super) snapshotter: Option<Snapshotter>,
    pub(super) mirror_directory: PathBuf,
    /// The registries that containerd pulls from through the mirror. A URL is empty unless the values give one.
    pub(super) mirrored_pulls: BTreeMap<String, String>,
    /// It pulls from all others through the mirror too.
    #[serde(default)]
    pub(super) mirrors_all_pulls: bool,
    /// The mirror's `listen` on loopback. Its metrics have the next port.
    #[serde(default = "first_port")]
    pub(super) first_port: u16,
    /// The mirror gets containerd's accounts, client certificates and headers.
    #[serde(default)]
    pub(super) lends_hosts: bool,
    /// What pip, uv and hf on the node get.
    #[serde(default)]
    pub(super) clients: Addresses,
    /// Even if containers lose their GPUs.
    #[serde(default)]
    pub(super) allows_systemd_reload: bool,
    /// The key of the taint to lift.
    pub(super) taint: Option<String>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Containerd {
    pub(super) configure: bool,
    pub(super) socket: Option<PathBuf>,
    #[serde(default)]
    pub(super) take_over: bool,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Snapshotter {
    pub(super) kubelet: bool,
    pub(super) api_access: bool,
    /// That of the chart's indexer.
    pub(super) index_repository: Option<String>,
    /// nydusd's cache, if it is outside the snapshotter's root.
    pub(super) cache_directory: Option<PathBuf>,
    /// The content of `/etc/nydus` by name. TOML comes as JSON, because Helm writes every number into TOML as a float.
    pub(super) files: BTreeMap<String, Value>,
}

impl Settings {
    pub(super) fn load() -> Result<Self> {
        read("node.json")
    }

    pub(super) fn pulls(&self) -> Selection {
        let named = self
            .mirrored_pulls
            .iter()
            .map(|(name, url)| (name.clone(), Some(url.clone()).filter(|url| !url.is_empty())))
            .collect();
        Selection {
            docker: BTreeMap::new(),
            all: self.mirrors_all_pulls,
            named,
            mirror: (Ipv4Addr::LOCALHOST, self.first_port).into(),
        }
    }
}

fn first_port() -> u16 {
    Selection::default().mirror.port()
}

impl Containerd {
    /// Returns the socket that `shoal-node` must be told. Runs on the node, which may have Docker's containerd beside
    /// that of pods.
    fn named_socket(&self) -> Option<PathBuf> {
        let of_distribution = || {
            let service = Service::of_distribution("containerd").ok()??;
            Some(crate::containerd::Containerd::of(service, None).ok()?.socket)
        };
        self.socket.clone().or_else(of_distribution)
    }

    /// Returns the flags of `shoal-node` that name the socket.
    pub(super) fn address(&self) -> Vec<OsString> {
        self.named_socket()
            .into_iter()
            .flat_map(|socket| ["--containerd".into(), socket.into()])
            .collect()
    }

    /// Returns the socket of the containerd that `install` will find, and fails unless that runs pods.
    pub(super) fn serving_socket(&self) -> Result<PathBuf> {
        let node = crate::node::Node {
            containerd: self.named_socket(),
            config: PathBuf::new(),
        };
        super::host::block_on(async || {
            let found = crate::containerd::Containerd::find(&node).await?;
            anyhow::ensure!(found.has_cri().await?, "{} serves no CRI", found.socket.display());
            Ok(found.socket)
        })
    }

    /// Returns the node's containerd with its configuration; none if that cannot be found out. Runs on the node.
    pub(super) fn inspect(&self) -> Option<(crate::containerd::Containerd, Dump)> {
        let mut all = crate::containerd::Containerd::all();
        let found = all.find(|found| self.socket.as_ref().is_none_or(|socket| *socket == found.socket))?;
        found.dump().ok().map(|dump| (found, dump))
    }

    /// Returns the flags of `install` and `retire`.
    pub(super) fn flags(&self) -> Vec<OsString> {
        self.address()
            .into_iter()
            .chain((!self.configure).then(|| "--no-containerd".into()))
            .collect()
    }
}

/// Reads a file of the pod's ConfigMap.
pub(super) fn read<T: DeserializeOwned>(name: &str) -> Result<T> {
    let path = Path::new("/etc/shoal").join(name);
    let context = || format!("reading {}, which the chart mounts into its pods", path.display());
    text::from_json(input::read(&path, input::MAX_CONFIG).with_context(context)?).with_context(context)
}
