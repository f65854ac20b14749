//! Source errors, each with a suggested fix.

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use nydus_rafs::BlobId;

use crate::config::BackendKind;
use crate::http::HttpError;
use crate::registry::RegistryError;
use crate::registry::objects::refusal::is_slow_down;

const REGISTRY_DENIED: &str = "; check the credential (`auth`, `registry_token`, pull secret)";
const REGISTRY_MISSING: &str = "; check `repo`, and whether the image was pushed with all its blobs";
pub(crate) const STORE_DENIED: &str = "; check the access key (`access_key_id`, `session_token`, or the role), \
    and that it may list the bucket and access its objects";
const STORE_MISSING: &str = "; check the bucket and the prefix, and whether the image was converted into this store";

/// Why a read failed. It is not cached: the next read tries again.
#[derive(Debug, Clone, thiserror::Error)]
pub enum SourceError {
    /// The configuration names no usable source.
    #[error("{0}")]
    Config(String),
    /// The credential is missing, wrong or expired. `Route::set_credential` may help.
    #[error("{place} denied access to blob {blob}: {source}{advice}")]
    Denied {
        /// The registry and repository.
        place: String,
        /// The blob.
        blob: BlobId,
        /// The registry's error.
        source: Box<RegistryError>,
        /// The suggested fix; begins with `; `.
        advice: &'static str,
    },
    /// The blob does not exist.
    #[error("{place} has no blob {blob}: {source}{advice}")]
    Missing {
        /// The registry and repository.
        place: String,
        /// The blob.
        blob: BlobId,
        /// The registry's error.
        source: Box<RegistryError>,
        /// The suggested fix; begins with `; `.
        advice: &'static str,
    },
    /// The sources failed, and a retry would not help.
    #[error("{place} failed to serve blob {blob}: {source}{advice}")]
    Unavailable {
        /// The registry and repository.
        place: String,
        /// The blob.
        blob: BlobId,
        /// The last error.
        source: Box<RegistryError>,
        /// The suggested fix; begins with `; ` or is empty.
        advice: &'static str,
    },
    /// The deadline has passed.
    #[error(
        "{place} failed to serve blob {blob} within {:.1} s{}{advice}",
        after.as_secs_f32(),
        last.as_ref().map(|last| format!(": {last}")).unwrap_or_default()
    )]
    Deadline {
        /// The registry and repository.
        place: String,
        /// The blob.
        blob: BlobId,
        /// The elapsed time.
        after: Duration,
        /// The last error.
        last: Option<Box<RegistryError>>,
        /// The suggested fix; begins with `; ` or is empty.
        advice: &'static str,
    },
    /// A file cannot be read.
    #[error("could not read blob {blob} from {}: {reason}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The blob.
        blob: BlobId,
        /// The cause.
        reason: String,
    },
    /// The requested range exceeds the blob.
    #[error("{place} holds {size} bytes of blob {blob}, but bytes {stored:?} were requested: truncated or wrong blob")]
    Outside {
        /// The file or store.
        place: String,
        /// The blob.
        blob: BlobId,
        /// The requested range.
        stored: Range<u64>,
        /// The size of the blob there, in bytes.
        size: u64,
    },
    /// An injected fault.
    #[error("could not read blob {blob}: a fault was injected")]
    Injected {
        /// The blob.
        blob: BlobId,
    },
}

impl SourceError {
    /// Returns whether another credential may help.
    pub fn is_denied(&self) -> bool {
        matches!(self, Self::Denied { .. })
    }

    /// Returns whether the blob is known not to exist.
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Missing { .. })
    }
}

/// The final failure of a read, without its context.
pub(crate) enum Failure {
    Denied(RegistryError),
    Missing(RegistryError),
    Unavailable(RegistryError),
    Deadline(Option<RegistryError>),
}

impl Failure {
    /// Turns the failure into the error that a read of `blob` at `place` reports, with a suggested fix if there is one.
    pub(crate) fn into_error(self, kind: BackendKind, place: String, blob: BlobId, after: Duration) -> SourceError {
        let is_registry = kind == BackendKind::Registry;
        let advice = if is_registry { advice } else { store_advice };
        match self {
            Self::Denied(source) => SourceError::Denied {
                place,
                blob,
                source: Box::new(source),
                advice: if is_registry { REGISTRY_DENIED } else { STORE_DENIED },
            },
            Self::Missing(source) => SourceError::Missing {
                place,
                blob,
                source: Box::new(source),
                advice: if is_registry { REGISTRY_MISSING } else { STORE_MISSING },
            },
            Self::Unavailable(source) => SourceError::Unavailable {
                place,
                blob,
                advice: advice(&source),
                source: Box::new(source),
            },
            Self::Deadline(last) => SourceError::Deadline {
                place,
                blob,
                after,
                advice: last.as_ref().map_or("", advice),
                last: last.map(Box::new),
            },
        }
    }
}

/// Like [`advice`], for an object store.
pub(crate) fn store_advice(error: &RegistryError) -> &'static str {
    match error {
        RegistryError::Http(HttpError::Client(_)) => "",
        RegistryError::Http(error) if error.is_without_tls() => "; if that store has no TLS, set `scheme` to `http`",
        RegistryError::Http(HttpError::Connect { proxy: None, .. }) => {
            "; check `endpoint` or `addr`, `scheme`, DNS and that it is running"
        }
        RegistryError::Http(_) | RegistryError::Short { .. } => advice(error),
        RegistryError::Token { .. } => "; check the role and its token",
        RegistryError::Refused(refusal) if refusal.status.as_u16() == 429 || is_slow_down(error) => {
            "; the store limits the rate of requests: use a mirror, or try again later"
        }
        RegistryError::Refused(refusal) if refusal.by_mirror || matches!(refusal.status.as_u16(), 407 | 416) => {
            advice(error)
        }
        _ => "",
    }
}

/// Returns the suggested fix for `error`; begins with `; ` or is empty.
pub(crate) fn advice(error: &RegistryError) -> &'static str {
    match error {
        RegistryError::Http(HttpError::Untrusted { .. }) => {
            "; add its CA certificate to containerd's hosts.toml or to `ca_cert_files`, or install the \
             system's ca-certificates"
        }
        RegistryError::Http(error) if error.is_without_tls() => {
            "; if that registry has no TLS, say so in containerd's hosts.toml, or set `scheme` to `http` \
             in nydusd's configuration"
        }
        RegistryError::Http(error) if error.is_tls_mismatch() => {
            "; let that server offer TLS 1.3, or TLS 1.2 with ECDHE and AES-GCM or ChaCha20, and check \
             whether it needs a client certificate"
        }
        RegistryError::Http(HttpError::Connect { proxy: Some(_), .. }) => {
            "; check HTTPS_PROXY, HTTP_PROXY and NO_PROXY, and whether the proxy lets us through"
        }
        RegistryError::Http(HttpError::Connect { .. }) => "; check `host`, `scheme`, DNS and that it is running",
        RegistryError::Http(HttpError::Silent { .. } | HttpError::Stalled { .. }) => {
            "; it accepts connections but does not answer: check its load and the network"
        }
        RegistryError::Http(_) => "; check the network and the proxies in between",
        RegistryError::Token { .. } => "; check the token service and the credential",
        RegistryError::Refused(refusal) if refusal.status.as_u16() == 429 => {
            "; rate limit reached: log in, or use a mirror"
        }
        RegistryError::Refused(refusal) if refusal.status.as_u16() == 407 => {
            "; proxy authentication required: put user and password in the URL of HTTPS_PROXY or HTTP_PROXY"
        }
        RegistryError::Refused(refusal) if refusal.by_mirror => "; see the log of the mirror",
        RegistryError::Refused(refusal) if refusal.status.is_server_error() => "; see the log of the registry",
        RegistryError::Refused(refusal) if matches!(refusal.status.as_u16(), 401 | 403 | 404) => {
            "; check that this host has the image and accepts the credential, or that the next host can be reached"
        }
        RegistryError::Short { .. } | RegistryError::Refused(_) => {
            "; the stored blob may be truncated or wrong: push the image again"
        }
        RegistryError::Form { .. } | RegistryError::TooLarge { .. } | RegistryError::Redirect { .. } => {
            "; is that host a registry, and is there a proxy or login page in between?"
        }
        _ => "",
    }
}
