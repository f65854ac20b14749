//! Borrows a password from the node's credential providers, for a caller of the control socket that has none.
//!
//! The password stays in the memory of one request. [`nydus_control::socket::providers`] has the protocol.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::HeaderValue;
use nydus_control::socket::providers::{Answer, POLL_LIMIT, Question, RETRY_PAUSE};
use nydus_host::sync::lock;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use super::address::{Address, Addresses};
use super::{Caller, Error};

/// A program that runs providers takes a question within this time, also if it has just lost its connection.
const TAKE_TIMEOUT: Duration = RETRY_PAUSE.saturating_mul(2);
/// It ends a provider after a minute.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(70);
/// A borrowed password is replaced at most this often. Many reads fail at once when it expires.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

type Reply = oneshot::Receiver<Option<String>>;
/// An image, and where to send the receiver of its answer.
type Waiting = (String, oneshot::Sender<Reply>);

#[derive(Debug)]
pub(crate) struct Providers {
    addresses: Arc<Addresses>,
    started: Instant,
    /// Whether any program has offered to run providers.
    are_offered: AtomicBool,
    outbox: mpsc::UnboundedSender<Waiting>,
    waiting: tokio::sync::Mutex<mpsc::UnboundedReceiver<Waiting>>,
    /// The questions that were taken, by their IDs.
    taken: Mutex<HashMap<u64, oneshot::Sender<Option<String>>>>,
    next_id: AtomicU64,
}

/// The password that one request has borrowed, if any.
#[derive(Debug)]
pub(crate) struct Loan {
    providers: Arc<Providers>,
    /// The successor of the password with which the request has begun.
    authorization: Mutex<Option<HeaderValue>>,
    /// The image that it is for, and when it was issued. Locked during a renewal.
    issued: tokio::sync::Mutex<Option<(String, Instant)>>,
}

impl Providers {
    pub(super) fn new(addresses: &Arc<Addresses>) -> Arc<Self> {
        let (outbox, waiting) = mpsc::unbounded_channel();
        Arc::new(Self {
            addresses: addresses.clone(),
            started: Instant::now(),
            are_offered: false.into(),
            outbox,
            waiting: waiting.into(),
            taken: Mutex::default(),
            next_id: AtomicU64::default(),
        })
    }

    /// Waits for a question, for the program that runs the providers.
    pub(crate) async fn next_question(&self) -> Option<Question> {
        self.are_offered.store(true, Ordering::Relaxed);
        let take = async {
            loop {
                let (image, asker) = self.waiting.lock().await.recv().await?;
                let (sender, reply) = oneshot::channel();
                if asker.send(reply).is_ok() {
                    let id = self.next_id.fetch_add(1, Ordering::Relaxed);
                    let mut taken = lock(&self.taken);
                    taken.retain(|_, sender| !sender.is_closed());
                    taken.insert(id, sender);
                    return Some(Question { id, image });
                }
            }
        };
        timeout(POLL_LIMIT, take).await.ok()?
    }

    pub(crate) fn answer(&self, Answer { id, authorization }: Answer) {
        // Its request may have ended.
        drop(lock(&self.taken).remove(&id).map(|sender| sender.send(authorization)));
    }

    /// Returns a new `Authorization` for `REGISTRY/REPOSITORY`, if a provider issues one.
    async fn ask(&self, image: &str) -> Option<HeaderValue> {
        let since = if self.are_offered.load(Ordering::Relaxed) { Instant::now() } else { self.started };
        let deadline = Some(since + TAKE_TIMEOUT).filter(|deadline| *deadline > Instant::now())?;
        let (asker, taken) = oneshot::channel();
        self.outbox.send((image.to_owned(), asker)).ok()?;
        let reply = timeout_at(deadline, taken).await.ok()?.ok()?;
        let Ok(Ok(authorization)) = timeout(ANSWER_TIMEOUT, reply).await else {
            tracing::warn!(image, "the node's credential providers have not answered; see the snapshotter's log");
            return None;
        };
        let mut value = HeaderValue::try_from(authorization?).ok()?;
        value.set_sensitive(true);
        Some(value)
    }

    /// Runs `attempt` for a caller. If a registry refuses one that has no credential, runs it again with that of a provider.
    pub(crate) async fn with_loan<T, F: Future<Output = Result<T, Error>>>(
        self: &Arc<Self>,
        url: &str,
        mut caller: Caller,
        attempt: impl Fn(Caller) -> F,
    ) -> Result<(T, Loan), Error> {
        let mut outcome = attempt(caller.clone()).await;
        let mut issued = None;
        // Some registries hide a private repository behind 404.
        let is_refused = matches!(outcome, Err(Error::Unauthorized(_) | Error::Forbidden(_) | Error::Missing(_)));
        if is_refused
            && caller.credential.authorization.is_none()
            && let Ok((Address::Artifact { registry, repository, .. }, _)) =
                self.addresses.parse(url, &mut caller.clone())
        {
            let image = format!("{registry}/{repository}");
            if let Some(authorization) = self.ask(&image).await {
                caller.credential.authorization = Some(authorization);
                issued = Some((image, Instant::now()));
                outcome = attempt(caller.clone()).await;
            } else if let Err(Error::Unauthorized(text) | Error::Forbidden(text)) = &mut outcome
                && self.are_offered.load(Ordering::Relaxed)
            {
                *text += "; no credential provider of the node has issued a password, and the snapshotter's log says why if one has failed";
            }
        }
        Ok((outcome?, Loan { providers: self.clone(), authorization: Mutex::default(), issued: issued.into() }))
    }
}

impl Loan {
    /// Returns the caller with the current password.
    pub(crate) fn apply(&self, caller: &Caller) -> Caller {
        let mut caller = caller.clone();
        caller.credential.authorization = lock(&self.authorization).clone().or(caller.credential.authorization);
        caller
    }

    /// Replaces the password after a failure, because it may have expired.
    pub(crate) async fn renew(&self) {
        let mut issued = self.issued.lock().await;
        let Some((image, at)) = issued.as_mut().filter(|(_, at)| at.elapsed() >= RENEWAL_INTERVAL) else { return };
        if let Some(authorization) = self.providers.ask(image).await {
            *lock(&self.authorization) = Some(authorization);
        }
        *at = Instant::now();
    }
}
