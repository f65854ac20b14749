//! `GET` on the health ports and control sockets of this node's services, never through a proxy.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

const TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn get_tcp(address: &str, path: &str) -> Result<String> {
    get(tokio::net::TcpStream::connect(address), path).await.with_context(|| format!("GET http://{address}{path}"))
}

pub(crate) async fn get_unix(socket: &Path, path: &str) -> Result<String> {
    get(tokio::net::UnixStream::connect(socket), path)
        .await
        .with_context(|| format!("GET {path} on {}", socket.display()))
}

/// An answer other than 200.
#[derive(Debug, thiserror::Error)]
#[error("status {0}: {1}")]
struct Refusal(u16, String);

/// Returns the status of the answer that caused `error`, if there was one.
pub(crate) fn status(error: &anyhow::Error) -> Option<u16> {
    error.downcast_ref::<Refusal>().map(|refusal| refusal.0)
}

async fn get<S: AsyncRead + AsyncWrite + Unpin>(
    connect: impl Future<Output = std::io::Result<S>>,
    path: &str,
) -> Result<String> {
    let exchange = async {
        let (mut stream, mut response) = (connect.await?, String::new());
        // With HTTP/1.0 the body is not chunked, and ends with the connection.
        stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes()).await?;
        stream.take(nydus_host::input::MAX_LIST).read_to_string(&mut response).await?;
        anyhow::Ok(response)
    };
    let response = tokio::time::timeout(TIMEOUT, exchange).await.context("no answer")??;
    let (head, body) = response.split_once("\r\n\r\n").context("the answer is not HTTP")?;
    let status: u16 =
        head.split(' ').nth(1).and_then(|status| status.parse().ok()).context("the answer is not HTTP")?;
    ensure!(status == 200, Refusal(status, body.lines().next().unwrap_or_default().to_owned()));
    Ok(body.to_owned())
}
