//! The front end for files of HTTP and S3 servers: `/files/NAME/PATH`.

mod bucket;
pub(super) mod s3;

use std::sync::Arc;

use axum::response::Response;
use tokio::sync::OwnedSemaphorePermit;

use super::download::File;
use super::failure::Failure;
use super::lookup::successful;
use super::request::Request;
use super::source::{Resolved, Source};
use crate::origin::Credential;

/// The parameters with which S3, OSS, Google Cloud Storage, CloudFront and Azure sign a URL, and the beginnings of their names.
const SIGNING: [&str; 22] = [
    "signature",
    "expires",
    "awsaccesskeyid",
    "ossaccesskeyid",
    "security-token",
    "googleaccessid",
    "key-pair-id",
    "policy",
    "sig",
    "se",
    "st",
    "sp",
    "spr",
    "sr",
    "sv",
    "si",
    "skoid",
    "sktid",
    "skt",
    "ske",
    "sks",
    "skv",
];
const SIGNING_PREFIXES: [&str; 7] =
    ["x-amz-", "x-goog-", "x-oss-signature", "x-oss-credential", "x-oss-date", "x-oss-expires", "x-oss-security-token"];

pub(super) async fn answer(
    source: &Arc<Source>,
    request: &Request,
    permit: OwnedSemaphorePermit,
) -> Result<Response, Failure> {
    let (locator, mut credential) = (request.path.clone(), request.credential.clone());
    // With the account a query could reach more than files, such as a bucket's policy.
    credential.is_lent &= request.query.is_none();
    credential.query = request.query.as_deref().map(Into::into);
    let question = source.about_file(&locator, &credential).revalidated(request.revalidates);
    let document = source.document(question).await?;
    let is_relayed = match request.method {
        // The URL may be signed for HEAD alone.
        http::Method::HEAD => document.head.is_refusal && credential.query.is_some(),
        _ => !document.head.is_refusal && document.object().is_none(),
    };
    if is_relayed {
        let response = source.forward(request, source.url(&locator, credential.query.as_deref()), &credential).await?;
        return Ok(source.relay(response, None, permit));
    }
    source.download(request, File { document: successful(document)?, locator, credential }, permit).await
}

pub(super) async fn resolve(source: &Source, locator: &str, credential: &Credential) -> Result<Resolved, Failure> {
    let url = source.url(locator, credential.query.as_deref());
    let mut document = source.client.probe(&url, credential).await?;
    source.name_by_etag(
        &mut document,
        &format!("{locator}?{}", selectors(credential.query.as_deref().unwrap_or_default())),
    );
    Ok(Resolved { document, url, permanent: None })
}

/// Returns the parameters of a query that may select the content.
fn selectors(query: &str) -> String {
    let selects = |parameter: &&str| {
        let name = parameter.split('=').next().unwrap_or_default().to_ascii_lowercase();
        !SIGNING.contains(&&*name) && !SIGNING_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
    };
    query.split('&').filter(selects).collect::<Vec<_>>().join("&")
}

#[cfg(test)]
mod tests {
    #[test]
    fn signatures_do_not_select_content() {
        assert_eq!(
            super::selectors("X-Amz-Date=1&versionId=7&X-Amz-Signature=a&sig=b&size=big"),
            "versionId=7&size=big"
        );
    }
}
