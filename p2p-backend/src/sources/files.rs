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

/// The parameters with which S3, Google Cloud Storage, CloudFront, Azure, OSS, OBS and COS sign a URL, and containerd's `ns`.
const SIGNING: &str = "signature expires awsaccesskeyid googleaccessid key-pair-id policy sig se st sp spr sr sv si skoid sktid skt ske \
    sks skv ossaccesskeyid securitytoken security-token accesskeyid q-sign-algorithm q-ak q-sign-time q-key-time q-header-list \
    q-url-param-list q-signature x-cos-security-token x-obs-date x-obs-security-token x-oss-signature-version x-oss-credential \
    x-oss-date x-oss-expires x-oss-signature x-oss-security-token x-oss-additional-headers ns";
const SIGNING_PREFIXES: [&str; 2] = ["x-amz-", "x-goog-"];

/// Passes a download through, without the cache.
pub(super) async fn relay(
    source: &Source,
    request: &Request,
    permit: OwnedSemaphorePermit,
) -> Result<Response, Failure> {
    let credential = credential(request);
    let response = source.forward(request, source.url(&request.path, request.query.as_deref()), &credential).await?;
    Ok(source.relay(response, None, permit))
}

fn credential(request: &Request) -> Credential {
    // With the account a query could reach more than files, such as a bucket's policy.
    let is_lent = request.credential.is_lent && request.query.is_none();
    Credential { is_lent, query: request.query.as_deref().map(Into::into), ..request.credential.clone() }
}

pub(super) async fn answer(
    source: &Arc<Source>,
    request: &Request,
    permit: OwnedSemaphorePermit,
) -> Result<Response, Failure> {
    let (locator, credential) = (request.path.clone(), credential(request));
    let question = source.about_file(&locator, &credential).revalidated(request.revalidates);
    let document = source.document(question).await?;
    let is_relayed = match request.method {
        // The URL may be signed for HEAD alone.
        http::Method::HEAD => document.head.is_refusal && credential.query.is_some(),
        _ => !document.head.is_refusal && document.object().is_none(),
    };
    if is_relayed {
        return relay(source, request, permit).await;
    }
    source.download(request, File { document: successful(document)?, locator, credential }, permit).await
}

pub(super) async fn resolve(source: &Source, locator: &str, credential: &Credential) -> Result<Resolved, Failure> {
    let url = source.url(locator, credential.query.as_deref());
    let mut document = source.client.probe(&url, credential).await?;
    source.name_by_etag(
        &mut document,
        &format!(
            "{locator}?{}",
            selectors(credential.query.as_deref().unwrap_or_default(), credential.filter.as_deref())
        ),
    );
    Ok(Resolved { document, url, permanent: None })
}

/// Returns the parameters of a query that may select the content.
fn selectors(query: &str, filter: Option<&[String]>) -> String {
    let selects = |parameter: &&str| {
        let name = parameter.split('=').next().unwrap_or_default().to_ascii_lowercase();
        let signs =
            || SIGNING.split(' ').any(|own| own == name) || SIGNING_PREFIXES.iter().any(|it| name.starts_with(it));
        !filter.map_or_else(signs, |filter| filter.iter().any(|own| own.eq_ignore_ascii_case(&name)))
    };
    query.split('&').filter(selects).collect::<Vec<_>>().join("&")
}

#[cfg(test)]
mod tests {
    #[test]
    fn signatures_do_not_select_content() {
        let query = "X-Amz-Date=1&versionId=7&OSSAccessKeyId=a&q-ak=b&sig=c&size=big";
        assert_eq!(super::selectors(query, None), "versionId=7&size=big");
        assert_eq!(super::selectors("t=1&sig=c", Some(&["T".into()])), "sig=c");
    }
}
