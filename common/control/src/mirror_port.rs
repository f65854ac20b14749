//! Decides whether what listens at a mirror's port on loopback may be spoken to.
//!
//! Any user can listen there while the mirror is down. Such a listener gets no request at all, because even the answer
//! to an anonymous one can name a token service, to which the caller then sends its password.

use std::fs;
use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nydus_host::processes::in_user_namespace;
use nydus_host::{input, ports, sockets, text};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::mirror_config::{self, MirrorConfig};
use crate::socket::unshared::has_chart;

const SNAPSHOTTER_CONFIG: &str = "/etc/nydus/config.toml";
/// The user of the chart's mirror, and a file that each node with that mirror has.
const CHART_USER: u32 = 65532;
const CHART_STATE: &str = "/var/lib/shoal-chart/mirror-directories";
/// The kernel's default for `overflowuid`.
const NOBODY: u32 = 65534;

/// Why a connection must not be used.
#[derive(Debug, thiserror::Error)]
pub enum Distrust {
    #[error(
        "the port belongs to user {0}, who is neither root nor the owner of the mirror's data_dir; `ss -ltnp` names \
         the program"
    )]
    Stranger(u32),
    #[error("the port belongs to a user outside of this user namespace, who may not be root")]
    Masked,
    #[error("cannot find out who holds the port: {0}")]
    Unknown(io::Error),
}

/// The section `mirror` of the snapshotter's configuration.
#[derive(Default, Deserialize)]
struct DataDirectory {
    data_dir: Option<PathBuf>,
}

#[derive(Default, Deserialize)]
struct Snapshotter {
    #[serde(default)]
    mirror: DataDirectory,
}

/// Whether the node's mirror serves its callers at this port, if it runs.
pub fn is_configured(port: u16) -> bool {
    let MirrorConfig { listen, pod_listen, .. } = load(mirror_config::PATH);
    port == listen.port() || pod_listen.is_some_and(|address| address.port() == port)
}

/// Fails unless the other end of the connection from `local` to `remote`, which is on loopback, may be a mirror.
pub fn check(local: SocketAddr, remote: SocketAddr) -> Result<(), Distrust> {
    let owners = sockets::receivers(local, remote).map_err(Distrust::Unknown)?;
    match owners.into_iter().find(|owner| !may_hold(*owner)) {
        Some(owner) if is_mask(owner) => Err(Distrust::Masked),
        Some(owner) => Err(Distrust::Stranger(owner)),
        None => Ok(()),
    }
}

/// Whether `user` may listen at the mirror's port: root, the mirror's user, or the caller, whose secrets that user can
/// read anyway.
pub fn may_hold(user: u32) -> bool {
    let owns = |data_dir: &Path| data_dir.metadata().is_ok_and(|found| found.uid() == user);
    let owns_data_dir = || {
        let own = load::<MirrorConfig>(mirror_config::PATH).data_dir;
        let named = load::<Snapshotter>(SNAPSHOTTER_CONFIG).mirror.data_dir;
        owns(&own) || named.as_deref().is_some_and(owns)
    };
    let is_charts = || user == CHART_USER && (has_chart() || Path::new(CHART_STATE).exists());
    user == 0 || (!is_mask(user) && (user == nix::unistd::geteuid().as_raw() || is_charts() || owns_data_dir()))
}

/// Whether [`check`] would find [`Distrust::Masked`] at this port now, as rootless containerd does at the host's mirror.
pub fn is_masked(port: u16) -> bool {
    let anywhere = SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
    in_user_namespace() && ports::owners(anywhere).is_ok_and(|owners| owners.into_iter().any(is_mask))
}

/// Whether `user` stands for all users that this user namespace does not map, among them the machine's root.
fn is_mask(user: u32) -> bool {
    let overflow = fs::read_to_string("/proc/sys/kernel/overflowuid").ok();
    let overflow = overflow.and_then(|text| text.trim().parse().ok());
    user == overflow.unwrap_or(NOBODY) && in_user_namespace()
}

/// A file that cannot be read names nobody. The program that it is for reports why.
fn load<T: DeserializeOwned + Default>(path: &str) -> T {
    let file = input::read_text(Path::new(path), input::MAX_CONFIG).ok();
    file.and_then(|file| text::from_toml(&file).ok()).unwrap_or_default()
}
