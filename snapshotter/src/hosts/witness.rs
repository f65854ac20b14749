//! Tries registries for the mirror, so that a route which only the mirror lacks is not taken for an outage; see
//! [`nydus_control::socket::witness`].

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use axum::body::Bytes;
use axum::http::{Method, StatusCode};
use futures::future::join_all;
use nydus_control::client::Client;
use nydus_control::socket::providers::{POLL_LIMIT, RETRY_PAUSE};
use nydus_control::socket::witness::Question;
use nydus_host::text;
use nydus_registry::hosts::{Host, Hosts, is_same_host};
use nydus_registry::registry::{self, Access, AuthIdentity, Call, ClientOptions, RegistryError};

/// Answers the questions of the mirror in `data_dir`, with the current table of `hosts`. Never returns.
pub async fn serve(data_dir: PathBuf, hosts: impl Fn() -> Arc<Hosts>) {
    let mirror = Client::mirror(&data_dir).with_timeout(2 * POLL_LIMIT);
    loop {
        match next_question(&mirror).await {
            Ok(Some((id, question))) => {
                tokio::spawn(answer(mirror.clone(), id, question, hosts()));
            }
            Ok(None) => {}
            Err(error) => {
                // A node need not have a mirror, and one of an earlier release has no such route.
                tracing::trace!(error = text::report(&*error), "the mirror asks about no registry");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

async fn next_question(mirror: &Client) -> Result<Option<(u64, Question)>> {
    Ok(serde_json::from_slice(&mirror.call(Method::POST, "/witness/question", Bytes::new()).await?.1)?)
}

async fn answer(mirror: Client, id: u64, question: Question, table: Arc<Hosts>) {
    let mut hosts = table.of(&question.registry);
    hosts.retain(|host| !host.url().is_some_and(|url| is_same_host(&url, &question.mirror)));
    let outcomes = join_all(hosts.iter().map(|host| head(&question, host))).await;
    let is_reached = outcomes.iter().any(|outcome| match outcome {
        Ok(status) => !status.is_server_error() && *status != StatusCode::TOO_MANY_REQUESTS,
        Err(error) => !error.is_transient(),
    });
    let body = serde_json::json!([id, is_reached]).to_string();
    if let Err(error) = mirror.call(Method::POST, "/witness/answer", body.into()).await {
        tracing::warn!(registry = question.registry, %error, "cannot tell the mirror whether a registry answers");
    }
}

/// Sends no credential: a challenge is answer enough.
async fn head(question: &Question, host: &Host) -> Result<StatusCode, RegistryError> {
    let client = registry::Client::for_host(&question.registry, host, ClientOptions::default())?;
    let mut call = Call::new(Method::HEAD, client.url(&question.path).await?, "", Access::Pull);
    call.who = AuthIdentity::Caller(None);
    Ok(client.call(&call).await?.status())
}
