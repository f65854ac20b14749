//! Private content, and the origins that do or do not have it.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use nydus_test_support::authority::Authority;
use nydus_test_support::registry::digest;
use serde_json::json;

use crate::server::{Framing, Reply, Seen, Server};

/// Everything that is private contains it, and every part of the layer does.
pub(super) const MARK: &str = "PRIVATE!";
pub(super) const OWNER: &str = "Authorization: Bearer owner\r\n";
pub(super) const COMMIT: &str = "0123456789012345678901234567890123456789";
const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";

pub(super) static LAYER: LazyLock<Bytes> = LazyLock::new(|| MARK.repeat(140_000).into());
pub(super) static DIGEST: LazyLock<String> = LazyLock::new(|| digest(&LAYER));
pub(super) static MANIFEST: LazyLock<Bytes> = LazyLock::new(|| artifact(MARK));

/// How a repository, a project or a model treats callers. Its name is that of the variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// Has the content, and refuses all but its owner.
    Honest,
    /// Has the content, and sends all but its owner to a login page.
    Portal,
    /// The same with a message in JSON, without a length.
    Gateway,
    /// The same with a text file, which is served in ranges.
    Notice,
    /// Has the content, and itself shows all but its owner a long page without a type or a length.
    Untyped,
    /// Redirects everything to a store that has nothing.
    Front,
    /// Redirects everything to a file of another size.
    Resized,
    /// Answers everything with a web page of the content's size.
    Page,
    /// Answers everything with an empty 200.
    Blank,
    /// A caller's own registry or project. It states the content's hash and size, and sends zeros.
    Liar,
}

impl Origin {
    pub(super) const ALL: [Self; 10] = [
        Self::Honest,
        Self::Portal,
        Self::Gateway,
        Self::Notice,
        Self::Untyped,
        Self::Front,
        Self::Resized,
        Self::Page,
        Self::Blank,
        Self::Liar,
    ];

    pub(super) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    pub(super) fn registry(self) -> &'static str {
        if self == Self::Liar {
            "registry.test"
        } else {
            "inner.test"
        }
    }

    pub(super) fn has_content(self) -> bool {
        matches!(
            self,
            Self::Honest | Self::Portal | Self::Gateway | Self::Notice | Self::Untyped
        )
    }
}

/// One server for all, which needs a network namespace for its ports.
pub(super) struct Origins {
    pub(super) server: Server,
    pub(super) is_down: Arc<AtomicBool>,
    /// GET requests for the file of a package.
    pub(super) downloads: Arc<AtomicUsize>,
    /// The part of a mirror's configuration that names them, besides the registry `inner.test`.
    pub(super) config: String,
}

impl Origins {
    pub(super) async fn start(authority: &Authority) -> Self {
        let is_down = Arc::new(AtomicBool::new(false));
        let downloads = Arc::new(AtomicUsize::new(0));
        let server = Server::start_at("127.0.0.1:80".parse().unwrap(), {
            let is_down = is_down.clone();
            let downloads = downloads.clone();
            move |seen| {
                downloads.fetch_add((seen.method == "GET" && seen.path().ends_with(".whl")).into(), SeqCst);
                if is_down.load(SeqCst) {
                    Reply::new(503)
                } else {
                    answer(seen)
                }
            }
        })
        .await;
        authority.wrap_at("0.0.0.0:443", server.address).await.unwrap();
        let config = format!(
            "[[registry]]\nname = '*'\nca_files = [{:?}]\n\
             [[source]]\nname = 'py'\nkind = 'pypi'\nurl = 'http://inner.test/simple/'\noffline = '1h'\n\
             [[source]]\nname = 'hub'\nkind = 'huggingface'\nurl = 'http://inner.test/'\noffline = '1h'\n",
            authority.ca()
        );
        Self {
            server,
            is_down,
            downloads,
            config,
        }
    }
}

fn artifact(title: &str) -> Bytes {
    let annotations = json!({"org.opencontainers.image.title": title});
    let layer = json!({"digest": *DIGEST, "size": LAYER.len(), "annotations": annotations});
    json!({"schemaVersion": 2, "mediaType": MANIFEST_TYPE, "layers": [layer]})
        .to_string()
        .into()
}

fn answer(seen: &Seen) -> Reply {
    let path = seen.path();
    let parts: Vec<&str> = path.split('/').collect();
    let is_manifest = path.contains("/manifests/");
    let content: &Bytes = if is_manifest { &MANIFEST } else { &LAYER };
    let zeros = |size: usize| Reply::ranged(seen, &vec![0; size].into());
    let page = || zeros(content.len()).header("Content-Type", "text/html; charset=utf-8");
    let redirect = |to: &str| Reply::new(307).header("Location", format!("http://localhost/{to}{path}"));
    let described = |reply: Reply| {
        let digest = if is_manifest { digest(content) } else { DIGEST.clone() };
        reply
            .header(
                "Content-Type",
                if is_manifest {
                    MANIFEST_TYPE
                } else {
                    "application/octet-stream"
                },
            )
            .header("ETag", format!("\"{}\"", &digest[7..]))
            .header("X-Repo-Commit", COMMIT)
            .header("Docker-Content-Digest", digest)
    };
    match parts[1..] {
        ["login", ..] => return page(),
        ["message", ..] => {
            return Reply::new(200)
                .header("Content-Type", "application/json")
                .body("{}")
                .framing(Framing::Chunked);
        }
        ["notice", ..] => return zeros(40).header("Content-Type", "text/plain"),
        ["other", ..] => return zeros(content.len() + 1),
        ["simple", project, ..] => {
            let link = format!(
                "<a href=\"/files/{project}/{project}-1.whl#sha256={}\">1</a>",
                &DIGEST[7..]
            );
            return Reply::new(200).header("Content-Type", "text/html").body(link);
        }
        // Any repository can have a manifest that names the layer.
        ["v2", _, "manifests", "latest"] => {
            return Reply::new(200)
                .header("Content-Type", MANIFEST_TYPE)
                .body(artifact("weights"));
        }
        _ => {}
    }
    let Some(origin) = Origin::ALL
        .into_iter()
        .find(|origin| parts.get(2) == Some(&&*origin.name()))
    else {
        return Reply::new(404);
    };
    match origin {
        _ if origin.has_content() && seen.header("authorization") == "Bearer owner" => {
            described(Reply::ranged(seen, content))
        }
        Origin::Honest => Reply::new(401).header("WWW-Authenticate", "Basic realm=\"private\""),
        Origin::Portal => redirect("login"),
        Origin::Notice => redirect("notice"),
        Origin::Untyped => Reply::new(200)
            .body("<p>Log in.".repeat(7000))
            .framing(Framing::Chunked),
        Origin::Gateway => redirect("message"),
        // A hub's consent would state the commit too.
        Origin::Front => redirect("store")
            .header("X-Linked-Etag", &DIGEST[7..])
            .header("X-Linked-Size", LAYER.len().to_string()),
        Origin::Resized => redirect("other"),
        Origin::Page => page(),
        Origin::Blank => Reply::new(200),
        // A hub computes the hashes itself.
        Origin::Liar if path.contains("/resolve/") => Reply::new(404),
        Origin::Liar => described(zeros(content.len())),
    }
}
