//! The keys of the mirror's configuration that the node's other programs need. Only the mirror checks the whole file.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::path::{Path, PathBuf};

use nydus_host::{input, text};
use serde::Deserialize;
use serde::de::IgnoredAny;

pub const PATH: &str = "/etc/nydus/nydus-p2p.toml";
pub const LISTEN: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 4001));
pub const METRICS_LISTEN: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 4002));
pub const DATA_DIR: &str = "/var/lib/nydus-p2p";

#[derive(Debug, Deserialize, smart_default::SmartDefault)]
#[serde(default)]
pub struct MirrorConfig {
    #[default(LISTEN)]
    pub listen: SocketAddr,
    pub pod_listen: Option<SocketAddr>,
    #[default(METRICS_LISTEN)]
    pub metrics_listen: SocketAddr,
    #[default(DATA_DIR.into())]
    pub data_dir: PathBuf,
    pub swarm: Option<IgnoredAny>,
    pub default_registry: String,
    pub registry: Vec<Registry>,
    pub source: Vec<Source>,
}

#[derive(Debug, Deserialize)]
pub struct Registry {
    pub name: String,
}

#[derive(Debug, Deserialize)]
pub struct Source {
    pub name: String,
    pub kind: String,
}

impl MirrorConfig {
    /// Returns `None` if the file does not exist. An error names it.
    pub fn load(path: &Path) -> io::Result<Option<Self>> {
        let named = |what: &str, why: String| io::Error::other(format!("{} {what}: {why}", path.display()));
        let file = match input::read_text(path, input::MAX_CONFIG) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| named("is unreadable", error.to_string()))?,
        };
        text::from_toml(&file)
            .map(Some)
            .map_err(|error| named("is invalid", error.to_string()))
    }

    /// Returns where the programs of this node reach the mirror.
    pub fn address(&self) -> SocketAddr {
        let mut address = self.listen;
        if address.ip() == Ipv4Addr::UNSPECIFIED {
            address.set_ip(Ipv4Addr::LOCALHOST.into());
        } else if address.ip() == Ipv6Addr::UNSPECIFIED {
            address.set_ip(Ipv6Addr::LOCALHOST.into());
        }
        address
    }
}

/// Returns the canonical form of a registry's name: Docker Hub has three hosts, and hosts have no case.
pub fn canonical(name: &str) -> String {
    let name = name.trim().to_ascii_lowercase();
    match name.as_str() {
        "index.docker.io" | "registry-1.docker.io" | "registry.hub.docker.com" => "docker.io".into(),
        _ => name,
    }
}
