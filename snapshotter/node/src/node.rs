//! The flags that say where the node's programs and their files are.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::Args;
use nydus_control::mirror_config::MirrorConfig;
use nydus_node::config::Config;

use crate::service;

pub(crate) const SNAPSHOTTER_UNIT: &str = "nydus-snapshotter.service";

/// The flags that say where things are.
#[derive(Debug, Args)]
pub(crate) struct Node {
    /// containerd's socket [default: that of containerd.service, or else of the running containerd]
    #[arg(long, global = true, value_name = "SOCKET")]
    pub(crate) containerd: Option<PathBuf>,
    /// The snapshotter's configuration
    #[arg(long, global = true, value_name = "FILE", default_value = "/etc/nydus/config.toml")]
    pub(crate) config: PathBuf,
}

impl Node {
    /// Loads the snapshotter's configuration, with the flags of its unit.
    pub(crate) fn snapshotter(&self) -> Result<Config> {
        let path = self.config.display();
        ensure!(
            self.config.exists(),
            "{path} does not exist: install Shoal's package or tarball first"
        );
        let unit = service::Service::of_unit(SNAPSHOTTER_UNIT)?;
        let unit = unit.filter(|unit| unit.path_flag(&["config"]).as_ref() == Some(&self.config));
        let flag = |name| unit.as_ref().and_then(|unit| unit.path_flag(&[name]));
        let cli = nydus_node::cli::Cli {
            config: Some(self.config.clone()),
            root: flag("root"),
            address: flag("address"),
            nydusd: flag("nydusd"),
            nydusd_config: flag("nydusd-config"),
            ..Default::default()
        };
        Ok(Config::load(&cli).with_context(|| format!("loading {path}"))?.0)
    }

    pub(crate) fn mirror_config(&self) -> PathBuf {
        self.config.with_file_name("nydus-p2p.toml")
    }

    /// Loads the mirror's configuration. Without a file it has its defaults.
    pub(crate) fn mirror(&self) -> Result<MirrorConfig> {
        Ok(MirrorConfig::load(&self.mirror_config())?.unwrap_or_default())
    }
}
