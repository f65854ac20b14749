//! A file server that is also an S3 bucket.
//!
//! | in a path | habit |
//! | --- | --- |
//! | `weak`, `untagged`, `unsized` | a weak `ETag`, none, or no length and no ranges |
//! | `careless` | ignores `If-Match` |
//! | `signed` | needs a Signature Version 4 of [`KEY_ID`], in `Authorization` or in the query |

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, RwLock};

use super::content::Content;
use super::server::{Request, Response, Server, encode};
use crate::stores::signature::{Signature, derive};

/// The access key id of the bucket.
pub const KEY_ID: &str = "AKIDEXAMPLE";
/// Its secret access key.
pub const SECRET: &str = "only/the+bucket-knows";
/// Its region.
pub const REGION: &str = "eu-west-1";

/// The server.
#[derive(Debug)]
pub struct Files {
    /// Its listener.
    pub server: Server,
    /// Contents and entity tags, by path.
    files: Arc<RwLock<HashMap<String, (Content, String)>>>,
}

impl Files {
    /// Starts an empty one.
    pub fn start(ip: IpAddr) -> io::Result<Self> {
        let files = Arc::<RwLock<HashMap<_, _>>>::default();
        let shared = files.clone();
        let server = Server::start(ip, move |request| match request.query().contains_key("list-type") {
            true => list(request, shared.read().unwrap().keys()),
            false => answer(request, shared.read().unwrap().get(&request.path())),
        })?;
        Ok(Self { server, files })
    }

    /// Adds or replaces a file.
    pub fn put(&self, path: &str, content: &Content) {
        self.files.write().unwrap().insert(
            path.into(),
            (content.clone(), format!("\"{}\"", &content.sha256()[..32])),
        );
    }

    /// Returns a query that allows GET of `path`. It differs for each `expires`.
    pub fn presign(&self, path: &str, expires: u32) -> String {
        let query = format!(
            "X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential={KEY_ID}%2F20260101%2F{REGION}%2Fs3%2Faws4_request\
             &X-Amz-Date=20260101T000000Z&X-Amz-Expires={expires}&X-Amz-SignedHeaders=host"
        );
        let canonical = format!(
            "GET\n{}\n{query}\nhost:{}\n\nhost\nUNSIGNED-PAYLOAD",
            encode(path),
            self.server.address
        );
        format!("{query}&X-Amz-Signature={}", sign("20260101T000000Z", &canonical))
    }
}

/// Lists the bucket at the request's path, two keys a page.
fn list<'a>(request: &Request, paths: impl Iterator<Item = &'a String>) -> Response {
    let bucket = request.path();
    let query = request.query();
    if bucket.contains("signed") && is_signed(request) != Some(true) {
        return Response::new(403);
    }
    let mut keys: Vec<&str> = paths
        .filter_map(|path| path.strip_prefix(&bucket))
        .filter(|key| key.starts_with(&query["prefix"]))
        .collect();
    keys.sort_unstable();
    let start = query
        .get("continuation-token")
        .map_or(0, |token| token.trim_start_matches("a&b/").parse().unwrap());
    let entry = |key: &&str| format!("<Contents><Key>{}</Key></Contents>", encode(key).replace("%20", "+"));
    let entries: String = keys.iter().skip(start).take(2).map(entry).collect();
    let next = (start + 2 < keys.len())
        .then(|| format!("<NextContinuationToken>a&amp;b/{}</NextContinuationToken>", start + 2));
    Response::document(
        request,
        "application/xml",
        format!(
            "<ListBucketResult>{entries}{}</ListBucketResult>",
            next.unwrap_or_default()
        ),
    )
}

fn answer(request: &Request, file: Option<&(Content, String)>) -> Response {
    let has = |habit: &str| request.path().contains(habit);
    match file {
        _ if has("signed") && is_signed(request) != Some(true) => Response::new(403),
        None => Response::new(404),
        Some((content, _)) if has("untagged") => Response::file(request, content),
        Some((content, etag)) if has("weak") => Response::file(request, content).header("ETag", format!("W/{etag}")),
        Some((content, etag)) if has("unsized") => Response::whole(200, content.clone())
            .header("ETag", etag)
            .without_length(),
        Some((_, etag)) if !has("careless") && !["", etag].contains(&request.header("if-match")) => Response::new(412),
        Some((content, etag)) => Response::file(request, content).header("ETag", etag),
    }
}

fn sign(time: &str, canonical_request: &str) -> String {
    let scope = format!("{}/{REGION}/s3/aws4_request", &time[..8]);
    let text = format!(
        "AWS4-HMAC-SHA256\n{time}\n{scope}\n{}",
        Content::of(canonical_request).sha256()
    );
    derive(&format!("AWS4{SECRET}"), scope.split('/').chain([text.as_str()]))
}

fn is_signed(request: &Request) -> Option<bool> {
    Signature::of(request).map(|it| it.key_id == KEY_ID && it.region == REGION && it.is_made_with(SECRET))
}
