//! Two name servers that know the registry, and programs that ask them in place of the machine's.

#[path = "../../../../p2p-backend/core/src/cluster/discovery/tests/dns.rs"]
#[expect(dead_code, reason = "no SRV record is needed")]
mod wire;

use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result};
use nydus_host::sync::lock;
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

use super::registry::Fault;

pub(super) const HOST: &str = "registry.example.com";

pub(super) struct NameServers {
    dir: PathBuf,
    fault: Arc<Mutex<Fault>>,
    _servers: JoinSet<()>,
}

impl NameServers {
    /// `resolv.conf` cannot name a port, so the registry's port makes their addresses unique.
    pub(super) async fn start(dir: &Path, registry_port: u16) -> Result<Self> {
        let [high, low] = registry_port.to_be_bytes();
        let fault = Arc::new(Mutex::new(Fault::None));
        let mut servers = JoinSet::new();
        let mut settings = String::new();
        for number in [1, 2] {
            let address = Ipv4Addr::new(127, high, low, number);
            settings += &format!("nameserver {address}\n");
            servers.spawn(serve(UdpSocket::bind((address, 53)).await?, number == 1, fault.clone()));
        }
        let dir = dir.join("names");
        std::fs::create_dir_all(&dir)?;
        std::fs::write(dir.join("resolv.conf"), settings)?;
        Ok(Self {
            dir,
            fault,
            _servers: servers,
        })
    }

    pub(super) fn set(&self, fault: Fault) {
        *lock(&self.fault) = fault;
    }

    /// Returns a script that runs `program` with these name servers.
    pub(super) fn wrap(&self, program: &Path) -> Result<PathBuf> {
        let script = self.dir.join(program.file_name().context("a program has a name")?);
        let inner = "mount --bind \"$0\" /etc/resolv.conf; exec \"$@\"";
        let settings = self.dir.join("resolv.conf");
        if !script.exists() {
            let text = format!("#!/bin/sh\nexec unshare --mount sh -ec '{inner}' {settings:?} {program:?} \"$@\"\n");
            std::fs::write(&script, text)?;
            std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755))?;
        }
        Ok(script)
    }
}

async fn serve(socket: UdpSocket, is_first: bool, fault: Arc<Mutex<Fault>>) {
    let socket = Arc::new(socket);
    let records = [wire::Record::address(HOST, Ipv4Addr::LOCALHOST)];
    let mut packet = [0; 512];
    while let Ok((length, from)) = socket.recv_from(&mut packet).await {
        let delay = match *lock(&fault) {
            Fault::DeadNameServer if is_first => continue,
            Fault::SlowNameServers => Duration::from_secs(4),
            _ => Duration::ZERO,
        };
        let Some(answer) = wire::answer(&packet[..length], &records) else {
            continue;
        };
        let socket = socket.clone();
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            socket.send_to(&answer, from).await
        });
    }
}
