//! Finds the files of HTTP and S3 servers.

pub(crate) mod bucket;
pub(crate) mod front;

use std::sync::Arc;

use nydus_backend_core::origin::Credential;
use url::Url;

use crate::sources::source::question::{Outcome, SourceError, Validation};
use crate::sources::source::{Resolved, Source, file_name};

/// The parameters with which S3, Google Cloud Storage, CloudFront, Azure, OSS, OBS and COS sign a URL, and containerd's
/// `ns`.
const SIGNING: &str = "signature expires awsaccesskeyid googleaccessid key-pair-id policy sig se st sp spr sr sv si \
    skoid sktid skt ske sks skv ossaccesskeyid securitytoken security-token accesskeyid q-sign-algorithm q-ak \
    q-sign-time q-key-time q-header-list q-url-param-list q-signature x-cos-security-token x-obs-date \
    x-obs-security-token x-oss-signature-version x-oss-credential x-oss-date x-oss-expires x-oss-signature \
    x-oss-security-token x-oss-additional-headers ns";
const SIGNING_PREFIXES: [&str; 2] = ["x-amz-", "x-goog-"];

/// Returns the URL of a file as its caller has spelled it. A signature for S3 is over the canonical path.
pub(crate) fn url(source: &Source, locator: &str, credential: &Credential) -> Url {
    let spelling = credential
        .spelling
        .as_deref()
        .filter(|_| !source.client.signs(credential));
    source.url(spelling.unwrap_or(locator), credential.query.as_deref())
}

/// Returns the metadata of a file on an HTTP or S3 server.
pub(crate) async fn describe(
    source: &Arc<Source>,
    locator: &str,
    credential: &Credential,
    validation: Validation,
) -> Outcome {
    // Each percent-encoding (spelling) of a path is cached by itself. In an outage the canonical one stands in.
    let canonical = async {
        credential.spelling.as_deref().filter(|spelling| *spelling != locator)?;
        let unspelled = Credential {
            spelling: None,
            ..credential.clone()
        };
        source.copy(&file_name(locator), &unspelled, validation).await
    };
    source
        .document_or(source.about_file(locator, credential).validated(validation), canonical)
        .await
}

pub(crate) async fn resolve(source: &Source, locator: &str, credential: &Credential) -> Result<Resolved, SourceError> {
    let url = url(source, locator, credential);
    let mut document = source.client.probe(&url, credential).await?;
    source.name_by_etag(
        &mut document,
        &format!(
            "{locator}?{}",
            selectors(
                credential.query.as_deref().unwrap_or_default(),
                credential.filter.as_deref()
            )
        ),
    );
    Ok(Resolved {
        document,
        url,
        permanent: None,
    })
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
