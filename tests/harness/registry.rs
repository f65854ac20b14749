//! Registries and the proxies that inject faults in front of them. This file runs the real `docker-registry`.

pub mod auth_proxy;
pub mod auth_quirk;
pub mod basic_auth;
pub mod connect_proxy;
pub mod fault_injector;
pub mod fixture;
mod h2_server;
pub mod referrers;
pub mod response_quirk;
pub mod resumable;
pub mod scripted;
pub mod site_host;
pub mod throttling_proxy;
mod tls;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::needs::program;
use crate::process::{Process, free_port, run};

/// A registry without authentication, over plain HTTP, on 127.0.0.1.
#[derive(Debug)]
pub struct Registry {
    /// The process.
    pub process: Process,
    /// `host:port`.
    pub host: String,
    dir: PathBuf,
    port: u16,
}

impl Registry {
    /// Starts a registry that keeps its data below `dir`.
    pub fn start(dir: &Path) -> Result<Self> {
        Self::start_at(dir, free_port()?)
    }

    /// Restarts it after a kill, on the same port.
    pub fn restart(&mut self) -> Result<()> {
        *self = Self::start_at(&self.dir, self.port)?;
        Ok(())
    }

    /// Deletes the blobs that no manifest lists.
    pub fn collect_garbage(&self) -> Result<()> {
        self.collect(&[])
    }

    /// The same, after deleting the manifests without a tag.
    pub fn collect_untagged(&self) -> Result<()> {
        self.collect(&["--delete-untagged"])
    }

    fn collect(&self, flags: &[&str]) -> Result<()> {
        let mut command = Command::new(program("docker-registry").context("docker-registry is not installed")?);
        run(command
            .arg("garbage-collect")
            .args(flags)
            .arg(self.dir.join("registry.yml")))
        .map(drop)
    }

    fn start_at(dir: &Path, port: u16) -> Result<Self> {
        std::fs::create_dir_all(dir)?;
        let host = format!("127.0.0.1:{port}");
        let config = dir.join("registry.yml");
        let text = format!(
            "version: 0.1\nlog: {{level: warn, accesslog: {{disabled: true}}}}\n\
             storage: {{filesystem: {{rootdirectory: {}}}, delete: {{enabled: true}}}}\nhttp: {{addr: \"{host}\"}}\n",
            dir.join("data").display()
        );
        std::fs::write(&config, text)?;
        let mut command = Command::new(program("docker-registry").context("docker-registry is not installed")?);
        command.arg("serve").arg(&config);
        let mut process = Process::start("docker-registry", command, &dir.join("registry.log"))?;
        process.wait_until(|| std::net::TcpStream::connect(&host).is_ok())?;
        Ok(Self {
            process,
            host,
            dir: dir.to_owned(),
            port,
        })
    }
}
