//! Serves HTTP on a TCP port, within limits that keep one caller from starving the others.
//!
//! Callers on this machine and those elsewhere have separate [`Slots`], so pods cannot take the connections of
//! containerd or kubelet.

mod activity;
mod host;
mod slots;
#[cfg(test)]
mod tests;
mod watched;

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use axum::serve::Listener;
use http::header::CONNECTION;
use http::{HeaderValue, Method, Request, StatusCode, Version};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

pub use host::{AllowedHosts, is_proxied};
use slots::OpenRequest;
pub use slots::{Share, Slot, Slots};
use watched::{Watched, WatchedBody};

/// Bytes of a request's line and headers. The largest tokens have a quarter of it.
const MAX_HEAD: u32 = 64 << 10;

/// The settings of one listener.
#[derive(Debug)]
pub struct HttpServer {
    /// The key of its address in the configuration.
    pub key: &'static str,
    /// Connections from this machine.
    pub local: Share,
    /// Connections from pods and other machines.
    pub remote: Share,
    /// How long an open request or a tunnel may move no byte.
    pub silence: Duration,
    pub hosts: AllowedHosts,
}

/// The connection of a request, among its extensions. It counts as open while a clone lives.
#[derive(Debug, Clone)]
pub struct Connection {
    /// Whether its other end is on this machine.
    pub is_local: bool,
    slot: Arc<Slot>,
    silence: Duration,
    _tunnel: Option<Arc<OpenRequest>>,
}

impl Connection {
    fn new(slot: Slot, is_local: bool, silence: Duration) -> Self {
        Self {
            is_local,
            slot: Arc::new(slot),
            silence,
            _tunnel: None,
        }
    }

    /// Returns the address of its other end.
    pub fn caller(&self) -> std::net::IpAddr {
        self.slot.activity.from
    }

    /// Waits until it has to be closed: it has timed out, or another one has taken its slot.
    pub async fn expired(&self) {
        tokio::select! {
            () = self.slot.displaced() => {}
            () = self.slot.activity.timed_out(self.silence) => {}
        }
    }
}

impl HttpServer {
    /// Serves until `quit`, and then until the open requests are answered. Each connection passes through `wrap`.
    pub async fn serve<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
        self,
        mut listener: TcpListener,
        wrap: impl Fn(TcpStream) -> S,
        router: Router,
        quit: CancellationToken,
    ) -> io::Result<()> {
        // Local and remote callers have separate connection limits, so that neither can lock out the other.
        let local = Slots::new(self.key, self.local);
        let remote = Slots::new(self.key, self.remote);
        let routes = Arc::new(Routes {
            router,
            hosts: self.hosts,
            address: listener.local_addr()?,
        });
        let mut connections = JoinSet::new();
        while let Some((stream, from)) = quit.run_until_cancelled(Listener::accept(&mut listener)).await {
            while connections.try_join_next().is_some() {}
            let is_own_address = stream.local_addr().is_ok_and(|own| own.ip() == from.ip());
            let is_local = is_own_address || from.ip().to_canonical().is_loopback();
            let slots = if is_local { &local } else { &remote };
            // A wait holds up all callers in the kernel's queue, so only the node's own may cause one.
            let slot = if is_own_address {
                slots.wait_for(from.ip()).await
            } else {
                slots.for_connection(from.ip())
            };
            let Some(slot) = slot else { continue };
            // The slots peek at the socket, so that a connection whose request is still unread is not displaced as
            // idle.
            slot.activity.set_socket(Some(stream.as_raw_fd()));
            let connection = Connection::new(slot, is_local, self.silence);
            let stream = Watched {
                stream: wrap(stream),
                activity: connection.slot.activity.clone(),
            };
            connections.spawn(routes.clone().serve(stream, connection, quit.clone()));
        }
        drop(listener);
        while connections.join_next().await.is_some() {}
        Ok(())
    }
}

/// What the connections of a listener share.
struct Routes {
    router: Router,
    hosts: AllowedHosts,
    address: SocketAddr,
}

impl Routes {
    async fn serve(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        connection: Connection,
        quit: CancellationToken,
    ) {
        let mut builder = auto::Builder::new(TokioExecutor::new());
        builder.http1().max_buf_size(MAX_HEAD as usize);
        builder.http2().max_header_list_size(MAX_HEAD);
        let service = service_fn(|request| self.clone().answer(request, connection.clone()));
        let mut serving = std::pin::pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));
        let draining = async {
            if let Some(ended) = quit.run_until_cancelled(serving.as_mut()).await {
                return ended;
            }
            serving.as_mut().graceful_shutdown();
            serving.await
        };
        let draining = connection.slot.activity.drive(draining);
        let from = connection.slot.activity.from;
        tokio::select! {
            ended = draining => ended.unwrap_or_else(|error| tracing::trace!(%from, %error, "connection failed")),
            () = connection.expired() => tracing::debug!(%from, "connection timed out or displaced, closing it"),
        }
    }

    /// Routes a request that passes the concurrency limit and the `Host` check. It counts as open until its response
    /// body is dropped.
    async fn answer(
        self: Arc<Self>,
        mut request: Request<Incoming>,
        mut connection: Connection,
    ) -> Result<Response, Infallible> {
        let slot = connection.slot.clone();
        let Some(open) = slot.begin_request().map(Arc::new) else {
            return Ok((
                StatusCode::SERVICE_UNAVAILABLE,
                "too many concurrent requests; try again\n",
            )
                .into_response());
        };
        if let Err(why) = self.hosts.check(&request, self.address) {
            return Ok((StatusCode::FORBIDDEN, why).into_response());
        }
        let is_tunnel = request.method() == Method::CONNECT;
        let is_http1 = request.version() < Version::HTTP_2;
        if is_tunnel && !is_http1 {
            // One connection can carry many tunnels, and each outlives its response.
            connection._tunnel = Some(open.clone());
        }
        request.extensions_mut().insert(connection);
        let mut response = self.router.clone().oneshot(request).await?;
        if is_tunnel && response.status().is_success() {
            // A silent tunnel may be waiting for the registry, so it gets its own timeout and is displaced later.
            slot.activity.begin_tunnel();
        } else if is_http1 && slot.is_contended() {
            // A caller that keeps its connection busy would never let a waiting one in.
            response
                .headers_mut()
                .insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(response.map(|body| Body::new(WatchedBody { body, _request: open })))
    }
}
