//! The configuration. Flags override config.toml, which overrides the defaults.
//!
//! The file has the upstream snapshotter's format. An unknown key causes a warning; a wrong type or an unsupported
//! value is an error.

use std::path::{Path, PathBuf};

use nydus_host::input;
use nydus_host::text::from_toml;
use nydus_registry::registry::Reference;
use nydus_registry::signed_index::PublicKey;
use toml::Table;

use crate::api::server::SocketOwner;
use crate::auth::keychain::Keychain;
use crate::auth::providers::Providers;
use crate::cli::Cli;
use crate::daemons::index_repository::IndexRepository;
use crate::daemons::{Mode, Recovery};
use crate::layout::{Layout, fits_socket};
pub use crate::processes::find_program;
use crate::snapshots::plain;
use crate::{hosts, kubernetes};

mod keys;

use keys::Keys;

/// Upstream's default: CRI before containerd 2.0 reports the image file system from this path.
const ROOT: &str = "/var/lib/containerd/io.containerd.snapshotter.v1.nydus";
/// The default socket.
pub const ADDRESS: &str = "/run/containerd-nydus/containerd-nydus-grpc.sock";
const SYSTEM_ADDRESS: &str = "/run/containerd-nydus/system.sock";
const NYDUSD_CONFIG: &str = "/etc/nydus/nydusd-config.json";
const KUBECONFIG: &str = "/etc/nydus/kubeconfig";
const MIRROR_DIR: &str = nydus_control::mirror_config::DATA_DIR;
/// containerd's default socket.
const IMAGE_SERVICE: &str = "/run/containerd/containerd.sock";
/// Upstream's default, in MB.
const LOG_ROTATION: u64 = 100;

/// The configuration cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("could not read {}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
    /// The file is not valid TOML.
    #[error("{} is not valid TOML", path.display())]
    Syntax {
        /// The file.
        path: PathBuf,
        /// The parser's error.
        #[source]
        source: Box<toml::de::Error>,
    },
    /// A value has the wrong type.
    #[error("key {key} must be {wanted}, found {got}")]
    Type {
        /// The key.
        key: String,
        /// The expected type.
        wanted: &'static str,
        /// The actual type.
        got: &'static str,
    },
    /// A key or flag has an invalid or unsupported value.
    #[error("{key}: {why}")]
    Value {
        /// The key or flag.
        key: String,
        /// The problem and its fix.
        why: String,
    },
}

/// The log destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogTo {
    /// Standard output.
    Stdout,
    /// A file in this directory.
    Directory(PathBuf),
}

/// The resolved configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// Directory of all state.
    pub root: PathBuf,
    /// Socket for containerd.
    pub address: PathBuf,
    /// Owner of that socket.
    pub owner: SocketOwner,
    /// The log destination.
    pub log_to: LogTo,
    /// `trace` to `error`.
    pub log_level: tracing::Level,
    /// Template of nydusd's configuration.
    pub template: PathBuf,
    /// The nydusd program; `None` searches the default locations.
    pub nydusd: Option<PathBuf>,
    /// The nydus-image program; `None` searches the default locations.
    pub nydus_image: Option<PathBuf>,
    /// Whether eStargz layers are read lazily.
    pub estargz: bool,
    /// How images are assigned to daemons.
    pub mode: Mode,
    /// The policy for a daemon that dies.
    pub recovery: Recovery,
    /// The number of nydusd's FUSE threads.
    pub threads: Option<u32>,
    /// The size at which nydusd rotates its log, in MB.
    pub log_rotation: u64,
    /// Whether daemons stop with the snapshotter.
    pub end_on_close: bool,
    /// The `host:port` of the metrics endpoint.
    pub metrics: Option<String>,
    /// The socket of the system API.
    pub system: Option<(PathBuf, SocketOwner)>,
    /// Whether every overlay is mounted `volatile`.
    pub volatile: bool,
    /// The blob cache directory; `None` uses the template's.
    pub cache: Option<PathBuf>,
    /// Whether to skip the verification of registry certificates.
    pub skip_verify: bool,
    /// containerd's socket, if kubelet's image service is served.
    pub image_service: Option<PathBuf>,
    /// Whether removing a snapshot waits until its space is free.
    pub sync_remove: bool,
    /// kubelet's credential provider configuration, and the directory of the providers.
    pub providers: Option<[PathBuf; 2]>,
    /// containerd's socket; `None` finds it from the calling process.
    pub(crate) containerd: Option<PathBuf>,
    pub(crate) kubernetes: kubernetes::Settings,
    pub(crate) plain: plain::Options,
    /// The `data_dir` of the node's mirror.
    pub(crate) mirror: PathBuf,
    /// Whether the mirror is offered containerd's content store.
    pub(crate) shares_content: bool,
    /// The program that mounts the overlays on lazy images, if any.
    pub(crate) helper: Option<String>,
    pub(crate) hosts: hosts::Options,
    /// `image.lazy_docker_pulls`.
    pub lazy_docker_pulls: bool,
}

impl Config {
    /// Whether the mirror gets containerd's accounts, client certificates and headers.
    pub fn lends_hosts(&self) -> bool {
        self.hosts.lends
    }

    /// Whether plain images are read lazily by the cluster's index, and whether by a Nydus image in their own.
    pub fn lazy_plain_images(&self) -> (bool, bool) {
        (self.plain.cluster_index, self.plain.index_detect)
    }

    /// Returns kubelet's credential providers, if they are enabled.
    pub fn credential_providers(&self) -> Option<Providers> {
        let [config, programs] = self.providers.as_ref()?;
        Some(Providers::new(config, programs))
    }

    /// Returns what says whether a plain image would be lazy with these settings.
    pub fn forecaster(&self) -> plain::Forecaster {
        let layout = Layout::new(&self.root);
        plain::Forecaster {
            options: self.plain.clone(),
            layout,
            mirror: self.mirror.clone(),
            template: self.template.clone(),
            skip_verify: self.skip_verify,
            keychain: Keychain::with_providers(self.credential_providers()),
        }
    }

    /// Reads the file that `cli` names, if any, and applies the flags. Warnings are returned because the log is not
    /// open yet.
    pub fn load(cli: &Cli) -> Result<(Self, Vec<String>), ConfigError> {
        let Some(path) = &cli.config else {
            return Self::resolve(cli, Table::new());
        };
        let text = input::read_text(path, input::MAX_CONFIG).map_err(|source| ConfigError::Read {
            path: path.clone(),
            source,
        })?;
        Self::parse(&text, path, cli)
    }

    /// Like [`Config::load`], from a file's text. `path` is used in messages.
    pub fn parse(text: &str, path: &Path, cli: &Cli) -> Result<(Self, Vec<String>), ConfigError> {
        let table: Table = from_toml(text).map_err(|source| ConfigError::Syntax {
            path: path.to_owned(),
            source: Box::new(source),
        })?;
        match table.get("version").map(toml::Value::as_integer) {
            Some(Some(1)) => Self::resolve(cli, table),
            _ => Err(value(
                "version",
                "must be 1: add the line `version = 1` at the top of the file",
            )),
        }
    }

    /// Combines the flags, the file's `table` and the defaults into the settings. Also returns the warnings.
    fn resolve(cli: &Cli, table: Table) -> Result<(Self, Vec<String>), ConfigError> {
        let (keys, mut warnings) = Keys::check(table)?;
        Ok((Self::from_keys(cli, &keys, &mut warnings)?, warnings))
    }

    fn from_keys(cli: &Cli, keys: &Keys, warnings: &mut Vec<String>) -> Result<Self, ConfigError> {
        let root = path_setting(cli.root.as_deref(), keys, "root", ROOT);
        check_root(&root)?;
        let address = path_setting(cli.address.as_deref(), keys, "address", ADDRESS);
        check_socket("address", &address)?;

        let mode = daemon_mode(cli, keys, warnings)?;
        let recovery = recovery_policy(keys)?;
        let threads = fuse_threads(keys)?;
        let log_rotation = log_rotation(keys)?;
        let log_level = log_level(cli, keys)?;
        let log_to = log_destination(cli, keys, &root);
        let system = system_socket(keys)?;
        let image_service = keys.flag("remote.auth.enable_cri_keychain").unwrap_or(false).then(|| {
            keys.text("remote.auth.image_service_address")
                .unwrap_or(IMAGE_SERVICE)
                .into()
        });
        let hosts = hosts::Options {
            directories: keys.text("remote.mirrors_config.dir").unwrap_or_default().to_owned(),
            lends: keys.flag("mirror.lend_hosts").unwrap_or(false),
            // A snapshotter at another address may belong to another containerd.
            containerd: (address == Path::new(ADDRESS)).then(|| IMAGE_SERVICE.into()),
        };
        Ok(Self {
            address,
            owner: owner(keys, "uid", "gid")?,
            log_to,
            log_level,
            template: path_setting(
                cli.nydusd_config.as_deref(),
                keys,
                "daemon.nydusd_config",
                NYDUSD_CONFIG,
            ),
            nydusd: cli
                .nydusd
                .clone()
                .or_else(|| keys.text("daemon.nydusd_path").map(PathBuf::from)),
            nydus_image: cli
                .nydus_image
                .clone()
                .or_else(|| keys.text("daemon.nydusimage_path").map(PathBuf::from)),
            estargz: keys.flag("experimental.enable_stargz").unwrap_or(false),
            mode,
            recovery,
            threads,
            log_rotation,
            end_on_close: keys.flag("cleanup_on_close").unwrap_or(false),
            metrics: keys.text("metrics.address").map(str::to_owned),
            system,
            volatile: keys.flag("snapshot.enable_overlayfs_volatile").unwrap_or(false),
            cache: keys.text("cache_manager.cache_dir").map(PathBuf::from),
            skip_verify: keys.flag("remote.skip_ssl_verify").unwrap_or(false),
            image_service,
            sync_remove: keys.flag("snapshot.sync_remove").unwrap_or(false),
            providers: provider_paths(keys)?,
            containerd: keys
                .text("containerd.address")
                .map(|text| text.strip_prefix("unix://").unwrap_or(text).into()),
            kubernetes: kubernetes_settings(keys)?,
            plain: plain_options(cli, keys)?,
            mirror: keys.text("mirror.data_dir").unwrap_or(MIRROR_DIR).into(),
            shares_content: keys.flag("mirror.share_content").unwrap_or(true),
            helper: mount_helper(cli, keys)?,
            hosts,
            lazy_docker_pulls: keys.flag("image.lazy_docker_pulls").unwrap_or(false),
            root,
        })
    }
}

/// Returns the path from a flag, or else from the file's `key`, or else the default.
fn path_setting(flag: Option<&Path>, keys: &Keys, key: &str, default: &str) -> PathBuf {
    flag.map_or_else(|| keys.text(key).unwrap_or(default).into(), Path::to_path_buf)
}

/// Checks `fs_driver`, and returns the mode that follows from it and `daemon_mode`.
fn daemon_mode(cli: &Cli, keys: &Keys, warnings: &mut Vec<String>) -> Result<Mode, ConfigError> {
    let fs_driver = cli
        .fs_driver
        .as_deref()
        .or(keys.text("daemon.fs_driver"))
        .unwrap_or("fusedev");
    match fs_driver {
        "fusedev" => {}
        "fscache" => warnings.push(
            "fs_driver \"fscache\": the kernel's fscache is not used, and one shared nydusd serves the images \
                 through FUSE; set \"fusedev\" to silence this"
                .into(),
        ),
        "blockdev" | "nodev" | "proxy" => {
            return Err(value(
                "fs_driver",
                format!("{fs_driver:?} is not supported yet: use \"fusedev\""),
            ));
        }
        other => return Err(value("fs_driver", format!("unknown value {other:?}: use \"fusedev\""))),
    }

    let mode = match cli.daemon_mode.as_deref().or(keys.text("daemon_mode")) {
        None | Some("shared") => Mode::Shared,
        // Upstream also runs one shared daemon for fscache.
        Some("dedicated" | "multiple") if fs_driver == "fscache" => Mode::Shared,
        Some("dedicated" | "multiple") => Mode::Dedicated,
        Some("none") => {
            return Err(value(
                "daemon_mode",
                "\"none\" is not supported yet: use \"shared\" or \"dedicated\"",
            ));
        }
        Some(other) => {
            return Err(value(
                "daemon_mode",
                format!("unknown value {other:?}: use \"shared\" or \"dedicated\""),
            ));
        }
    };
    Ok(mode)
}

fn recovery_policy(keys: &Keys) -> Result<Recovery, ConfigError> {
    Ok(match keys.text("daemon.recover_policy") {
        // Existing configurations say "restart"; they get failover too.
        None | Some("restart" | "failover") => Recovery::Restart,
        Some("none") => Recovery::None,
        Some(other) => {
            return Err(value(
                "daemon.recover_policy",
                format!("unknown value {other:?}: use \"failover\" or \"none\""),
            ));
        }
    })
}

fn fuse_threads(keys: &Keys) -> Result<Option<u32>, ConfigError> {
    Ok(match keys.number("daemon.threads_number") {
        None | Some(0) => None,
        Some(count @ 1..=1024) => Some(u32::try_from(count).expect("at most 1024")),
        Some(other) => {
            return Err(value(
                "daemon.threads_number",
                format!("{other} is not between 1 and 1024"),
            ));
        }
    })
}

fn log_rotation(keys: &Keys) -> Result<u64, ConfigError> {
    Ok(match keys.number("daemon.log_rotation_size") {
        // Upstream treats zero as unset.
        None | Some(0) => LOG_ROTATION,
        Some(size) => u64::try_from(size).map_err(|_| value("daemon.log_rotation_size", "must not be negative"))?,
    })
}

fn log_destination(cli: &Cli, keys: &Keys, root: &Path) -> LogTo {
    if cli.log_to_stdout.or(keys.flag("log.log_to_stdout")).unwrap_or(false) {
        LogTo::Stdout
    } else {
        LogTo::Directory(
            keys.text("log.dir")
                .map_or_else(|| Layout::new(root).logs(), PathBuf::from),
        )
    }
}

fn log_level(cli: &Cli, keys: &Keys) -> Result<tracing::Level, ConfigError> {
    let level = cli.log_level.as_deref().or(keys.text("log.level")).unwrap_or("info");
    parse_level(level).ok_or_else(|| {
        value(
            "log level",
            format!("unknown value {level:?}: use \"trace\", \"debug\", \"info\", \"warn\" or \"error\""),
        )
    })
}

fn system_socket(keys: &Keys) -> Result<Option<(PathBuf, SocketOwner)>, ConfigError> {
    Ok(match keys.flag("system.enable") {
        Some(true) => {
            let address = PathBuf::from(keys.text("system.address").unwrap_or(SYSTEM_ADDRESS));
            check_socket("system.address", &address)?;
            Some((address, owner(keys, "system.uid", "system.gid")?))
        }
        _ => None,
    })
}

/// Returns the configuration and the program directory of kubelet's credential providers, if they are enabled.
fn provider_paths(keys: &Keys) -> Result<Option<[PathBuf; 2]>, ConfigError> {
    Ok(match keys.flag("remote.auth.enable_kubelet_credential_providers") {
        Some(true) => {
            let place = |key: &str| {
                let text = keys.text(key).filter(|text| !text.is_empty());
                text.map(PathBuf::from).ok_or_else(|| {
                    value(
                        key,
                        "is missing: use the value of kubelet's matching --image-credential-provider flag",
                    )
                })
            };
            Some([
                place("remote.auth.credential_provider_config")?,
                place("remote.auth.credential_provider_bin_dir")?,
            ])
        }
        _ => None,
    })
}

fn kubernetes_settings(keys: &Keys) -> Result<kubernetes::Settings, ConfigError> {
    Ok(kubernetes::Settings {
        kubeconfig: keys.text("remote.auth.kubeconfig_path").unwrap_or(KUBECONFIG).into(),
        watches_secrets: keys.flag("remote.auth.enable_kubeconfig_keychain").unwrap_or(false),
        event_node: (keys.flag("kubernetes.events") == Some(true))
            .then(|| node_name(keys))
            .transpose()?,
    })
}

fn plain_options(cli: &Cli, keys: &Keys) -> Result<plain::Options, ConfigError> {
    Ok(plain::Options {
        index_keys: index_keys(keys, cli.config.as_deref())?,
        index_repository: index_repository(keys, cli.config.as_deref())?,
        cluster_index: keys.flag("experimental.enable_cluster_index").unwrap_or(false),
        index_detect: keys.flag("experimental.enable_index_detect").unwrap_or(false),
        referrer_detect: keys.flag("experimental.enable_referrer_detect").unwrap_or(false),
    })
}

pub(crate) fn check_root(root: &Path) -> Result<(), ConfigError> {
    let bad = |why: &str| Err(value("root", format!("{} {why}", root.display())));
    if !root.is_absolute() {
        return bad("is not an absolute path");
    }
    if root.to_str().is_none_or(|text| text.contains([':', ',', '\\'])) {
        // Commas separate mount options, and colons separate lower directories.
        return bad("contains a character that is invalid in mount options: use a path without ':', ',' and '\\'");
    }
    let max = Layout::longest_root();
    if root.as_os_str().len() > max {
        return bad(&format!(
            "is too long for the sockets below it: use at most {max} bytes"
        ));
    }
    Ok(())
}

/// kubelet's default is the host name in lower case.
fn node_name(keys: &Keys) -> Result<String, ConfigError> {
    let key = "kubernetes.node_name";
    let host = || nix::sys::utsname::uname().map(|host| host.nodename().to_string_lossy().to_lowercase());
    keys.text(key)
        .map(str::to_owned)
        .map_or_else(host, Ok)
        .map_err(|error| value(key, format!("is needed: {error}")))
}

fn check_socket(key: &str, path: &Path) -> Result<(), ConfigError> {
    if !fits_socket(path) {
        return Err(value(
            key,
            format!("{} is too long for a socket: use at most 107 bytes", path.display()),
        ));
    }
    Ok(())
}

fn owner(keys: &Keys, user: &str, group: &str) -> Result<SocketOwner, ConfigError> {
    let id = |key: &str| match keys.number(key) {
        // Upstream treats zero as unset, and the snapshotter runs as root anyway.
        None | Some(0) => Ok(None),
        Some(id) => u32::try_from(id)
            .map(Some)
            .map_err(|_| value(key, format!("{id} is not a user or group id"))),
    };
    Ok(SocketOwner {
        user: id(user)?,
        group: id(group)?,
    })
}

fn parse_level(text: &str) -> Option<tracing::Level> {
    match text.to_ascii_lowercase().as_str() {
        // Levels of upstream's logger that `tracing` lacks.
        "warning" => Some(tracing::Level::WARN),
        "fatal" | "panic" => Some(tracing::Level::ERROR),
        other => other.parse().ok(),
    }
}

/// Reads the files of `image.index_keys`. A relative path begins at the folder of `config`.
fn index_keys(keys: &Keys, config: Option<&Path>) -> Result<Vec<PublicKey>, ConfigError> {
    const KEY: &str = "image.index_keys";
    let folder = config.and_then(Path::parent).unwrap_or(Path::new(""));
    let files: Result<Vec<_>, _> = keys
        .texts(KEY)
        .map(|file| PublicKey::read_all(&folder.join(file)))
        .collect();
    Ok(files.map_err(|error| value(KEY, error.to_string()))?.concat())
}

/// Its paths begin at the folder of `config` too.
fn index_repository(keys: &Keys, config: Option<&Path>) -> Result<Option<IndexRepository>, ConfigError> {
    const KEY: &str = "image.index_repository";
    let Some(name) = keys.text(KEY) else { return Ok(None) };
    let folder = config.and_then(Path::parent).unwrap_or(Path::new(""));
    Ok(Some(IndexRepository {
        reference: Reference::of_repository(name).map_err(|error| value(KEY, error.to_string()))?,
        auth: keys.text("image.index_repository_auth").map(|file| folder.join(file)),
        key: keys.text("image.index_repository_key").map(|file| folder.join(file)),
    }))
}

fn mount_helper(cli: &Cli, keys: &Keys) -> Result<Option<String>, ConfigError> {
    let flag = cli.nydus_overlayfs_path.as_deref();
    let path = path_setting(flag, keys, "snapshot.nydus_overlayfs_path", "nydus-overlayfs");
    let is_enabled = keys.flag("snapshot.enable_nydus_overlayfs") == Some(true);
    is_enabled.then(|| helper_name(&path)).transpose()
}

/// Checks the mount helper's path, which containerd joins to the source with `#`, and `mount.fuse` hands to a shell.
fn helper_name(path: &Path) -> Result<String, ConfigError> {
    let is_plain = |text: &&str| {
        text.bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"/._-+".contains(&byte))
    };
    let name = path
        .to_str()
        .filter(is_plain)
        .filter(|text| path.is_absolute() || !text.contains('/'));
    let why = "must be a program's name or absolute path, of letters, digits and `/._-+`";
    name.map(str::to_owned)
        .ok_or_else(|| value("snapshot.nydus_overlayfs_path", why))
}

fn value(key: impl Into<String>, why: impl Into<String>) -> ConfigError {
    ConfigError::Value {
        key: key.into(),
        why: why.into(),
    }
}

#[cfg(test)]
mod tests;
