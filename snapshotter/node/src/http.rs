//! `GET` on the health ports and control sockets of this node's services, with errors that name them.

use std::path::Path;

use anyhow::{Context, Result};
use nydus_control::client::{Client, Error};

pub(crate) async fn get_tcp(address: &str, path: &str) -> Result<String> {
    Client::tcp(address)
        .get(path)
        .await
        .with_context(|| format!("GET http://{address}{path}"))
}

pub(crate) async fn get_unix(socket: &Path, path: &str) -> Result<String> {
    Client::unix(socket)
        .get(path)
        .await
        .with_context(|| format!("GET {path} on {}", socket.display()))
}

/// Returns the status of the answer that caused `error`, if there was one.
pub(crate) fn status(error: &anyhow::Error) -> Option<u16> {
    Some(error.downcast_ref::<Error>()?.status()?.as_u16())
}
