//! Binds the mirror's TCP ports so that a root service can hold them too; see [`nydus_host::ports`].

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use nydus_backend_core::settings::Settings;
use nydus_host::{input, ports, private};
use tokio::net::{TcpListener, TcpSocket};

use super::MirrorError;

/// The kernel lowers it to `somaxconn`.
const BACKLOG: u32 = 65535;
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

pub(super) fn listen(key: &'static str, address: SocketAddr) -> Result<TcpListener, MirrorError> {
    // Beside another listener, which would get half of the connections, the port is not shared, so that this fails.
    let is_free = ports::owners(address).is_ok_and(|owners| owners.is_empty());
    bind(address, is_free).map_err(|source| MirrorError::Listen { key, address, source })
}

/// The service that holds the ports answers on this one until the mirror is back, and then closes its socket.
pub(super) fn listen_for_pods(address: SocketAddr) -> Result<TcpListener, MirrorError> {
    let key = "pod_listen";
    bind(address, true).map_err(|source| MirrorError::Listen { key, address, source })
}

fn bind(address: SocketAddr, is_shared: bool) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(address.port() != 0 && is_shared)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// The file that names the ports to hold.
#[derive(Debug, Clone)]
pub(super) struct PortList {
    path: PathBuf,
    text: String,
}

impl PortList {
    pub(super) fn new(settings: &Settings) -> Self {
        let always = [settings.listen, settings.health_listen, settings.metrics_listen];
        let all = always.into_iter().chain(settings.pod_listen);
        let fixed = all.filter(|address| address.port() != 0);
        Self {
            path: settings.data_dir.join(ports::LIST),
            text: fixed.map(|address| format!("{address}\n")).collect(),
        }
    }

    /// Writes the file again after a full disk or a deleted cache. Never returns.
    pub(super) async fn keep_saved(self) {
        loop {
            tokio::time::sleep(SAVE_INTERVAL).await;
            let list = self.clone();
            // It fails only at the runtime's end.
            drop(tokio::task::spawn_blocking(move || list.save()).await);
        }
    }

    /// Writes the file unless it is up to date. Blocks.
    pub(super) fn save(&self) {
        if input::read(&self.path, input::MAX_CONFIG).unwrap_or_default() == self.text.as_bytes() {
            return;
        }
        // A reader never sees half a list, which would release a port.
        if let Err(error) = private::replace(&self.path, &self.text) {
            tracing::debug!(path = %self.path.display(), %error, "could not list the ports; it is tried again");
        }
    }
}
