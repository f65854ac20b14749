//! Signs reads of S3.

use std::sync::Arc;

use http::{HeaderMap, Method};
use nydus_registry::store::{AccessKey, Service};
use url::Url;

/// An access key for one region.
pub(crate) struct S3Key(Arc<AccessKey>, Service);

/// Returns the region in a host such as `bucket.s3.eu-west-1.amazonaws.com`, else the one that most other servers
/// accept.
pub(crate) fn region_of(url: &Url) -> String {
    let mut labels = url
        .host_str()
        .unwrap_or_default()
        .split('.')
        .skip_while(|label| *label != "s3");
    labels
        .find(|label| label.contains('-') && label.ends_with(|c: char| c.is_ascii_digit()))
        .unwrap_or("us-east-1")
        .into()
}

impl S3Key {
    pub(crate) fn new(key: impl Into<Arc<AccessKey>>, region: &str) -> Self {
        Self(key.into(), Service::S3 { region: region.into() })
    }

    /// Returns the headers that authorize a request without a body; none if the key or the path cannot be signed.
    pub(crate) fn sign(&self, method: &Method, url: &Url) -> HeaderMap {
        let signed = self.1.sign(&self.0, method, url, HeaderMap::new());
        signed
            .inspect_err(|error| tracing::warn!(%error, "sending a request to S3 unsigned"))
            .unwrap_or_default()
    }
}
