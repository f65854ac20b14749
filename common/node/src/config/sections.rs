//! The tables of config.toml. The sample `config/config.toml` and `docs/reference/configuration.md` describe the keys.

use std::path::PathBuf;

use nydus_host::space::Size;
use serde::{Deserialize, Serialize, Serializer};
use smart_default::SmartDefault;

/// containerd's default socket.
pub const CONTAINERD: &str = "/run/containerd/containerd.sock";

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Containerd {
    /// `None` finds the socket from the calling process.
    pub address: Option<String>,
}

#[derive(Debug, Clone, SmartDefault, Serialize, Deserialize)]
#[serde(default)]
pub struct Kubernetes {
    pub events: bool,
    #[default(host_name())]
    pub node_name: String,
    /// The pulls of smaller images get no Event, and are not counted.
    #[default(Size(64 << 20))]
    #[serde(serialize_with = "as_text")]
    pub min_size: Size,
}

/// A value must have the type of its default, and a size has a unit.
fn as_text<S: Serializer>(size: &Size, to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(&size.0)
}

#[derive(Debug, Clone, SmartDefault, Serialize, Deserialize)]
#[serde(default)]
pub struct MirrorSection {
    #[default(nydus_control::mirror_config::DATA_DIR.into())]
    pub data_dir: PathBuf,
    pub lend_hosts: bool,
    #[default(true)]
    pub share_content: bool,
}

#[derive(Debug, Clone, SmartDefault, Serialize, Deserialize)]
#[serde(default)]
pub struct System {
    pub enable: bool,
    #[default("/run/containerd-nydus/system.sock".into())]
    pub address: PathBuf,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
}

#[derive(Debug, Clone, SmartDefault, Serialize, Deserialize)]
#[serde(default)]
pub struct Daemon {
    #[default("/etc/nydus/nydusd-config.json".into())]
    pub nydusd_config: PathBuf,
    #[default("nydusd".into())]
    pub nydusd_path: PathBuf,
    #[default("nydus-image".into())]
    pub nydusimage_path: PathBuf,
    pub fs_driver: Driver,
    pub recover_policy: Recovery,
    pub threads_number: Option<u32>,
    /// In MB. The default is upstream's.
    #[default(100)]
    pub log_rotation_size: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Driver {
    #[default]
    Fusedev,
    /// Served through FUSE too.
    Fscache,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Log {
    pub log_to_stdout: bool,
    pub level: Level,
    pub dir: Option<PathBuf>,
}

/// The aliases are levels of upstream's logger that `tracing` lacks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Trace,
    Debug,
    #[default]
    Info,
    #[serde(alias = "warning")]
    Warn,
    #[serde(alias = "fatal", alias = "panic")]
    Error,
}

impl From<Level> for tracing::Level {
    fn from(level: Level) -> Self {
        [Self::TRACE, Self::DEBUG, Self::INFO, Self::WARN, Self::ERROR][level as usize]
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Metrics {
    pub address: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Remote {
    pub skip_ssl_verify: bool,
    pub mirrors_config: MirrorsConfig,
    pub auth: Auth,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MirrorsConfig {
    pub dir: String,
}

#[derive(Debug, Clone, SmartDefault, Serialize, Deserialize)]
#[serde(default)]
pub struct Auth {
    pub enable_kubeconfig_keychain: bool,
    #[default("/etc/nydus/kubeconfig".into())]
    pub kubeconfig_path: PathBuf,
    pub enable_cri_keychain: bool,
    #[default(CONTAINERD.into())]
    pub image_service_address: PathBuf,
    pub enable_kubelet_credential_providers: bool,
    pub credential_provider_config: Option<PathBuf>,
    pub credential_provider_bin_dir: Option<PathBuf>,
}

#[derive(Debug, Clone, SmartDefault, Serialize, Deserialize)]
#[serde(default)]
pub struct Snapshot {
    pub enable_nydus_overlayfs: bool,
    #[default("nydus-overlayfs".into())]
    pub nydus_overlayfs_path: String,
    pub sync_remove: bool,
    pub enable_overlayfs_volatile: bool,
    #[default(true)]
    pub unpack_while_downloading: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CacheManager {
    /// `None` uses the template's.
    pub cache_dir: Option<PathBuf>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Image {
    pub index_keys: Vec<PathBuf>,
    pub index_repository: Option<String>,
    pub index_repository_auth: Option<PathBuf>,
    pub index_repository_key: Option<PathBuf>,
    pub lazy_docker_pulls: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Experimental {
    pub enable_stargz: bool,
    pub enable_referrer_detect: bool,
    pub enable_index_detect: bool,
    pub enable_cluster_index: bool,
}

/// kubelet's default for the node's name is the host name in lower case.
fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().to_lowercase()
}

/// How images are assigned to daemons.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// One daemon for all images.
    #[default]
    Shared,
    /// One daemon per image.
    #[serde(alias = "multiple")]
    Dedicated,
}

/// The policy for a daemon that dies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Recovery {
    /// A successor takes over while reads wait. If that fails, the daemon is restarted and its images are remounted.
    #[default]
    #[serde(alias = "failover")]
    Restart,
    /// The daemon is restarted only when one of its images is requested.
    None,
}
