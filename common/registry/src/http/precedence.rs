//! Lets other requests go before those of bulk transfers, at a server that limits how many are open.
//!
//! A bulk transfer takes every place as soon as it is free. So after a refusal no bulk request begins, and the refused
//! one is repeated when one has ended.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nydus_host::sync::lock;
use reqwest::{Request, Response};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::bulk::{Bulk, is_overload};
use super::{HttpError, authority};

/// Less than a caller of the mirror waits for headers.
const MAX_WAIT: Duration = Duration::from_secs(3);
const MAX_REPEATS: u32 = 8;

/// The hosts with open requests.
#[derive(Debug, Default)]
pub(super) struct Precedence(Mutex<HashMap<String, Arc<Host>>>);

#[derive(Debug, Default)]
struct Host {
    /// Each refused request has a receiver.
    refused: watch::Sender<()>,
    /// The open bulk requests. Only the end of one that was served is announced.
    open: watch::Sender<usize>,
}

/// Counts a bulk request until its response is dropped.
#[derive(Debug)]
struct Open {
    host: Arc<Host>,
    is_served: bool,
}

impl Precedence {
    /// Sends a request to a server that may limit concurrent requests. If it is refused while bulk requests are open
    /// there, it is repeated when one of them ends.
    pub(super) async fn send<F: Future<Output = Result<Response, HttpError>>>(
        &self,
        mut request: Request,
        send: impl Fn(Request) -> F,
    ) -> Result<Response, HttpError> {
        let host = self.host(authority(request.url()));
        let bulk = Bulk::current();
        if bulk.is_some() {
            // A bulk request lets the refused ones go first, each of which holds a receiver of `refused`. The timeout
            // keeps a series of refusals from blocking it forever.
            let _ = tokio::time::timeout(MAX_WAIT, host.refused.closed()).await;
        }

        // A bulk transfer that adapts its concurrency has to see the refusal, so its requests are not repeated here.
        let may_repeat = request.method().is_safe() && bulk.as_ref().is_none_or(Bulk::is_fixed);
        let mut waiting = None;
        let mut repeats = 0;
        loop {
            let again = (may_repeat && repeats < MAX_REPEATS)
                .then(|| request.try_clone())
                .flatten();
            let open = bulk.is_some().then(|| Open::new(&host));
            let mut others = host.open.subscribe();
            let mut response = send(request).await?;
            // A bulk request counts as open until its response is dropped.
            if let Some(mut open) = open.filter(|_| response.status().is_success()) {
                // Only the end of a served request wakes the refused ones.
                open.is_served = true;
                response.extensions_mut().insert(Arc::new(open));
            }

            let Some(again) = again.filter(|_| is_overload(response.status())) else {
                return Ok(response);
            };

            // No bulk request is open or has just ended, so none can have caused the refusal.
            if *others.borrow() == 0 && !others.borrow().has_changed() {
                return Ok(response);
            }
            let (_, deadline) = waiting.get_or_insert_with(|| (host.refused.subscribe(), Instant::now() + MAX_WAIT));
            if timeout_at(*deadline, others.changed()).await.is_err() {
                return Ok(response);
            }
            request = again;
            repeats += 1;
        }
    }

    fn host(&self, name: String) -> Arc<Host> {
        let mut hosts = lock(&self.0);
        hosts.retain(|_, host| Arc::strong_count(host) > 1);
        hosts.entry(name).or_default().clone()
    }
}

impl Open {
    fn new(host: &Arc<Host>) -> Self {
        host.open.send_if_modified(|open| {
            *open += 1;
            false
        });
        Self {
            host: host.clone(),
            is_served: false,
        }
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.host.open.send_if_modified(|open| {
            *open -= 1;
            self.is_served
        });
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use futures::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn refused_request_gets_the_next_free_place() {
        let precedence = Precedence::default();
        let status = Cell::new(429);
        let answer = |_| {
            std::future::ready(Ok(http::Response::builder()
                .status(status.get())
                .body("")
                .unwrap()
                .into()))
        };
        let get = || {
            precedence.send(
                Request::new(http::Method::GET, "http://origin.test/".parse().unwrap()),
                answer,
            )
        };
        assert_eq!(
            get().now_or_never().unwrap().unwrap().status(),
            429,
            "no bulk request is the cause"
        );

        let bulk = Bulk::default();
        status.set(206);
        let running = bulk.of(get()).await.unwrap();
        status.set(429);
        let mut refused = pin!(get());
        let mut next = pin!(bulk.of(get()));
        assert!((&mut refused).now_or_never().is_none() && (&mut next).now_or_never().is_none());
        status.set(200);
        drop(running);
        assert!((&mut next).now_or_never().is_none());
        assert_eq!(refused.await.unwrap().status(), 200);
        assert_eq!(next.await.unwrap().status(), 200);
    }
}
