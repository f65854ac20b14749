//! Finds the source of an S3 bucket, and lists its keys.

use http::Method;
use nydus_backend_core::origin::Credential;
use nydus_control::socket::collections::MAX_FILES;
use nydus_registry::store::elements;

use crate::sources::source::client::{Outgoing, SourceClient};
use crate::sources::source::path;
use crate::sources::source::question::{SourceError, successful};

/// Returns the path of a bucket on the source's host, if the source's URL looks like that of the bucket.
fn bucket_root(client: &SourceClient, bucket: &str) -> Option<String> {
    let url = &client.url;
    let in_path = format!("/{}/", path::encode(bucket.as_bytes()));
    if url
        .host_str()?
        .strip_prefix(bucket)
        .is_some_and(|rest| rest.starts_with('.'))
    {
        return Some("/".into());
    }
    let is_endpoint = url.path() == "/" && (client.lends_s3() || client.name == "s3");
    (is_endpoint || url.path().starts_with(&in_path)).then_some(in_path)
}

/// Returns the locator of a key, if that is below the source's URL.
pub(crate) fn locator_of_key(client: &SourceClient, bucket: &str, key: &str) -> Option<String> {
    let path = bucket_root(client, bucket)? + &path::of_plain(key);
    path.strip_prefix(client.url.path()).map(str::to_owned)
}

/// Lists the keys of an S3 bucket that begin with `prefix`, page by page. It stops once it has more than `MAX_FILES`.
pub(crate) async fn keys(
    client: &SourceClient,
    bucket: &str,
    prefix: &str,
    credential: &Credential,
) -> Result<Vec<String>, SourceError> {
    let mut url = client.url.clone();
    let mut keys = Vec::new();
    let mut token = String::new();
    url.set_path(&bucket_root(client, bucket).ok_or(SourceError::Route)?);
    loop {
        url.set_query(Some(&format!(
            "{token}encoding-type=url&list-type=2&prefix={}",
            path::encode(prefix.as_bytes())
        )));
        let page = client
            .receive(Outgoing::new(Method::GET, url.clone()), credential)
            .await?
            .document;
        let page = successful(page)?.body;
        let before = keys.len();
        let page = String::from_utf8_lossy(&page);
        if !page.contains("<ListBucketResult") {
            return Err(client.invalid("does not answer as an S3 bucket; name one file").into());
        }
        if !page.contains("</ListBucketResult>") {
            return Err(client.invalid("has cut off a list of keys; try again").into());
        }

        // With `encoding-type=url`, S3 writes a space as `+`.
        keys.extend(elements(&page, "Key").map(|key| path::decode(&key.replace('+', " "))));
        match elements(&page, "NextContinuationToken").next() {
            // Empty pages could go on for ever.
            Some(_) if keys.len() == before => return Err(client.invalid("lists pages without keys").into()),
            Some(next) if keys.len() <= MAX_FILES => {
                token = format!("continuation-token={}&", path::encode(next.as_bytes()));
            }
            _ => return Ok(keys),
        }
    }
}
