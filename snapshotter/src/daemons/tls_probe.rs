//! Detects registries without TLS before a container reads from them.
//!
//! With an HTTPS template, reads from such a registry fail, and the user sees only an I/O error. So each registry is
//! probed once, anonymously, at the first pull, and the container is refused with the reason. A mirror may reach the
//! registry by plain HTTP, so the container is refused only if every mirror of the template rejects that registry.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use nydus_host::sync::lock;
use nydus_node::jobs;
use nydus_node::labels::{self, Labels};
use nydus_node::template::{MIRROR_HEADER, backend_text};
use nydus_registry::BackendKind;
use nydus_registry::config::MirrorEntry;
use nydus_registry::hosts::{self, Host};
use nydus_registry::http::{Pools, Timeouts, Tls};
use nydus_registry::registry::{Client, ClientOptions, Reference, RegistryError, Scheme, headers};
use nydusd_api::config::Template;

/// How long a container waits for the probe. A later result applies to the next container.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// containerd's limit for response headers. A registry that misses it counts as plain if its port 80 answers, even with
/// a redirect to HTTPS.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether a registry lacks TLS and no mirror serves it.
type ProbeResult = Shared<BoxFuture<'static, bool>>;

/// Probes registries for TLS, and caches the results.
#[derive(derive_more::Debug)]
#[debug("TlsProbe(enabled: {enabled:?})")]
pub(crate) struct TlsProbe {
    /// False if the template allows plain HTTP or uses a proxy.
    enabled: bool,
    mirrors: Vec<MirrorEntry>,
    results: Mutex<HashMap<String, ProbeResult>>,
    pools: Pools,
    timeout: Duration,
}

impl TlsProbe {
    /// Creates a probe that detects registries without TLS. It is disabled if `template` allows plain HTTP or uses a
    /// proxy.
    pub(crate) fn new(template: &Template, skip_verify: bool) -> Self {
        let skip_verify = skip_verify || template.backend("skip_verify").is_some_and(|value| *value == true);
        // nydusd reports an invalid list at the mount.
        let mirrors = template
            .backend("mirrors")
            .and_then(|list| serde_json::from_value(list.clone()).ok())
            .unwrap_or_default();
        let proxy = template
            .backend("proxy")
            .and_then(|proxy| proxy.get("url")?.as_str())
            .unwrap_or_default();
        let enabled = template.backend_type() == Some(BackendKind::Registry)
            && backend_text(template, "scheme") != Some("http")
            && !skip_verify
            && proxy.is_empty();
        Self {
            enabled,
            mirrors,
            results: Mutex::default(),
            pools: Pools::default(),
            timeout: PROBE_TIMEOUT,
        }
    }

    /// Starts to probe the registry of an image, and returns its host and the pending result.
    pub(crate) fn ask(&self, image: &str) -> Option<(String, ProbeResult)> {
        let reference: Reference = image.parse().ok().filter(|_| self.enabled)?;
        let host = reference.host().to_owned();
        if hosts::of_node().is_some_and(|hosts| hosts.of(&host) != [Host::default()]) {
            return None;
        }
        let mut results = lock(&self.results);
        if let Some(result) = results.get(&host) {
            return Some((host, result.clone()));
        }
        let task = jobs::spawn(is_unreadable(host.clone(), self.mirrors.clone(), self.pools.clone()));
        let result = task.map(|ended| ended.unwrap_or(false)).boxed().shared();
        results.insert(host.clone(), result.clone());
        Some((host, result))
    }

    /// Returns the reason if the image with these labels is unreadable for lack of TLS.
    pub(crate) async fn refuses(&self, labels: &Labels) -> Option<String> {
        let image = labels
            .get(labels::IMAGE_REF)
            .or_else(|| labels.get(labels::STARGZ_REF))?;
        let (host, result) = self.ask(image)?;
        if !tokio::time::timeout(self.timeout, result).await.unwrap_or(false) {
            return None;
        }
        // The user may fix the registry or the mirror before the next attempt.
        lock(&self.results).remove(&host);
        Some(format!(
            "registry {host} has no TLS: give it an http:// host in its hosts.toml, \
             or set device.backend.config.scheme to \"http\" in the nydusd template and \
             restart the snapshotter, or add the registry to the mirror with an http:// url"
        ))
    }
}

async fn is_unreadable(host: String, mirrors: Vec<MirrorEntry>, pools: Pools) -> bool {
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
async fn rejects(mut mirror: MirrorEntry, registry: &str, pools: Pools) -> anyhow::Result<bool> {
    let url = mirror.url().map_err(anyhow::Error::msg)?;
    mirror
        .headers
        .retain(|name, _| !name.eq_ignore_ascii_case(MIRROR_HEADER));
    mirror
        .headers
        .insert(MIRROR_HEADER.to_owned(), format!("https://{registry}"));
    let options = ClientOptions {
        scheme: if url.scheme() == "https" {
            Scheme::Https
        } else {
            Scheme::Http
        },
        headers: headers(&mirror.headers).map_err(|name| anyhow::anyhow!("invalid header {name}"))?,
        timeouts: Timeouts::MIRROR,
        pools: pools.for_mirror(&url),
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
        tls: Tls {
            skip_verify: true,
            ..Tls::default()
        },
        timeouts: Timeouts {
            first_byte: RESPONSE_TIMEOUT,
            ..Timeouts::REGISTRY
        },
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

    fn probe_for(config: &str) -> TlsProbe {
        let text = format!(
            r#"{{"device":{{"backend":{{"type":"registry","config":{config}}},"cache":{{"type":"blobcache"}}}},"mode":"direct"}}"#
        );
        TlsProbe::new(&Template::parse(&text).expect("a template"), false)
    }

    #[test]
    fn probe_only_applies_to_direct_tls() {
        assert!(probe_for("{}").enabled && probe_for(r#"{"scheme":"https","mirrors":[]}"#).enabled);
        for config in [
            r#"{"scheme":"http"}"#,
            r#"{"skip_verify":true}"#,
            r#"{"proxy":{"url":"http://p:1"}}"#,
        ] {
            assert!(!probe_for(config).enabled, "{config}");
        }
    }

    #[tokio::test]
    async fn mirror_decides_on_plain_registry() {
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
            let probe = TlsProbe {
                timeout: Duration::from_secs(60),
                ..TlsProbe::new(&template.expect("valid"), false)
            };
            assert_eq!(probe.refuses(&labels).await.is_some(), refused, "{status} {body}");
        }
    }

    #[tokio::test]
    async fn plain_registry_is_rejected_and_reprobed() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let host = listener.local_addr().expect("it listens").to_string();
        let serving = tokio::spawn(async move {
            let mut requests = 0;
            while requests < 2 {
                let (mut stream, _) = listener.accept().await.expect("a caller");
                let mut head = [0; 1024];
                let read = stream.read(&mut head).await.expect("a request");
                assert!(
                    !String::from_utf8_lossy(&head[..read])
                        .to_ascii_lowercase()
                        .contains("authorization")
                );
                stream
                    .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
                    .await
                    .expect("sent");
                requests += 1;
            }
        });
        let labels: Labels = [(labels::IMAGE_REF.to_owned(), format!("{host}/a/b:1"))].into();
        let registries = TlsProbe {
            timeout: Duration::from_secs(60),
            ..probe_for("{}")
        };
        for _ in 0..2 {
            let reason = registries.refuses(&labels).await.expect("refused");
            assert!(reason.contains(&host) && reason.contains("scheme"), "{reason}");
        }
        serving.await.expect("asked twice");
        assert_eq!(probe_for(r#"{"scheme":"http"}"#).refuses(&labels).await, None);
        assert_eq!(registries.refuses(&Labels::new()).await, None);
    }
}
