//! HTTP/2: many requests on one connection, with GOAWAY, stream resets and stalls.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use h2::server::{Connection, SendResponse};
use h2::{Reason, RecvStream};
use http::{Request, Response};
use nydus_registry::http::Bulk;
use nydus_registry::http::Timeouts;
use nydus_registry::registry::{BlobRequest, Client, ClientOptions, RegistryError, Scheme};
use nydus_test_support::authority::Authority;
use nydus_test_support::registry::digest;
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

use crate::server::{long_timeouts, sample, trusting};

/// For connections that are meant to stay silent.
fn limits() -> Timeouts {
    let limit = Duration::from_secs(4);
    Timeouts {
        first_byte: limit,
        stall: limit,
        ..long_timeouts()
    }
}

type Http2 = Connection<TlsStream<TcpStream>, Bytes>;

/// The behavior of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum H2Fault {
    /// No fault.
    Good,
    /// Answers one request, sends GOAWAY and closes.
    GoAwayAfterOne,
    /// Sends GOAWAY at the first request, without processing it.
    GoAway,
    /// Resets every stream before the response headers.
    Resets(Reason),
    /// Resets every stream in the middle of a body.
    ResetsBodies,
    /// Answers pings, and no request.
    OnlyPings,
    /// Sends a part of each body, and answers pings.
    StallsBodies,
    /// Neither reads nor writes after the handshake.
    Dead,
}

/// A server whose connections have the given faults in turn, and none after that.
struct Server {
    host: String,
    connections: Arc<AtomicUsize>,
    authority: Authority,
}

impl Server {
    async fn start(faults: &'static [H2Fault]) -> Option<Self> {
        let authority = Authority::temporary()?;
        let acceptor = authority.acceptor(&[b"h2"]).unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = listener.local_addr().unwrap().to_string();
        let connections = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&connections);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let fault = faults.get(count.fetch_add(1, SeqCst)).copied().unwrap_or(H2Fault::Good);
                let acceptor = acceptor.clone();
                tokio::spawn(async move {
                    let Ok(stream) = acceptor.accept(stream).await else {
                        return;
                    };
                    if fault == H2Fault::Dead {
                        let _stream = stream;
                        std::future::pending::<()>().await;
                        return;
                    }
                    let Ok(connection) = h2::server::handshake(stream).await else {
                        return;
                    };
                    talk(connection, fault).await;
                });
            }
        });
        Some(Self {
            host,
            connections,
            authority,
        })
    }

    fn client(&self) -> Client {
        self.client_with(long_timeouts())
    }

    fn client_with(&self, timeouts: Timeouts) -> Client {
        let options = ClientOptions {
            scheme: Scheme::Https,
            tls: trusting(&self.authority),
            timeouts,
            ..ClientOptions::default()
        };
        Client::new(&self.host, options).unwrap()
    }

    fn connections(&self) -> usize {
        self.connections.load(SeqCst)
    }
}

async fn talk(mut connection: Http2, fault: H2Fault) {
    let mut held = Vec::new();
    while let Some(Ok((request, mut answer))) = connection.accept().await {
        match fault {
            H2Fault::Good | H2Fault::GoAwayAfterOne => drop(send(&request, &mut answer, usize::MAX)),
            H2Fault::GoAway => {
                connection.abrupt_shutdown(Reason::NO_ERROR);
                continue;
            }
            H2Fault::Resets(reason) => answer.send_reset(reason),
            H2Fault::ResetsBodies => {
                let mut body = send(&request, &mut answer, 5);
                // The delay is part of the fault: h2 drops the bytes that are still queued at a reset.
                tokio::spawn(async move {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    if let Some(body) = &mut body {
                        body.send_reset(Reason::INTERNAL_ERROR);
                    }
                });
                continue;
            }
            H2Fault::StallsBodies => {
                held.push((None, send(&request, &mut answer, 5)));
                continue;
            }
            H2Fault::OnlyPings => {
                held.push((Some(answer), None));
                continue;
            }
            H2Fault::Dead => unreachable!("it has no HTTP/2"),
        };
        if fault == H2Fault::GoAwayAfterOne {
            connection.graceful_shutdown();
        }
    }
}

/// Sends at most `most` bytes of the requested range; returns the stream if it is incomplete.
fn send(request: &Request<RecvStream>, answer: &mut SendResponse<Bytes>, most: usize) -> Option<h2::SendStream<Bytes>> {
    let range = request.headers()["range"]
        .to_str()
        .unwrap()
        .strip_prefix("bytes=")
        .unwrap();
    let (first, last) = range.split_once('-').unwrap();
    let part = sample(1000).slice(first.parse().unwrap()..last.parse::<usize>().unwrap() + 1);
    let head = Response::builder()
        .status(206)
        .header("content-range", format!("bytes {range}/1000"))
        .header("content-length", part.len());
    let mut body = answer.send_response(head.body(()).unwrap(), false).ok()?;
    let whole = most >= part.len();
    body.send_data(part.slice(..part.len().min(most)), whole).ok()?;
    (!whole).then_some(body)
}

async fn read(client: &Client) -> Result<Bytes, RegistryError> {
    client.blob_range("r", &digest(b"x"), 10..30).await
}

fn expected() -> Bytes {
    sample(1000).slice(10..30)
}

#[tokio::test]
async fn readers_share_one_connection() {
    let Some(server) = Server::start(&[]).await else { return };
    let client = server.client();
    read(&client).await.unwrap();
    for outcome in futures::future::join_all((0..50).map(|_| read(&client))).await {
        assert_eq!(outcome.unwrap(), expected());
    }
    assert_eq!(server.connections(), 1);
}

#[tokio::test]
async fn goaway_causes_no_failure() {
    for faults in [
        &[H2Fault::GoAwayAfterOne, H2Fault::GoAwayAfterOne][..],
        &[H2Fault::GoAway],
        &[H2Fault::Resets(Reason::REFUSED_STREAM)],
    ] {
        let faults: &'static [H2Fault] = faults;
        let Some(server) = Server::start(faults).await else {
            return;
        };
        let client = server.client();
        for _ in 0..4 {
            assert_eq!(read(&client).await.unwrap(), expected(), "{faults:?}");
        }
        assert!(server.connections() >= 2, "{faults:?}");
    }
}

#[tokio::test]
async fn reset_before_headers_is_retried() {
    let Some(server) = Server::start(&[H2Fault::Resets(Reason::INTERNAL_ERROR)]).await else {
        return;
    };
    assert_eq!(read(&server.client()).await.unwrap(), expected());
    assert_eq!(server.connections(), 2);
}

#[tokio::test]
async fn reset_body_is_transient_error() {
    let Some(server) = Server::start(&[H2Fault::ResetsBodies]).await else {
        return;
    };
    let error = read(&server.client()).await.unwrap_err();
    assert!(error.is_transient() && error.to_string().contains("broke"), "{error}");
}

#[tokio::test]
async fn silent_connection_is_retired_after_timeout() {
    for fault in [&[H2Fault::OnlyPings][..], &[H2Fault::StallsBodies], &[H2Fault::Dead]] {
        let fault: &'static [H2Fault] = fault;
        let Some(server) = Server::start(fault).await else {
            return;
        };
        let client = server.client_with(limits());
        let error = read(&client).await.unwrap_err();
        assert!(error.is_transient(), "{error}");
        assert_eq!(
            read(&client).await.unwrap(),
            expected(),
            "{fault:?}: the next reader gets a new connection"
        );
        assert_eq!(server.connections(), 2, "{fault:?}");
    }
}

#[tokio::test]
#[ignore = "quiet: bounds a time"]
async fn silent_connection_is_retired_after_cancel() {
    let Some(server) = Server::start(&[H2Fault::OnlyPings]).await else {
        return;
    };
    let client = server.client();
    // The timeout is longer than this reader waits, as may happen under a route's deadline.
    let long_timeouts = Timeouts {
        first_byte: Duration::from_secs(60),
        stall: Duration::from_secs(1),
        ..limits()
    };
    let options = ClientOptions {
        tls: trusting(&server.authority),
        timeouts: long_timeouts,
        ..ClientOptions::default()
    };
    let other = Client::new(&server.host, options).unwrap();
    drop(client);
    // The first reader times out; on a busy machine the silence may still be too short when the next one starts.
    let with_deadline = async || tokio::time::timeout(Duration::from_millis(3200), read(&other)).await;
    assert!(with_deadline().await.is_err());
    let mut next = with_deadline().await;
    for _ in 0..5 {
        if next.is_err() {
            next = with_deadline().await;
        }
    }
    assert_eq!(next.expect("a new connection").unwrap(), expected());
}

#[tokio::test]
async fn bulk_requests_have_their_own_connections() {
    let Some(server) = Server::start(&[]).await else { return };
    let client = server.client();
    let digest = digest(&sample(1000));
    let request = BlobRequest::range(0..1000);
    for _ in 0..2 {
        let mut open = Vec::new();
        for _ in 0..3 {
            open.push(client.blob("a", &digest, &request).await.unwrap());
            open.push(Bulk::default().of(client.blob("a", &digest, &request)).await.unwrap());
        }
        for stream in open {
            assert_eq!(stream.read(1000).await.unwrap(), sample(1000));
        }
        assert_eq!(server.connections(), 1 + 3);
    }
}
