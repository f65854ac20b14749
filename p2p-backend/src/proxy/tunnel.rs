//! CONNECT tunnels, to configured registries only, for callers that use end-to-end TLS.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use super::Proxy;
use crate::proxy::failure::Failure;
use crate::proxy::request::Refused;
use crate::transfer::upstream::UpstreamError;
use nydus_registry::http::Reach;

/// How long connecting may take.
const CONNECT: Duration = Duration::from_secs(5);

impl Proxy {
    /// Connects a caller to a configured registry.
    pub(super) async fn tunnel(self: &Arc<Self>, request: Request) -> Result<Response, Failure> {
        let place = request.uri().authority().map(|authority| authority.as_str().to_owned()).unwrap_or_default();
        let permit = self.requests.clone().try_acquire_owned().map_err(|_| Failure::Overloaded)?;
        let named = place.parse::<http::uri::Authority>().ok();
        let named = named.as_ref().map(|named| (named.host(), named.port_u16().unwrap_or(443)));
        let Some((host, port)) = named.filter(|(host, port)| self.leads_to_a_registry(host, *port)) else {
            return Err(Refused::Registry(place).into());
        };
        let invalid = |reason: String| Failure::from(UpstreamError::Invalid { by: place.clone(), reason });
        let reached = tokio::time::timeout(CONNECT, connect(host, port)).await;
        let mut registry = reached
            .unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()))
            .map_err(|error| invalid(format!("could not be reached: {error}")))?;
        tracing::debug!(place, "CONNECT tunnel opened");
        self.driver.spawn(async move {
            match hyper::upgrade::on(request).await {
                // The endpoints handle errors inside the tunnel.
                Ok(caller) => drop(tokio::io::copy_bidirectional(&mut TokioIo::new(caller), &mut registry).await),
                Err(error) => tracing::debug!(%error, "caller disconnected before the tunnel was ready"),
            }
            drop(permit);
        });
        Ok(Response::new(Body::empty()))
    }

    fn leads_to_a_registry(&self, host: &str, port: u16) -> bool {
        let named = |name: &str| self.parser.knows(name);
        (port == 443 && named(host)) || named(&format!("{host}:{port}")) || self.driver.upstreams.is_at(host, port)
    }
}

async fn connect(host: &str, port: u16) -> std::io::Result<TcpStream> {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let found: Vec<SocketAddr> = tokio::net::lookup_host((host, port)).await?.collect();
    let allowed: Vec<SocketAddr> =
        found.into_iter().filter(|address| Reach::NotLinkLocal.covers(address.ip())).collect();
    TcpStream::connect(&*allowed).await
}
