//! The real `nerdctl`, where it is installed.

use std::path::PathBuf;
use std::process::Command;

use crate::needs::program;
use crate::node::containerd::Containerd;

/// nerdctl bound to one containerd, with its own data kept in that containerd's folder.
#[derive(Debug, Clone)]
pub struct Nerdctl {
    binary: PathBuf,
    socket: PathBuf,
    data: PathBuf,
    hosts: PathBuf,
}

impl Nerdctl {
    /// Finds nerdctl on `PATH`.
    pub fn find(containerd: &Containerd) -> Option<Self> {
        let binary = program("nerdctl")?;
        let socket = containerd.socket.clone();
        let dir = &containerd.dir;
        Some(Self {
            binary,
            socket,
            data: dir.join("nerdctl"),
            hosts: dir.join("certs.d"),
        })
    }

    /// Returns `nerdctl --snapshotter SNAPSHOTTER ARGS`.
    pub fn command(&self, snapshotter: &str, args: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command
            .env("CONTAINERD_ADDRESS", &self.socket)
            .arg("--data-root")
            .arg(&self.data)
            // It takes a lock there, even for the host's network.
            .arg("--cni-netconfpath")
            .arg(self.data.with_extension("cni"))
            .arg("--hosts-dir")
            .arg(&self.hosts)
            .args(["--insecure-registry", "--snapshotter", snapshotter])
            .args(args);
        command
    }
}
