//! The requests of the mock registry.

use std::collections::HashMap;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::net::TcpStream;

/// A received request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// Its method.
    pub method: String,
    /// Path and query, as sent.
    pub target: String,
    headers: HashMap<String, String>,
    pub(super) body: Bytes,
}

impl Request {
    /// Returns the target without its query.
    pub fn path(&self) -> &str {
        self.target.split('?').next().unwrap_or_default()
    }

    /// Returns the first header of this lower-case name, or an empty string.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    /// Returns whether it asks for something in this repository.
    pub fn is_for(&self, repository: &str) -> bool {
        self.subject().is_some_and(|(name, _)| name == repository)
    }

    /// Returns the first and the last byte of a range that states both.
    pub fn range(&self) -> Option<(u64, u64)> {
        let (first, last) = self.range_ends()?;
        first.parse().ok().zip(last.parse().ok())
    }

    /// Returns what its range selects of `size` bytes, which is empty if it cannot be satisfied.
    pub(super) fn range_of(&self, size: usize) -> Option<Range<usize>> {
        Some(match self.range_ends()? {
            ("", suffix) => size.saturating_sub(suffix.parse().ok()?)..size,
            (first, "") => first.parse().ok()?..size,
            (first, last) => first.parse().ok()?..size.min(last.parse::<usize>().ok()?.saturating_add(1)),
        })
    }

    fn range_ends(&self) -> Option<(&str, &str)> {
        self.header("range").strip_prefix("bytes=")?.split_once('-')
    }

    /// Returns the repository and the place in it, such as `manifests/latest`.
    pub(super) fn subject(&self) -> Option<(&str, &str)> {
        let rest = self.path().strip_prefix("/v2/")?;
        let (slash, _) = rest.rmatch_indices('/').nth(1)?;
        Some((&rest[..slash], &rest[slash + 1..]))
    }

    /// Returns the repository and the id of an upload, which is empty for a new one.
    pub(super) fn upload(&self) -> Option<(&str, &str)> {
        self.path().strip_prefix("/v2/")?.split_once("/blobs/uploads/")
    }

    /// Returns a parameter of its query.
    pub(super) fn parameter(&self, name: &str) -> Option<String> {
        let (_, query) = self.target.split_once('?')?;
        url::form_urlencoded::parse(query.as_bytes())
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.into_owned())
    }

    pub(super) fn is_for_blob(&self) -> bool {
        self.subject().is_some_and(|(_, place)| place.starts_with("blobs/"))
    }

    pub(super) fn is_head(&self) -> bool {
        self.method == "HEAD"
    }

    pub(super) async fn read(stream: &mut BufReader<TcpStream>) -> io::Result<Self> {
        let mut lines = stream.lines();
        let first = lines.next_line().await?.unwrap_or_default();
        let [method, target, _] = first.split(' ').collect::<Vec<_>>()[..] else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let mut request = Self {
            method: method.into(),
            target: target.into(),
            headers: HashMap::new(),
            body: Bytes::new(),
        };
        while let Some((name, value)) = lines.next_line().await?.unwrap_or_default().split_once(':') {
            request
                .headers
                .entry(name.to_ascii_lowercase())
                .or_insert_with(|| value.trim().to_owned());
        }
        let mut body = vec![0; request.header("content-length").parse().unwrap_or(0)];
        stream.read_exact(&mut body).await?;
        while request.header("transfer-encoding") == "chunked" {
            let line = stream.lines().next_line().await?.unwrap_or_default();
            let length = u64::from_str_radix(&line, 16).map_err(io::Error::other)?;
            stream.take(length).read_to_end(&mut body).await?;
            stream.lines().next_line().await?;
            if length == 0 {
                break;
            }
        }
        request.body = body.into();
        Ok(request)
    }
}
