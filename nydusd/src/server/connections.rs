//! Limits on the number and the duration of API connections.
//!
//! A slow or broken client holds one connection for a limited time. At the limit, new clients wait in the listen queue.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::handle;
use crate::daemon::Daemon;

/// Upstream's limit.
const MAX_CONNECTIONS: usize = 256;

/// Also the idle timeout between requests.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Disconnects clients that do not read their responses. It is extended while a call runs: verifying a cache may take
/// hours.
const MAX_LIFETIME: Duration = Duration::from_secs(60);

/// The delay after `accept` fails, usually for lack of descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Accepts connections until `stop` fires, then finishes the calls in progress.
pub(super) async fn serve(listener: UnixListener, daemon: Daemon, stop: CancellationToken) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let tasks = TaskTracker::new();
    let next = async || {
        // The semaphore is never closed.
        let permit = permits.clone().acquire_owned().await.ok();
        (permit, listener.accept().await)
    };
    loop {
        let (permit, accepted) = tokio::select! {
            biased;
            () = stop.cancelled() => break,
            next = next() => next,
        };
        match accepted {
            Ok((stream, _)) => {
                let daemon = daemon.clone();
                let stop = stop.clone();
                tasks.spawn(async move {
                    serve_connection(stream, daemon, stop).await;
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "could not accept a connection to the API socket");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
    drop(listener);
    tasks.close();
    tasks.wait().await;
}

/// Serves one API connection until it ends, or has outlived `MAX_LIFETIME` with no call in progress.
async fn serve_connection(stream: UnixStream, daemon: Daemon, stop: CancellationToken) {
    // Each call holds a clone, so the reference count tells whether one is in progress.
    let running = Arc::new(());
    let service = service_fn(|request: Request<hyper::body::Incoming>| {
        let daemon = daemon.clone();
        let call = running.clone();
        async move {
            let response = handle(State(daemon), request.map(Body::new)).await;
            drop(call);
            Ok::<_, Infallible>(response)
        }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    let mut connection = std::pin::pin!(http.serve_connection(TokioIo::new(stream), service));
    let mut ended = std::pin::pin!(async {
        tokio::select! {
            ended = connection.as_mut() => ended,
            () = stop.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        }
    });
    loop {
        match tokio::time::timeout(MAX_LIFETIME, ended.as_mut()).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => return tracing::debug!(%error, "API connection lost"),
            Err(_) if Arc::strong_count(&running) > 1 => {}
            Err(_) => return tracing::debug!("API connection closed: lifetime exceeded"),
        }
    }
}
