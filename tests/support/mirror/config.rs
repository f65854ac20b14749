//! Writes the configuration of a mirror.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::Result;

use crate::process::free_port;

const LISTENERS: [&str; 3] = ["listen", "health_listen", "metrics_listen"];
const ANY_PORT: &str = "127.0.0.1:0";

/// The configuration of a mirror, without its directory. A value is written as `Debug` prints it.
#[derive(Debug, Clone)]
#[must_use]
pub struct Config {
    keys: BTreeMap<String, String>,
    text: String,
    is_on_loopback: bool,
    swarm: Option<Swarm>,
}

#[derive(Debug, Clone)]
struct Swarm {
    secret: u8,
    keys: String,
}

impl Config {
    /// Listens where the product does by default, for a mirror in its own network namespace.
    pub fn default_ports() -> Self {
        let empty = Self {
            keys: BTreeMap::new(),
            text: String::new(),
            is_on_loopback: false,
            swarm: None,
        };
        empty.set("keep_free", "0%")
    }

    /// Listens on loopback, on other ports after each start.
    pub fn any_ports() -> Self {
        let config = Self {
            is_on_loopback: true,
            ..Self::default_ports()
        };
        LISTENERS.iter().fold(config, |config, key| config.set(key, ANY_PORT))
    }

    /// Listens on loopback, where clients find it again after a restart.
    pub fn stable_ports() -> Result<Self> {
        let mut config = Self::any_ports();
        for key in LISTENERS {
            config = config.set(key, format!("127.0.0.1:{}", free_port()?));
        }
        Ok(config)
    }

    /// Sets or replaces a top-level key.
    pub fn set(mut self, key: &str, value: impl Debug) -> Self {
        self.keys.insert(key.to_owned(), format!("{value:?}"));
        self
    }

    /// Removes a top-level key, such as one that a released program does not know.
    pub fn unset(mut self, key: &str) -> Self {
        self.keys.remove(key);
        self
    }

    /// Sets the log's filter. The line that a start waits for stays.
    pub fn log_level(self, filter: &str) -> Self {
        self.set("log_level", format!("{filter},nydus_p2p=info"))
    }

    /// Appends TOML. Keys before its first table belong to the table added last, if there is one.
    pub fn text(mut self, text: &str) -> Self {
        self.text.push_str(text);
        self.text.push('\n');
        self
    }

    /// Adds a registry with plain HTTP.
    pub fn registry(self, host: &str) -> Self {
        self.text(&format!("[[registry]]\nname = {host:?}\nurl = \"http://{host}\""))
    }

    /// The same, and makes it the default.
    pub fn default_registry(self, host: &str) -> Self {
        self.set("default_registry", host).registry(host)
    }

    /// Adds a registry whose certificate is signed by `ca`.
    pub fn tls_registry(self, host: &str, ca: &Path) -> Self {
        self.text(&format!("[[registry]]\nname = {host:?}\nca_files = [{ca:?}]"))
    }

    /// Adds a source.
    pub fn source(self, name: &str, kind: &str, url: &str) -> Self {
        self.text(&format!("[[source]]\nname = {name:?}\nkind = {kind:?}\nurl = {url:?}"))
    }

    /// Joins the cluster whose key repeats the byte `secret`. `more` follows the keys of `[swarm]`, and ends the file.
    pub fn swarm(mut self, secret: u8, seeds: &[String], more: &str) -> Self {
        self.swarm = Some(Swarm {
            secret,
            keys: format!("seeds = {seeds:?}\n{more}\n"),
        });
        self
    }

    /// Writes the cluster's key to `dir/key`, and returns the text. `data_dir` is `dir/data` unless it is set.
    pub(super) fn install(&self, dir: &Path) -> Result<String> {
        let mut keys = self.keys.clone();
        keys.entry("data_dir".to_owned())
            .or_insert_with(|| format!("{:?}", dir.join("data")));
        let mut text: String = keys.iter().map(|(key, value)| format!("{key} = {value}\n")).collect();
        text += &self.text;
        if let Some(swarm) = &self.swarm {
            let key = dir.join("key");
            fs::write(&key, hex::encode([swarm.secret; 32]))?;
            fs::set_permissions(&key, fs::Permissions::from_mode(0o600))?;
            text += "[swarm]\n";
            if self.is_on_loopback {
                text += &format!("listen = {ANY_PORT:?}\ngossip_listen = {ANY_PORT:?}\n");
            }
            text += &format!("cluster_key_file = {key:?}\n{}", swarm.keys);
        }
        Ok(text)
    }
}
