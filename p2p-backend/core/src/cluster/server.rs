//! The HTTP server for peers: routes and connection limits.
//!
//! | path | body | response |
//! | --- | --- | --- |
//! | `/swarm/1/ask` | a `PieceRequest` | [records](super::records) |
//! | `/swarm/1/report` | a `Report` | empty |
//! | `/swarm/1/members` | empty | the requester's observed address, and the member list |
//! | `/swarm/1/reach` | an address | empty, after a successful dial-back to that address |
//! | `/swarm/1/reach-gossip` | an address | empty, if that address accepts a TCP connection |
//! | `/swarm/1/offer` | the key, time and hash of a document | empty, after this node has fetched it or has no need to |
//! | `/swarm/1/document` | the key of a document | the newest public copy, or 404 |
//! | `/swarm/1/keep` | the name of a put, and whether to hold or drop it | how much of it this node holds |

use std::collections::HashMap;
use std::convert::Infallible;
use std::hash::Hash;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::{Body, Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use nydus_control::listener::{Share, Slot, Slots};
use nydus_host::sync::lock;
use nydus_registry::http::Reach;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::DocumentRequest;
use super::link::{LinkError, Linker};
use super::log_throttle::LogThrottle;
use super::member::Member;
use super::members::Members;
use super::peer::Peer;
use super::proof::ProofError;
use super::routes::PeerRoutes;

/// Limits on authenticated connections: in total, and per member.
const CONNECTIONS: Share = Share { one_in: 8, most: 512 };
const MAX_PER_MEMBER: usize = 16;
/// Limits on unauthenticated connections: in total, and per address. They are separate so that non-members cannot
/// starve members. A handshake times out within seconds.
pub(super) const HANDSHAKES: Share = Share { one_in: 32, most: 128 };
const MAX_PER_ADDRESS: usize = 32;
/// A connection without a request for this long is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for reading a request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of the [`MEMBER`] header.
const MAX_MEMBER_HEADER: usize = 512;
/// Maximum request body size: fits a piece request with the piece bitmap of the largest object.
const MAX_BODY: usize = 192 << 10;

pub(super) const PIECE_REQUEST: &str = "/swarm/1/ask";
/// The header in which a new node sends its address: a hex-encoded member list with only that node.
pub(super) const MEMBER: &str = "swarm-member";
pub(super) const REPORT: &str = "/swarm/1/report";
pub(super) const MEMBERS: &str = "/swarm/1/members";
pub(super) const REACH: &str = "/swarm/1/reach";
pub(super) const REACH_GOSSIP: &str = "/swarm/1/reach-gossip";
/// Timeout for the connection to a gossip port: allows for two lost SYNs.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(4);

/// Aborts a response mid-body, and closes its connection.
#[derive(Debug, thiserror::Error)]
#[error("response aborted")]
pub struct BrokenOff;

/// A streamed response body; the channel closes when the requester disconnects.
pub type Parts = mpsc::Receiver<Result<Bytes, BrokenOff>>;

/// Handles messages from members.
pub trait PeerHandler: Send + Sync {
    /// Handles a piece request; returns the response stream, or why the request is invalid.
    fn requested(&self, from: Peer, body: &[u8]) -> Result<Parts, String>;
    /// Handles a report of holder updates.
    fn reported(&self, from: Peer, report: &[u8]) -> Result<(), String>;
    /// Handles a broadcast whose author is `from`.
    fn gossiped(&self, from: Peer, summary: &[u8]);
    /// Handles a request about a document; returns the response's body, or none for 404.
    fn asked_about_document(&self, _: Peer, _: DocumentRequest, _: Bytes) -> BoxFuture<'static, Option<Bytes>> {
        Box::pin(async { None })
    }
}

pub(super) struct Server {
    pub(super) linker: Linker,
    pub members: Members,
    pub handler: Arc<dyn PeerHandler>,
    pub routes: PeerRoutes,
    pub(super) failure_log: Mutex<FailureLog>,
    pub(super) connections: Mutex<HashMap<Peer, usize>>,
    /// Unauthenticated connections per address.
    pub(super) handshakes: Mutex<HashMap<IpAddr, usize>>,
}

/// Counts one connection against a per-key limit until dropped.
struct ConnectionSlot<'s, K: Eq + Hash> {
    counts: &'s Mutex<HashMap<K, usize>>,
    key: K,
}

impl<'s, K: Eq + Hash + Copy> ConnectionSlot<'s, K> {
    /// Returns none if `key` is at its limit.
    fn acquire(counts: &'s Mutex<HashMap<K, usize>>, key: K, limit: usize) -> Option<Self> {
        let mut all = lock(counts);
        let count = all.entry(key).or_default();
        if *count >= limit {
            return None;
        }
        *count += 1;
        drop(all);
        Some(Self { counts, key })
    }
}

impl<K: Eq + Hash> Drop for ConnectionSlot<'_, K> {
    fn drop(&mut self) {
        let mut all = lock(self.counts);
        if let Some(count) = all.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                all.remove(&self.key);
            }
        }
    }
}

/// Logs connection failures, throttled per cause.
#[derive(Debug, Default)]
pub(super) struct FailureLog {
    proof: LogThrottle,
    duplicate_id: LogThrottle,
    tls: LogThrottle,
    per_address: LogThrottle,
    limit: LogThrottle,
}

impl FailureLog {
    pub(crate) fn record(&mut self, with: SocketAddr, error: &LinkError) {
        match error {
            _ if error.is_disconnect() => tracing::debug!(%with, "peer disconnected: {error}"),
            // A busy node or a full link; a wrong `swarm.tls` fails at once.
            LinkError::Tls(_) if error.is_timeout() => tracing::debug!(%with, "peer handshake timed out"),
            LinkError::Proof(ProofError::SamePeer(_)) if self.duplicate_id.now() => {
                tracing::error!(%with, "peer connection failed: {error}");
            }
            LinkError::Proof(ProofError::SamePeer(_) | ProofError::Ourselves) => {}
            LinkError::Proof(_) if self.proof.now() => tracing::warn!(%with, "peer connection failed: {error}"),
            LinkError::Tls(_) if self.tls.now() => tracing::warn!(%with, "peer connection failed: {error}"),
            _ => tracing::debug!(%with, "peer connection failed: {error}"),
        }
    }
}

impl Server {
    /// Serves until `quit`, then drains the requests in flight.
    pub(crate) async fn run(self: Arc<Self>, listener: TcpListener, quit: CancellationToken) {
        let permits = Arc::new(Semaphore::new(CONNECTIONS.count() as usize));
        let pending = Slots::new("swarm.listen", HANDSHAKES);
        let tasks = TaskTracker::new();
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = quit.cancelled() => break,
            };
            let (stream, from) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::debug!(%error, "accept failed on swarm.listen");
                    // An error such as a lack of file descriptors would recur at once, and make this loop spin.
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                }
            };

            // Unauthenticated connections have a separate limit, so that they cannot use up the members' `permits`.
            let Some(waiting) = pending.for_handshake(from.ip()) else {
                continue;
            };
            let server = self.clone();
            let quit = quit.clone();
            tasks.spawn(server.serve(stream, from, waiting, permits.clone(), quit));
        }
        tasks.close();
        tasks.wait().await;
    }

    fn failure_log(&self) -> std::sync::MutexGuard<'_, FailureLog> {
        lock(&self.failure_log)
    }

    /// Authenticates an incoming connection and, within the limits on connections, answers its requests.
    async fn serve(
        self: Arc<Self>,
        stream: TcpStream,
        from: SocketAddr,
        waiting: Slot,
        permits: Arc<Semaphore>,
        quit: CancellationToken,
    ) {
        let Some(handshake) = ConnectionSlot::acquire(&self.handshakes, from.ip(), MAX_PER_ADDRESS) else {
            if self.failure_log().per_address.now() {
                tracing::warn!(
                    %from,
                    "limit of {MAX_PER_ADDRESS} unauthenticated connections per address reached, refusing more"
                );
            }
            return;
        };

        // When handshake slots run out, a newer connection may take this one's, which must then close.
        let accepted = tokio::select! {
            accepted = self.linker.accept(stream) => accepted,
            () = waiting.displaced() => return,
        };
        let link = match accepted {
            Ok(link) => link,
            // The client cancelled, or logs the cause itself.
            Err(LinkError::Proof(ProofError::Io(error))) => return tracing::debug!(%from, %error, "peer disconnected"),
            Err(error) => return self.failure_log().record(from, &error),
        };
        drop((handshake, waiting));

        let limit = CONNECTIONS.count() as usize;
        // A crowded server turns keep-alive off, so that idle connections do not use up the limit.
        let is_crowded = permits.available_permits() < limit / 2;
        let Ok(_permit) = permits.try_acquire_owned() else {
            if self.failure_log().limit.now() {
                tracing::warn!(%from, "limit of {limit} peer connections reached, refusing more");
            }
            return;
        };
        let peer = link.peer;
        let Some(_slot) = ConnectionSlot::acquire(&self.connections, peer, MAX_PER_MEMBER) else {
            if self.failure_log().limit.now() {
                tracing::warn!(%peer, %from, "limit of {MAX_PER_MEMBER} connections per peer reached, refusing more");
            }
            return;
        };

        let answering = self.clone();
        let service = service_fn(move |request| {
            let server = answering.clone();
            async move { Ok::<_, Infallible>(server.answer(peer, from.ip(), request).await) }
        });
        let builder = http_builder(is_crowded);
        let mut connection = std::pin::pin!(builder.serve_connection(TokioIo::new(link.stream), service));
        let ended = tokio::select! {
            ended = connection.as_mut() => ended,
            () = quit.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Err(error) = ended {
            tracing::trace!(%from, %error, "peer connection closed");
        }
    }

    /// Routes a request of an authenticated peer. `seen` is its source address, which it is told with the member list.
    async fn answer(&self, from: Peer, seen: IpAddr, request: Request<Incoming>) -> Response<Reply> {
        if request.method() != Method::POST {
            return status(StatusCode::METHOD_NOT_ALLOWED, "only POST");
        }
        let path = request.uri().path().to_owned();
        // A new peer is added to the member list at once, so that nodes that are referred to it can find it.
        self.add_requester(from, request.headers().get(MEMBER)).await;
        let body = tokio::time::timeout(BODY_TIMEOUT, Limited::new(request.into_body(), MAX_BODY).collect()).await;
        let Ok(Ok(body)) = body else {
            return status(StatusCode::BAD_REQUEST, "the body is too long, too slow or broken");
        };
        let body = body.to_bytes();

        match path.as_str() {
            PIECE_REQUEST => match self.handler.requested(from, &body) {
                Ok(parts) => Response::new(Reply::Parts(parts)),
                Err(reason) => status(StatusCode::BAD_REQUEST, &reason),
            },
            REPORT => match self.handler.reported(from, &body) {
                Ok(()) => status(StatusCode::OK, ""),
                Err(reason) => status(StatusCode::BAD_REQUEST, &reason),
            },
            MEMBERS => match (postcard::to_allocvec(&seen), self.members.list().await) {
                (Ok(seen), Some(list)) => Response::new(Reply::whole([&seen[..], &list].concat())),
                _ => status(StatusCode::SERVICE_UNAVAILABLE, "this node is leaving"),
            },
            // Boxed: this future is rare, and larger than all others together.
            REACH | REACH_GOSSIP => Box::pin(self.dial_back(from, &path, &body)).await,
            _ => {
                let Some(answer) = self.routes.answer(&path, from, body) else {
                    return status(StatusCode::NOT_FOUND, "no such request in this version");
                };
                match answer.await {
                    Some(body) => Response::new(Reply::Whole(Full::new(body))),
                    None => status(StatusCode::NOT_FOUND, "no such document"),
                }
            }
        }
    }

    /// Adds an unknown requester to the member list, so that peers referred to it can find it.
    async fn add_requester(&self, from: Peer, header: Option<&HeaderValue>) {
        let Some(header) = header.filter(|header| header.len() <= MAX_MEMBER_HEADER) else {
            return;
        };
        if self.members.table().binary_search_by_key(&from, Member::peer).is_ok() {
            return;
        }
        if let Ok(list) = hex::decode(header.as_bytes()) {
            self.members.add_direct(from, &list).await;
        }
    }

    /// Dials a member back at the address it will advertise.
    async fn dial_back(&self, from: Peer, path: &str, body: &[u8]) -> Response<Reply> {
        let address = std::str::from_utf8(body).ok().and_then(|text| text.parse().ok());
        // Never dial an address that no member can have.
        let address = address.filter(|address: &SocketAddr| Reach::NotLinkLocal.covers(address.ip()));
        let Some(address) = address else {
            return status(StatusCode::BAD_REQUEST, "not an address");
        };
        let reached = if path == REACH {
            let link = self.linker.connect(address, Some(from)).await;
            link.map(|_| self.members.note_caller(address))
                .map_err(|error| error.to_string())
        } else {
            let stream = tokio::time::timeout(GOSSIP_TIMEOUT, TcpStream::connect(address)).await;
            stream
                .unwrap_or_else(|elapsed| Err(elapsed.into()))
                .map(drop)
                .map_err(|error| error.to_string())
        };
        match reached {
            Ok(()) => status(StatusCode::OK, ""),
            Err(reason) => status(StatusCode::FAILED_DEPENDENCY, &reason),
        }
    }
}

fn http_builder(is_crowded: bool) -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(64 << 10);
    // Idle connections must not use up the limit: a refused peer marks this node unreachable.
    builder.keep_alive(!is_crowded);
    builder
}

fn status(status: StatusCode, text: &str) -> Response<Reply> {
    let mut answer = Response::new(Reply::whole(text.as_bytes().to_vec()));
    *answer.status_mut() = status;
    answer
}

/// A response body.
enum Reply {
    Whole(Full<Bytes>),
    Parts(Parts),
}

impl Reply {
    fn whole(bytes: Vec<u8>) -> Self {
        Self::Whole(Full::new(bytes.into()))
    }
}

impl Body for Reply {
    type Data = Bytes;
    type Error = BrokenOff;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BrokenOff>>> {
        match self.get_mut() {
            Self::Whole(whole) => Pin::new(whole)
                .poll_frame(context)
                .map(|frame| frame.map(|frame| frame.map_err(|never| match never {}))),
            Self::Parts(parts) => parts
                .poll_recv(context)
                .map(|part| part.map(|part| part.map(Frame::data))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_slots_are_limited_and_released() {
        let connections = Mutex::default();
        let acquire = |number| ConnectionSlot::acquire(&connections, Peer([number; 32]), MAX_PER_MEMBER);
        let mut held: Vec<_> = (0..MAX_PER_MEMBER)
            .map(|_| acquire(1).expect("one of the first"))
            .collect();
        assert!(acquire(1).is_none());
        assert!(acquire(2).is_some(), "other peers are unaffected");
        held.pop();
        assert!(acquire(1).is_some());
        held.clear();
        assert!(connections.lock().unwrap().is_empty());
    }
}
