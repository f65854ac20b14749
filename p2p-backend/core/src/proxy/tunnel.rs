//! CONNECT tunnels, to configured registries only, for callers that use end-to-end TLS.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use http::HeaderMap;
use hyper_util::rt::TokioIo;
use nydus_control::listener::Connection;
use url::Url;

use super::failure::Failure;
use super::request::{Refused, RequestParser, hops};
use crate::origin::error::UpstreamError;
use crate::services::Services;
use crate::tasks::Tasks;
use crate::upstream::{HOPS, Upstreams};

/// Answers CONNECT.
#[derive(Debug)]
pub(super) struct Tunnels {
    upstreams: Arc<Upstreams>,
    tasks: Tasks,
    parser: Arc<RequestParser>,
}

impl Tunnels {
    pub(crate) fn new(services: &Services, parser: &Arc<RequestParser>) -> Arc<Self> {
        Arc::new(Self {
            upstreams: services.upstreams.clone(),
            tasks: services.tasks.clone(),
            parser: parser.clone(),
        })
    }

    /// Connects a caller to a configured registry, through the environment's proxy unless `NO_PROXY` exempts it.
    pub(crate) async fn tunnel(&self, request: Request) -> Result<Response, Failure> {
        let place = request
            .uri()
            .authority()
            .map(|authority| authority.as_str().to_owned())
            .unwrap_or_default();
        // It counts as a connection and not as a request, so that idle tunnels give way to pulls.
        let connection = request
            .extensions()
            .get::<Connection>()
            .cloned()
            .expect("CONNECT comes only from a listener");
        let url = Url::parse(&format!("https://{place}"))
            .ok()
            .filter(|_| !place.contains('@'));
        let Some((http, url)) = url.and_then(|url| Some((self.upstreams.links().client_at(&url)?, url))) else {
            return Err(Refused::Registry(place).into());
        };

        // The environment may name this mirror as the proxy; its own request then goes directly.
        let mut hops = hops(request.headers());
        let is_own = hops.contains(&self.parser.id);
        hops.push(self.parser.id.clone());
        let hops = hops.join(", ").parse().ok().filter(|_| !is_own);
        let headers = hops.map(|hops| HeaderMap::from_iter([(http::HeaderName::from_static(HOPS), hops)]));
        let unreachable = |source| UpstreamError::Unreachable {
            by: place.clone(),
            source,
        };
        let mut registry = http.tunnel(&url, headers).await.map_err(unreachable)?;
        tracing::debug!(place, "CONNECT tunnel opened");

        let relay = async move {
            match hyper::upgrade::on(request).await {
                // The endpoints handle errors inside the tunnel.
                Ok(caller) => drop(tokio::io::copy_bidirectional(&mut TokioIo::new(caller), &mut registry).await),
                Err(error) => tracing::debug!(%error, "caller disconnected before the tunnel was ready"),
            }
        };
        self.tasks.spawn_service(async move {
            tokio::select! {
                () = relay => {}
                () = connection.expired() => tracing::debug!(place, "CONNECT tunnel timed out or displaced"),
            }
        });
        Ok(Response::new(Body::empty()))
    }
}
