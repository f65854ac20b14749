//! The operator API, on an owner-only Unix socket in the data directory.
//!
//! | request | what it does |
//! | --- | --- |
//! | `POST /swarm/forget/sha256:…` | deletes a blob on all members, with a tombstone for 24 h |

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::Router;
use axum::extract::Path as Part;
use axum::routing::post;
use http::StatusCode;
use nydus_rafs::Digest;
use nydus_registry::private;
use tokio::net::UnixListener;

use crate::transfer::Driver;

/// The socket's name.
const NAME: &str = "control.sock";

/// The control socket; removed on drop.
#[derive(Debug)]
pub(crate) struct Control {
    listener: Option<UnixListener>,
    path: PathBuf,
}

impl Control {
    /// Listens in `data_dir`, which this daemon has locked.
    pub(crate) fn bind(data_dir: &Path) -> io::Result<Self> {
        let (path, new) = (data_dir.join(NAME), data_dir.join("control.new"));
        // Remove stale sockets of an earlier process.
        for left in [&path, &new] {
            match std::fs::remove_file(left) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        let listener = UnixListener::from_std(private::listen(&new)?)?;
        std::fs::rename(&new, &path)?;
        Ok(Self { listener: Some(listener), path })
    }

    /// Serves until dropped.
    pub(crate) async fn run(mut self, driver: Arc<Driver>) {
        let forget = move |Part(digest): Part<String>| {
            let driver = driver.clone();
            async move {
                let digest = digest.strip_prefix("sha256:").and_then(|hex| hex.parse::<Digest>().ok());
                match digest {
                    Some(digest) => {
                        driver.forget(digest);
                        (StatusCode::ACCEPTED, "")
                    }
                    None => (StatusCode::BAD_REQUEST, "give a digest: sha256: and 64 hex digits"),
                }
            }
        };
        let Some(listener) = self.listener.take() else { return };
        if let Err(error) = axum::serve(listener, Router::new().route("/swarm/forget/{digest}", post(forget))).await {
            tracing::error!(%error, "control socket failed");
        }
    }
}

impl Drop for Control {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.path) {
            tracing::debug!(path = %self.path.display(), %error, "could not remove the control socket");
        }
    }
}
