//! Closes each new connection to a mirror's port on loopback that a stranger holds, before its first request.

use std::sync::Once;
use std::task::{Context, Poll};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::Extensions;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpInfo};
use nydus_control::mirror_port::{self, Distrust};
use tower::{BoxError, Layer, Service};

use super::resolver::is_this_machine;

/// A layer that checks the port of the node's own mirror, and that of a configured one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct MirrorPort {
    pub(super) named: Option<u16>,
    /// The pool's clients have no secret, and so may use a listener whose owner the user namespace hides.
    pub(super) is_anonymous: bool,
}

impl MirrorPort {
    fn check(self, connected: &Connected) -> Result<(), Distrust> {
        let mut extras = Extensions::new();
        connected.get_extras(&mut extras);
        // A Unix socket has no addresses.
        let Some(ends) = extras.get::<HttpInfo>() else {
            return Ok(());
        };
        let remote = ends.remote_addr();
        let is_mirrors = |port| self.named == Some(port) || mirror_port::is_configured(port);
        if !is_this_machine(remote.ip()) || !is_mirrors(remote.port()) {
            return Ok(());
        }
        match mirror_port::check(ends.local_addr(), remote) {
            Err(Distrust::Masked) if self.is_anonymous => Ok(()),
            Err(why @ (Distrust::Stranger(_) | Distrust::Masked)) => {
                // Reads go on at the next source, and so never show this error.
                static WARNING: Once = Once::new();
                WARNING.call_once(|| tracing::warn!(address = %remote, %why, "a mirror gets no requests"));
                Err(why)
            }
            outcome => outcome,
        }
    }
}

impl<S> Layer<S> for MirrorPort {
    type Service = Checking<S>;

    fn layer(&self, connector: S) -> Checking<S> {
        Checking { connector, port: *self }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Checking<S> {
    connector: S,
    port: MirrorPort,
}

impl<S, R> Service<R> for Checking<S>
where
    S: Service<R, Error = BoxError>,
    S::Response: Connection,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<S::Response, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.connector.poll_ready(context)
    }

    fn call(&mut self, target: R) -> Self::Future {
        let port = self.port;
        let check = move |connection: Result<S::Response, BoxError>| {
            let connection = connection?;
            port.check(&connection.connected())?;
            Ok(connection)
        };
        self.connector.call(target).map(check).boxed()
    }
}
