//! Borrows a password from the node's credential providers, for a caller of the control socket that has none.
//!
//! The password stays in the memory of one request. [`nydus_control::socket::providers`] has the protocol.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::HeaderValue;
use nydus_control::socket::providers::{Answer, Question};
use nydus_host::sync::lock;
use tokio::time::{Instant, timeout};

use super::address::{Address, Addresses};
use super::{Caller, Error};
use crate::questions::Questions;

/// The program that runs providers ends one after a minute.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(70);
/// A borrowed password is replaced at most this often. Many reads fail at once when it expires.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Providers {
    addresses: Arc<Addresses>,
    /// For an image, its `Authorization`.
    questions: Questions<String, Option<String>>,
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
        Arc::new(Self {
            addresses: addresses.clone(),
            questions: Questions::default(),
        })
    }

    /// Waits for a question, for the program that runs the providers.
    pub(crate) async fn next_question(&self) -> Option<Question> {
        self.questions.next().await.map(|(id, image)| Question { id, image })
    }

    pub(crate) fn answer(&self, Answer { id, authorization }: Answer) {
        self.questions.answer(id, authorization);
    }

    /// Returns a new `Authorization` for `REGISTRY/REPOSITORY`, if a provider issues one.
    async fn ask(&self, image: &str) -> Option<HeaderValue> {
        let reply = self.questions.ask(image.to_owned()).await?;
        let Ok(Ok(authorization)) = timeout(ANSWER_TIMEOUT, reply).await else {
            tracing::warn!(
                image,
                "the node's credential providers have not answered; see the snapshotter's log"
            );
            return None;
        };
        let mut value = HeaderValue::try_from(authorization?).ok()?;
        value.set_sensitive(true);
        Some(value)
    }

    /// Runs `attempt` for a caller. If a registry refuses one that has no credential, runs it again with a password
    /// from the node's credential providers. The returned `Loan` renews that password.
    pub(crate) async fn with_loan<T, F: Future<Output = Result<T, Error>>>(
        self: &Arc<Self>,
        url: &str,
        mut caller: Caller,
        attempt: impl Fn(Caller) -> F,
    ) -> Result<(T, Loan), Error> {
        let mut outcome = attempt(caller.clone()).await;
        let mut issued = None;
        // Some registries hide a private repository behind 404.
        let is_refused = matches!(
            outcome,
            Err(Error::Unauthorized(_) | Error::Forbidden(_) | Error::Missing(_))
        );
        if is_refused
            && caller.credential.authorization.is_none()
            && let Ok((address, _)) = self.addresses.parse(url, &mut caller.clone())
            && let Address::Artifact {
                registry, repository, ..
            } = address
        {
            let image = format!("{registry}/{repository}");
            if let Some(authorization) = self.ask(&image).await {
                caller.credential.authorization = Some(authorization);
                issued = Some((image, Instant::now()));
                outcome = attempt(caller.clone()).await;
            } else if let Err(Error::Unauthorized(text) | Error::Forbidden(text)) = &mut outcome
                && self.questions.is_polled()
            {
                // The hint is given only where a program runs the providers, which its polling shows.
                *text += "; no credential provider of the node has issued a password, and the snapshotter's log says \
                    why if one has failed";
            }
        }

        let value = outcome?;
        let loan = Loan {
            providers: self.clone(),
            authorization: Mutex::default(),
            issued: issued.into(),
        };
        Ok((value, loan))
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
        let Some((image, at)) = issued.as_mut().filter(|(_, at)| at.elapsed() >= RENEWAL_INTERVAL) else {
            return;
        };
        if let Some(authorization) = self.providers.ask(image).await {
            *lock(&self.authorization) = Some(authorization);
        }
        *at = Instant::now();
    }
}
