//! A nydusd with a holder and without a snapshotter, which mounts the images of one registry through its API.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_test_support::mirror::Mirror;
use nydus_test_support::{jobs, wait};
use nydusd_api::holder::{HolderClient, ON, VARIABLE};
use nydusd_api::{Client, MountRequest};
use serde_json::{Value, json};

use super::template;
use crate::process::{Process, bin, kill_all_below};

/// Dropping it kills nydusd and its holder.
#[derive(Debug)]
pub struct SharedNydusd {
    /// Its API.
    pub client: Client,
    /// For the next mounts. At first it is the shipped one.
    pub template: Value,
    /// It has `mnt` and `cache`.
    pub dir: PathBuf,
    /// The first nydusd, whose log its successors continue.
    pub process: Process,
}

impl SharedNydusd {
    /// Starts it for the plain HTTP `registry`.
    pub fn start(dir: &Path, registry: &str, mirror: Option<&Mirror>) -> Result<Self> {
        Self::launch(Command::new(bin("nydusd")?), dir, registry, mirror)
    }

    /// Like [`Self::start`], with a custom nydusd command.
    pub fn launch(mut command: Command, dir: &Path, registry: &str, mirror: Option<&Mirror>) -> Result<Self> {
        let socket = dir.join("api.sock");
        std::fs::create_dir_all(dir.join("mnt"))?;
        command
            .arg("fuse")
            .arg("--mountpoint")
            .arg(dir.join("mnt"))
            .arg("--apisock")
            .arg(&socket)
            .env(VARIABLE, ON);
        let mut process = Process::start("nydusd", command, &dir.join("nydusd.log"))?;
        process.wait_until(|| std::os::unix::net::UnixStream::connect(&socket).is_ok())?;
        let mut template = template::shipped(mirror)?;
        template["device"]["backend"]["config"]["scheme"] = json!("http");
        template["device"]["backend"]["config"]["host"] = json!(registry);
        template["device"]["cache"]["config"]["work_dir"] = json!(dir.join("cache"));
        Ok(Self {
            client: Client::new(socket),
            template,
            dir: dir.to_owned(),
            process,
        })
    }

    /// Mounts an image of `repository` at `/name`, and returns its root.
    pub async fn mount(&self, name: &str, bootstrap: &Path, repository: &str) -> Result<PathBuf> {
        let mut config = self.template.clone();
        config["device"]["backend"]["config"]["repo"] = json!(repository);
        let request = MountRequest::rafs(bootstrap.to_string_lossy(), config.to_string());
        self.client.mount(&format!("/{name}"), &request).await?;
        Ok(self.dir.join("mnt").join(name))
    }

    /// Returns the bytes that the image at `/name` has taken from other versions.
    pub async fn reused(&self, name: &str) -> Result<u64> {
        self.client
            .cache()
            .await?
            .reused
            .remove(&format!("/{name}"))
            .context("it is not mounted")
    }

    /// Waits until the cache has all of the image at `/name`.
    pub async fn wait_until_cached(&self, name: &str) -> Result<()> {
        let is_complete = async || anyhow::Ok(self.client.cache().await?.directories[0].complete[&format!("/{name}")]);
        wait::until_async(&format!("all of {name} in the cache"), is_complete).await
    }

    /// Waits until nydusd has no background work.
    pub fn settle(&self) -> Result<()> {
        jobs::settle(|| Ok(vec![jobs::of_socket(self.client.socket())?]))
    }

    /// Kills nydusd, and waits for its successor.
    pub async fn kill(&self) -> Result<()> {
        let holder = HolderClient::of(self.client.socket());
        let old = self.serving_pid()?;
        kill(Pid::from_raw(old), Signal::SIGKILL)?;
        wait::until("a successor", || {
            holder
                .status()
                .is_ok_and(|status| status.serving && status.pid != Some(old))
        })?;
        wait::until_async("its API", async || self.client.info().await.is_ok()).await
    }

    /// Returns the process that serves now.
    pub fn serving_pid(&self) -> Result<i32> {
        HolderClient::of(self.client.socket())
            .status()?
            .pid
            .context("no nydusd runs")
    }
}

impl Drop for SharedNydusd {
    fn drop(&mut self) {
        kill_all_below(&self.dir);
    }
}
