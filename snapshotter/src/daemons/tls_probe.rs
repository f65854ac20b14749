//! Detects registries without TLS before a container reads from them.
//!
//! With an HTTPS template, reads from such a registry fail, and the user sees only an I/O error. So each registry is probed once,
//! anonymously, at the first pull, and the container is refused with the reason. A mirror may reach the registry by plain HTTP, so
//! the container is refused only if every mirror of the template rejects that registry.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use nydus_registry::config::Mirror;
use nydus_registry::http::{Pools, Timeouts, Tls};
use nydus_registry::registry::{Client, ClientOptions, Reference, RegistryError, Scheme, headers};
use nydusd::config::Template;

use crate::daemons::template::MIRROR_HEADER;
use crate::labels::{self, Labels};

/// How long a container waits for the probe. A later result applies to the next container.
const PATIENCE: Duration = Duration::from_millis(500);

/// Whether a registry lacks TLS and no mirror serves it.
type Answer = Shared<BoxFuture<'static, bool>>;

/// Probes registries for TLS, and caches the results.
pub struct Plain {
    /// False if the template allows plain HTTP or uses a proxy.
    matters: bool,
    mirrors: Vec<Mirror>,
    asked: Mutex<HashMap<String, Answer>>,
    pools: Pools,
    patience: Duration,
}

impl fmt::Debug for Plain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Plain").field("matters", &self.matters).finish_non_exhaustive()
    }
}

impl Plain {
    /// Creates a probe for the registries that `template` reaches.
    pub fn new(template: &Template, skip_verify: bool) -> Self {
        let text = |key: &str| template.backend(key).and_then(|value| value.as_str()).unwrap_or_default();
        let skip_verify = skip_verify || template.backend("skip_verify").is_some_and(|value| *value == true);
        // nydusd reports an invalid list at the mount.
        let mirrors =
            template.backend("mirrors").and_then(|list| serde_json::from_value(list.clone()).ok()).unwrap_or_default();
        let proxy = template.backend("proxy").and_then(|proxy| proxy.get("url")?.as_str()).unwrap_or_default();
        let matters =
            template.backend_kind() == "registry" && text("scheme") != "http" && !skip_verify && proxy.is_empty();
        Self { matters, mirrors, asked: Mutex::default(), pools: Pools::default(), patience: PATIENCE }
    }

    /// Starts to probe the registry of an image, and returns its host and the pending result.
    pub fn ask(&self, image: &str) -> Option<(String, Answer)> {
        let reference: Reference = image.parse().ok().filter(|_| self.matters)?;
        let host = reference.host().to_owned();
        let mut asked = self.asked.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(answer) = asked.get(&host) {
            return Some((host, answer.clone()));
        }
        let task = tokio::spawn(is_unreadable(host.clone(), self.mirrors.clone(), self.pools.clone()));
        let answer = task.map(|ended| ended.unwrap_or(false)).boxed().shared();
        asked.insert(host.clone(), answer.clone());
        Some((host, answer))
    }

    /// Returns the reason if the image with these labels is unreadable for lack of TLS.
    pub async fn refuses(&self, labels: &Labels) -> Option<String> {
        let image = labels.get(labels::IMAGE_REF).or_else(|| labels.get(labels::STARGZ_REF))?;
        let (host, answer) = self.ask(image)?;
        if !tokio::time::timeout(self.patience, answer).await.unwrap_or(false) {
            return None;
        }
        // The user may fix the registry or the mirror before the next attempt.
        self.asked.lock().unwrap_or_else(PoisonError::into_inner).remove(&host);
        Some(format!(
            "registry {host} has no TLS: set device.backend.config.scheme to \"http\" in the nydusd template and \
             restart the snapshotter, or add the registry to the mirror with an http:// url"
        ))
    }
}

async fn is_unreadable(host: String, mirrors: Vec<Mirror>, pools: Pools) -> bool {
    if !is_plain(host.clone(), pools.clone()).await {
        return false;
    }
    for mirror in mirrors {
        let rejected = rejects(mirror, &host, pools.clone()).await.unwrap_or_else(|error| {
            tracing::warn!(host, %error, "registry has no TLS and its mirror is unreachable; uncached reads will fail");
            false
        });
        if !rejected {
            return false;
        }
    }
    true
}

/// Whether the mirror responds that it does not serve this registry.
async fn rejects(mut mirror: Mirror, registry: &str, pools: Pools) -> anyhow::Result<bool> {
    let url = mirror.url().map_err(anyhow::Error::msg)?;
    mirror.headers.retain(|name, _| !name.eq_ignore_ascii_case(MIRROR_HEADER));
    mirror.headers.insert(MIRROR_HEADER.to_owned(), format!("https://{registry}"));
    let options = ClientOptions {
        scheme: if url.scheme() == "https" { Scheme::Https } else { Scheme::Http },
        headers: headers(&mirror.headers).map_err(|name| anyhow::anyhow!("invalid header {name}"))?,
        timeouts: Timeouts::MIRROR,
        pools,
        ..ClientOptions::default()
    };
    match Client::new(url.authority(), options)?.ping().await {
        Err(RegistryError::Refused(refusal)) => {
            Ok(refusal.by_mirror && String::from_utf8_lossy(&refusal.body).contains("\"UNSUPPORTED\""))
        }
        Err(RegistryError::Http(error)) => Err(error.into()),
        // Any other outcome, such as a denied anonymous token, shows that the mirror reached the registry.
        _ => Ok(false),
    }
}

async fn is_plain(host: String, pools: Pools) -> bool {
    let options = ClientOptions {
        scheme: Scheme::Auto,
        // The probe sends no secret, so any certificate will do.
        tls: Tls { skip_verify: true, ..Tls::default() },
        timeouts: Timeouts::MIRROR,
        pools,
        ..ClientOptions::default()
    };
    match Client::new(&host, options) {
        Ok(client) => client.is_plain().await.unwrap_or(false),
        Err(error) => {
            tracing::debug!(host, %error, "cannot probe the registry for TLS");
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plain(config: &str) -> Plain {
        let text = format!(
            r#"{{"device":{{"backend":{{"type":"registry","config":{config}}},"cache":{{"type":"blobcache"}}}},"mode":"direct"}}"#
        );
        Plain::new(&Template::parse(&text).expect("a template"), false)
    }

    #[test]
    fn it_matters_only_where_nydusd_asks_registries_by_tls_itself() {
        assert!(plain("{}").matters && plain(r#"{"scheme":"https","mirrors":[]}"#).matters);
        for config in [r#"{"scheme":"http"}"#, r#"{"skip_verify":true}"#, r#"{"proxy":{"url":"http://p:1"}}"#] {
            assert!(!plain(config).matters, "{config}");
        }
    }

    #[tokio::test]
    async fn behind_a_mirror_a_registry_without_tls_is_refused_only_if_the_mirror_rejects_it() {
        use axum::http::StatusCode;
        let serve = async |status: StatusCode, body: &'static str| {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bound");
            let host = listener.local_addr().expect("it listens").to_string();
            let respond = move || async move { (status, [("x-dragonfly-error-type", "proxy")], body) };
            tokio::spawn(axum::serve(listener, axum::Router::new().fallback(respond)).into_future());
            host
        };
        let image = format!("{}/a/b:1", serve(StatusCode::OK, "").await);
        let labels: Labels = [(labels::IMAGE_REF.to_owned(), image)].into();
        for (status, body, refused) in [
            (StatusCode::BAD_GATEWAY, r#"{"errors":[{"code":"UNSUPPORTED"}]}"#, true),
            (StatusCode::BAD_GATEWAY, "", false),
            (StatusCode::OK, "", false),
        ] {
            let shipped = include_str!("../../../config/nydusd-config.json");
            let template = Template::parse(&shipped.replace("127.0.0.1:4001", &serve(status, body).await));
            let probe = Plain { patience: Duration::from_secs(60), ..Plain::new(&template.expect("valid"), false) };
            assert_eq!(probe.refuses(&labels).await.is_some(), refused, "{status} {body}");
        }
    }

    #[tokio::test]
    async fn a_registry_without_tls_is_refused_with_the_fix_and_asked_again_later() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let host = listener.local_addr().expect("it listens").to_string();
        let serving = tokio::spawn(async move {
            let mut questions = 0;
            while questions < 2 {
                let (mut stream, _) = listener.accept().await.expect("a caller");
                let mut head = [0; 1024];
                let read = stream.read(&mut head).await.expect("a request");
                assert!(!String::from_utf8_lossy(&head[..read]).to_ascii_lowercase().contains("authorization"));
                stream
                    .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
                    .await
                    .expect("sent");
                questions += 1;
            }
        });
        let labels: Labels = [(labels::IMAGE_REF.to_owned(), format!("{host}/a/b:1"))].into();
        let registries = Plain { patience: Duration::from_secs(60), ..plain("{}") };
        for _ in 0..2 {
            let reason = registries.refuses(&labels).await.expect("refused");
            assert!(reason.contains(&host) && reason.contains("scheme"), "{reason}");
        }
        serving.await.expect("asked twice");
        assert_eq!(plain(r#"{"scheme":"http"}"#).refuses(&labels).await, None);
        assert_eq!(registries.refuses(&Labels::new()).await, None);
    }
}
