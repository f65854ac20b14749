//! Tells the mirror whether the node knows better than the last known digest of a tag; see
//! [`nydus_control::socket::tag_check`].

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use axum::body::Bytes;
use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, Method, StatusCode};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use nydus_control::client::Client;
use nydus_control::socket::providers::{POLL_LIMIT, RETRY_PAUSE};
use nydus_control::socket::tag_check::{HEADERS, Question};
use nydus_host::text;
use nydus_registry::Credential;
use nydus_registry::hosts::{Host, Hosts, is_same_host};
use nydus_registry::http::PATIENCE;
use nydus_registry::registry::{self, Access, AuthIdentity, Call, ClientOptions, RegistryError};

use crate::containerd::{Containerd, Image};

/// What is known of the node's containerd.
#[derive(Debug, Clone, Default)]
pub struct View {
    pub hosts: Arc<Hosts>,
    pub socket: Option<PathBuf>,
    /// What CRI sends to every registry.
    pub headers: HeaderMap,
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
                // A node need not have a mirror.
                tracing::trace!(error = text::report(&*error), "the mirror asks about no registry");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

async fn next_question(mirror: &Client) -> Result<Option<(u64, Question)>> {
    let (_, body) = mirror.call(Method::POST, "/witness/question", Bytes::new()).await?;
    Ok(serde_json::from_slice(&body)?)
}

async fn answer(mirror: Client, id: u64, question: Question, view: View) {
    let is_newer = match view.socket.as_ref().filter(|_| !question.digest.is_empty()) {
        Some(socket) => may_have_newer_digest(&Containerd::at(socket), &question).await,
        None => false,
    };
    let objects = is_newer || (question.wants_attempt && is_reached(&question, &view).await);
    let body = serde_json::json!([id, objects]).to_string();
    if let Err(error) = mirror.call(Method::POST, "/witness/answer", body.into()).await {
        tracing::warn!(registry = question.registry, %error, "cannot answer the mirror's question about a tag");
    }
}

/// Whether containerd has pulled the tag since, past the mirror. An old digest would then replace a newer one.
async fn may_have_newer_digest(containerd: &Containerd, question: &Question) -> bool {
    let name = format!("{}/{}:{}", question.registry, question.repository, question.tag);
    let is_newer = |image: &Image| {
        image.name == name && image.target.digest != question.digest && image.target.updated() > Some(question.recorded)
    };
    match containerd.images().await {
        Ok(images) => images.iter().any(is_newer),
        Err(error) => {
            tracing::warn!(image = name, %error, "cannot compare the mirror's digest with containerd's");
            true
        }
    }
}

/// Whether any of containerd's hosts gives an answer that is no sign of an outage. A challenge is such an answer.
async fn is_reached(question: &Question, view: &View) -> bool {
    let mut hosts = view.hosts.of(&question.registry);
    hosts.retain(|host| !host.url().is_some_and(|url| is_same_host(&url, &question.mirror)));

    // The mirror cannot choose other headers, because the request may carry the node's account or certificate.
    let repeated = question.headers.iter().filter(|(name, _)| HEADERS.contains(&&**name));
    let mut headers = view.headers.clone();
    headers.extend(repeated.filter_map(|(name, value)| Some((Some(name.parse().ok()?), value.parse().ok()?))));
    // A token is for one host, and the question does not say which.
    if hosts.len() > 1 {
        headers.remove(AUTHORIZATION);
    }

    // The limit also covers the probes for TLS, which containerd does not need.
    let attempt = |host| tokio::time::timeout(PATIENCE, head(question, host, &view.hosts, &headers));
    let attempts = FuturesUnordered::from_iter(hosts.iter().map(attempt));
    let is_answer = |outcome: Result<StatusCode, RegistryError>| match outcome {
        Ok(status) => !status.is_server_error() && status != StatusCode::TOO_MANY_REQUESTS,
        Err(error) => !error.is_transient(),
    };
    attempts
        .any(|outcome| std::future::ready(outcome.is_ok_and(is_answer)))
        .await
}

/// Asks for the tag on a new connection, with containerd's account for the host if it has one.
async fn head(
    question: &Question,
    host: &Host,
    table: &Hosts,
    headers: &HeaderMap,
) -> Result<StatusCode, RegistryError> {
    let account = table.accounts.get(&host.authority(&question.registry));
    // The snapshotter reports an invalid account when it reads with it.
    let account = account.and_then(|account| Credential::from_auth(account).ok());
    let mut headers = headers.clone();
    let token = headers.remove(AUTHORIZATION);
    let who = match account {
        Some(_) => AuthIdentity::Ours,
        None => AuthIdentity::Caller(token),
    };
    let options = ClientOptions {
        credential: account.unwrap_or(Credential::Anonymous),
        ..ClientOptions::default()
    };
    let client = registry::Client::for_host(&question.registry, host, options)?;
    let path = format!("v2/{}/manifests/{}", question.repository, question.tag);
    let url = client.url(&path).await?;
    let call = Call {
        headers,
        who,
        patience: Some(PATIENCE),
        ..Call::new(Method::HEAD, url, &question.repository, Access::Pull)
    };
    Ok(client.call(&call).await?.status())
}
