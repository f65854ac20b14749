//! The JSON of the control socket's routes for collections: models, artifacts, files, and what was put.
//!
//! | request | body | response |
//! | --- | --- | --- |
//! | `POST /files/list` | [`Named`] | [`Listing`], with [`Omissions`] |
//! | `POST /files/choose` | [`Choice`] | [`Named`] |
//! | `GET /files/content?url=&object=` | | the bytes; takes `Range` |
//! | `POST /files/status` | [`Named`] | [`Status`] |
//! | `POST /images` | [`Named`] | [`Line`]s, then [`Image`], with [`Omissions`] |
//! | `GET /images/layer?url=` | | the tar with the bootstrap |
//! | `POST /puts` | [`Put`] | [`Upload`] |
//! | `PUT /puts/UPLOAD/SHA256?offset=` | the bytes | |
//! | `POST /puts/UPLOAD` | | [`Line`]s, then [`Item`] |
//! | `POST /cache/pin` | [`Pin`] | [`Line`]s, then [`Item`], with [`Omissions`] |
//! | `POST /cache/unpin` | [`Named`] | [`Released`] |
//! | `POST /cache/rm` | [`Named`] | [`Removed`] |
//!
//! A credential is the header `Authorization`. Times are seconds since 1970.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The most files of a collection: a bootstrap has no more blobs.
pub const MAX_FILES: usize = 65_535;

/// Stands for `Authorization` if there is none, and the URL is a hub's. Only the mirror knows which URLs are.
pub const HUB_AUTHORIZATION: &str = "x-shoal-hub-authorization";

/// Ends the text of an error that a rate limit has caused. A [`Line`] has no other place for the time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[display("{}{} s", Self::LEAD, self.0.as_secs())]
pub struct RetryAfter(pub Duration);

impl RetryAfter {
    const LEAD: &str = "; the limit ends in ";

    /// Finds it in the text of an error.
    pub fn find(text: &str) -> Option<Self> {
        let (seconds, _) = text.rsplit_once(Self::LEAD)?.1.split_once(" s")?;
        Some(Self(Duration::from_secs(seconds.parse::<u32>().ok()?.into())))
    }
}

/// What is at a URL, and not among its files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Omissions {
    /// Sentences for the user.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The paths of the files that cannot be stored under their names.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unusable: Vec<String>,
    /// The URL with all weight files, if the key `weights` has left some out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub all_weights: Option<String>,
    /// A `WORD` or the key `weights` has chosen the files.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_selection: bool,
    /// The bytes that the mirror can cache, if the files do not fit. Only in the response to `/files/list`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lacking_room: Option<u64>,
    /// What would make room for them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub room_remedy: Option<String>,
}

/// A response with the fields of both.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WithOmissions<T> {
    #[serde(flatten)]
    pub value: T,
    #[serde(flatten)]
    pub omissions: Omissions,
}

/// Returns the name under which `/v2/_refuted` lists a layer. That route needs no login, so it shows no digest.
pub fn concealed(layer: &str) -> String {
    nydus_rafs::Algorithm::Sha256.digest(layer.as_bytes()).to_string()
}

/// A request about one URL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Named {
    pub url: String,
}

/// Asks for a URL that names only some of the files at a hub's URL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Choice {
    pub url: String,
    /// As in its [`Listing`]. The key `weights` does not apply.
    pub paths: Vec<String>,
}

/// The files at a URL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// With the commit or digest that the URL stands for at the moment.
    pub url: String,
    /// What a download is called by default.
    pub name: String,
    /// The URL names its one file, and no directory.
    pub is_file: bool,
    pub files: Vec<File>,
}

/// A file, or an empty directory if its path ends with a slash.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct File {
    pub path: String,
    pub size: u64,
    /// Its blob in the cache. It changes with the content.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub object: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sha256: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub executable: bool,
    /// Only the mirror can check it, and only in a response from its first byte on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_start: bool,
}

/// Refuses paths that could lead out of a directory, or that no directory can hold together.
pub fn check_paths<'a>(paths: impl IntoIterator<Item = &'a str>) -> Result<(), String> {
    let mut files = BTreeSet::new();
    let mut parents = BTreeSet::new();
    for path in paths {
        let is_name = |name: &str| !matches!(name, "" | "." | "..") && name.len() <= 255 && !name.contains('\0');
        if path.len() > 4000 || !path.strip_suffix('/').unwrap_or(path).split('/').all(is_name) {
            return Err(format!(
                "{path:?} is not a relative path of names up to 255 bytes, without `.` and `..`"
            ));
        }
        parents.extend(path.match_indices('/').map(|(at, _)| &path[..at]));
        if !files.insert(path) {
            return Err(format!("{path:?} is listed twice"));
        }
        if files.len() > MAX_FILES {
            return Err(format!("there are more than {MAX_FILES} files; take a part of them"));
        }
    }
    files
        .intersection(&parents)
        .next()
        .map_or(Ok(()), |path| Err(format!("{path:?} is both a file and a directory")))
}

/// Whether no program takes a path, which is not encoded, for another one: some take `\` for a slash, or cut a name at
/// `;`.
pub fn is_unambiguous(path: &[u8]) -> bool {
    let is_step = |name: &[u8]| matches!(name.split(|byte| *byte == b';').next(), Some(b"." | b".."));
    let is_odd = |byte: &u8| byte.is_ascii_control() || *byte == b'\\';
    !path.iter().any(is_odd) && !path.split(|byte| *byte == b'/').any(is_step)
}

/// Refuses a title in an artifact that a hub's file could not have as its name.
pub fn check_title(title: &str) -> Result<(), String> {
    if is_unambiguous(title.as_bytes()) {
        return Ok(());
    }
    Err(format!(
        "the name {title:?} has `.`, `..`, a backslash or a control character; push the file under another"
    ))
}

/// The bytes of a listing that this node has, by where they came from since the mirror's start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub cached: u64,
    pub from_peers: u64,
    pub from_origin: u64,
}

/// A line of a long request's response. The last one is a result or an error.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Line<T> {
    Progress {
        done: u64,
        total: u64,
    },
    /// The result so far, in place of `Progress`.
    Update(T),
    Result(T),
    Error(String),
}

/// A Nydus image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// As in [`Listing`].
    pub url: String,
    /// With its digest.
    pub reference: String,
    /// The mirror's `listen`.
    pub mirror: String,
}

/// Files that are about to be uploaded, each with its `sha256`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Put {
    pub name: String,
    #[serde(default)]
    pub is_file: bool,
    pub files: Vec<File>,
    pub expires: u64,
    /// Nodes that hold it, this one included.
    pub replicas: u8,
}

/// An accepted [`Put`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upload {
    pub id: String,
    /// The offset from which each file is still needed, by its sha256.
    pub missing: BTreeMap<String, u64>,
}

/// Fetches what is at a URL, and keeps it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pin {
    pub url: String,
    /// `None`: until it is unpinned.
    #[serde(default)]
    pub expires: Option<u64>,
}

/// A model, package, file or image in the mirror's cache.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    pub url: String,
    /// The URLs by which it was pinned.
    pub aliases: BTreeSet<String>,
    /// Of its known files.
    pub size: u64,
    pub blobs: BTreeSet<String>,
    pub pinned: bool,
    /// This node holds it for the cluster.
    pub replica: bool,
    /// When that ends.
    pub expires: Option<u64>,
    /// The bootstrap layers of images that were made from a peer's false sums.
    pub refuted: BTreeSet<String>,
}

/// What is no longer kept.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Released {
    pub urls: Vec<String>,
    /// Allocated bytes.
    pub freed: u64,
}

/// What was removed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removed {
    #[serde(flatten)]
    pub released: Released,
    /// The nodes that may still have a put.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreached: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_stay_inside_and_fit_together() {
        assert_eq!(check_paths(["a..b/..c", "a\nb", "d/", "d/e", "f/g/"]), Ok(()));
        let long = "x".repeat(256);
        for paths in [
            &["../a"][..],
            &["a/../b"],
            &["/a"],
            &[""],
            &["a//b"],
            &["."],
            &["a\0"],
            &[&long],
            &["a", "a"],
            &["a/b/c", "a/b"],
            &["a", "a/"],
        ] {
            assert!(check_paths(paths.iter().copied()).is_err(), "{paths:?}");
        }
    }
}
