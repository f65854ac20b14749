//! Parses and validates callers' requests.
//!
//! nydusd names the registry by `X-Dragonfly-Registry`, containerd by `?ns=`, another mirror by the header plus a hop
//! list, and plain clients not at all. The registry must be a configured one, and every path component is validated
//! before it enters an upstream URL, so that a crafted path cannot redirect this node's requests or poison its caches.

use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use nydus_control::offload;
use nydus_rafs::Digest;
use nydus_registry::registry::MARK;
use nydus_registry::registry::head::PRIORITY;
use nydus_registry::registry::is_tag;
use nydus_registry::route::Hint;
use nydus_scheduler::Object;
use nydus_scheduler::grid::Check;
use nydus_scheduler::protocol::Urgency;

use super::containerd::{self, Containerd};
use crate::origin::{header_text, is_repo, may_be_public, secret_header};
use crate::serve::prefetch::VERIFIES;
use crate::settings::{ANY_REGISTRY, canonical};
use crate::upstream::{HOPS, REGISTRY};

/// Requests bytes directly from the registry, after a verification failure.
pub const NO_PEER: &str = "x-shoal-no-peer";

/// A longer chain of mirrors is a configuration error.
const MAX_HOPS: usize = 8;

/// The resource that a path names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// `/v2/`: probes protocol support and the authentication scheme.
    Ping,
    /// A blob named by its sha256.
    Blob { repo: String, digest: Digest },
    /// A manifest named by its sha256.
    Manifest { repo: String, digest: Digest },
    /// A manifest named by a mutable tag.
    Tag { repo: String, tag: String },
    /// What the cluster has learnt, with a blob that authorizes the caller.
    Hint { repo: String, digest: Digest, hint: Hint },
    /// Any other read from a repository: forwarded, never cached. The path begins with `/v2/`.
    Other {
        repo: String,
        /// The path and query to ask upstream.
        path: String,
    },
}

impl Target {
    /// Returns the repository that it is in.
    pub fn repo(&self) -> Option<&str> {
        match self {
            Self::Ping => None,
            Self::Blob { repo, .. }
            | Self::Manifest { repo, .. }
            | Self::Tag { repo, .. }
            | Self::Hint { repo, .. }
            | Self::Other { repo, .. } => Some(repo),
        }
    }
}

/// A validated request.
#[derive(Debug, Clone)]
pub struct ParsedRequest {
    /// The configured registry that it is for; none only for a ping.
    pub registry: Option<String>,
    pub target: Target,
    /// Whether only the headers are wanted.
    pub head: bool,
    /// The caller's credential; marked sensitive, so that it is not printed.
    pub authorization: Option<HeaderValue>,
    /// Identifies the caller's credential when no token can be obtained; also sensitive.
    pub mark: Option<HeaderValue>,
    /// Whether the bytes must come directly from the registry.
    pub no_peer: bool,
    /// Whether the caller verifies data against its own digests.
    pub verifies: bool,
    /// The nydusd that offers its cache for offloading.
    pub daemon: Option<offload::Name>,
    pub urgency: Urgency,
    /// Ids of the mirrors that it came through.
    pub(crate) hops: Vec<String>,
    pub(crate) containerd: Option<Containerd>,
}

impl ParsedRequest {
    /// Returns the mark that the caller has sent, or else that of its password. What one program was granted with a
    /// password thus serves a restarted nydusd, which in an outage meets no challenge and sends only the mark.
    pub fn mark(&self) -> Option<HeaderValue> {
        let of_password = || {
            let account = self.authorization.as_ref()?.to_str().ok()?.strip_prefix("Basic ")?;
            let mark = nydus_registry::Credential::from_auth(account).ok()?.mark()?;
            let mut mark = HeaderValue::try_from(mark).ok()?;
            mark.set_sensitive(true);
            Some(mark)
        };
        self.mark.clone().or_else(of_password)
    }

    /// Whether the caller asks the registry itself if the mirror fails, as containerd and nydusd do.
    pub(super) fn can_bypass_mirror(&self) -> bool {
        self.containerd.is_some() || self.verifies
    }
}

/// A request that is refused, with the reason for its caller.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// Neither GET nor HEAD.
    #[error("only GET and HEAD are supported; push to the registry itself")]
    Method,
    /// A path outside the registry protocol.
    #[error(
        "`{0}` is not a path of the registry protocol that a mirror serves (/v2/<name>/blobs|manifests/<reference>); \
         the routes of sources begin with /hf/NAME/, /pypi/NAME/simple/ and /files/NAME/"
    )]
    Path(String),
    /// No registry named, and no default.
    #[error(
        "the request names no registry: send X-Dragonfly-Registry or ?ns=, begin the repository with it, or set \
         default_registry in the mirror's configuration"
    )]
    NoRegistry,
    /// A registry that is not configured.
    #[error(
        "registry `{0}` is not configured on this mirror; add a [[registry]] entry with this name to its \
         configuration, or in the chart to `registries`"
    )]
    Registry(String),
    /// An unsupported header.
    #[error("X-Dragonfly-Output-Path is refused: this mirror writes no files for its callers")]
    OutputPath,
    /// The request has been here before.
    #[error("mirror loop: the request has already passed this mirror; remove the cycle from the [[mirror]] entries")]
    Loop,
    #[error("the startup profile or artifact is incomplete, or larger than 1 MiB")]
    Hint,
    #[error("the request for a token is incomplete, or larger than 64 KiB")]
    TokenForm,
}

impl Refused {
    pub fn status(&self) -> StatusCode {
        match self {
            Self::Method => StatusCode::METHOD_NOT_ALLOWED,
            Self::Path(_) => StatusCode::NOT_FOUND,
            Self::NoRegistry | Self::OutputPath | Self::Hint | Self::TokenForm => StatusCode::BAD_REQUEST,
            // All known callers fall back to the registry on 502.
            Self::Registry(_) => StatusCode::BAD_GATEWAY,
            Self::Loop => StatusCode::LOOP_DETECTED,
        }
    }
}

/// Validates requests against the configuration.
#[derive(Debug)]
pub struct RequestParser {
    /// The canonical names of the configured registries.
    pub registries: Vec<String>,
    /// The registry of requests that name none.
    pub default_registry: Option<String>,
    /// This mirror's id in hop lists.
    pub id: String,
}

impl RequestParser {
    /// Parses a registry request, and refuses one that this mirror does not serve.
    pub fn read(&self, method: &Method, uri: &Uri, headers: &HeaderMap) -> Result<ParsedRequest, Refused> {
        let target = target(uri.path(), uri.query());
        let head = match *method {
            Method::GET => false,
            Method::PUT if matches!(target, Some(Target::Hint { .. })) => false,
            Method::HEAD => true,
            _ => return Err(Refused::Method),
        };
        if headers.contains_key("x-dragonfly-output-path") {
            return Err(Refused::OutputPath);
        }
        let target = target.ok_or_else(|| Refused::Path(uri.path().to_owned()))?;
        let registry = self.registry(uri, headers)?;
        if registry.is_none() && target != Target::Ping {
            return Err(Refused::NoRegistry);
        }

        // Each mirror adds its ID to a request that it forwards, which reveals loops.
        let hops = hops(headers);
        if hops.len() >= MAX_HOPS || hops.contains(&self.id) {
            return Err(Refused::Loop);
        }

        Ok(ParsedRequest {
            registry,
            target,
            head,
            authorization: secret_header(headers, AUTHORIZATION),
            mark: secret_header(headers, MARK),
            no_peer: headers.contains_key(NO_PEER),
            verifies: headers.contains_key(VERIFIES),
            daemon: daemon(headers),
            urgency: urgency(headers),
            hops,
            containerd: Containerd::of(uri, headers),
        })
    }

    /// Determines the target registry. The host of a proxy-style absolute URI takes precedence.
    pub fn registry(&self, uri: &Uri, headers: &HeaderMap) -> Result<Option<String>, Refused> {
        let from_query = containerd::namespace(uri);
        let of_proxy = uri.host().map(|host| match uri.port_u16() {
            Some(port) if !matches!((uri.scheme_str(), port), (Some("http"), 80) | (Some("https"), 443)) => {
                format!("{host}:{port}")
            }
            _ => host.to_owned(),
        });
        let named = match (of_proxy, headers.get(REGISTRY), from_query) {
            (Some(host), ..) => host,
            (None, Some(header), _) => header
                .to_str()
                .map_err(|_| Refused::Registry("(not text)".into()))?
                .to_owned(),
            (None, None, Some(ns)) => ns,
            (None, None, None) => return Ok(self.default_registry.clone()),
        };
        // `https://index.docker.io/v1/` and `docker.io` are the same registry; its URL comes from the configuration.
        let host = named.split_once("://").map_or(named.as_str(), |(_, rest)| rest);
        let name = canonical(host.split('/').next().unwrap_or_default());
        if self.admits(&name) {
            Ok(Some(name))
        } else {
            Err(Refused::Registry(named))
        }
    }

    /// Whether callers may name a registry.
    pub fn admits(&self, name: &str) -> bool {
        self.lists(name) || (self.registries.iter().any(|entry| entry == ANY_REGISTRY) && may_be_public(name))
    }

    /// Whether a registry has an entry of its own.
    pub fn lists(&self, name: &str) -> bool {
        name != ANY_REGISTRY && self.registries.iter().any(|entry| entry == name)
    }
}

pub fn daemon(headers: &HeaderMap) -> Option<offload::Name> {
    header_text(headers, offload::HEADER)?.parse().ok().map(offload::Name)
}

pub(super) fn is_snapshotter(headers: &HeaderMap) -> bool {
    header_text(headers, "user-agent").is_some_and(|agent| agent.starts_with("containerd-nydus-grpc/"))
}

pub fn urgency(headers: &HeaderMap) -> Urgency {
    // Dragonfly takes 0 for no priority.
    match headers.get(PRIORITY).map(HeaderValue::as_bytes) {
        Some(b"1" | b"2" | b"3") => Urgency::Prefetch,
        _ => Urgency::Demand,
    }
}

/// Returns the ids of the mirrors that a request came through.
pub(super) fn hops(headers: &HeaderMap) -> Vec<String> {
    let list = header_text(headers, HOPS).unwrap_or_default();
    list.split(',')
        .map(|hop| hop.trim().to_owned())
        .filter(|hop| !hop.is_empty())
        .collect()
}

/// Parses `/v2/REPOSITORY/VERB/REFERENCE`. Returns none unless every part is valid, because it enters an upstream URL.
fn target(path: &str, query: Option<&str>) -> Option<Target> {
    let rest = match path.strip_prefix("/v2") {
        Some("" | "/") => return Some(Target::Ping),
        Some(rest) => rest.strip_prefix('/')?,
        None => return None,
    };
    let mut parts: Vec<&str> = rest.split('/').collect();
    if parts.len() < 3 {
        return None;
    }
    let last = parts.pop()?;
    let verb = parts.pop()?;
    let repo = parts.join("/");
    if !is_repo(&repo) {
        return None;
    }

    // Content with a digest other than sha256 is `Other`, which is forwarded without caching.
    let other = |repo, path| Some(Target::Other { repo, path });
    match (verb, sha256(last)) {
        ("blobs", Some(digest)) => Some(Target::Blob { repo, digest }),
        ("manifests", Some(digest)) => Some(Target::Manifest { repo, digest }),
        ("manifests", None) if is_tag(last) => Some(Target::Tag {
            repo,
            tag: last.to_owned(),
        }),
        ("blobs" | "manifests", None) if is_foreign_digest(last) => other(repo, path.to_owned()),
        ("tags", _) if last == "list" => other(repo, with_query(path, query)),
        ("referrers", digest) if digest.is_some() || is_foreign_digest(last) => other(repo, with_query(path, query)),
        (_, digest) => Some(Target::Hint {
            repo,
            digest: digest?,
            hint: Hint::in_path(path)?,
        }),
    }
}

/// Keeps the parameters of the protocol, drops the one for mirrors.
fn with_query(path: &str, query: Option<&str>) -> String {
    let mut kept = url::form_urlencoded::Serializer::new(String::new());
    for (key, value) in url::form_urlencoded::parse(query.unwrap_or_default().as_bytes()) {
        if key != "ns" {
            kept.append_pair(&key, &value);
        }
    }
    let kept = kept.finish();
    if kept.is_empty() {
        path.to_owned()
    } else {
        format!("{path}?{kept}")
    }
}

fn sha256(text: &str) -> Option<Digest> {
    let hex = text.strip_prefix("sha256:")?;
    let lower = hex.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let digest = (hex.len() == 64 && lower).then(|| hex.parse().ok())??;
    // The other names belong to files of sources.
    (Object(digest).check() == Check::Sha256).then_some(digest)
}

fn is_foreign_digest(text: &str) -> bool {
    text.split_once(':').is_some_and(|(algorithm, hex)| {
        algorithm != "sha256"
            && !algorithm.is_empty()
            && algorithm
                .bytes()
                .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
            && (32..=256).contains(&hex.len())
            && hex.bytes().all(|byte| byte.is_ascii_hexdigit())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEX: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

    fn parser() -> RequestParser {
        RequestParser {
            registries: vec!["docker.io".into(), "localhost:5000".into()],
            default_registry: None,
            id: "me".into(),
        }
    }

    fn read(uri: &str, headers: &[(&'static str, &str)]) -> Result<ParsedRequest, Refused> {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.insert(*name, value.parse().unwrap());
        }
        parser().read(&Method::GET, &uri.parse().unwrap(), &map)
    }

    #[test]
    fn registry_comes_from_header_or_query() {
        let path = format!("/v2/library/py.thon/blobs/sha256:{HEX}");
        for (uri, header, registry) in [
            (path.clone(), Some("https://index.docker.io"), "docker.io"),
            (path.clone(), Some("docker.io"), "docker.io"),
            (path.clone(), Some("http://localhost:5000"), "localhost:5000"),
            (format!("{path}?ns=docker.io"), None, "docker.io"),
            (format!("{path}?ns=localhost%3A5000"), None, "localhost:5000"),
            (format!("{path}?ns=docker.io"), Some("localhost:5000"), "localhost:5000"),
        ] {
            let headers: Vec<_> = header.map(|value| (REGISTRY, value)).into_iter().collect();
            let parsed = read(&uri, &headers).unwrap();
            assert_eq!(parsed.registry.as_deref(), Some(registry), "{uri} {header:?}");
            assert_eq!(
                parsed.target,
                Target::Blob {
                    repo: "library/py.thon".into(),
                    digest: HEX.parse().unwrap()
                }
            );
        }
        assert_eq!(read(&path, &[]).unwrap_err(), Refused::NoRegistry);
    }

    #[test]
    fn proxy_uri_selects_registry() {
        let path = format!("/v2/a/blobs/sha256:{HEX}");
        let registry =
            |uri: String, headers: &[(&'static str, &str)]| read(&uri, headers).map(|parsed| parsed.registry);
        let hub = Ok(Some("docker.io".to_owned()));
        assert_eq!(registry(format!("http://registry-1.docker.io{path}"), &[]), hub);
        assert_eq!(
            registry(
                format!("http://index.docker.io:80{path}"),
                &[(REGISTRY, "localhost:5000")]
            ),
            hub
        );
        assert_eq!(
            registry(format!("http://localhost:5000{path}"), &[]),
            Ok(Some("localhost:5000".to_owned()))
        );
        let other = RequestParser {
            default_registry: Some("docker.io".into()),
            ..parser()
        };
        let asked = other.read(
            &Method::GET,
            &format!("http://else.example{path}").parse().unwrap(),
            &HeaderMap::new(),
        );
        assert_eq!(asked.unwrap_err(), Refused::Registry("else.example".into()));
    }

    #[test]
    fn unconfigured_registry_is_refused() {
        let path = format!("/v2/a/blobs/sha256:{HEX}");
        for name in [
            "evil.example",
            "http://169.254.169.254",
            "localhost:5001",
            "localhost:5000@evil.example",
            "",
            "docker.io.evil.example",
        ] {
            assert!(
                matches!(read(&path, &[(REGISTRY, name)]), Err(Refused::Registry(_))),
                "{name}"
            );
        }
    }

    #[test]
    fn paths_parse_or_are_refused() {
        let header = [(REGISTRY, "docker.io")];
        let target = |path: &str| read(path, &header).map(|parsed| parsed.target);
        assert_eq!(target("/v2/"), Ok(Target::Ping));
        assert_eq!(target("/v2"), Ok(Target::Ping));
        assert_eq!(
            target("/v2/a/b/c/manifests/v1.2"),
            Ok(Target::Tag {
                repo: "a/b/c".into(),
                tag: "v1.2".into()
            })
        );
        assert!(matches!(
            target(&format!("/v2/a/manifests/sha256:{HEX}")),
            Ok(Target::Manifest { .. })
        ));
        assert_eq!(
            target("/v2/a/tags/list?n=5&ns=docker.io"),
            Ok(Target::Other {
                repo: "a".into(),
                path: "/v2/a/tags/list?n=5".into()
            })
        );
        let sha512 = format!("/v2/a/blobs/sha512:{HEX}{HEX}");
        assert_eq!(
            target(&sha512),
            Ok(Target::Other {
                repo: "a".into(),
                path: sha512
            })
        );
        for path in [
            "/",
            "/token",
            "/v1/x",
            "/v2/blobs/x",
            "/v2/a/blobs/uploads",
            "/v2/a/blobs/sha256:12",
            "/v2/../b/blobs/sha512:0123456789abcdef0123456789abcdef",
            "/v2/A/manifests/x",
            "/v2/a//b/manifests/x",
            "/v2/a/manifests/-x",
            "/v2/a%2e%2e/manifests/x",
            "/v2/_catalog",
            "/v2/a/manifests/x%2f..",
        ] {
            assert!(matches!(target(path), Err(Refused::Path(_))), "{path}");
        }
    }

    #[test]
    fn loops_output_paths_and_writes_are_refused() {
        let path = format!("/v2/a/blobs/sha256:{HEX}");
        assert_eq!(
            read(&path, &[(REGISTRY, "docker.io"), (HOPS, "you, me")]).unwrap_err(),
            Refused::Loop
        );
        assert_eq!(
            read(&path, &[(REGISTRY, "docker.io"), (HOPS, "1,2,3,4,5,6,7,8")]).unwrap_err(),
            Refused::Loop
        );
        assert_eq!(
            read(&path, &[(REGISTRY, "docker.io"), (HOPS, "you")]).unwrap().hops,
            ["you"]
        );
        let output = read(
            &path,
            &[(REGISTRY, "docker.io"), ("x-dragonfly-output-path", "/etc/passwd")],
        );
        assert_eq!(output.unwrap_err(), Refused::OutputPath);
        let put = parser().read(&Method::PUT, &path.parse().unwrap(), &HeaderMap::new());
        assert_eq!(put.unwrap_err(), Refused::Method);
    }

    #[test]
    fn authorization_is_never_printed() {
        let path = format!("/v2/a/blobs/sha256:{HEX}");
        let parsed = read(&path, &[(REGISTRY, "docker.io"), ("authorization", "Bearer secret")]).unwrap();
        assert!(!format!("{parsed:?}").contains("secret"));
    }
}
