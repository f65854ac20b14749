//! Signs reads of S3 with AWS Signature Version 4.

use std::time::SystemTime;

use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use nydus_rafs::Algorithm;
use nydus_registry::http::authority;
use ring::hmac;
use url::Url;

use crate::sources::path;

/// An access key for one region.
pub(crate) struct S3Key {
    id: String,
    secret: String,
    region: String,
}

/// Returns the region in a host such as `bucket.s3.eu-west-1.amazonaws.com`, else the one that most other servers accept.
pub(crate) fn region_of(url: &Url) -> String {
    let mut labels = url.host_str().unwrap_or_default().split('.').skip_while(|label| *label != "s3");
    labels
        .find(|label| label.contains('-') && label.ends_with(|c: char| c.is_ascii_digit()))
        .unwrap_or("us-east-1")
        .into()
}

impl S3Key {
    pub(crate) fn new(id: &str, secret: &str, region: &str) -> Self {
        Self { id: id.into(), secret: secret.into(), region: region.into() }
    }

    /// Returns the headers that authorize a request without a body.
    pub(crate) fn sign(&self, method: &Method, url: &Url, now: SystemTime) -> HeaderMap {
        const SIGNED: &str = "host;x-amz-content-sha256;x-amz-date";
        let time = humantime::format_rfc3339_seconds(now).to_string().replace(['-', ':'], "");
        let (scope, payload) =
            (format!("{}/{}/s3/aws4_request", &time[..8], self.region), Algorithm::Sha256.digest(b""));
        let mut query: Vec<_> =
            url.query_pairs().map(|pair| [pair.0, pair.1].map(|text| path::encode(text.as_bytes()))).collect();
        query.sort_unstable();
        let query = query.iter().map(|pair| pair.join("=")).collect::<Vec<_>>().join("&");
        let (path, host) = (path::canonical(url.path()).unwrap_or_default(), authority(url));
        let headers = format!("host:{host}\nx-amz-content-sha256:{payload}\nx-amz-date:{time}\n");
        let request =
            Algorithm::Sha256.digest(format!("{method}\n{path}\n{query}\n{headers}\n{SIGNED}\n{payload}").as_bytes());
        let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{request}");
        let step = |key: Vec<u8>, part: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes()).as_ref().to_vec()
        };
        let signature =
            hex::encode(scope.split('/').chain([&*text]).fold(format!("AWS4{}", self.secret).into_bytes(), step));
        let authorization =
            format!("AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={SIGNED}, Signature={signature}", self.id);
        let (date, content) = (HeaderName::from_static("x-amz-date"), HeaderName::from_static("x-amz-content-sha256"));
        let all = [(AUTHORIZATION, authorization), (date, time), (content, payload.to_string())];
        all.into_iter().filter_map(|(name, value)| Some((name, HeaderValue::try_from(value).ok()?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_matches_published_example() {
        // "Get Bucket (List Objects)" in Amazon S3's API reference, Signature Calculations for the Authorization Header.
        let key = S3Key::new("AKIAIOSFODNN7EXAMPLE", "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY", "us-east-1");
        let url = Url::parse("https://examplebucket.s3.amazonaws.com/?prefix=J&max-keys=2").unwrap();
        let headers = key.sign(&Method::GET, &url, humantime::parse_rfc3339("2013-05-24T00:00:00Z").unwrap());
        let signature = "Signature=34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7";
        assert!(headers[AUTHORIZATION].to_str().unwrap().ends_with(signature), "{headers:?}");
    }
}
