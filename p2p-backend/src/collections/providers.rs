//! Borrows a password from the node's credential providers, for a caller of the control socket that has none.
//!
//! The password stays in the memory of one request. [`nydus_control::socket::providers`] has the protocol.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::HeaderValue;
use nydus_backend_core::questions::Questions;
use nydus_control::socket::providers::{Answer, Question};
use nydus_host::sync::lock;
use tokio::time::{Instant, timeout};

use super::address::{Address, Addresses};
use super::{Caller, Error};

/// The program that runs providers ends one after a minute.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(70);
/// A borrowed password is replaced at most this often. Many reads fail at once when it expires.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(derive_more::Debug)]
#[debug("Providers(..)")]
pub(crate) struct Providers {
    addresses: Arc<Addresses>,
    /// About an image.
    questions: Questions<String, Answer>,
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

    pub(crate) fn answer(&self, answer: Answer) {
        self.questions.answer(answer.id, answer);
    }

    /// Returns a new `Authorization` for `REGISTRY/REPOSITORY`, if a provider issues one. Fails if that is not known.
    pub(crate) async fn issue(&self, image: &str) -> Result<Option<HeaderValue>, &'static str> {
        let reply = self.questions.ask(image.to_owned()).await;
        let reply = reply.ok_or("no snapshotter runs this node's credential providers")?;
        let Ok(Ok(answer)) = timeout(ANSWER_TIMEOUT, reply).await else {
            let why = "the node's credential providers have not answered; see the snapshotter's log";
            tracing::warn!(image, "{why}");
            return Err(why);
        };
        if answer.has_failed {
            return Err("a credential provider of the node has failed; see the snapshotter's log");
        }
        let mut value = answer.authorization.and_then(|text| HeaderValue::try_from(text).ok());
        if let Some(value) = &mut value {
            value.set_sensitive(true);
        }
        Ok(value)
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
            if let Ok(Some(authorization)) = self.issue(&image).await {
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
        if let Ok(Some(authorization)) = self.providers.issue(image).await {
            *lock(&self.authorization) = Some(authorization);
        }
        *at = Instant::now();
    }
}
