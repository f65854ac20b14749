//! The operator API, on an owner-only Unix socket in the data directory.
//!
//! | request | what it does |
//! | --- | --- |
//! | `POST /swarm/forget/sha256:…` | deletes a blob on all members, with a tombstone for 24 h; returns how many it reaches |

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Path as Part;
use axum::routing::post;
use axum::{Json, Router};
use http::StatusCode;
use nydus_rafs::Digest;
use nydus_registry::private;
use tokio::net::UnixListener;

use crate::transfer::Driver;

/// The socket's name.
const NAME: &str = "control.sock";
/// Interval between attempts to create the socket on a full disk.
const RETRY: Duration = Duration::from_secs(2);

/// The control socket; removed on drop.
#[derive(Debug)]
pub(crate) struct Control {
    /// None while the disk has no room for it.
    listener: Option<UnixListener>,
    path: PathBuf,
}

impl Control {
    /// Listens in `data_dir`, which this daemon has locked.
    pub(crate) fn bind(data_dir: &Path) -> io::Result<Self> {
        let path = data_dir.join(NAME);
        let listener = match listen(&path) {
            Err(error) if private::is_full(&error) => {
                tracing::warn!(path = %path.display(), %error, "disk full: `swarm forget` works on this node when there is room; free some space");
                None
            }
            listener => Some(listener?),
        };
        Ok(Self { listener, path })
    }

    /// Serves until dropped.
    pub(crate) async fn run(mut self, driver: Arc<Driver>) {
        let forget = move |Part(digest): Part<String>| {
            let driver = driver.clone();
            async move {
                let digest = digest.strip_prefix("sha256:").and_then(|hex| hex.parse::<Digest>().ok());
                match digest {
                    Some(digest) => Ok((StatusCode::ACCEPTED, Json(driver.forget(digest)))),
                    None => Err((StatusCode::BAD_REQUEST, "give a digest: sha256: and 64 hex digits")),
                }
            }
        };
        let listener = loop {
            if let Some(listener) = self.listener.take() {
                break listener;
            }
            tokio::time::sleep(RETRY).await;
            self.listener =
                listen(&self.path).inspect_err(|error| tracing::debug!(%error, "no control socket yet")).ok();
        };
        if let Err(error) = axum::serve(listener, Router::new().route("/swarm/forget/{digest}", post(forget))).await {
            tracing::error!(%error, "control socket failed");
        }
    }
}

fn listen(path: &Path) -> io::Result<UnixListener> {
    path.parent().map_or(Ok(()), private::create_dir)?;
    let new = path.with_extension("new");
    // Remove stale sockets of an earlier process.
    for left in [path, &new] {
        match std::fs::remove_file(left) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    let listener = UnixListener::from_std(private::listen(&new)?)?;
    std::fs::rename(&new, path)?;
    Ok(listener)
}

impl Drop for Control {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.path) {
            tracing::debug!(path = %self.path.display(), %error, "could not remove the control socket");
        }
    }
}
