//! A caller's request to a source.

use std::time::Instant;

use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{HeaderMap, Method};
use nydus_backend_core::origin::{Credential, secret_header};
use nydus_backend_core::serve::{base_url, conditional};

use super::failure::Failure;
use crate::sources::source::path;
use crate::sources::source::question::Validation;

/// How a request names what it wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Named {
    /// By a commit, or by a path whose server has declared it immutable.
    ByContent,
    ByName,
}

#[derive(Debug)]
pub(super) struct Request {
    pub(super) method: Method,
    /// Below the source's route; canonical.
    pub(super) path: String,
    /// The same as the caller has written it.
    pub(super) spelling: String,
    pub(super) query: Option<String>,
    pub(super) headers: HeaderMap,
    /// The caller's own, else the lent account if its listener has one.
    pub(super) credential: Credential,
    pub(super) arrived: Instant,
    /// No earlier grant will do.
    pub(super) revalidates: bool,
    /// The source's route as the caller has reached it, with a slash at its end; none without a `Host`.
    pub(super) base: Option<String>,
}

impl Request {
    /// Parses a request to a source. `rest` is the end of the path, after the source's name. With `lends`, a caller
    /// without a credential reads with the source's shared account.
    pub(super) fn new(parts: &Parts, rest: &str, lends: bool) -> Result<Self, Failure> {
        let authorization = secret_header(&parts.headers, AUTHORIZATION);
        let credential = Credential {
            is_lent: lends && authorization.is_none(),
            authorization,
            ..Credential::default()
        };

        // Links in answers must lead back to the mirror by the address that the caller has used.
        let route = parts
            .uri
            .path()
            .strip_suffix(rest)
            .unwrap_or_default()
            .trim_end_matches('/');

        Ok(Self {
            method: parts.method.clone(),
            path: path::canonical(rest).ok_or(Failure::Path)?,
            spelling: rest.to_owned(),
            query: parts.uri.query().filter(|query| !query.is_empty()).map(str::to_owned),
            headers: parts.headers.clone(),
            credential,
            arrived: Instant::now(),
            revalidates: conditional::revalidates(parts.method == Method::HEAD, &parts.headers),
            base: base_url(&parts.uri, &parts.headers).map(|base| format!("{base}{route}/")),
        })
    }

    /// Returns a GET that the mirror makes for a caller.
    pub(super) fn own(path: String, credential: &Credential) -> Self {
        let (query, headers, revalidates, base) = Default::default();
        Self {
            method: Method::GET,
            spelling: path.clone(),
            path,
            query,
            headers,
            credential: credential.clone(),
            arrived: Instant::now(),
            revalidates,
            base,
        }
    }

    pub(super) fn validation(&self, named: Named) -> Validation {
        match named {
            Named::ByName => Validation::Name(self.arrived),
            Named::ByContent if self.revalidates => Validation::Right(self.arrived),
            Named::ByContent => Validation::Recent,
        }
    }

    pub(super) fn is_read(&self) -> bool {
        matches!(self.method, Method::GET | Method::HEAD)
    }

    pub(super) fn header(&self, name: http::HeaderName) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }
}
