//! A private bucket of S3 or OSS on loopback, addressed by path.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, MutexGuard};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest as _, Md5};
use serde_json::{Value, json};

use super::signature::Signature;
use crate::sources::content::Content;
use crate::sources::server::{Request, Response, Server};

/// The name of the bucket.
pub const NAME: &str = "blobs";
/// Its region.
pub const REGION: &str = "eu-west-1";
/// The id of its permanent access key.
pub const KEY_ID: &str = "AKIDPERMANENT";
/// The secret of that key. All secrets and tokens of the mocks contain `hidden`.
pub const SECRET: &str = "hidden/permanent+secret";
/// The smallest part but the last.
const MIN_PART: usize = 5 << 20;

/// The bucket.
#[derive(Debug)]
pub struct Bucket {
    /// Its listener, with the log of requests and the count of bytes sent.
    pub server: Server,
    is_oss: bool,
    pub(super) state: Arc<Mutex<State>>,
}

/// An access key that the bucket knows.
#[derive(Debug, Clone, Default)]
pub struct Key {
    /// Its secret.
    pub secret: String,
    /// Its session token, or empty.
    pub token: String,
    /// Whether the token has expired.
    pub is_expired: bool,
}

/// An error that the next requests get.
#[derive(Debug, Clone)]
pub struct Failure {
    /// How many of them.
    pub times: usize,
    /// Only those whose `METHOD target` contains this.
    pub of: &'static str,
    /// The status; with 200 the error is in the body alone.
    pub status: u16,
    /// The error code, such as `SlowDown`.
    pub code: &'static str,
}

/// The contents and switches of a bucket.
#[derive(Debug, Default)]
pub struct State {
    /// The objects, by key.
    pub objects: BTreeMap<String, Content>,
    /// The parts of unfinished uploads, by upload id and number.
    pub uploads: HashMap<String, BTreeMap<u32, Arc<[u8]>>>,
    /// The access keys, by id.
    pub keys: HashMap<String, Key>,
    /// Whether unsigned reads are allowed.
    pub is_public: bool,
    /// It ignores the region of a signature, as MinIO does by default.
    pub accepts_any_region: bool,
    /// Whether it has Object Lock with a default retention, so that each object and part needs a checksum.
    pub has_object_lock: bool,
    /// The injected error.
    pub failure: Option<Failure>,
    begun: u32,
}

impl Bucket {
    /// Starts an empty one of `kind`, which is `s3` or `oss`.
    pub fn start(kind: &str) -> io::Result<Self> {
        Self::start_at(kind, Ipv4Addr::LOCALHOST.into())
    }

    /// The same on another address of this machine.
    pub fn start_at(kind: &str, ip: IpAddr) -> io::Result<Self> {
        let keys = HashMap::from([(
            KEY_ID.into(),
            Key {
                secret: SECRET.into(),
                ..Key::default()
            },
        )]);
        let state = Arc::new(Mutex::new(State {
            keys,
            ..State::default()
        }));
        let is_oss = kind == "oss";
        let shared = state.clone();
        let server = Server::start(ip, move |request| {
            let answer = shared.lock().unwrap().answer(request, is_oss);
            // As the real ones do, an error repeats the session token.
            answer.unwrap_or_else(|(status, code)| {
                let token = Signature::of(request)
                    .map(|signature| signature.token)
                    .unwrap_or_default();
                let error =
                    format!("<Code>{code}</Code><Message>The mock says no.</Message><Token-0>{token}</Token-0>");
                xml(status, format!("<Error>{error}</Error>"))
            })
        })?;
        Ok(Self { server, is_oss, state })
    }

    /// Returns its table for `--backend-config` and for nydusd, with the permanent key.
    pub fn config(&self) -> Value {
        let mut table = json!({"scheme": "http", "endpoint": self.server.address.to_string(), "bucket_name": NAME,
            "access_key_id": KEY_ID, "access_key_secret": SECRET});
        if !self.is_oss {
            table["region"] = REGION.into();
        }
        table
    }

    /// Locks its contents and switches.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Adds or replaces an object.
    pub fn put(&self, key: &str, bytes: impl AsRef<[u8]>) {
        self.state().objects.insert(key.into(), Content::of(bytes));
    }

    /// Returns an object.
    pub fn get(&self, key: &str) -> Option<Vec<u8>> {
        self.state().objects.get(key).map(Content::bytes)
    }

    /// Fails the next `times` requests whose `METHOD target` contains `of`.
    pub fn fail(&self, times: usize, of: &'static str, status: u16, code: &'static str) {
        self.state().failure = Some(Failure {
            times,
            of,
            status,
            code,
        });
    }

    /// Lets all session tokens expire.
    pub fn expire_tokens(&self) {
        self.state()
            .keys
            .values_mut()
            .for_each(|key| key.is_expired = !key.token.is_empty());
    }
}

/// A status and an error code.
type Refusal = (u16, &'static str);

impl State {
    fn answer(&mut self, request: &Request, is_oss: bool) -> Result<Response, Refusal> {
        let line = format!("{} {}", request.method, request.target);
        if let Some(failure) = self
            .failure
            .as_mut()
            .filter(|failure| failure.times > 0 && line.contains(failure.of))
        {
            failure.times -= 1;
            return Err((failure.status, failure.code));
        }
        self.authorize(request, is_oss)?;
        let path = request.path();
        let query = request.query();
        let body = &request.body;
        let key = path
            .strip_prefix(&format!("/{NAME}/"))
            .ok_or((404, "NoSuchBucket"))?
            .to_owned();
        if matches!(&*request.method, "PUT" | "POST") && request.header("content-length").is_empty() {
            return Err((411, "MissingContentLength"));
        }
        let sum = request.header("x-amz-content-sha256");
        if sum.len() == 64 && sum != Content::of(body).sha256() {
            return Err((400, "XAmzContentSHA256Mismatch"));
        }
        match request.header("content-md5") {
            "" if self.has_object_lock && request.method == "PUT" => return Err((400, "InvalidRequest")),
            sum if !sum.is_empty() && sum != STANDARD.encode(Md5::digest(body)) => return Err((400, "BadDigest")),
            _ => {}
        }
        let no_upload = (404, "NoSuchUpload");
        match (&*request.method, query.get("uploadId")) {
            ("GET" | "HEAD", None) => {
                let content = self.objects.get(&key).ok_or((404, "NoSuchKey"))?;
                // A hash of the ends, since that of a large object would slow each range.
                let ends = [0..content.size.min(64), content.size.saturating_sub(64)..content.size];
                let ends: Vec<_> = ends.into_iter().flat_map(|end| content.parts(end)).collect();
                Ok(Response::file(request, content).header("ETag", tag(&ends.concat())))
            }
            ("PUT", None) => {
                self.objects.insert(key, Content::of(body));
                Ok(Response::new(200).header("ETag", tag(body)))
            }
            ("POST", None) if query.contains_key("uploads") => {
                self.begun += 1;
                let id = format!("up/load+{}", self.begun);
                self.uploads.insert(id.clone(), BTreeMap::new());
                Ok(xml(
                    200,
                    format!("<InitiateMultipartUploadResult><UploadId>{id}</UploadId></InitiateMultipartUploadResult>"),
                ))
            }
            ("PUT", Some(id)) => {
                let number = query
                    .get("partNumber")
                    .and_then(|number| number.parse().ok())
                    .filter(|number| *number > 0);
                self.uploads
                    .get_mut(id)
                    .ok_or(no_upload)?
                    .insert(number.ok_or((400, "InvalidArgument"))?, body.clone());
                Ok(Response::new(200).header("ETag", tag(body)))
            }
            ("POST", Some(id)) => {
                let parts = self.uploads.get(id).ok_or(no_upload)?;
                let entry = |(number, part): (_, &Arc<[u8]>)| {
                    format!(
                        "<Part><PartNumber>{number}</PartNumber><ETag>{}</ETag></Part>",
                        tag(part)
                    )
                };
                if !String::from_utf8_lossy(body).contains(&parts.iter().map(entry).collect::<String>()) {
                    return Err((400, "InvalidPart"));
                }
                if parts.values().rev().skip(1).any(|part| part.len() < MIN_PART) {
                    return Err((400, "EntityTooSmall"));
                }
                self.objects
                    .insert(key, Content::of(parts.values().cloned().collect::<Vec<_>>().concat()));
                self.uploads.remove(id);
                Ok(xml(
                    200,
                    "<CompleteMultipartUploadResult></CompleteMultipartUploadResult>".into(),
                ))
            }
            ("DELETE", Some(id)) => self.uploads.remove(id).map(|_| Response::new(204)).ok_or(no_upload),
            _ => Err((405, "MethodNotAllowed")),
        }
    }

    fn authorize(&self, request: &Request, is_oss: bool) -> Result<(), Refusal> {
        let Some(signature) = Signature::of(request).filter(|signature| signature.is_oss == is_oss) else {
            let is_read = matches!(&*request.method, "GET" | "HEAD") && request.header("authorization").is_empty();
            return if self.is_public && is_read {
                Ok(())
            } else {
                Err((403, "AccessDenied"))
            };
        };
        match self.keys.get(&signature.key_id).ok_or((403, "InvalidAccessKeyId"))? {
            _ if !self.accepts_any_region && !["", REGION].contains(&&*signature.region) => {
                Err((400, "AuthorizationHeaderMalformed"))
            }
            key if !signature.is_made_with(&key.secret) => Err((403, "SignatureDoesNotMatch")),
            key if key.token != signature.token => Err((400, "InvalidToken")),
            key if key.is_expired && is_oss => Err((403, "SecurityTokenExpired")),
            key if key.is_expired => Err((400, "ExpiredToken")),
            _ => Ok(()),
        }
    }
}

fn tag(bytes: &[u8]) -> String {
    format!("\"{}\"", &Content::of(bytes).sha256()[..32])
}

pub(super) fn xml(status: u16, body: String) -> Response {
    let document = format!("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n{body}");
    Response::whole(status, Content::of(document)).header("Content-Type", "application/xml")
}
