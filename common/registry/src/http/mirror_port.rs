//! Closes each new connection to a mirror's port on loopback that a stranger holds, before its first request.

use std::sync::Once;

use http::Extensions;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpInfo};
use nydus_control::mirror_port::{self, Distrust};
use tower::BoxError;

use super::resolver::is_this_machine;

/// A layer that checks the port of the node's own mirror, and that of a configured one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct MirrorPort {
    pub(super) named: Option<u16>,
    /// The pool's clients have no secret, and so may use a listener whose owner the user namespace hides.
    pub(super) is_anonymous: bool,
}

impl MirrorPort {
    /// Passes a new connection on, unless a stranger holds the mirror's port at its other end.
    pub(super) fn admit<C: Connection>(self, connection: Result<C, BoxError>) -> Result<C, BoxError> {
        let connection = connection?;
        self.check(&connection.connected())?;
        Ok(connection)
    }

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
