//! An HTTP/2 server over TLS, with fault injection.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::Response;
use futures::StreamExt as _;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use crate::registry::auth_quirk::H2Fault;

/// The application behind the server.
pub(crate) trait Handler: Send + Sync + 'static {
    /// Returns the fault for the next request.
    fn h2_fault(&self) -> H2Fault;
    fn respond(self: Arc<Self>, request: Request) -> impl Future<Output = Response<Body>> + Send;
}

/// Listens until the runtime stops.
pub(crate) async fn listen<H: Handler>(acceptor: TlsAcceptor, handler: Arc<H>) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
    let address = listener.local_addr()?;
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            let handler = Arc::clone(&handler);
            tokio::spawn(async move {
                let Ok(stream) = acceptor.accept(stream).await else {
                    return;
                };
                let Ok(mut connection) = h2::server::handshake(stream).await else {
                    return;
                };
                let mut held = Vec::new();
                while let Some(Ok((request, mut response))) = connection.accept().await {
                    match handler.h2_fault() {
                        H2Fault::GoAway => connection.abrupt_shutdown(Reason::NO_ERROR),
                        H2Fault::ResetStream => response.send_reset(Reason::INTERNAL_ERROR),
                        H2Fault::Silent => held.push(response),
                        h2_fault => drop(tokio::spawn(send(Arc::clone(&handler), request, response, h2_fault))),
                    }
                }
            });
        }
    });
    Ok(address)
}

async fn send<H: Handler>(
    handler: Arc<H>,
    request: axum::http::Request<RecvStream>,
    mut to: SendResponse<Bytes>,
    h2_fault: H2Fault,
) {
    // Blob requests have no body.
    let (head, mut body) = handler
        .respond(request.map(|_| Body::empty()))
        .await
        .map(Body::into_data_stream)
        .into_parts();
    let Ok(mut stream) = to.send_response(Response::from_parts(head, ()), false) else {
        return;
    };
    while let Some(Ok(mut part)) = body.next().await {
        while !part.is_empty() {
            stream.reserve_capacity(part.len());
            let Some(Ok(capacity)) = std::future::poll_fn(|context| stream.poll_capacity(context)).await else {
                return;
            };
            if stream
                .send_data(part.split_to(capacity.min(part.len())), false)
                .is_err()
            {
                return;
            }
        }
        if h2_fault == H2Fault::ResetBody {
            // Let the data arrive before the reset.
            tokio::time::sleep(Duration::from_millis(50)).await;
            stream.send_reset(Reason::INTERNAL_ERROR);
            return;
        }
    }
    // Fails if the client has disconnected.
    drop(stream.send_data(Bytes::new(), true));
}
