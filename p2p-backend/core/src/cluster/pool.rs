//! The pool of connections to members.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use http::header::HOST;
use http::{HeaderValue, Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use nydus_host::sync::lock;
use nydus_scheduler::port::PEER_CONNECTIONS;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::PeerRoute;
use super::link::{Link, LinkError, Linker, OnStep};
use super::peer::Peer;
use super::routes::{DEMAND, DOCUMENT, KEEP, LEFTOVERS, LOCATE, OFFER, PREHEAT, SUMMARY};
use super::server::{MEMBER, PIECE_REQUEST, REPORT};

/// Shorter than the server's idle timeout of 10 s, so that a connection about to close is not reused.
const IDLE_TIMEOUT: Duration = Duration::from_secs(8);

/// Why a request to a peer failed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// Connecting failed.
    #[error(transparent)]
    Link(#[from] LinkError),
    /// The connection broke.
    #[error("peer connection lost: {0}")]
    Http(#[from] hyper::Error),
    /// The peer returned an error status.
    #[error("peer returned {status}: {text}")]
    Status {
        /// The status.
        status: StatusCode,
        /// The response body.
        text: String,
    },
    /// The response exceeds its size limit.
    #[error("peer response exceeds {0} bytes")]
    Long(usize),
}

type Sender = SendRequest<Full<Bytes>>;

#[derive(Debug, smart_default::SmartDefault)]
struct Slot {
    idle: Vec<(Sender, Instant)>,
    #[default(Arc::new(Semaphore::new(PEER_CONNECTIONS)))]
    requests: Arc<Semaphore>,
    /// Reports are short and must not queue behind waiting piece requests.
    #[default(Arc::new(Semaphore::new(1)))]
    reports: Arc<Semaphore>,
    /// Apart from `documents`, because the answer to an offer waits for one of those.
    #[default(Arc::new(Semaphore::new(1)))]
    offers: Arc<Semaphore>,
    #[default(Arc::new(Semaphore::new(2)))]
    documents: Arc<Semaphore>,
    /// These wait for downloads.
    #[default(Arc::new(Semaphore::new(3)))]
    preheats: Arc<Semaphore>,
    /// These wait for a change.
    #[default(Arc::new(Semaphore::new(1)))]
    demands: Arc<Semaphore>,
}

/// Connections to all members.
#[derive(Debug)]
pub(super) struct Pool {
    linker: Linker,
    slots: Mutex<HashMap<Peer, Slot>>,
}

/// A response; [`Answer::next`] reads its body.
#[derive(Debug)]
pub struct Answer {
    body: Incoming,
    checkout: Option<Checkout>,
}

/// A connection that is in use.
#[derive(Debug)]
struct Checkout {
    pool: Arc<Pool>,
    peer: Peer,
    sender: Sender,
    _permit: OwnedSemaphorePermit,
}

impl Answer {
    /// Returns the next bytes of the body, or none at its end. Dropping it earlier closes the connection.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, RequestError> {
        while let Some(frame) = self.body.frame().await {
            if let Ok(bytes) = frame?.into_data() {
                return Ok(Some(bytes));
            }
        }
        if let Some(checkout) = self.checkout.take() {
            let mut slots = checkout.pool.slots();
            let slot = slots.entry(checkout.peer).or_default();
            slot.idle.retain(|(_, since)| since.elapsed() < IDLE_TIMEOUT);
            slot.idle.push((checkout.sender, Instant::now()));
        }
        Ok(None)
    }

    /// Returns the whole body, of at most `limit` bytes.
    pub(crate) async fn whole(&mut self, limit: usize) -> Result<Bytes, RequestError> {
        let mut all = bytes::BytesMut::new();
        while let Some(bytes) = self.next().await? {
            if all.len() + bytes.len() > limit {
                return Err(RequestError::Long(limit));
            }
            all.extend_from_slice(&bytes);
        }
        Ok(all.freeze())
    }
}

impl Pool {
    pub(crate) fn new(linker: Linker) -> Arc<Self> {
        Arc::new(Self {
            linker,
            slots: Mutex::default(),
        })
    }

    pub(super) fn linker(&self) -> &Linker {
        &self.linker
    }

    fn slots(&self) -> MutexGuard<'_, HashMap<Peer, Slot>> {
        lock(&self.slots)
    }

    /// Drops idle connections to former members.
    pub(crate) fn forget(&self, is_member: impl Fn(&Peer) -> bool) {
        self.slots()
            .retain(|peer, slot| is_member(peer) || slot.requests.available_permits() < PEER_CONNECTIONS);
    }

    /// Sends a piece request; `own` is this node's member record, if the peer may lack it.
    pub(crate) async fn request(
        self: &Arc<Self>,
        peer: Peer,
        address: SocketAddr,
        body: Bytes,
        own: Option<Bytes>,
        on_step: OnStep<'_>,
    ) -> Result<Answer, RequestError> {
        let mut request = request(address, PIECE_REQUEST, body);
        if let Some(own) = own {
            let own = HeaderValue::try_from(hex::encode(own)).expect("hex is visible ASCII");
            request.headers_mut().insert(MEMBER, own);
        }
        self.send(peer, address, request, on_step).await
    }

    /// Sends holder updates.
    pub(crate) async fn report(
        self: &Arc<Self>,
        peer: Peer,
        address: SocketAddr,
        report: Bytes,
    ) -> Result<Answer, RequestError> {
        self.send(peer, address, request(address, REPORT, report), &|| ()).await
    }

    pub(crate) async fn ask(
        self: &Arc<Self>,
        peer: Peer,
        address: SocketAddr,
        PeerRoute(path): PeerRoute,
        body: Bytes,
    ) -> Result<Answer, RequestError> {
        self.send(peer, address, request(address, path, body), &|| ()).await
    }

    /// Sends a request on a pooled or new connection.
    async fn send(
        self: &Arc<Self>,
        peer: Peer,
        address: SocketAddr,
        request: Request<Full<Bytes>>,
        on_step: OnStep<'_>,
    ) -> Result<Answer, RequestError> {
        // The permit limits the connections to this peer, and is held until the response has been read.
        let permits = self.permits_for(peer, request.uri().path());
        let permit = permits.acquire_owned().await.expect("the semaphore is never closed");

        let pooled = || {
            let mut slots = self.slots();
            let idle = &mut slots.get_mut(&peer)?.idle;
            std::iter::from_fn(|| idle.pop())
                .find(|(_, since)| since.elapsed() < IDLE_TIMEOUT)
                .map(|(sender, _)| sender)
        };
        // The peer may have closed a pooled connection, in which case it processed nothing.
        while let Some(mut sender) = pooled() {
            if sender.ready().await.is_err() {
                continue;
            }
            // Retrying is safe: a duplicate request is only answered twice.
            if let Ok(answer) = sender.send_request(request.clone()).await {
                return self.answer(peer, sender, permit, answer).await;
            }
        }

        let started = Instant::now();
        // Boxed to keep the future small: most requests reuse a connection.
        let link = Box::pin(self.linker.connect_with(address, Some(peer), on_step)).await?;
        tracing::debug!(%peer, took = ?started.elapsed(), "connected");
        let mut sender = self.start_http(link).await?;
        let answer = sender.send_request(request).await?;
        self.answer(peer, sender, permit, answer).await
    }

    /// Returns the semaphore that limits the requests of this kind to a peer.
    fn permits_for(&self, peer: Peer, path: &str) -> Arc<Semaphore> {
        let mut slots = self.slots();
        let slot = slots.entry(peer).or_default();
        match path {
            PIECE_REQUEST => slot.requests.clone(),
            OFFER => slot.offers.clone(),
            DOCUMENT | KEEP | LEFTOVERS | LOCATE | SUMMARY => slot.documents.clone(),
            PREHEAT => slot.preheats.clone(),
            DEMAND => slot.demands.clone(),
            _ => slot.reports.clone(),
        }
    }

    /// Sends a request to an address with an unknown peer id, and returns that id too. The connection is not pooled.
    pub(super) async fn send_unknown(
        self: &Arc<Self>,
        address: SocketAddr,
        path: &'static str,
        body: Bytes,
    ) -> Result<(Peer, Answer), RequestError> {
        let link = self.linker.connect(address, None).await?;
        let peer = link.peer;
        let mut sender = self.start_http(link).await?;
        let answer = sender.send_request(request(address, path, body)).await?;
        let (head, body) = answer.into_parts();
        Ok((peer, check_status(Answer { body, checkout: None }, head.status).await?))
    }

    async fn start_http(self: &Arc<Self>, link: Link) -> Result<Sender, RequestError> {
        let (sender, connection) = handshake(TokioIo::new(link.stream)).await?;
        let pool = Arc::downgrade(self);
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::trace!(%error, "peer connection lost");
            }
            if let Some(pool) = pool.upgrade() {
                pool.closed(link.peer);
            }
        });
        Ok(sender)
    }

    /// A connection has ended; an idle node keeps nothing per peer.
    fn closed(&self, peer: Peer) {
        let mut slots = self.slots();
        let Some(slot) = slots.get_mut(&peer) else { return };
        slot.idle.retain(|(sender, _)| !sender.is_closed());
        if slot.idle.is_empty() && Arc::strong_count(&slot.requests) + Arc::strong_count(&slot.reports) == 2 {
            slots.remove(&peer);
        }
    }

    async fn answer(
        self: &Arc<Self>,
        peer: Peer,
        sender: Sender,
        permit: OwnedSemaphorePermit,
        answer: http::Response<Incoming>,
    ) -> Result<Answer, RequestError> {
        let (head, body) = answer.into_parts();
        let checkout = Some(Checkout {
            pool: self.clone(),
            peer,
            sender,
            _permit: permit,
        });
        check_status(Answer { body, checkout }, head.status).await
    }
}

async fn check_status(mut answer: Answer, status: StatusCode) -> Result<Answer, RequestError> {
    if status.is_success() {
        return Ok(answer);
    }
    let text = answer.whole(4096).await.unwrap_or_default();
    Err(RequestError::Status {
        status,
        text: String::from_utf8_lossy(&text).trim().to_owned(),
    })
}

fn request(address: SocketAddr, path: &'static str, body: Bytes) -> Request<Full<Bytes>> {
    let mut request = Request::new(Full::new(body));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = http::Uri::from_static(path);
    let host = HeaderValue::try_from(address.to_string()).expect("addresses are visible ASCII");
    request.headers_mut().insert(HOST, host);
    request
}
