//! Creates the listening sockets.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use nydus_control::listener::{AllowedHosts, HttpServer, Share};
use tokio::net::{TcpListener, UnixListener};
use tokio_util::sync::CancellationToken;

/// How long to wait for a previous process, which may be exiting, to close a socket.
const SOCKET_TIMEOUT: Duration = Duration::from_secs(4);

/// A socket cannot be bound.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BindError {
    /// The path is another kind of file.
    #[error("{} exists and is not a socket: remove it or choose another address", .0.display())]
    NotASocket(PathBuf),
    /// Another process listens on the path.
    #[error("another process listens on {}: stop it or choose another address", .0.display())]
    Taken(PathBuf),
    /// A system call failed.
    #[error("could not listen on {}", path.display())]
    Io {
        /// The socket.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

/// The user and group that may connect.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SocketOwner {
    /// Owner of the socket file; by default the process's.
    pub user: Option<u32>,
    /// Group of the socket file; by default the process's.
    pub group: Option<u32>,
}

/// Listens on `path`. Creates its directory and replaces a stale socket.
pub(crate) async fn bind(path: &Path, owner: SocketOwner) -> Result<UnixListener, BindError> {
    let failed = |source| BindError::Io {
        path: path.to_path_buf(),
        source,
    };
    if let Some(directory) = path.parent() {
        // Whatever the umask, only the owner may write the directory. The `uid` and `gid` of the socket must search it.
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o755)
            .create(directory)
            .map_err(failed)?;
    }
    remove_stale_socket(path).await?;

    let listener = nydus_host::private::listen(path)
        .and_then(UnixListener::from_std)
        .map_err(failed)?;
    // A client can have directories mounted as root, so only the owner may connect, regardless of the umask.
    fs::set_permissions(path, fs::Permissions::from_mode(0o700)).map_err(failed)?;
    if owner != SocketOwner::default() {
        fs::set_permissions(path, fs::Permissions::from_mode(0o770)).map_err(failed)?;
        std::os::unix::fs::chown(path, owner.user, owner.group).map_err(failed)?;
    }
    Ok(listener)
}

/// Removes the socket at `path`, if any, once nothing listens on it. Waits at most [`SOCKET_TIMEOUT`].
async fn remove_stale_socket(path: &Path) -> Result<(), BindError> {
    let failed = |source| BindError::Io {
        path: path.to_path_buf(),
        source,
    };
    let started = Instant::now();
    loop {
        match fs::symlink_metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => break,
            Err(error) => return Err(failed(error)),
            Ok(found) if !found.file_type().is_socket() => return Err(BindError::NotASocket(path.to_path_buf())),
            Ok(_) => {}
        }
        if std::os::unix::net::UnixStream::connect(path).is_err() {
            fs::remove_file(path).map_err(failed)?;
            break;
        }
        if started.elapsed() > SOCKET_TIMEOUT {
            return Err(BindError::Taken(path.to_path_buf()));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Returns the socket that systemd passed for `path`, if any. Its file belongs to systemd and must not be removed.
///
/// # Errors
/// If sockets were passed only for other paths.
pub(crate) fn activated_listener(
    path: &Path,
    sockets: Vec<std::os::unix::net::UnixListener>,
) -> io::Result<Option<UnixListener>> {
    let mut others = Vec::new();
    for socket in sockets {
        let at = socket
            .local_addr()?
            .as_pathname()
            .map(Path::to_path_buf)
            .unwrap_or_default();
        let is_path = |resolved: PathBuf| path.canonicalize().is_ok_and(|path| path == resolved);
        if at == path || at.canonicalize().is_ok_and(is_path) {
            socket.set_nonblocking(true)?;
            return UnixListener::from_std(socket).map(Some);
        }
        others.push(at.display().to_string());
    }
    if others.is_empty() {
        return Ok(None);
    }
    Err(io::Error::new(
        io::ErrorKind::InvalidInput,
        format!(
            "systemd listens on {}, but the configured address is {}: ListenStream= and `address` must be the same",
            others.join(", "),
            path.display()
        ),
    ))
}

/// Serves the listener of `metrics.address`. On loopback it admits the name in that address.
pub(crate) async fn serve_metrics(listener: TcpListener, address: String, router: axum::Router) {
    const KEY: &str = "metrics.address";
    /// Longer than Prometheus waits for a scrape.
    const SILENCE: Duration = Duration::from_secs(60);
    let name = address.rsplit_once(':').map(|(name, _)| name.to_owned());
    let hosts = AllowedHosts {
        key: KEY,
        names: name.into_iter().collect(),
    };
    let server = HttpServer {
        key: KEY,
        local: Share::MONITORING,
        remote: Share::MONITORING,
        silence: SILENCE,
        hosts,
    };
    if let Err(error) = server
        .serve(listener, |stream| stream, router, CancellationToken::new())
        .await
    {
        tracing::error!(%error, "the listener of {KEY} failed; restart the snapshotter");
    }
}

/// Listens on `host:port`, or on all addresses for `:port`, as in Go.
///
/// # Errors
/// If the address is invalid or unavailable.
pub(crate) async fn bind_tcp(address: &str) -> io::Result<TcpListener> {
    let Some(port) = address.strip_prefix(':') else {
        return TcpListener::bind(address).await;
    };
    let port: u16 = port
        .parse()
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "invalid port number"))?;
    // An IPv6 socket usually accepts IPv4 too. Without IPv6, fall back to IPv4.
    match TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).await {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await
        }
        outcome => outcome,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn metrics_admit_only_configured_name() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

        let listener = bind_tcp("127.0.0.1:0").await.expect("bound");
        let address = listener.local_addr().expect("it listens");
        tokio::spawn(serve_metrics(
            listener,
            "node.lan:0".into(),
            axum::Router::new().fallback(async || "numbers"),
        ));
        for (name, expected) in [("node.lan", "numbers"), ("page.example", "`metrics.address`")] {
            let mut caller = tokio::net::TcpStream::connect(address).await.expect("reached");
            let request = format!("GET / HTTP/1.0\r\nHost: {name}:{}\r\n\r\n", address.port());
            caller.write_all(request.as_bytes()).await.expect("sent");
            let mut answer = String::new();
            caller.read_to_string(&mut answer).await.expect("answered");
            assert!(answer.contains(expected), "{answer}");
        }
    }

    #[tokio::test]
    async fn bare_port_binds_all_addresses() {
        let listener = bind_tcp(":0").await.expect("bound");
        let port = listener.local_addr().expect("it listens").port();
        tokio::net::TcpStream::connect(("127.0.0.1", port))
            .await
            .expect("reached by IPv4");
        bind_tcp(&format!(":{port}")).await.expect_err("it is taken");
        bind_tcp(":http").await.expect_err("no number");
        bind_tcp("127.0.0.1:0").await.expect("bound");
    }

    #[tokio::test]
    async fn activated_socket_must_match_path() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("s.sock");
        let listen = || std::os::unix::net::UnixListener::bind(&path).expect("bound");
        assert!(activated_listener(&path, vec![listen()]).expect("it fits").is_some());
        fs::remove_file(&path).expect("removed");
        let error = activated_listener(&dir.path().join("other"), vec![listen()]).expect_err("it is another one");
        assert!(error.to_string().contains("ListenStream"), "{error}");
        assert!(activated_listener(&path, Vec::new()).expect("none").is_none());
    }

    #[tokio::test]
    async fn only_stale_socket_is_replaced() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("deep/er/s.sock");
        drop(bind(&path, SocketOwner::default()).await.expect("bound"));
        assert!(path.exists(), "a dropped listener leaves its file");
        let live = bind(&path, SocketOwner::default()).await.expect("bound again");
        assert!(matches!(
            bind(&path, SocketOwner::default()).await,
            Err(BindError::Taken(_))
        ));
        drop(live);
        let file = dir.path().join("file");
        fs::write(&file, "precious").expect("written");
        assert!(matches!(
            bind(&file, SocketOwner::default()).await,
            Err(BindError::NotASocket(_))
        ));
        assert_eq!(fs::read_to_string(&file).expect("still there"), "precious");
    }
}
