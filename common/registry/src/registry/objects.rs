//! The URLs of a store's objects, and the authorization of requests for them.

mod chain;
mod keys;
pub(crate) mod refusal;
mod sign;
mod xml;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use http::header::LOCATION;
use http::{HeaderMap, StatusCode};
use nydus_host::sync::lock;
use nydus_host::text::without_userinfo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{Request, Response, Url};

use crate::config::{Backend, Store, parse_url};
use crate::http::loggable;
use crate::registry::{Call, Client, RegistryError};
use keys::Keys;
pub use keys::Role;
pub use sign::{AccessKey, Service};
pub use xml::elements;

/// All but the unreserved characters of RFC 3986 and the slash.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~')
    .remove(b'/');
/// The validity of a presigned URL. It is used for half of that, because a mirror checks each new one at the store.
const PRESIGNED_FOR: Duration = Duration::from_secs(30 * 60);

/// The queries of presigned URLs, each with its key and the time of signing.
type Presigned = HashMap<Url, (String, Arc<AccessKey>, SystemTime)>;

/// The objects of one store, as one source reaches them.
#[derive(Clone)]
pub(crate) struct Objects {
    /// The store, for messages.
    pub(crate) place: String,
    /// It ends with a slash.
    pub(crate) root: Url,
    /// Replaces the host of `root`.
    pub(crate) socket: Option<PathBuf>,
    prefix: String,
    signer: Option<(Service, Keys)>,
    /// The route of a mirror that stands for `root`.
    mirror: Option<Url>,
    presigned: Arc<Mutex<Presigned>>,
}

/// A key of the table, and what is wrong with it.
type Invalid = (&'static str, String);

impl Objects {
    /// Derives the URL and the signer of an object store from its settings, without I/O. Other backends give `None`.
    pub(crate) fn of(backend: &Backend) -> Result<Option<Self>, Invalid> {
        match backend {
            Backend::S3(store) => {
                let region = required("region", &store.region)?.to_owned();
                let domain = if region.starts_with("cn-") {
                    "amazonaws.com.cn"
                } else {
                    "amazonaws.com"
                };
                let amazon = format!("s3.{region}.{domain}");
                let endpoint = endpoint(
                    store,
                    if store.endpoint.is_empty() {
                        &amazon
                    } else {
                        &store.endpoint
                    },
                )?;
                // Without a configured key, AWS's provider chain is used: the environment, a profile or a role.
                let keys = configured_key(store)?.map_or_else(|| Keys::chain(&region), |key| Keys::Fixed(key.into()));
                Self::bucket(store, endpoint, false, Some((Service::S3 { region }, keys))).map(Some)
            }
            Backend::Oss(store) => {
                if store.endpoint.is_empty() {
                    return Err((
                        "endpoint",
                        "is missing: write it like oss-cn-hangzhou.aliyuncs.com".to_owned(),
                    ));
                }
                let endpoint = endpoint(store, &store.endpoint)?;
                let region = store.region.trim_start_matches("oss-").to_owned();
                let service = Service::Oss {
                    bucket: store.bucket_name.clone(),
                    region,
                };
                let signer = configured_key(store)?.map(|key| (service, Keys::Fixed(key.into())));
                // OSS takes the bucket as a subdomain, which an IP address or `localhost` cannot have.
                let has_name = endpoint.domain().is_some_and(|name| name != "localhost");
                Self::bucket(store, endpoint, has_name, signer).map(Some)
            }
            Backend::HttpProxy(store) => Self::server(store).map(Some),
            Backend::LocalFs(_) | Backend::Registry(_) => Ok(None),
        }
    }

    /// Describes a bucket at the endpoint `root`. Its name becomes a subdomain if `in_host` is set, or else a
    /// directory.
    fn bucket(store: &Store, mut root: Url, in_host: bool, signer: Option<(Service, Keys)>) -> Result<Self, Invalid> {
        let name = required("bucket_name", &store.bucket_name)?;
        if store
            .object_prefix
            .rsplit('/')
            .skip(1)
            .any(|part| matches!(part, "." | ".."))
        {
            return Err((
                "object_prefix",
                "has a `.` or `..` part, which a URL cannot express: remove it".to_owned(),
            ));
        }
        let mut place = format!("bucket {name} at {}", crate::http::authority(&root));
        if !store.object_prefix.is_empty() {
            place += &format!(", prefix {}", store.object_prefix);
        }
        if in_host {
            let host = format!("{name}.{}", root.host_str().unwrap_or_default());
            root.set_host(Some(&host))
                .map_err(|_| ("bucket_name", format!("`{name}` cannot be part of a host name")))?;
        } else {
            root.set_path(&format!("{}/{name}/", root.path().trim_end_matches('/')));
        }
        Ok(Self {
            prefix: store.object_prefix.clone(),
            signer,
            ..Self::at(place, root)
        })
    }

    fn server(store: &Store) -> Result<Self, Invalid> {
        let addr = store.addr.trim();
        if addr.starts_with('/') {
            if !store.proxy.url.is_empty() || !store.mirrors.is_empty() {
                return Err(("addr", "is a unix socket: remove `proxy` and `mirrors`".to_owned()));
            }
            let root = Url::parse("http://localhost/").expect("a valid URL");
            return Ok(Self {
                socket: Some(addr.into()),
                ..Self::at(format!("socket {addr}"), root)
            });
        }
        let wanted = "write a URL such as http://127.0.0.1:8000, or the absolute path of a unix socket";
        let root = parse_url(addr).ok().filter(|url| addr.contains("://") && is_bare(url));
        let mut root = root.ok_or_else(|| ("addr", format!("`{}` is not valid: {wanted}", without_userinfo(addr))))?;
        let parts = root
            .path()
            .split('/')
            .chain(store.path.split('/'))
            .filter(|part| !part.is_empty());
        root.set_path(&parts.flat_map(|part| [part, "/"]).collect::<String>());
        Ok(Self::at(format!("server {}", loggable(&root)), root))
    }

    fn at(place: String, root: Url) -> Self {
        let (prefix, presigned) = Default::default();
        Self {
            place,
            root,
            socket: None,
            prefix,
            signer: None,
            mirror: None,
            presigned,
        }
    }

    /// Returns the same objects as the mirror serves them below `route`.
    pub(crate) fn through(&self, mut route: Url) -> Self {
        route.set_path(&format!("{}/", route.path().trim_end_matches('/')));
        Self {
            mirror: Some(route),
            ..self.clone()
        }
    }

    pub(crate) fn is_s3(&self) -> bool {
        matches!(self.signer, Some((Service::S3 { .. }, _)))
    }

    /// Returns the URL of the object for a blob id or file name.
    pub(crate) fn url(&self, name: &str) -> Url {
        let mut url = self.root.clone();
        // A socket serves one blob, at the root.
        if self.socket.is_none() {
            let key = format!("{}{name}", self.prefix);
            url.set_path(&format!("{}{}", self.root.path(), utf8_percent_encode(&key, ESCAPED)));
        }
        url
    }

    /// Sends a signed request. If the store rejects a key of the chain, it is renewed and the request is repeated once.
    pub(crate) async fn call(&self, client: &Client, call: &Call<'_>) -> Result<Response, RegistryError> {
        let Some((service, keys)) = &self.signer else {
            return self.send(client, call, None).await;
        };
        let send =
            async |key: &Option<Arc<AccessKey>>| self.send(client, call, key.as_ref().map(|key| (service, key))).await;
        let mut key = keys.current().await?;
        let mut response = send(&key).await?;
        // S3 answers an expired token with 400, and HEAD has no body that tells.
        let is_denied = |response: &Response| matches!(response.status().as_u16(), 400 | 401 | 403);
        if is_denied(&response) && self.mirror.is_none() {
            let renewed = keys.after_refusal(&key).await?;
            if renewed != key {
                key = renewed;
                response = send(&key).await?;
            }
        }

        // A wrong region and a missing key get a note that names the cause. Other responses are returned as they are.
        let region = response
            .headers()
            .get("x-amz-bucket-region")
            .and_then(|region| region.to_str().ok());
        let is_moved = response.status() == StatusCode::MOVED_PERMANENTLY && !response.headers().contains_key(LOCATION);
        let note = match (region, service) {
            (Some(is), Service::S3 { region }) if is != region && (is_moved || is_denied(&response)) => {
                format!("the bucket is in region {is}; correct `region` and `endpoint`")
            }
            _ if is_moved => "the bucket is elsewhere; correct `region` and `endpoint`".to_owned(),
            _ if is_denied(&response) && key.is_none() => {
                "no access key was found in the configuration, the environment, a profile or a role".to_owned()
            }
            _ => return Ok(response),
        };
        let mut error = client.refusal(&call.method, response).await;
        if let RegistryError::Refused(refusal) = &mut error {
            refusal::annotate(refusal, &note);
        }
        Err(error)
    }

    /// Sends one request: to the store with signed headers, or to its mirror with a presigned URL.
    async fn send(
        &self,
        client: &Client,
        call: &Call<'_>,
        signer: Option<(&Service, &Arc<AccessKey>)>,
    ) -> Result<Response, RegistryError> {
        let mut url = call.url.clone();
        let mut headers = call.own_headers.clone();
        match (&self.mirror, signer) {
            // A mirror reads other ranges than it was asked for, and needs a signature that covers them.
            (Some(route), _) => {
                url = route.clone();
                let key = call.url.path().strip_prefix(self.root.path()).unwrap_or_default();
                url.set_path(&format!("{}{key}", route.path()));
                let query = signer
                    .map(|(service, key)| self.presign(service, key, &call.url))
                    .transpose()?;
                url.set_query(query.as_deref());
            }
            (None, Some((service, key))) => headers = service.sign(key, &call.method, &url, headers)?,
            (None, None) => {}
        }

        let mut request = Request::new(call.method.clone(), url);
        *request.headers_mut() = HeaderMap::clone(client.headers());
        request.headers_mut().extend(call.headers.clone());
        request.headers_mut().extend(headers);
        *request.body_mut() = call.body.clone().map(Into::into);
        client.send(request, call.patience).await
    }

    fn presign(&self, service: &Service, key: &Arc<AccessKey>, url: &Url) -> Result<String, RegistryError> {
        let mut all = lock(&self.presigned);
        all.retain(|_, (_, signer, at)| signer == key && at.elapsed().is_ok_and(|age| age < PRESIGNED_FOR / 2));
        if !all.contains_key(url) {
            all.insert(
                url.clone(),
                (
                    service.presign(key, url, PRESIGNED_FOR)?,
                    key.clone(),
                    SystemTime::now(),
                ),
            );
        }
        Ok(all[url].0.clone())
    }
}

fn required<'v>(key: &'static str, value: &'v str) -> Result<&'v str, Invalid> {
    let is_name = value
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-._:".contains(&byte));
    match value {
        "" => Err((key, "is missing".to_owned())),
        _ if is_name && !value.starts_with('.') => Ok(value),
        _ => Err((
            key,
            format!("`{value}` is not a name: use letters, digits, `-` and `.`"),
        )),
    }
}

fn is_bare(url: &Url) -> bool {
    url.username().is_empty() && url.password().is_none() && url.query().is_none() && url.fragment().is_none()
}

/// Parses an endpoint, and adds the configured scheme if it has none.
fn endpoint(store: &Store, endpoint: &str) -> Result<Url, Invalid> {
    let scheme = match store.scheme.as_str() {
        "" | "https" => "https",
        "http" => "http",
        other => {
            return Err((
                "scheme",
                format!("`{other}` is not a supported scheme: use `http` or `https`"),
            ));
        }
    };
    let whole = if endpoint.contains("://") {
        endpoint.to_owned()
    } else {
        format!("{scheme}://{endpoint}")
    };
    let invalid = || {
        (
            "endpoint",
            format!(
                "`{}` is not valid: write `name` or `name:port`",
                without_userinfo(&whole)
            ),
        )
    };
    parse_url(&whole).ok().filter(is_bare).ok_or_else(invalid)
}

fn configured_key(store: &Store) -> Result<Option<AccessKey>, Invalid> {
    let key = AccessKey::new(&store.access_key_id, &store.access_key_secret, &store.session_token);
    let missing = |key| {
        Err((
            key,
            "is missing: give both `access_key_id` and `access_key_secret`, or none".to_owned(),
        ))
    };
    match (key.id.is_empty(), key.secret.is_empty()) {
        (true, true) if key.token.is_none() => Ok(None),
        (true, _) => missing("access_key_id"),
        (false, true) => missing("access_key_secret"),
        (false, false) => Ok(Some(key)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn objects(kind: &str, table: Value) -> Result<Objects, Invalid> {
        Objects::of(&Backend::from_parts(kind, table).unwrap()).map(Option::unwrap)
    }

    #[test]
    fn urls_follow_each_service() {
        for (kind, table, url) in [
            (
                "s3",
                json!({"region": "eu-west-1", "bucket_name": "b"}),
                "https://s3.eu-west-1.amazonaws.com/b/id",
            ),
            (
                "s3",
                json!({"region": "cn-north-1", "bucket_name": "b"}),
                "https://s3.cn-north-1.amazonaws.com.cn/b/id",
            ),
            (
                "s3",
                json!({"region": "r", "bucket_name": "b", "endpoint": "h:9", "scheme": "http", "object_prefix": "a +?/"}),
                "http://h:9/b/a%20%2B%3F/id",
            ),
            (
                "oss",
                json!({"bucket_name": "b", "endpoint": "o.test", "object_prefix": "p-"}),
                "https://b.o.test/p-id",
            ),
            (
                "oss",
                json!({"bucket_name": "b", "endpoint": "http://127.0.0.1:9"}),
                "http://127.0.0.1:9/b/id",
            ),
            (
                "http-proxy",
                json!({"addr": "http://h:9", "path": "/a/b"}),
                "http://h:9/a/b/id",
            ),
            ("http-proxy", json!({"addr": "https://h/a/"}), "https://h/a/id"),
            ("http-proxy", json!({"addr": "http://h"}), "http://h/id"),
            (
                "http-proxy",
                json!({"addr": "/run/s", "path": "/a"}),
                "http://localhost/",
            ),
        ] {
            assert_eq!(objects(kind, table).unwrap().url("id").as_str(), url);
        }
    }

    #[test]
    fn invalid_settings_name_their_key_and_no_secret() {
        for (kind, key, value) in [
            ("s3", "region", ""),
            ("s3", "bucket_name", "a/b"),
            ("s3", "scheme", "ftp"),
            ("s3", "endpoint", "u:hidden@h"),
            ("s3", "object_prefix", "a/../"),
            ("s3", "access_key_id", ""),
            ("oss", "access_key_secret", ""),
            ("oss", "endpoint", ""),
            ("http-proxy", "addr", "relative.sock"),
        ] {
            let mut table = json!({"region": "r", "bucket_name": "b", "endpoint": "h", "addr": "http://h",
                "access_key_id": "hidden", "access_key_secret": "hidden"});
            objects(kind, table.clone()).unwrap();
            table[key] = value.into();
            let (named, why) = objects(kind, table).err().unwrap();
            assert!(named == key && !why.contains("hidden"), "{key}: {named} {why}");
        }
    }
}
