//! Where an object can be read, and with which credential. Front ends make these; `transfer` and peers pass them on.
//!
//! | text between peers | origin |
//! | --- | --- |
//! | `HOST/REPOSITORY` | a repository of a registry |
//! | `@NAME/LOCATOR` | a file of a source. No registry's name begins with `@`, so a release without sources refuses it |
//! | either with `#SHA256` | the same for an object with a [scope](crate::scope). No repository or locator has a `#` |
//! | `@NAME/%%HASH` | a file whose locator is too long for a message. Only a node with a caller for it can read it |

pub mod error;

use std::borrow::Cow;
use std::sync::Arc;

use http::header::AsHeaderName;
use http::{HeaderMap, HeaderValue};
use nydus_rafs::Digest;
use nydus_registry::http::is_public_url;
use nydus_scheduler::wire::MAX_ORIGIN;

/// Stands for the source of what was put, and is no valid name of one. Nothing can be read from it.
pub const PUT_SOURCE: &str = "+put";
/// Begins the hash of a locator. No canonical path has it.
pub const SHORTENED: &str = "%%";

/// It never holds a token or a signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub enum Origin<'a> {
    #[display("{registry}/{repo}")]
    Registry { registry: &'a str, repo: &'a str },
    /// The locator is a path that only the source's front end understands.
    #[display("@{name}/{locator}")]
    Source { name: &'a str, locator: &'a str },
}

impl<'a> Origin<'a> {
    pub fn parse(text: &'a str) -> Self {
        let (upstream, rest) = split_hash(text).0.split_once('/').unwrap_or_default();
        match upstream.strip_prefix('@') {
            Some(name) => Self::Source { name, locator: rest },
            None => Self::Registry {
                registry: upstream,
                repo: rest,
            },
        }
    }

    /// Returns the name of a source among the upstreams.
    pub fn upstream_of(source: &str) -> String {
        format!("@{source}")
    }

    /// Returns the path of a blob at its upstream; none if a peer has named a malformed repository.
    pub(crate) fn blob_path(&self, digest: &Digest) -> Option<String> {
        match self {
            Self::Registry { repo, .. } => is_repo(repo).then(|| format!("/v2/{repo}/blobs/sha256:{digest}")),
            Self::Source { locator, .. } => Some((*locator).to_owned()),
        }
    }
}

/// Returns an origin that fits into a message.
pub(crate) fn shortened(origin: &str) -> Cow<'_, str> {
    match Origin::parse(origin) {
        Origin::Source { name, locator } if origin.len() > MAX_ORIGIN => {
            format!("@{name}/{SHORTENED}{}", blake3::hash(locator.as_bytes())).into()
        }
        _ => origin.into(),
    }
}

/// Splits off the sha256 with which the origin of a scoped object ends.
pub fn split_hash(text: &str) -> (&str, Option<Digest>) {
    text.split_once('#')
        .map_or((text, None), |(origin, hex)| (origin, hex.parse().ok()))
}

/// Where a request arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Listener {
    Node,
    Pods,
}

/// What an origin is shown on behalf of a caller. The default is anonymous.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Credential(..)")]
pub struct Credential {
    pub authorization: Option<HeaderValue>,
    /// The query of a presigned URL.
    pub query: Option<Arc<str>>,
    /// The parameters of that query that do not select the content; none: those of signatures.
    pub filter: Option<Arc<[String]>>,
    /// The account that a source lends, in place of both.
    pub is_lent: bool,
    /// The locator as the caller has spelled it, which a signature may cover.
    pub spelling: Option<Arc<str>>,
    /// The file is public, so the account is used only if an anonymous read is limited or refused.
    pub is_reserve: bool,
}

/// Whether a name is `host[:port]`, and not known without DNS to have an address that is not public.
pub(crate) fn may_be_public(registry: &str) -> bool {
    registry.len() <= 255
        && registry
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b".-:[]".contains(&byte))
        && format!("https://{registry}")
            .parse()
            .is_ok_and(|url| is_public_url(&url))
}

/// Returns the first value of a header, if it is text.
pub fn header_text(headers: &HeaderMap, name: impl AsHeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// Returns the first value of a header, marked so that it is never printed.
pub fn secret_header(headers: &HeaderMap, name: impl AsHeaderName) -> Option<HeaderValue> {
    let mut value = headers.get(name)?.clone();
    value.set_sensitive(true);
    Some(value)
}

/// Parses a digest that must begin with `sha256:`.
pub fn parse_digest(text: &str) -> Option<Digest> {
    text.strip_prefix("sha256:")?.parse().ok()
}

/// Path components of lower-case letters and digits with `.`, `_`, `-` between them.
pub fn is_repo(text: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    text.len() <= 255
        && text.split('/').all(|part| {
            part.bytes().next().is_some_and(plain)
                && part.bytes().last().is_some_and(plain)
                && part
                    .bytes()
                    .all(|byte| plain(byte) || matches!(byte, b'.' | b'_' | b'-'))
                && !part.contains("..")
        })
}
