//! What the snapshotter follows in containerd's configuration. Its API does not show that from 2.0 on, so its program
//! prints it.

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nydus_host::processes::{Process, flag_values};
use nydus_host::{input, text};
use nydus_registry::credentials::IDENTITY;
use nydus_registry::http::ProxyVariables;
use serde::{Deserialize, Serialize};
use toml::Value;

use super::Runtime;

const CONFIG: &str = "/etc/containerd/config.toml";
const DUMP_TIMEOUT: Duration = Duration::from_secs(15);
/// CRI's section from containerd 2.0 on, before, and in files of version 1.
const SECTIONS: [&str; 3] = ["io.containerd.cri.v1.images", "io.containerd.grpc.v1.cri", "cri"];

const TRANSFER: &str = "io.containerd.transfer.v1.local";

/// How CRI reaches registries and runs containers.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[expect(missing_debug_implementations, reason = "it holds passwords")]
pub struct Cri {
    pub config_path: String,
    /// By registry or `*`. This and `tls` are the older form of `hosts.toml`.
    pub(super) mirrors: BTreeMap<String, Mirrors>,
    pub(super) configs: BTreeMap<String, HostConfig>,
    /// Sent to every registry.
    pub headers: BTreeMap<String, Vec<String>>,
    /// The `config_path` of the transfer service.
    pub(super) transfer_path: String,
    /// containerd 1.x passes over a file without `host` tables.
    pub is_old: bool,
    /// CRI pulls through the transfer service, which reads no file if `config_path` is empty or a list.
    pub(super) ignores_files: bool,
    /// The pulls of CRI are under containerd's destination policy.
    pub(super) enforces_policy: bool,
    pub runtime: Runtime,
    pub proxy: ProxyVariables,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Mirrors {
    pub(super) endpoint: Vec<String>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct HostConfig {
    pub(super) auth: Account,
    pub(super) tls: Option<Tls>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Account {
    username: String,
    password: String,
    identitytoken: String,
    auth: String,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Tls {
    pub(super) insecure_skip_verify: bool,
    pub(super) ca_file: String,
    pub(super) cert_file: String,
    pub(super) key_file: String,
}

impl Account {
    /// Returns base64 of `user:password`.
    pub(super) fn encoded(&self) -> Option<String> {
        if !self.username.is_empty() {
            Some(STANDARD.encode(format!("{}:{}", self.username, self.password)))
        } else if !self.identitytoken.is_empty() {
            Some(STANDARD.encode(format!("{IDENTITY}:{}", self.identitytoken)))
        } else {
            Some(self.auth.clone()).filter(|auth| !auth.is_empty())
        }
    }
}

impl Cri {
    /// Reads the output of `containerd config dump`.
    pub fn of_dump(source: &str) -> Result<Self> {
        let dump: toml::Table = text::from_toml(source)?;
        let uses_transfer = super::local_pull_causes(source.parse::<toml_edit::DocumentMut>()?.as_item()).is_empty();
        let plugin = |name: &str| dump.get("plugins")?.get(name);
        let section = SECTIONS
            .into_iter()
            .find_map(|name| plugin(name)?.get("registry"))
            .cloned();
        let found: Self = section.map(Value::try_into).transpose()?.unwrap_or_default();
        let transfer_path = plugin(TRANSFER).and_then(|transfer| transfer.get("config_path")?.as_str());
        let (puller, key) = match uses_transfer {
            true => (TRANSFER, "enforce_destination_policy"),
            false => (SECTIONS[0], "enforce_local_pull_destination_policy"),
        };
        Ok(Self {
            enforces_policy: plugin(puller).and_then(|puller| puller.get(key)?.as_bool()) == Some(true),
            transfer_path: transfer_path.unwrap_or_default().to_owned(),
            is_old: plugin(SECTIONS[0]).is_none(),
            ignores_files: uses_transfer && (found.config_path.is_empty() || found.config_path.contains(':')),
            runtime: Runtime::of_dump(&dump)?,
            ..found
        })
    }

    /// Adds the proxy variables of containerd's process, if that runs. Blocks.
    pub fn with_proxy_of(self, pid: Option<i32>) -> Result<Self> {
        let variables = pid.map(|pid| Process::of(pid)?.variables()).transpose();
        let variables = variables.context("reading containerd's proxy variables")?;
        Ok(Self {
            proxy: ProxyVariables::among(variables.unwrap_or_default()),
            ..self
        })
    }

    /// Returns the headers that CRI sends to every registry. With an invalid one it cannot pull at all.
    pub fn headers(&self) -> HeaderMap {
        let lists = self.headers.iter();
        let pairs = lists.flat_map(|(name, values)| values.iter().map(move |value| (name, value)));
        let parse = |(name, value): (&String, &String)| {
            let mut value: HeaderValue = value.parse().ok()?;
            value.set_sensitive(true);
            Some((name.parse::<HeaderName>().ok()?, value))
        };
        pairs.filter_map(parse).collect()
    }

    /// Returns a runtime handler that has a snapshotter of its own. On such a node only Nydus images are lazy.
    pub fn foreign_handler(&self) -> Option<&str> {
        self.runtime.foreign_handler.as_deref()
    }

    /// Reads the settings of a running containerd by having its program print them. Blocks.
    pub fn of_process(pid: i32) -> Result<Self> {
        let process = Process::of(pid).context("finding its process")?;
        let program = process.path().join("exe");
        let directory = process.path().join("cwd");
        let arguments = process.arguments().context("reading its command line")?;
        let config = directory.join(config_file(
            &arguments,
            &program.read_link().context("finding its program")?,
        ));
        // The socket may be open to other users, whose programs must not run with our rights.
        let is_ours = |user: u32| user == 0 || user == nix::unistd::geteuid().as_raw();
        // Not the owner of its folder in `/proc`, which any process can make root.
        ensure!(is_ours(process.status()?.ruid), "process {pid} is another user's");

        let mut command = Command::new(program);
        // k3s is one program that acts by the name under which it is called.
        command
            .arg0("containerd")
            .current_dir(directory)
            .arg("--config")
            .arg(&config)
            .args(["config", "dump"]);
        let output = input::run(&mut command, &[], DUMP_TIMEOUT).context("running `containerd config dump`")?;
        ensure!(
            output.status.success(),
            "`containerd config dump` fails for {}",
            config.display()
        );
        Self::of_dump(&String::from_utf8_lossy(&output.stdout))?.with_proxy_of(Some(pid))
    }
}

pub(super) fn config_file(arguments: &[String], program: &Path) -> PathBuf {
    if let Some(path) = flag_values(arguments, &["c", "config"]).pop() {
        return path.into();
    }
    crate::programs::rancher_config(program)
        .filter(|_| program.ends_with("k3s"))
        .unwrap_or(CONFIG.into())
}
