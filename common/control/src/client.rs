//! The HTTP client for this node's own services, over a Unix socket or TCP, and never through a proxy.
//!
//! It opens one connection per request: requests are rare, and the service may restart between them.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE, HOST};
use http::request::Builder;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};

use crate::address::Address;
use crate::socket::SOCKET;

const TIMEOUT: Duration = Duration::from_secs(10);
/// In bytes. The per-file metrics of a large image are long.
const MAX_RESPONSE: usize = 64 << 20;
/// Bytes of a refusal that its message repeats.
const MAX_QUOTE: usize = 512;

/// The body of a request.
pub type Body = UnsyncBoxBody<Bytes, io::Error>;

/// A failed request. The caller names the service.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Connect(io::Error),
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    #[error("malformed request: {0}")]
    Malformed(http::Error),
    #[error(transparent)]
    Broken(Box<dyn std::error::Error + Send + Sync>),
    #[error("invalid response: {0}")]
    Answer(serde_json::Error),
    #[error("status {}: {}", status.as_u16(), quote(body).lines().next().unwrap_or_default())]
    Refused { status: StatusCode, body: Bytes },
}

impl Error {
    /// Returns the status of the answer, if there was one.
    pub fn status(&self) -> Option<StatusCode> {
        match self {
            Self::Refused { status, .. } => Some(*status),
            _ => None,
        }
    }
}

impl From<hyper::Error> for Error {
    fn from(error: hyper::Error) -> Self {
        Self::Broken(error.into())
    }
}

#[derive(Debug, Clone)]
enum Endpoint {
    Unix(PathBuf),
    Tcp(String),
}

/// A client of one service. Making it does not connect.
#[derive(Debug, Clone)]
pub struct Client {
    endpoint: Endpoint,
    timeout: Duration,
}

impl Client {
    pub fn unix(socket: impl Into<PathBuf>) -> Self {
        Self {
            endpoint: Endpoint::Unix(socket.into()),
            timeout: TIMEOUT,
        }
    }

    /// `address` is `HOST:PORT`.
    pub fn tcp(address: &str) -> Self {
        Self {
            endpoint: Endpoint::Tcp(address.to_owned()),
            timeout: TIMEOUT,
        }
    }

    /// Returns a client of the mirror's control socket.
    pub fn mirror(data_dir: &Path) -> Self {
        Self::unix(data_dir.join(SOCKET))
    }

    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Returns the text of a successful response.
    pub async fn get(&self, path: &str) -> Result<String, Error> {
        let (_, body) = self.exchange(Request::get(path), Bytes::new()).await?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }

    /// Like [`Self::exchange`], with the headers of a JSON API.
    pub async fn call(&self, method: Method, path: &str, body: Bytes) -> Result<(StatusCode, Bytes), Error> {
        let request = Request::builder().method(method).uri(path);
        self.exchange(
            request.header(ACCEPT, "*/*").header(CONTENT_TYPE, "application/json"),
            body,
        )
        .await
    }

    /// Returns status and body of a successful response that ends within the timeout.
    pub async fn exchange(&self, request: Builder, body: Bytes) -> Result<(StatusCode, Bytes), Error> {
        let exchange = async {
            let response = self.send(request, full(body)).await?;
            Ok((response.status(), whole(response, MAX_RESPONSE).await?))
        };
        tokio::time::timeout(self.timeout, Box::pin(exchange))
            .await
            .unwrap_or(Err(Error::Timeout(self.timeout)))
    }

    /// Returns a successful response as a stream. No timeout applies.
    pub async fn send(&self, request: Builder, body: Body) -> Result<Response<Incoming>, Error> {
        let mut sender = self.connect().await?;
        let mut request = request.body(body).map_err(Error::Malformed)?;
        request
            .headers_mut()
            .entry(HOST)
            .or_insert(HeaderValue::from_static("localhost"));
        let response = sender.send_request(request).await?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        Err(Error::Refused {
            status,
            body: whole(response, MAX_RESPONSE).await?,
        })
    }

    async fn connect(&self) -> Result<SendRequest<Body>, Error> {
        match &self.endpoint {
            Endpoint::Unix(socket) => {
                let address = Address::of(socket).map_err(Error::Connect)?;
                handshake(UnixStream::connect(address.path()).await.map_err(Error::Connect)?).await
            }
            Endpoint::Tcp(address) => handshake(TcpStream::connect(address).await.map_err(Error::Connect)?).await,
        }
    }
}

async fn handshake(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Result<SendRequest<Body>, Error> {
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // Its errors are those of the request and the body, and it ends when these are dropped.
    tokio::spawn(connection);
    Ok(sender)
}

/// Makes a body of bytes.
pub fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

/// Reads a body of up to `limit` bytes.
pub async fn whole(response: Response<Incoming>, limit: usize) -> Result<Bytes, Error> {
    Ok(Limited::new(response.into_body(), limit)
        .collect()
        .await
        .map_err(Error::Broken)?
        .to_bytes())
}

/// Returns the beginning of a body, for a message.
pub fn quote(body: &[u8]) -> String {
    String::from_utf8_lossy(&body[..body.len().min(MAX_QUOTE)]).into_owned()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::UnixListener;

    use super::*;

    /// Returns the outcome of a request that gets `answer`, once the client has closed its connection.
    async fn answered(answer: &str, timeout: Duration) -> Result<String, Error> {
        let dir = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(dir.path().join(SOCKET)).unwrap();
        let client = Client::mirror(dir.path()).with_timeout(timeout);
        let serve = async {
            let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                if line.is_empty() && lines.get_mut().write_all(answer.as_bytes()).await.is_err() {
                    break;
                }
            }
        };
        let both = async { tokio::join!(client.get("/"), serve).0 };
        tokio::time::timeout(Duration::from_secs(120), both)
            .await
            .expect("the connection is closed")
    }

    #[tokio::test]
    async fn refusal_has_status_and_first_line() {
        let answer = "HTTP/1.1 503 Busy\r\ncontent-length: 7\r\n\r\none\ntwo";
        let error = answered(answer, Duration::MAX).await.unwrap_err();
        assert_eq!(error.status(), Some(StatusCode::SERVICE_UNAVAILABLE));
        assert_eq!(error.to_string(), "status 503: one");
    }

    #[tokio::test]
    async fn timeout_closes_connection() {
        for answer in ["", "HTTP/1.1 200 OK\r\ncontent-length: 7\r\n\r\none"] {
            let outcome = answered(answer, Duration::from_millis(100)).await;
            assert!(matches!(outcome, Err(Error::Timeout(_))), "{outcome:?}");
        }
    }
}
