//! A document: a small answer of a source that is not read in pieces, such as a revision, a tree, a page or the headers
//! of a file.
//!
//! ```text
//!     magic "shoaldc1" | head (postcard) | body | table
//! ```

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::{HeaderValue, StatusCode};
use nydus_rafs::Digest;
use nydus_scheduler::Object;
use serde::{Deserialize, Serialize};

const MAGIC: &[u8; 8] = b"shoaldc1";
/// The largest body that is taken from a source.
pub const MAX_BODY: usize = 32 << 20;
/// The largest document, with longer links and its table.
pub const MAX_DOCUMENT: usize = 4 * MAX_BODY;

/// The header of a file's document with its locator, by which the cache is listed.
pub const LOCATOR: &str = "locator";

#[derive(Debug, Clone, Default)]
pub struct Document {
    pub head: Head,
    pub body: Bytes,
    /// What the front end looks up in it: lines of fields that are separated by tabs, the first being the key.
    pub table: Bytes,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Head {
    /// Seconds since 1970.
    pub fetched: u64,
    pub source: String,
    /// It was given to an anonymous caller.
    pub is_public: bool,
    /// It changes only with the rights to it.
    pub is_immutable: bool,
    /// It never serves during an outage.
    pub is_refusal: bool,
    pub status: u16,
    /// Names in lower case.
    pub headers: Vec<(String, String)>,
    /// Of the file that it describes.
    pub object: Option<[u8; 32]>,
    pub size: Option<u64>,
}

pub fn seconds_since_1970() -> u64 {
    unix_seconds(SystemTime::now())
}

pub(crate) fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

impl From<Head> for Document {
    fn from(head: Head) -> Self {
        Self {
            head,
            ..Self::default()
        }
    }
}

impl Document {
    pub fn encode(&self) -> Vec<u8> {
        let head = postcard::to_allocvec(&(&self.head, self.body.len())).expect("strings and numbers can be encoded");
        [MAGIC, &head[..], &self.body, &self.table].concat()
    }

    pub fn decode(bytes: &Bytes) -> Option<Self> {
        let ((head, length), rest) = postcard::take_from_bytes::<(Head, usize)>(bytes.strip_prefix(MAGIC)?).ok()?;
        let (body, table) = rest.split_at_checked(length)?;
        Some(Self {
            head,
            body: bytes.slice_ref(body),
            table: bytes.slice_ref(table),
        })
    }

    /// Hashes what it says, without the time.
    pub fn sum(&self) -> [u8; 32] {
        let head = postcard::to_allocvec(&(self.head.status, self.head.object, self.head.size));
        blake3::Hasher::new()
            .update(&head.expect("numbers can be encoded"))
            .update(&self.body)
            .finalize()
            .into()
    }

    /// Returns its age; none if the clock was set back.
    pub fn age(&self) -> Option<Duration> {
        seconds_since_1970()
            .checked_sub(self.head.fetched)
            .map(Duration::from_secs)
    }

    pub fn status(&self) -> StatusCode {
        StatusCode::from_u16(self.head.status).unwrap_or(StatusCode::BAD_GATEWAY)
    }

    /// Whether it concerns the source's health, and so is not kept.
    pub fn is_failure(&self) -> bool {
        matches!(self.head.status, 408 | 429 | 500..)
    }

    pub fn object(&self) -> Option<Object> {
        self.head.object.map(|digest| Object(Digest(digest)))
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.head
            .headers
            .iter()
            .find(|(own, _)| own == name)
            .map(|(_, value)| value.as_str())
    }

    pub fn header_value(&self, name: &str) -> Option<HeaderValue> {
        self.header(name)?.parse().ok()
    }

    pub fn set_header(&mut self, name: &str, value: Option<String>) {
        self.head.headers.retain(|(own, _)| own != name);
        self.head.headers.extend(value.map(|value| (name.to_owned(), value)));
    }

    /// Returns the other fields of the table's line for `key`.
    pub fn row(&self, key: &str) -> Option<Vec<&str>> {
        let mut lines = std::str::from_utf8(&self.table).ok()?.lines();
        lines
            .find_map(|line| line.strip_prefix(key)?.strip_prefix('\t'))
            .map(|rest| rest.split('\t').collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_is_stable() {
        let head = Head {
            fetched: 1_800_000_000,
            source: "hub".into(),
            is_public: true,
            status: 200,
            headers: vec![("etag".into(), "e".into())],
            size: Some(5),
            ..Head::default()
        };
        let bytes = Document {
            head,
            body: "body".into(),
            table: "ab\tx\na\ty\tz\n".into(),
        }
        .encode();
        assert_eq!(
            bytes,
            b"shoaldc1\x80\xa4\xa7\xda\x06\x03hub\x01\0\0\xc8\x01\x01\x04etag\x01e\0\x01\x05\x04bodyab\tx\na\ty\tz\n"
        );
        let document = Document::decode(&bytes.into()).unwrap();
        assert_eq!(
            (document.header("etag"), document.row("a"), document.row("b")),
            (Some("e"), Some(vec!["y", "z"]), None)
        );
        assert_eq!(document.body, "body");
    }
}
