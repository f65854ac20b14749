//! Signs requests for S3 and OSS.

use std::fmt;
use std::time::{Duration, SystemTime};

use futures::FutureExt as _;
use http::header::HOST;
use http::request::Parts;
use http::{HeaderMap, Method};
use reqsign_aliyun_oss::SigningVersion;
use reqsign_core::{Context, SignRequest as _};
use url::Url;

use crate::http::HttpError;

/// An access key, permanent or temporary.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("AccessKey(expires: {expires:?})")]
pub struct AccessKey {
    pub(super) id: String,
    pub(super) secret: String,
    pub(super) token: Option<String>,
    pub(super) expires: Option<SystemTime>,
}

impl AccessKey {
    /// Returns one without a known expiry; `token` is empty for a permanent key.
    pub fn new(id: &str, secret: &str, token: &str) -> Self {
        let token = Some(token.trim().to_owned()).filter(|token| !token.is_empty());
        Self {
            id: id.trim().into(),
            secret: secret.trim().into(),
            token,
            expires: None,
        }
    }

    /// Returns it as a user name and a password, in which a line break precedes the token.
    pub fn to_account(&self) -> (String, String) {
        let token = self
            .token
            .as_ref()
            .map(|token| format!("\n{token}"))
            .unwrap_or_default();
        (self.id.clone(), format!("{}{token}", self.secret))
    }

    /// Reads what [`Self::to_account`] returns.
    pub fn of_account(user: &str, password: &str) -> Self {
        let (secret, token) = password.split_once('\n').unwrap_or((password, ""));
        Self::new(user, secret, token)
    }

    /// Whether the end that its provider has stated has come.
    pub fn has_expired(&self) -> bool {
        self.expires.is_some_and(|end| end <= SystemTime::now())
    }
}

/// The service that checks a signature.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Service {
    /// Signature Version 4.
    S3 {
        /// The bucket's region.
        region: String,
    },
    /// Version 4 with a region, else version 1.
    Oss {
        /// The bucket.
        bucket: String,
        /// Its region, or empty.
        region: String,
    },
}

impl Service {
    /// Returns `headers` with those that authorize the request. All of them are signed, so a proxy must not change
    /// them.
    pub fn sign(
        &self,
        key: &AccessKey,
        method: &Method,
        url: &Url,
        headers: HeaderMap,
    ) -> Result<HeaderMap, HttpError> {
        let mut headers = self.signed(key, method, url, headers, None)?.headers;
        // The HTTP client sends the same value, and HTTP/2 has it elsewhere.
        headers.remove(HOST);
        Ok(headers)
    }

    /// Returns a query that allows GET of `url` for `lifetime`.
    pub(super) fn presign(&self, key: &AccessKey, url: &Url, lifetime: Duration) -> Result<String, HttpError> {
        let signed = self.signed(key, &Method::GET, url, HeaderMap::new(), Some(lifetime))?;
        Ok(signed.uri.query().unwrap_or_default().to_owned())
    }

    /// Signs a request for S3 or OSS. With a `lifetime` the signature goes into the URL, and otherwise into the
    /// headers.
    fn signed(
        &self,
        key: &AccessKey,
        method: &Method,
        url: &Url,
        headers: HeaderMap,
        lifetime: Option<Duration>,
    ) -> Result<Parts, HttpError> {
        let failed = |why: &dyn fmt::Display| HttpError::Client(format!("cannot sign with the access key: {why}"));
        let (mut parts, ()) = http::Request::new(()).into_parts();
        parts.method = method.clone();
        parts.headers = headers;
        parts.uri = url.as_str().parse().map_err(|error| failed(&error))?;

        // The signers are not told the expiry: the store's clock decides.
        let context = Context::new();
        let AccessKey { id, secret, token, .. } = key.clone();
        let outcome = match self {
            Self::S3 { region } => {
                let key = reqsign_aws_v4::Credential {
                    access_key_id: id,
                    secret_access_key: secret,
                    session_token: token,
                    expires_in: None,
                };
                let signer = reqsign_aws_v4::RequestSigner::new("s3", region);
                signer
                    .sign_request(&context, &mut parts, Some(&key), lifetime)
                    .now_or_never()
            }
            Self::Oss { bucket, region } => {
                let key = reqsign_aliyun_oss::Credential {
                    access_key_id: id,
                    access_key_secret: secret,
                    security_token: token,
                    expires_in: None,
                };

                // Version 4 signs the region, so only version 1 works without one.
                let version = if region.is_empty() {
                    SigningVersion::V1
                } else {
                    SigningVersion::V4
                };
                let signer = reqsign_aliyun_oss::RequestSigner::new(bucket)
                    .with_region(region)
                    .with_signing_version(version);
                signer
                    .sign_request(&context, &mut parts, Some(&key), lifetime)
                    .now_or_never()
            }
        };

        // Both signers only compute, so their futures are ready at the first poll.
        outcome
            .ok_or_else(|| failed(&"the signer did not finish"))?
            .map_err(|error| failed(&error))?;
        Ok(parts)
    }
}
