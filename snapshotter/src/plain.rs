//! Registries without TLS, found out before a container reads from one in vain.
//!
//! The template says how registries are spoken to, and the default is TLS. Where a registry has none, reads fail, and whoever starts a
//! container is told of an input/output error. So a registry is asked once, without any credential, when the first layer of an image
//! is pulled from there, and the container is refused with the reason.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use nydus_registry::http::{Pools, Timeouts, Tls};
use nydus_registry::registry::{Client, ClientOptions, Reference, Scheme};
use nydusd::config::Template;

use crate::labels::{self, Labels};

/// How long a container waits for the answer. One that comes later is for the next.
const PATIENCE: Duration = Duration::from_millis(500);

/// Whether a registry speaks plain text only.
type Answer = Shared<BoxFuture<'static, bool>>;

/// What is known of registries.
pub struct Plain {
    /// Whether it matters: nothing is asked where the template allows plain text, or reads by way of others.
    matters: bool,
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
    /// Knows nothing yet.
    pub fn new(template: &Template, skip_verify: bool) -> Self {
        let text = |key: &str| template.backend(key).and_then(|value| value.as_str()).unwrap_or_default();
        let skip_verify = skip_verify || template.backend("skip_verify").is_some_and(|value| *value == true);
        let mirrored =
            template.backend("mirrors").and_then(|mirrors| mirrors.as_array()).is_some_and(|all| !all.is_empty());
        let proxy = template.backend("proxy").and_then(|proxy| proxy.get("url")?.as_str()).unwrap_or_default();
        let others = mirrored || !proxy.is_empty();
        let matters = template.backend_kind() == "registry" && text("scheme") != "http" && !skip_verify && !others;
        Self { matters, asked: Mutex::default(), pools: Pools::default(), patience: PATIENCE }
    }

    /// Begins to find out about the registry of an image.
    pub fn ask(&self, image: &str) -> Option<(String, Answer)> {
        let reference: Reference = image.parse().ok().filter(|_| self.matters)?;
        let host = reference.host().to_owned();
        let mut asked = self.asked.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(answer) = asked.get(&host) {
            return Some((host, answer.clone()));
        }
        let task = tokio::spawn(is_plain(host.clone(), self.pools.clone()));
        let answer = task.map(|ended| ended.unwrap_or(false)).boxed().shared();
        asked.insert(host.clone(), answer.clone());
        Some((host, answer))
    }

    /// Returns why no container can read the image with these labels, if that is so.
    pub async fn refuses(&self, labels: &Labels) -> Option<String> {
        let image = labels.get(labels::IMAGE_REF).or_else(|| labels.get(labels::STARGZ_REF))?;
        let (host, answer) = self.ask(image)?;
        if !tokio::time::timeout(self.patience, answer).await.unwrap_or(false) {
            return None;
        }
        // It may have changed when somebody tries again.
        self.asked.lock().unwrap_or_else(PoisonError::into_inner).remove(&host);
        Some(format!(
            "the registry {host} has no TLS, and the template for nydusd does not allow that: set device.backend.config.scheme to \"http\" in it, and restart this service"
        ))
    }
}

async fn is_plain(host: String, pools: Pools) -> bool {
    let options = ClientOptions {
        scheme: Scheme::Auto,
        // Whose certificate it is does not matter here, and nothing is said that is not for everybody.
        tls: Tls { skip_verify: true, ..Tls::default() },
        timeouts: Timeouts::MIRROR,
        pools,
        ..ClientOptions::default()
    };
    match Client::new(&host, options) {
        Ok(client) => client.is_plain().await.unwrap_or(false),
        Err(error) => {
            tracing::debug!(host, %error, "a registry cannot be asked whether it has TLS");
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
        for config in [
            r#"{"scheme":"http"}"#,
            r#"{"skip_verify":true}"#,
            r#"{"mirrors":[{"host":"http://m:1"}]}"#,
            r#"{"proxy":{"url":"http://p:1"}}"#,
        ] {
            assert!(!plain(config).matters, "{config}");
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
