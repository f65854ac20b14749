//! Checks the signatures of S3 (version 4) and OSS (versions 1 and 4), in a header or in the query.

use std::collections::BTreeMap;

use base64::Engine as _;
use ring::hmac;

use crate::sources::content::Content;
use crate::sources::server::{Request, encode};

/// The signature of a request with the bucket in its path.
#[derive(Debug)]
pub struct Signature {
    /// The access key id.
    pub key_id: String,
    /// The session token, or empty.
    pub token: String,
    /// The region; empty in version 1.
    pub region: String,
    /// Whether it is one of OSS.
    pub is_oss: bool,
    /// The parts of the scope; none in version 1.
    scope: Vec<String>,
    text: String,
    value: String,
}

impl Signature {
    /// Returns `None` for a request without a well-formed one.
    pub fn of(request: &Request) -> Option<Self> {
        let (query, authorization): (BTreeMap<_, _>, _) =
            (request.query().into_iter().collect(), request.header("authorization"));
        if authorization.starts_with("OSS ") || query.contains_key("OSSAccessKeyId") {
            return Self::version_1(request, &query);
        }
        Self::version_4(
            request,
            query.clone(),
            authorization.starts_with("OSS4") || query.contains_key("x-oss-signature"),
        )
    }

    /// Returns whether it was made with `secret`.
    pub fn is_made_with(&self, secret: &str) -> bool {
        let expected = if self.scope.is_empty() {
            let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.as_bytes());
            base64::engine::general_purpose::STANDARD.encode(hmac::sign(&key, self.text.as_bytes()))
        } else {
            let root = format!("{}{secret}", if self.is_oss { "aliyun_v4" } else { "AWS4" });
            derive(&root, self.scope.iter().chain([&self.text]).map(String::as_str))
        };
        expected == self.value
    }

    fn version_1(request: &Request, query: &BTreeMap<String, String>) -> Option<Self> {
        let (key_id, value, time, token) = match request.header("authorization").strip_prefix("OSS ") {
            Some(both) => {
                let (id, value) = both.split_once(':')?;
                (
                    id,
                    value,
                    request.header("date"),
                    request.header("x-oss-security-token"),
                )
            }
            None => {
                let field = |name: &str| query.get(name).map(String::as_str);
                (
                    field("OSSAccessKeyId")?,
                    field("Signature")?,
                    field("Expires")?,
                    field("security-token").unwrap_or(""),
                )
            }
        };
        let headers = lines(
            request,
            request.header_names().filter(|name| name.starts_with("x-oss-")),
        );
        let is_signed = |name: &str| ["partNumber", "security-token", "uploadId", "uploads"].contains(&name);
        let pair = |(name, value): (&String, &String)| {
            if value.is_empty() {
                name.clone()
            } else {
                format!("{name}={value}")
            }
        };
        let pairs: Vec<_> = query.iter().filter(|(name, _)| is_signed(name)).map(pair).collect();
        let resource = format!(
            "{}{}{}",
            request.path(),
            if pairs.is_empty() { "" } else { "?" },
            pairs.join("&")
        );
        let method = &request.method;
        let sum = request.header("content-md5");
        let kind = request.header("content-type");
        let text = format!("{method}\n{sum}\n{kind}\n{time}\n{headers}{resource}");
        let key_id = key_id.into();
        let token = token.into();
        let value = value.into();
        Some(Self {
            key_id,
            token,
            region: String::new(),
            is_oss: true,
            scope: Vec::new(),
            text,
            value,
        })
    }

    fn version_4(request: &Request, mut query: BTreeMap<String, String>, is_oss: bool) -> Option<Self> {
        let (prefix, algorithm) = if is_oss {
            ("x-oss-", "OSS4-HMAC-SHA256")
        } else {
            ("x-amz-", "AWS4-HMAC-SHA256")
        };
        let in_query = query.remove(if is_oss { "x-oss-signature" } else { "X-Amz-Signature" });
        let parameter = |name: &str| {
            let found = query
                .iter()
                .find(|(key, _)| key.eq_ignore_ascii_case(&format!("{prefix}{name}")));
            found.map(|(_, value)| value.as_str())
        };
        let header = |name: &str| request.header(&format!("{prefix}{name}"));
        let field = |name: &str| {
            request
                .header("authorization")
                .split_once(&format!("{name}="))?
                .1
                .split(',')
                .next()
        };
        let (value, credential, time, token, listed, payload) = match &in_query {
            Some(value) => {
                let listed = parameter(if is_oss { "additional-headers" } else { "signedheaders" });
                let token = parameter("security-token").unwrap_or("");
                (
                    value.as_str(),
                    parameter("credential")?,
                    parameter("date")?,
                    token,
                    listed,
                    "UNSIGNED-PAYLOAD",
                )
            }
            None => {
                let listed = field(if is_oss { "AdditionalHeaders" } else { "SignedHeaders" });
                let payload = Some(header("content-sha256")).filter(|payload| !payload.is_empty())?;
                (
                    field("Signature")?,
                    field("Credential")?,
                    header("date"),
                    header("security-token"),
                    listed,
                    payload,
                )
            }
        };
        let listed = listed.unwrap_or("");
        let is_listed = |name: &str| listed.split(';').any(|listed| listed == name);
        let is_required = |name: &str| match is_oss {
            true => name.starts_with(prefix) || matches!(name, "content-type" | "content-md5"),
            false => name.starts_with(prefix) || name == "host",
        };
        if !is_oss && request.header_names().any(|name| is_required(name) && !is_listed(name)) {
            return None;
        }
        let headers = lines(
            request,
            request
                .header_names()
                .filter(|name| is_required(name) || is_listed(name)),
        );
        let pair = |(name, value): (&String, &String)| match value.as_str() {
            "" if is_oss => name.clone(),
            value => format!("{name}={}", encode(value).replace('/', "%2F")),
        };
        let path = encode(&request.path());
        let pairs = query.iter().map(pair).collect::<Vec<_>>().join("&");
        let canonical = format!("{}\n{path}\n{pairs}\n{headers}\n{listed}\n{payload}", request.method);
        let (key_id, scope) = credential.split_once('/')?;
        let text = format!("{algorithm}\n{time}\n{scope}\n{}", Content::of(canonical).sha256());
        let region = scope.split('/').nth(1)?;
        let service = if is_oss {
            "oss/aliyun_v4_request"
        } else {
            "s3/aws4_request"
        };
        (scope == format!("{}/{region}/{service}", time.get(..8)?)).then(|| Self {
            key_id: key_id.into(),
            token: token.into(),
            region: region.into(),
            is_oss,
            scope: scope.split('/').map(Into::into).collect(),
            text,
            value: value.into(),
        })
    }
}

/// Returns the hex of a chain of HMAC-SHA256 from the key `root` over `parts`.
pub(crate) fn derive<'a>(root: &str, parts: impl Iterator<Item = &'a str>) -> String {
    let step = |key: Vec<u8>, part: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes())
            .as_ref()
            .to_vec()
    };
    hex::encode(parts.fold(root.as_bytes().to_vec(), step))
}

fn lines<'a>(request: &Request, names: impl Iterator<Item = &'a str>) -> String {
    let mut names: Vec<_> = names.collect();
    names.sort_unstable();
    names
        .iter()
        .map(|name| format!("{name}:{}\n", request.header(name)))
        .collect()
}
