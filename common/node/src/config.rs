//! The configuration. Flags override config.toml, which overrides the defaults.
//!
//! The file has the upstream snapshotter's format. An unknown key causes a warning; a wrong type or an unsupported
//! value is an error.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use nydus_host::{input, text};
use nydus_registry::registry::Reference;
use nydus_registry::signed_index::PublicKey;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use toml::{Table, Value};

use crate::auth::keychain::Keychain;
use crate::auth::providers::Providers;
use crate::cli::Cli;
use crate::index_repository::IndexRepository;
use crate::layout::{Layout, fits_socket};
use crate::unconverted::{self, forecast::Forecaster};
pub use sections::{Mode, Recovery};

mod keys;
pub mod sections;

/// Upstream's default: CRI before containerd 2.0 reports the image file system from this path.
pub const ROOT: &str = "/var/lib/containerd/io.containerd.snapshotter.v1.nydus";
/// The default socket.
pub const ADDRESS: &str = "/run/containerd-nydus/containerd-nydus-grpc.sock";

/// The keys of config.toml, which are also the settings in use.
#[derive(Debug, Clone, SmartDefault, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// Directory of all state.
    #[default(ROOT.into())]
    pub root: PathBuf,
    /// Socket for containerd.
    #[default(ADDRESS.into())]
    pub address: PathBuf,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub daemon_mode: Mode,
    /// Whether daemons stop with the snapshotter.
    pub cleanup_on_close: bool,
    pub containerd: sections::Containerd,
    pub kubernetes: sections::Kubernetes,
    pub mirror: sections::MirrorSection,
    pub system: sections::System,
    pub daemon: sections::Daemon,
    pub log: sections::Log,
    pub metrics: sections::Metrics,
    pub remote: sections::Remote,
    pub snapshot: sections::Snapshot,
    pub cache_manager: sections::CacheManager,
    pub image: sections::Image,
    pub experimental: sections::Experimental,
    /// With the keys that `image` names.
    #[serde(skip)]
    pub unconverted: unconverted::Options,
}

impl Config {
    /// Reads the file that `cli` names, if any, and applies the flags. Warnings are returned because the log is not
    /// open yet.
    pub fn load(cli: &Cli) -> Result<(Self, Vec<String>)> {
        let Some(path) = &cli.config else {
            return Self::resolve(cli, Table::new());
        };
        let text = input::read_text(path, input::MAX_CONFIG);
        Self::parse(
            &text.with_context(|| format!("could not read {}", path.display()))?,
            path,
            cli,
        )
    }

    /// Like [`Config::load`], from a file's text. `path` is used in messages.
    pub fn parse(text: &str, path: &Path, cli: &Cli) -> Result<(Self, Vec<String>)> {
        let mut table: Table =
            text::from_toml(text).with_context(|| format!("{} is not valid TOML", path.display()))?;
        ensure!(
            table.remove("version") == Some(1.into()),
            "version: must be 1: add the line `version = 1` at the top of the file"
        );
        Self::resolve(cli, table)
    }

    fn resolve(cli: &Cli, mut table: Table) -> Result<(Self, Vec<String>)> {
        apply_flags(cli, &mut table)?;
        let mut warnings = Vec::new();
        let table = keys::in_effect("", table, &Table::try_from(Self::default())?, &mut warnings)?;
        let unknown =
            |key: serde_ignored::Path<'_>| warnings.push(format!("key {key} is unknown and ignored: is it misspelt?"));
        let mut config: Self = serde_ignored::deserialize(table, unknown).map_err(explain)?;
        config.check()?;

        if config.daemon.fs_driver == sections::Driver::Fscache {
            // Upstream also runs one shared daemon for fscache.
            config.daemon_mode = Mode::Shared;
            warnings.push(
                "fs_driver \"fscache\": the kernel's fscache is not used, and one shared nydusd serves the images \
                 through FUSE; set \"fusedev\" to silence this"
                    .into(),
            );
        }
        let folder = cli.config.as_deref().and_then(Path::parent);
        config.unconverted = config.unconverted_options(folder.unwrap_or(Path::new("")))?;
        Ok((config, warnings))
    }

    fn check(&self) -> Result<()> {
        check_root(&self.root)?;
        check_socket("address", &self.address)?;
        if self.system.enable {
            check_socket("system.address", &self.system.address)?;
        }
        let threads = self.daemon.threads_number.unwrap_or(1);
        ensure!(
            threads <= 1024,
            "daemon.threads_number: {threads} is not between 1 and 1024"
        );
        ensure!(
            !self.remote.auth.enable_kubelet_credential_providers || self.provider_paths().is_some(),
            "remote.auth.credential_provider_config or remote.auth.credential_provider_bin_dir is missing: use the \
             value of kubelet's matching --image-credential-provider flag"
        );
        self.mount_helper().map_or(Ok(()), check_helper)
    }

    /// Reads the files of `image.index_keys`. A relative path begins at `folder`.
    fn unconverted_options(&self, folder: &Path) -> Result<unconverted::Options> {
        let Self {
            image, experimental, ..
        } = self;
        let files = image.index_keys.iter().filter(|file| !file.as_os_str().is_empty());
        let keys: Result<Vec<_>, _> = files.map(|file| PublicKey::read_all(&folder.join(file))).collect();
        let repository = image
            .index_repository
            .as_deref()
            .map(Reference::of_repository)
            .transpose();
        Ok(unconverted::Options {
            index_keys: keys.context("image.index_keys")?.concat(),
            index_repository: repository
                .context("image.index_repository")?
                .map(|reference| IndexRepository {
                    reference,
                    auth: image.index_repository_auth.as_ref().map(|file| folder.join(file)),
                    key: image.index_repository_key.as_ref().map(|file| folder.join(file)),
                }),
            estargz: experimental.enable_stargz,
            cluster_index: experimental.enable_cluster_index,
            index_detect: experimental.enable_index_detect,
            referrer_detect: experimental.enable_referrer_detect,
        })
    }

    /// Returns the directory of the log, unless that goes to standard output.
    pub fn log_directory(&self) -> Option<PathBuf> {
        let directory = self.log.dir.clone().unwrap_or_else(|| Layout::new(&self.root).logs());
        (!self.log.log_to_stdout).then_some(directory)
    }

    /// Returns containerd's socket, if kubelet's image service is served.
    pub fn image_service(&self) -> Option<&Path> {
        let auth = &self.remote.auth;
        auth.enable_cri_keychain.then_some(&auth.image_service_address)
    }

    /// Returns the program that mounts the overlays on lazy images, if any.
    pub fn mount_helper(&self) -> Option<&str> {
        self.snapshot
            .enable_nydus_overlayfs
            .then_some(&self.snapshot.nydus_overlayfs_path)
    }

    /// Returns the configuration and the program directory of kubelet's credential providers, if they are enabled.
    pub fn provider_paths(&self) -> Option<(&Path, &Path)> {
        let auth = &self.remote.auth;
        let paths = auth
            .credential_provider_config
            .as_deref()
            .zip(auth.credential_provider_bin_dir.as_deref());
        paths.filter(|_| auth.enable_kubelet_credential_providers)
    }

    /// Returns those providers.
    pub fn credential_providers(&self) -> Option<Providers> {
        let (config, programs) = self.provider_paths()?;
        Some(Providers::new(config, programs))
    }

    /// Returns what says whether an unconverted image would be lazy with these settings.
    pub fn forecaster(&self) -> Forecaster {
        Forecaster {
            options: self.unconverted.clone(),
            layout: Layout::new(&self.root),
            mirror: self.mirror.data_dir.clone(),
            template: self.daemon.nydusd_config.clone(),
            skip_verify: self.remote.skip_ssl_verify,
            keychain: Keychain::with_providers(self.credential_providers()),
        }
    }
}

/// Leaves out the value, which may be a secret, and the names of Rust's types.
fn explain(error: toml::de::Error) -> anyhow::Error {
    let message = text::without_value(error.to_string().trim_end()).replace('\n', " ");
    let message = message
        .replace("u32", "a number from 0")
        .replace("u64", "a number from 0");
    anyhow!(message.replace("unknown variant", "unsupported value"))
}

/// Writes each flag that is given over its key.
fn apply_flags(cli: &Cli, table: &mut Table) -> Result<()> {
    set(table, "root", cli.root.as_ref())?;
    set(table, "address", cli.address.as_ref())?;
    set(table, "daemon_mode", cli.daemon_mode.as_ref())?;
    set(table, "daemon.nydusd_config", cli.nydusd_config.as_ref())?;
    set(table, "daemon.nydusd_path", cli.nydusd.as_ref())?;
    set(table, "daemon.nydusimage_path", cli.nydus_image.as_ref())?;
    set(table, "daemon.fs_driver", cli.fs_driver.as_ref())?;
    set(
        table,
        "snapshot.nydus_overlayfs_path",
        cli.nydus_overlayfs_path.as_ref(),
    )?;
    set(table, "log.log_to_stdout", cli.log_to_stdout)?;
    // Upstream takes a level in any case.
    let level = cli
        .log_level
        .as_deref()
        .or_else(|| table.get("log")?.get("level")?.as_str());
    set(table, "log.level", level.map(str::to_ascii_lowercase))
}

fn set(table: &mut Table, key: &str, flag: Option<impl Serialize>) -> Result<()> {
    let Some(value) = flag else { return Ok(()) };
    let Some((section, key)) = key.split_once('.') else {
        table.insert(key.into(), Value::try_from(value).context(key.to_owned())?);
        return Ok(());
    };
    let inner = table.entry(section).or_insert(Table::new().into()).as_table_mut();
    set(
        inner.with_context(|| format!("{section} must be a table"))?,
        key,
        Some(value),
    )
}

/// Fails for a path that cannot be the root.
pub fn check_root(root: &Path) -> Result<()> {
    let shown = root.display();
    ensure!(root.is_absolute(), "root: {shown} is not an absolute path");
    // Commas separate mount options, and colons separate lower directories.
    ensure!(
        root.to_str().is_some_and(|text| !text.contains([':', ',', '\\'])),
        "root: {shown} contains a character that is invalid in mount options: use a path without ':', ',' and '\\'"
    );
    let max = Layout::longest_root();
    ensure!(
        root.as_os_str().len() <= max,
        "root: {shown} is too long for the sockets below it: use at most {max} bytes"
    );
    Ok(())
}

fn check_socket(key: &str, path: &Path) -> Result<()> {
    ensure!(
        fits_socket(path),
        "{key}: {} is too long for a socket: use at most 107 bytes",
        path.display()
    );
    Ok(())
}

/// Checks the mount helper's path, which containerd joins to the source with `#`, and `mount.fuse` hands to a shell.
fn check_helper(path: &str) -> Result<()> {
    let is_plain = path
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"/._-+".contains(&byte));
    ensure!(
        is_plain && (path.starts_with('/') || !path.contains('/')),
        "snapshot.nydus_overlayfs_path: must be a program's name or absolute path, of letters, digits and `/._-+`"
    );
    Ok(())
}

#[cfg(test)]
mod tests;
