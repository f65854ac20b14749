//! The daemons of one measurement, with empty caches.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use nix::unistd::Pid;
use nydus_test_support::mirror::{Config, Mirror};
use nydus_tests::cluster::{REPOSITORY, SECRET};
use nydus_tests::node::template;
use nydus_tests::process::{Process, run};
use nydus_tests::scratch::{Scratch, mounts_below};
use nydusd_api::MountRequest;
use serde_json::json;

use super::disk::SlowDisk;
use super::images::Image;
use super::origin::Origin;

const SOCKET: &str = "api.sock";
const MOUNT_POINT: &str = "mnt";

pub(super) struct Nodes<'a> {
    origin: &'a Origin,
    programs: &'a Path,
    pub(super) nydusd: Option<Process>,
    /// Readers use the last one.
    pub(super) mirrors: Vec<Mirror>,
    pub(super) disk: Option<SlowDisk>,
    pub(super) scratch: Scratch,
}

impl<'a> Nodes<'a> {
    pub(super) fn new(origin: &'a Origin, programs: &'a Path) -> Result<Self> {
        Ok(Self {
            origin,
            programs,
            nydusd: None,
            mirrors: Vec::new(),
            disk: None,
            scratch: Scratch::new("cloud-nodes")?,
        })
    }

    pub(super) fn pids(&self) -> Vec<Pid> {
        self.nydusd
            .iter()
            .map(Process::pid)
            .chain(self.mirrors.iter().map(Mirror::pid))
            .collect()
    }

    /// Adds the origin to `config`.
    pub(super) fn add_mirror(&mut self, config: Config) -> Result<()> {
        let host = &self.origin.host;
        let config = match &self.origin.ca {
            Some(ca) => config.set("default_registry", host).tls_registry(host, ca),
            None => config.default_registry(host),
        };
        let dir = self.scratch.dir(&format!("node{}", self.mirrors.len()))?;
        self.mirrors.push(Mirror::start(
            Command::new(self.programs.join("nydus-p2p")),
            &dir,
            &config,
        )?);
        Ok(())
    }

    /// Adds mirrors to the cluster, and waits until all know each other.
    pub(super) fn add_members(&mut self, count: usize) -> Result<()> {
        for _ in 0..count {
            let seed = self.mirrors.first().map(|first| first.swarm.clone());
            self.add_mirror(Config::any_ports().swarm(SECRET, seed.as_slice(), ""))?;
        }
        self.mirrors
            .iter()
            .try_for_each(|mirror| mirror.wait_for_members(self.mirrors.len()))
    }

    pub(super) fn blob_url(&self, image: &Image) -> Result<String> {
        Ok(self.mirrors.last().context("the row has no mirror")?.url() + &image.blob)
    }

    /// Starts a shared nydusd without images.
    pub(super) fn start_nydusd(&mut self) -> Result<()> {
        let root = self.scratch.dir(MOUNT_POINT)?;
        let socket = self.scratch.path().join(SOCKET);
        let mut command = Command::new(self.programs.join("nydusd"));
        command
            .args(["fuse", "--mountpoint"])
            .arg(&root)
            .arg("--apisock")
            .arg(&socket);
        let nydusd = self.nydusd.insert(Process::start(
            "nydusd",
            command,
            &self.scratch.path().join("nydusd.log"),
        )?);
        nydusd.wait_until(|| !mounts_below(&root).is_empty() && UnixStream::connect(&socket).is_ok())
    }

    /// Mounts an image as the snapshotter does, and returns its root.
    pub(super) fn mount(&self, image: &Image) -> Result<PathBuf> {
        let mut config = template::shipped(self.mirrors.last())?;
        config["device"]["cache"]["config"]["work_dir"] = json!(self.scratch.dir("cache")?);
        let backend = &mut config["device"]["backend"]["config"];
        backend["scheme"] = json!(self.origin.scheme());
        backend["host"] = json!(self.origin.host);
        backend["repo"] = json!(REPOSITORY);
        backend["ca_cert_files"] = json!(self.origin.ca.as_slice());
        let request = serde_json::to_string(&MountRequest::rafs(
            image.bootstrap.to_string_lossy(),
            config.to_string(),
        ))?;
        let url = format!("http://localhost/api/v1/mount?mountpoint=/{}", image.name);
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--fail-with-body", "--json", &request, &url, "--unix-socket"]);
        run(curl.arg(self.scratch.path().join(SOCKET)))?;
        Ok(self.scratch.path().join(MOUNT_POINT).join(&image.name))
    }
}
