//! The settings of the host's dockerd, from its flags, its environment and `daemon.json`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, ToSocketAddrs as _};
use std::path::PathBuf;
use std::{fs, io};

use anyhow::{Context as _, Result};
use nydus_host::input::if_exists;
use nydus_host::processes::{Process, flag_values};
use nydus_host::{input, text};
use nydus_registry::hosts::is_in_network;
use nydus_registry::http::ProxyVariables;
use serde::{Deserialize, Serialize};

/// Its folders of certificates, which from Docker 28 on may have a `hosts.toml` too.
pub const CERTS: &str = "/etc/docker/certs.d";
pub const HUB: &str = "docker.io";
pub(crate) const PID_FILE: &str = "/run/docker.pid";
const CONFIG: &str = "/etc/docker/daemon.json";
const SOCKET: &str = "/run/docker.sock";
const NAMESPACE: &str = "moby";
/// The snapshotter's name in containerd.
const DRIVER: &str = "nydus";
const PROXY_KEYS: [&str; 3] = ["http-proxy", "https-proxy", "no-proxy"];

/// How dockerd was started.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[expect(missing_debug_implementations, reason = "a proxy's URL may have a password")]
pub struct Launch {
    args: Vec<String>,
    /// Only those that are read here.
    variables: BTreeMap<String, String>,
}

impl Launch {
    pub fn with_args(args: Vec<String>) -> Self {
        Self {
            args,
            variables: BTreeMap::new(),
        }
    }

    /// Blocks.
    pub fn of_process(pid: i32) -> io::Result<Self> {
        let process = Process::of(pid)?;
        let mut variables = process.variables()?;
        variables.retain(|name, _| name == "DOCKER_DRIVER" || name.to_lowercase().ends_with("_proxy"));
        let args = process.arguments()?;
        Ok(Self { args, variables })
    }

    /// Returns that of the dockerd in [`PID_FILE`], which only root can write. Blocks.
    pub fn running() -> Option<Self> {
        let pid = fs::read_to_string(PID_FILE).ok()?.trim().parse().ok()?;
        // The file outlives a dockerd that was killed.
        let name = Process::of(pid).ok()?.name().ok()?;
        Self::of_process(pid).ok().filter(|_| name == "dockerd")
    }

    /// Returns the path of `daemon.json`.
    pub fn config(&self) -> PathBuf {
        self.flags(&["config-file"]).pop().unwrap_or(CONFIG.into()).into()
    }

    /// Whether it has `--registry-mirror`. dockerd does not start with that flag beside the same key in its file.
    pub fn has_mirror_flag(&self) -> bool {
        !self.flags(&["registry-mirror"]).is_empty()
    }

    /// A reload resets that limit unless the file has it.
    pub fn has_download_limit_flag(&self) -> bool {
        !self.flags(&["max-concurrent-downloads"]).is_empty()
    }

    /// Returns the values of all flags with one of these names.
    fn flags(&self, names: &[&str]) -> Vec<String> {
        flag_values(&self.args, names).into_iter().map(str::to_owned).collect()
    }
}

/// `daemon.json`, in which any value may be `null`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct File {
    registry_mirrors: Option<Vec<String>>,
    insecure_registries: Option<Vec<String>>,
    hosts: Option<Vec<String>>,
    proxies: Option<BTreeMap<String, Option<String>>>,
    storage_driver: Option<String>,
    containerd_namespace: Option<String>,
}

/// The default is that of a host without Docker.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[expect(missing_debug_implementations, reason = "a proxy's URL may have a password")]
pub struct Docker {
    pub launch: Launch,
    /// The URLs that it asks before Docker Hub.
    pub mirrors: Vec<String>,
    pub proxy: ProxyVariables,
    /// Whether its storage driver is the snapshotter.
    pub uses_snapshotter: bool,
    /// Names and networks.
    insecure: Vec<String>,
    /// The registries that were found in one of those networks.
    addresses: BTreeMap<String, IpAddr>,
    namespace: Option<String>,
    socket: Option<PathBuf>,
}

impl Docker {
    /// Reads the settings of a dockerd that is started so. Blocks.
    pub fn of(launch: Launch) -> Result<Self> {
        let path = launch.config();
        let text = if_exists(input::read_text(&path, input::MAX_CONFIG))
            .with_context(|| format!("reading {}", path.display()))?
            .unwrap_or_default();
        Self::parse(launch, &text).with_context(|| format!("{} is invalid", path.display()))
    }

    pub fn parse(launch: Launch, text: &str) -> Result<Self> {
        let is_blank = text::without_bom(text).trim().is_empty();
        let file: File = if is_blank {
            File::default()
        } else {
            text::from_json(text)?
        };
        let list =
            |flags: &[&str], of_file: Option<Vec<String>>| [launch.flags(flags), of_file.unwrap_or_default()].concat();

        // A setting overrides both spellings of its variable.
        let mut variables = launch.variables.clone();
        let mut proxies = file.proxies.unwrap_or_default();
        for key in PROXY_KEYS {
            let value = launch.flags(&[key]).pop();
            if let Some(value) = value
                .or(proxies.remove(key).flatten())
                .filter(|value| !value.is_empty())
            {
                let name = key.replace('-', "_");
                variables.insert(name.to_uppercase(), value.clone());
                variables.insert(name, value);
            }
        }

        let driver = variables.remove("DOCKER_DRIVER").filter(|name| !name.is_empty());
        let driver = driver.or(launch.flags(&["storage-driver", "s"]).pop());
        let without_scheme = |entry: String| entry.rsplit("://").next().unwrap_or_default().to_lowercase();
        let insecure = list(&["insecure-registry"], file.insecure_registries);
        let hosts = list(&["host", "H"], file.hosts);
        let socket = hosts.iter().find_map(|host| host.strip_prefix("unix://"));
        let namespace = launch.flags(&["containerd-namespace"]).pop();
        Ok(Self {
            mirrors: list(&["registry-mirror"], file.registry_mirrors),
            proxy: ProxyVariables::among(variables),
            uses_snapshotter: driver.or(file.storage_driver).as_deref() == Some(DRIVER),
            insecure: insecure.into_iter().map(without_scheme).collect(),
            addresses: BTreeMap::new(),
            namespace: namespace.or(file.containerd_namespace),
            socket: socket.filter(|path| !path.is_empty()).map(PathBuf::from),
            launch,
        })
    }

    /// Reads the settings again. The flags of a dockerd that has stopped stay, because its containers may run on.
    /// Blocks.
    pub(crate) fn reread(&mut self, launch: Option<Launch>) -> Result<()> {
        let fresh = Self::of(launch.unwrap_or_else(|| self.launch.clone()))?;
        let addresses = std::mem::replace(self, fresh).addresses;
        for (registry, address) in addresses {
            self.record(&registry, &[address]);
        }
        Ok(())
    }

    /// Returns the socket of its API.
    pub fn socket(&self) -> PathBuf {
        self.socket.clone().unwrap_or(SOCKET.into())
    }

    /// Whether it keeps images in this namespace of containerd.
    pub(crate) fn has_namespace(&self, namespace: &str) -> bool {
        let rest = namespace.strip_prefix(self.namespace.as_deref().unwrap_or(NAMESPACE));
        // `userns-remap` appends `-UID.GID`.
        let is_remapped =
            |rest: &str| rest.starts_with('-') && rest[1..].split('.').all(|id| id.parse::<u32>().is_ok());
        rest.is_some_and(|rest| rest.is_empty() || is_remapped(rest))
    }

    /// Returns the registries that may speak plain HTTP or show any certificate, as far as their addresses are known.
    pub(crate) fn insecure_registries(&self) -> BTreeSet<String> {
        let named = self.insecure.iter().filter(|entry| !entry.contains('/'));
        let all = named.chain(self.addresses.keys());
        // Docker makes no exception for its Hub.
        all.filter(|name| *name != HUB).cloned().collect()
    }

    /// Whether only its address can tell if a registry is one of those.
    pub(crate) fn needs_address(&self, registry: &str) -> bool {
        let has_networks = self.insecure.iter().any(|entry| entry.contains('/'));
        has_networks && registry != HUB && !self.insecure_registries().contains(registry)
    }

    /// Notes a registry if one of its addresses is in an insecure network, and returns whether it is.
    pub fn record(&mut self, registry: &str, addresses: &[IpAddr]) -> bool {
        let is_insecure = |address: &&IpAddr| self.insecure.iter().any(|network| is_in_network(**address, network));
        let found = addresses.iter().find(is_insecure).copied();
        self.addresses
            .extend(found.map(|address| (registry.to_owned(), address)));
        found.is_some()
    }

    /// Whether `insecure-registries` has this `host[:port]`, or its network. Blocks for a name lookup.
    pub fn is_insecure(&mut self, registry: &str) -> bool {
        if self.needs_address(registry) {
            self.record(registry, &addresses_of(registry));
        }
        self.insecure_registries().contains(registry)
    }
}

/// Returns none if the lookup fails, for which Docker too takes a registry to be secure. Blocks.
pub(crate) fn addresses_of(registry: &str) -> Vec<IpAddr> {
    let found = registry
        .to_socket_addrs()
        .or_else(|_| format!("{registry}:443").to_socket_addrs());
    found.into_iter().flatten().map(|address| address.ip()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(flags: &str, file: &str) -> Docker {
        let launch = Launch::with_args(flags.split_whitespace().map(String::from).collect());
        Docker::parse(launch, file).unwrap()
    }

    #[test]
    fn flags_and_file_are_both_read() {
        let docker = parse(
            "-H fd:// -s nydus --insecure-registry=HTTP://Lan:5000 --insecure-registry docker.io",
            "\u{feff}{\"registry-mirrors\": [\"https://m.example\"], \"hosts\": null, \"debug\": true}",
        );
        assert!(docker.uses_snapshotter && !docker.launch.has_mirror_flag());
        assert_eq!(docker.mirrors, ["https://m.example"]);
        assert_eq!(Vec::from_iter(docker.insecure_registries()), ["lan:5000"]);
        assert_eq!(docker.socket(), PathBuf::from(SOCKET));
        assert!(parse("", " \n") == Docker::default());
    }

    #[test]
    fn proxy_setting_overrides_the_environment() {
        let variables = [("https_proxy", "http://old:1"), ("NO_PROXY", "r.example")];
        let launch = Launch {
            args: Vec::new(),
            variables: variables.map(|(name, value)| (name.into(), value.into())).into(),
        };
        let docker = Docker::parse(
            launch,
            r#"{"proxies": {"https-proxy": "http://new:1", "no-proxy": ""}}"#,
        )
        .unwrap();
        let expected = [
            ("HTTPS_PROXY", "http://new:1"),
            ("https_proxy", "http://new:1"),
            ("NO_PROXY", "r.example"),
        ];
        let expected = expected.map(|(name, value)| (name.into(), value.into()));
        assert_eq!(docker.proxy, ProxyVariables::among(expected.into()));
    }

    #[test]
    fn registry_in_an_insecure_network_is_insecure() {
        let mut docker = parse("", r#"{"insecure-registries": ["10.1.0.0/16"]}"#);
        assert!(docker.is_insecure("10.1.2.3:5000") && docker.is_insecure("10.1.2.3"));
        assert!(!docker.is_insecure("10.2.2.3:5000"));
    }

    #[test]
    fn remapped_namespace_is_dockers() {
        let docker = Docker::default();
        assert!(docker.has_namespace("moby") && docker.has_namespace("moby-100000.100000"));
        assert!(!docker.has_namespace("moby-dick") && !docker.has_namespace("k8s.io"));
        assert!(parse("--containerd-namespace own", "").has_namespace("own"));
    }
}
