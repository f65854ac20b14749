//! Takes the node's hosts of registries from a program that may read containerd's files, and keeps them for the next
//! start.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use nydus_backend_core::services::Services;
use nydus_backend_core::status::registries::Registries;
use nydus_backend_core::transfer::Driver;
use nydus_backend_core::upstream::Upstreams;
use nydus_host::input::if_exists;
use nydus_host::sync::lock;
use nydus_host::{input, private};
use nydus_rafs::Algorithm;
use nydus_registry::hosts::{FILE, Hosts};

#[derive(Debug)]
pub(super) struct HostsFile {
    path: PathBuf,
    driver: Arc<Driver>,
    upstreams: Arc<Upstreams>,
    registries: Arc<Registries>,
    /// Of the table in force.
    sha256: Mutex<String>,
}

impl HostsFile {
    /// Puts the saved table into force. Blocks.
    pub(super) fn open(services: &Services, data_dir: &Path, registries: Arc<Registries>) -> Arc<Self> {
        let file = Self {
            path: data_dir.join(FILE),
            driver: services.driver.clone(),
            upstreams: services.upstreams.clone(),
            registries,
            sha256: Mutex::default(),
        };
        if let Err(error) = if_exists(input::read(&file.path, input::MAX_STATE).and_then(|saved| file.apply(&saved))) {
            tracing::warn!(
                path = %file.path.display(),
                %error,
                "waiting for the snapshotter to hand over the hosts of registries"
            );
        }
        Arc::new(file)
    }

    pub(super) fn sha256(&self) -> String {
        lock(&self.sha256).clone()
    }

    /// Fails for a malformed table. Blocks.
    pub(super) fn replace(&self, table: &[u8]) -> io::Result<()> {
        self.apply(table)?;
        if let Err(error) = private::write(&self.path, table) {
            tracing::warn!(path = %self.path.display(), %error, "the hosts of registries are in force, but not saved");
        }
        Ok(())
    }

    fn apply(&self, table: &[u8]) -> io::Result<()> {
        let hosts: Hosts = serde_json::from_slice(table)?;
        let mut sha256 = lock(&self.sha256);
        self.registries.set_hosts(&hosts);
        if self
            .upstreams
            .links()
            .follow(hosts, |registry| self.driver.lend(registry))
        {
            self.driver.auth_cache(|cache, _| cache.revoke_all());
        }
        *sha256 = Algorithm::Sha256.digest(table).to_string();
        Ok(())
    }
}
