//! Keeps the mirror from answering a tag with its last known digest where the node knows better; see
//! [`nydus_control::socket::tag_check`].

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use axum::body::Bytes;
use axum::http::{Method, StatusCode};
use futures::future::join_all;
use nydus_control::client::Client;
use nydus_control::socket::providers::{POLL_LIMIT, RETRY_PAUSE};
use nydus_control::socket::tag_check::Question;
use nydus_host::text;
use nydus_registry::hosts::{Host, Hosts, is_same_host};
use nydus_registry::registry::{self, Access, AuthIdentity, Call, ClientOptions, RegistryError};

use crate::containerd::{Containerd, Image};

/// What is known of the node's containerd.
#[derive(Debug, Clone, Default)]
pub struct View {
    pub hosts: Arc<Hosts>,
    pub socket: Option<PathBuf>,
}

/// Answers the questions of the mirror in `data_dir`. Never returns.
pub async fn serve(data_dir: PathBuf, view: impl Fn() -> View) {
    let mirror = Client::mirror(&data_dir).with_timeout(2 * POLL_LIMIT);
    loop {
        match next_question(&mirror).await {
            Ok(Some((id, question))) => {
                tokio::spawn(answer(mirror.clone(), id, question, view()));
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
    Ok(serde_json::from_slice(
        &mirror.call(Method::POST, "/witness/question", Bytes::new()).await?.1,
    )?)
}

async fn answer(mirror: Client, id: u64, question: Question, view: View) {
    let is_newer = match &view.socket {
        Some(socket) => has_newer_digest(&Containerd::at(socket), &question).await,
        None => false,
    };
    let objects = is_newer || (question.is_unreachable && is_reached(&question, &view.hosts).await);
    let body = serde_json::json!([id, objects]).to_string();
    if let Err(error) = mirror.call(Method::POST, "/witness/answer", body.into()).await {
        tracing::warn!(registry = question.registry, %error, "cannot answer the mirror's question about a tag");
    }
}

/// Whether containerd has pulled the tag since, past the mirror. An old digest would then replace a newer one.
async fn has_newer_digest(containerd: &Containerd, question: &Question) -> bool {
    let Question {
        registry,
        repository,
        tag,
        digest,
        recorded,
        ..
    } = question;
    let name = format!("{registry}/{repository}:{tag}");
    let is_newer = |image: &Image| {
        image.name == name && image.target.digest != *digest && image.target.updated() > Some(*recorded)
    };
    match containerd.images().await {
        Ok(images) => images.iter().any(is_newer),
        Err(error) => {
            tracing::warn!(image = name, %error, "cannot compare the mirror's digest with containerd's");
            false
        }
    }
}

async fn is_reached(question: &Question, table: &Hosts) -> bool {
    let mut hosts = table.of(&question.registry);
    hosts.retain(|host| !host.url().is_some_and(|url| is_same_host(&url, &question.mirror)));
    let outcomes = join_all(hosts.iter().map(|host| head(question, host))).await;
    outcomes.iter().any(|outcome| match outcome {
        Ok(status) => !status.is_server_error() && *status != StatusCode::TOO_MANY_REQUESTS,
        Err(error) => !error.is_transient(),
    })
}

/// Sends no credential: a challenge is answer enough.
async fn head(question: &Question, host: &Host) -> Result<StatusCode, RegistryError> {
    let client = registry::Client::for_host(&question.registry, host, ClientOptions::default())?;
    let url = client
        .url(&format!("{}/manifests/{}", question.repository, question.tag))
        .await?;
    let mut call = Call::new(Method::HEAD, url, &question.repository, Access::Pull);
    call.who = AuthIdentity::Caller(None);
    Ok(client.call(&call).await?.status())
}
