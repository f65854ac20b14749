//! Serves the node's mirror the pieces that the cache has byte for byte ([`nydus_registry::offload`]).

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use nydus_rafs::{Algorithm, BlobId};
use nydus_registry::offload::{Listing, MAX_REQUEST, Name, PIECE, Request, TIMEOUT};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;

use super::{Daemon, Inner};
use crate::cache::CachedBlob;
use crate::fetch::blocking;
use crate::instance::{Instance, Spec};

/// Each may hold a piece.
const MAX_CONNECTIONS: usize = 32;
/// A predecessor may still have the socket.
const RETRY_DELAY: Duration = Duration::from_millis(200);

impl Daemon {
    /// Returns `spec` with the socket announced to the mirrors of this machine, and listens if there is one.
    pub(super) fn offering_cache(&self, spec: &Spec) -> Spec {
        let digest = Algorithm::Blake3.digest(self.0.settings.session.mountpoint.as_os_str().as_encoded_bytes());
        let (name, mut spec) = (Name(u64::from_le_bytes(std::array::from_fn(|at| digest.0[at]))), spec.clone());
        if name.announce(&mut spec.config.backend) {
            let serving = self.0.ending.clone().run_until_cancelled_owned(serve(Arc::downgrade(&self.0), name));
            self.0.offloading.call_once(|| drop(self.0.runtime.spawn(serving)));
        }
        spec
    }
}

async fn serve(daemon: Weak<Inner>, name: Name) {
    while daemon.strong_count() > 0 {
        let Err(error) = accept(&daemon, name).await;
        tracing::debug!(%error, "cannot serve the mirror; retrying");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn accept(daemon: &Weak<Inner>, name: Name) -> io::Result<std::convert::Infallible> {
    let listener = std::os::unix::net::UnixListener::bind_addr(&name.address()?)?;
    listener.set_nonblocking(true)?;
    let (listener, connections) = (UnixListener::from_std(listener)?, Arc::new(Semaphore::new(MAX_CONNECTIONS)));
    loop {
        let permit = connections.clone().acquire_owned().await;
        let (stream, daemon) = (listener.accept().await?.0, daemon.clone());
        tokio::spawn(async move {
            let outcome = tokio::time::timeout(TIMEOUT, answer(daemon, stream)).await;
            if let Err(error) = outcome.unwrap_or_else(|late| Err(late.into())) {
                tracing::debug!(%error, "request of the mirror failed");
            }
            drop(permit);
        });
    }
}

async fn answer(daemon: Weak<Inner>, mut stream: UnixStream) -> io::Result<()> {
    let mut request = Vec::new();
    (&mut stream).take(MAX_REQUEST).read_to_end(&mut request).await?;
    let request: Request = serde_json::from_slice(&request)?;
    let images = daemon.upgrade().map(|daemon| daemon.namespace.all()).unwrap_or_default();
    let response = blocking(move || respond(&images, request)).await.ok_or(io::ErrorKind::Interrupted)??;
    stream.write_all(&response).await
}

fn respond(images: &[Arc<Instance>], request: Request) -> io::Result<Vec<u8>> {
    let (Request::List { blob, .. } | Request::Read { blob, .. }) = &request;
    let blob: BlobId = blob.parse().map_err(io::Error::other)?;
    let mut images: Vec<_> = images.iter().filter(|image| image.blob_sizes().any(|(id, _)| *id == blob)).collect();
    // Images of one blob differ at most in deleted files, so one is enough, and no other is loaded.
    images.sort_by_key(|image| image.loaded().is_none());
    let Some(image) = images.first() else {
        let nothing = Listing { pieces: Some(Vec::new()), ..Listing::default() };
        return Ok(if matches!(request, Request::List { .. }) { serde_json::to_vec(&nothing)? } else { Vec::new() });
    };
    let cached = || -> io::Result<Option<CachedBlob>> {
        let loaded = image.load().map_err(io::Error::other)?;
        Ok(loaded.blobs.iter().find(|reader| *reader.id() == blob).and_then(|it| it.fetcher.try_cached().cloned()))
    };
    match request {
        Request::List { unless_version, .. } => {
            let dir = &image.store().context.dir;
            let (version, evicts) = (dir.allocated(&blob), dir.history().has_evicted(&blob));
            let mut pieces = None;
            if unless_version != Some(version) {
                let stored = cached()?.map(|cached| cached.stored_ranges()).unwrap_or_default();
                let whole = stored.into_iter().map(|stored| stored.start.div_ceil(PIECE)..stored.end / PIECE);
                pieces = Some(whole.filter(|pieces| !pieces.is_empty()).collect());
            }
            Ok(serde_json::to_vec(&Listing { version, pieces, evicts })?)
        }
        Request::Read { piece, sum, .. } => {
            let end = piece.saturating_add(1).checked_mul(PIECE).ok_or(io::ErrorKind::InvalidInput)?;
            let bytes = cached()?.and_then(|cached| cached.read_stored(end - PIECE..end));
            Ok(bytes.filter(|bytes| Algorithm::Blake3.digest(bytes).0 == sum).unwrap_or_default())
        }
    }
}
