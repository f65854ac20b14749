//! Where the snapshotter and the mirror are, from flags and their configuration files.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use nydus_control::mirror_config::{self, MirrorConfig};
use nydus_host::{input, text};
use nydusd_api::config::Template;
use serde_json::Value;

const SNAPSHOTTER_CONFIG: &str = "/etc/nydus/config.toml";
const ROOT: &str = "/var/lib/containerd/io.containerd.snapshotter.v1.nydus";
const SYSTEM_SOCKET: &str = "/run/containerd-nydus/system.sock";
const TEMPLATE: &str = "/etc/nydus/nydusd-config.json";
/// For the pods of the chart that do not have the mirror's configuration.
const MIRROR_DIR_VARIABLE: &str = "NYDUSCTL_MIRROR_DIR";

#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Places")]
pub(crate) struct Flags {
    /// Configuration of the snapshotter [default: /etc/nydus/config.toml]
    #[arg(long, global = true, value_name = "FILE")]
    snapshotter_config: Option<PathBuf>,
    /// Root directory of the snapshotter [default: `root` in its configuration]
    #[arg(long, global = true, value_name = "DIR")]
    root: Option<PathBuf>,
    /// Configuration of nydus-p2p [default: /etc/nydus/nydus-p2p.toml]
    #[arg(long, global = true, value_name = "FILE")]
    mirror_config: Option<PathBuf>,
    /// Data directory of nydus-p2p [default: `data_dir` in its configuration]
    #[arg(long, global = true, value_name = "DIR")]
    mirror_dir: Option<PathBuf>,
    /// Leave the mirror's cache out
    #[arg(long, global = true, conflicts_with_all = ["mirror_config", "mirror_dir"])]
    no_mirror: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Places {
    pub(super) daemons: Daemons,
    /// The mirror's `data_dir`.
    pub(crate) mirror: Option<PathBuf>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Daemons {
    /// The API socket of one nydusd.
    Single(PathBuf),
    Snapshotter {
        root: PathBuf,
        /// The system API, which leads to a root that was set by a flag.
        system: Option<PathBuf>,
        /// nydusd's cache directory, unless it is the default one below the root.
        cache: Option<PathBuf>,
    },
}

impl Places {
    /// Locates this node's daemons and mirror from the flags, then the configuration files, then the defaults.
    pub(crate) fn find(flags: Flags, sock: Option<PathBuf>) -> anyhow::Result<Self> {
        let mirror = match flags.mirror_dir {
            Some(dir) => Some(dir),
            None if flags.no_mirror || (sock.is_some() && flags.mirror_config.is_none()) => None,
            None => Some(mirror_dir(flags.mirror_config)?),
        };

        let daemons = match (sock, flags.root, flags.snapshotter_config) {
            (Some(sock), None, None) => Daemons::Single(sock),
            (Some(_), ..) => anyhow::bail!("--sock names a single nydusd: omit it, or --root and --snapshotter-config"),
            // The standard configuration may be that of another snapshotter.
            (None, Some(root), None) => Daemons::Snapshotter {
                root,
                system: None,
                cache: None,
            },
            (None, root, file) => {
                let is_standard = file.is_none();
                let config = load(file, SNAPSHOTTER_CONFIG)?;
                let has_api = root.is_none() && config["system"]["enable"] == true;
                let template = path(&config["daemon"]["nydusd_config"]).or(is_standard.then(|| TEMPLATE.into()));
                Daemons::Snapshotter {
                    root: root.or_else(|| path(&config["root"])).unwrap_or_else(|| ROOT.into()),
                    system: has_api.then(|| path(&config["system"]["address"]).unwrap_or_else(|| SYSTEM_SOCKET.into())),
                    cache: path(&config["cache_manager"]["cache_dir"]).or_else(|| work_dir(&template?)),
                }
            }
        };
        Ok(Self { daemons, mirror })
    }
}

/// Returns the `data_dir` in the mirror's configuration.
pub(crate) fn mirror_dir(config: Option<PathBuf>) -> anyhow::Result<PathBuf> {
    let path = config.as_deref().unwrap_or(Path::new(mirror_config::PATH));
    let loaded = MirrorConfig::load(path)?;
    anyhow::ensure!(
        loaded.is_some() || config.is_none(),
        "could not read {}: it does not exist",
        path.display()
    );
    let default = || std::env::var_os(MIRROR_DIR_VARIABLE).map_or(mirror_config::DATA_DIR.into(), PathBuf::from);
    Ok(loaded.map_or_else(default, |loaded| loaded.data_dir))
}

/// Returns nydusd's template on this node: the one that the snapshotter's configuration names, or else the one at the
/// default path.
pub(crate) fn template(config: Option<PathBuf>) -> anyhow::Result<Option<PathBuf>> {
    let named = path(&load(config, SNAPSHOTTER_CONFIG)?["daemon"]["nydusd_config"]);
    if let Some(missing) = named.as_ref().filter(|file| !file.exists()) {
        super::terminal::note(&format!(
            "Note: {} (daemon.nydusd_config) does not exist, and is not used",
            missing.display()
        ));
    }
    Ok(named.into_iter().chain([TEMPLATE.into()]).find(|file| file.exists()))
}

/// Whether the snapshotter's configuration has unconverted images indexed.
pub(crate) fn indexes_plain_images(config: Option<PathBuf>) -> anyhow::Result<bool> {
    Ok(load(config, SNAPSHOTTER_CONFIG)?["experimental"]["enable_cluster_index"] == true)
}

/// Reads the file `named`, or else the `standard` one if that exists.
fn load(named: Option<PathBuf>, standard: &str) -> anyhow::Result<Value> {
    let file = named.as_deref().unwrap_or(Path::new(standard));
    match input::read_text(file, input::MAX_CONFIG) {
        Err(error) if error.kind() == ErrorKind::NotFound && named.is_none() => Ok(Value::Null),
        read => text::from_toml(&read.with_context(|| format!("could not read {}", file.display()))?)
            .with_context(|| format!("{} is not valid TOML", file.display())),
    }
}

fn path(value: &Value) -> Option<PathBuf> {
    value.as_str().filter(|text| !text.is_empty()).map(PathBuf::from)
}

/// An unreadable template is no error: a flag of the snapshotter may name another, and running daemons report their
/// directory.
fn work_dir(template: &Path) -> Option<PathBuf> {
    Template::load(template)
        .ok()?
        .work_dir()
        .map(PathBuf::from)
        .filter(|dir| dir.is_absolute())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configuration_files_move_the_places() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            std::fs::write(dir.path().join(name), text).unwrap();
            Some(dir.path().join(name))
        };
        let snapshotter_config = file(
            "s",
            "root = '/r'\n[system]\nenable = true\n[cache_manager]\ncache_dir = '/c'",
        );
        let flags = Flags {
            snapshotter_config,
            mirror_config: file("m", "data_dir = '/m'"),
            ..Flags::default()
        };
        let daemons = Daemons::Snapshotter {
            root: "/r".into(),
            system: Some(SYSTEM_SOCKET.into()),
            cache: Some("/c".into()),
        };
        assert_eq!(
            Places::find(flags, None).unwrap(),
            Places {
                daemons,
                mirror: Some("/m".into())
            }
        );

        let own = file("config.json", "{}").unwrap();
        assert_eq!(
            template(file("t", &format!("daemon.nydusd_config = {own:?}"))).unwrap(),
            Some(own)
        );

        let single = Places::find(Flags::default(), Some("/s".into())).unwrap();
        assert_eq!(
            single,
            Places {
                daemons: Daemons::Single("/s".into()),
                mirror: None
            }
        );
        for mirror_config in [Some(dir.path().join("missing")), file("bad", "=")] {
            assert!(
                Places::find(
                    Flags {
                        mirror_config,
                        ..Flags::default()
                    },
                    None
                )
                .is_err()
            );
        }
    }
}
