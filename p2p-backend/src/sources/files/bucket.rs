//! Finds the source of an S3 bucket, and lists its keys.

use std::sync::Arc;

use http::Method;
use nydus_registry::control::collections::MAX_FILES;
use nydus_registry::store::elements;

use crate::origin::Credential;
use crate::sources::client::Outgoing;
use crate::sources::failure::Failure;
use crate::sources::lookup::successful;
use crate::sources::path;
use crate::sources::source::Source;

impl Source {
    /// Returns the path of a bucket on this source's host, if the source's URL looks like that of the bucket.
    fn bucket_root(&self, bucket: &str) -> Option<String> {
        let (url, in_path) = (&self.client.url, format!("/{}/", path::encode(bucket.as_bytes())));
        if url.host_str()?.strip_prefix(bucket).is_some_and(|rest| rest.starts_with('.')) {
            return Some("/".into());
        }
        let is_endpoint = url.path() == "/" && (self.client.lends_s3() || self.client.name == "s3");
        (is_endpoint || url.path().starts_with(&in_path)).then_some(in_path)
    }

    /// Returns the locator of a key, if that is below this source's URL.
    pub(in crate::sources) fn locator_of_key(&self, bucket: &str, key: &str) -> Option<String> {
        let path = self.bucket_root(bucket)? + &path::of_plain(key);
        path.strip_prefix(self.client.url.path()).map(str::to_owned)
    }

    /// Returns the keys that begin with `prefix`, for which [`Source::locator_of_key`] has a locator.
    pub(in crate::sources) async fn keys(
        self: &Arc<Self>,
        bucket: &str,
        prefix: &str,
        credential: &Credential,
    ) -> Result<Vec<String>, Failure> {
        let (mut url, mut keys, mut token) = (self.client.url.clone(), Vec::new(), String::new());
        url.set_path(&self.bucket_root(bucket).ok_or(Failure::Route)?);
        loop {
            url.set_query(Some(&format!(
                "{token}encoding-type=url&list-type=2&prefix={}",
                path::encode(prefix.as_bytes())
            )));
            let page = self.client.receive(Outgoing::new(Method::GET, url.clone()), credential).await?.document;
            let (page, before) = (successful(page)?.body, keys.len());
            let page = String::from_utf8_lossy(&page);
            if !page.contains("<ListBucketResult") {
                return Err(self.client.invalid("does not answer as an S3 bucket; name one file").into());
            }
            keys.extend(elements(&page, "Key").map(|key| path::decode(&key.replace('+', " "))));
            match elements(&page, "NextContinuationToken").next() {
                Some(_) if keys.len() == before => return Err(self.client.invalid("lists pages without keys").into()),
                Some(next) if keys.len() <= MAX_FILES => {
                    token = format!("continuation-token={}&", path::encode(next.as_bytes()));
                }
                _ => return Ok(keys),
            }
        }
    }
}
