//! The health check: covers the mirror's listener and disk, not the registries.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http::StatusCode;
use nydus_host::private;

/// Timeout for each check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone)]
pub(crate) struct Health {
    pub(crate) listen: SocketAddr,
    pub(crate) data_dir: PathBuf,
}

impl Health {
    /// With the query `alive`, any answer will do: a restart helps against a hang, but not against a slow disk or many
    /// callers.
    pub(crate) async fn answer(&self, query: Option<&str>) -> (StatusCode, String) {
        if query == Some("alive") {
            (StatusCode::OK, "ok\n".into())
        } else {
            self.check().await
        }
    }

    /// Checks listener and disk; the response names the failure.
    pub(crate) async fn check(&self) -> (StatusCode, String) {
        let mut to = self.listen;
        if to.ip().is_unspecified() {
            to.set_ip(if to.is_ipv4() {
                [127, 0, 0, 1].into()
            } else {
                std::net::Ipv6Addr::LOCALHOST.into()
            });
        }
        let listener = match tokio::time::timeout(CHECK_TIMEOUT, tokio::net::TcpStream::connect(to)).await {
            Ok(Ok(_)) => None,
            Ok(Err(error)) => Some(format!("listener {to} unreachable: {error}")),
            Err(_) => Some(format!("listener {to} unreachable: connect timed out")),
        };
        let dir = self.data_dir.clone();
        let disk = match tokio::time::timeout(CHECK_TIMEOUT, tokio::task::spawn_blocking(move || touch(&dir))).await {
            Ok(Ok(Ok(()))) => None,
            // A full disk is healthy: bytes are passed through uncached.
            Ok(Ok(Err(error))) if private::is_full(&error) => None,
            Ok(Ok(Err(error))) => Some(format!("{} cannot be written: {error}", self.data_dir.display())),
            Ok(Err(_)) | Err(_) => Some(format!("disk check of {} timed out", self.data_dir.display())),
        };
        match listener.or(disk) {
            None => (StatusCode::OK, "ok\n".into()),
            Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason + "\n"),
        }
    }
}

fn touch(dir: &Path) -> std::io::Result<()> {
    // A deleted cache is no failure if it can be made again.
    private::create_dir(dir)?;
    private::write(&dir.join("healthy"), "ok")
}
