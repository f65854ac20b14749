//! Runs kubelet's credential providers for the node's mirror, so that a preheat and the indexer need no stored password; see
//! [`nydus_control::socket::providers`].
//!
//! The mirror gets only what the node's own identity may read, and never a pod's pull secret.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use axum::body::Bytes;
use axum::http::Method;
use nydus_control::client::Client;
use nydus_control::socket::providers::{Answer, POLL_LIMIT, Question, RETRY_PAUSE};
use nydus_host::text;
use nydus_registry::Credential;
use tokio::sync::Semaphore;

use super::credentials::ResolvedCredential;

/// Questions for which providers run at once.
const MAX_RUNNING: usize = 8;

/// Answers the questions of the mirror in `data_dir` with what `issue` returns for an image. Never returns.
pub async fn serve<F>(data_dir: PathBuf, issue: impl Fn(String) -> F)
where
    F: Future<Output = Result<Option<ResolvedCredential>>> + Send + 'static,
{
    let mirror = Client::mirror(&data_dir).with_timeout(2 * POLL_LIMIT);
    let running = Arc::new(Semaphore::new(MAX_RUNNING));
    loop {
        let permit = running.clone().acquire_owned().await;
        match next_question(&mirror).await {
            Ok(Some(question)) => {
                let answering = answer(mirror.clone(), question.id, issue(question.image.clone()));
                tokio::spawn(async move {
                    if let Err(error) = answering.await {
                        let error = text::report(&*error);
                        tracing::warn!(
                            image = question.image,
                            error,
                            "cannot give the mirror a provider's credential"
                        );
                    }
                    drop(permit);
                });
            }
            Ok(None) => {}
            Err(error) => {
                // A node need not have a mirror.
                tracing::trace!(error = text::report(&*error), "the mirror asks for no credentials");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

async fn next_question(mirror: &Client) -> Result<Option<Question>> {
    let (_, body) = mirror.call(Method::POST, "/providers/question", Bytes::new()).await?;
    Ok(serde_json::from_slice(&body)?)
}

/// The mirror gets an answer also if `issuing` fails, so that its caller does not wait.
async fn answer(
    mirror: Client,
    id: u64,
    issuing: impl Future<Output = Result<Option<ResolvedCredential>>>,
) -> Result<()> {
    let issued = issuing.await;
    let authorization = match issued.as_ref().ok().cloned().flatten() {
        Some(ResolvedCredential::Basic { user, password }) => Credential::Basic { user, password }.basic_header(),
        Some(ResolvedCredential::Token(token)) => Some(format!("Bearer {token}")),
        None => None,
    };
    let answer = Answer {
        id,
        authorization,
        has_failed: issued.is_err(),
    };
    let body = serde_json::to_vec(&answer)?;
    mirror.call(Method::POST, "/providers/answer", body.into()).await?;
    issued.map(drop)
}
