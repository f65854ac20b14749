//! Trees: JSON lists of files and directories, which the hub sends in pages.

use std::collections::{BTreeSet, HashMap};
use std::fmt::Write as _;
use std::sync::Arc;

use http::Method;
use nydus_backend_core::cache::document::{Document, MAX_BODY};
use nydus_backend_core::origin::Credential;
use nydus_registry::registry::head::next_query;
use nydus_scheduler::grid::{GROUP, PIECE};
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};

use super::route::{Place, Route, is_commit};
use super::{classify, name, refusals};
use crate::sources::source::client::Outgoing;
use crate::sources::source::question::Question;
use crate::sources::source::{Source, path};

/// Pages are joined into one document, because llama.cpp reads only the first, until there are so many entries.
const JOINED_ENTRIES: usize = 10_000;
/// Or so many pages.
const JOINED_PAGES: usize = 50;
/// Documents of one tree that are searched for a file.
pub(crate) const MAX_DOCUMENTS: usize = 16;
/// The header of a document with `SHA256=XET_HASH` for each large file.
const XET: &str = "xet";

/// The header of a document with the query of its next page.
pub(crate) const NEXT: &str = "next";
/// The header of a document whose hashes are hidden, as those of a gated repository are.
const MASKED: &str = "masked";
/// Bytes of one entry, with all that `expand` adds.
const MAX_ENTRY: usize = 1 << 20;

/// The entries of one or more pages.
#[derive(Debug, Default)]
pub(crate) struct Tree {
    pub(crate) entries: usize,
    /// Each with a comma after it.
    json: Vec<u8>,
    /// Path, hash and size of each file.
    table: String,
    is_masked: bool,
    xet: Vec<String>,
}

impl Tree {
    /// Adds a page, without its Xet hashes: with one, a client goes past the mirror.
    pub(crate) fn add(&mut self, page: &[u8]) -> Result<(), String> {
        let malformed = |error: serde_json::Error| format!("its list of files is malformed: {error}");
        for entry in serde_json::from_slice::<Vec<&RawValue>>(page).map_err(malformed)? {
            if entry.get().len() > MAX_ENTRY {
                return Err("an entry in its list of files exceeds the limit of 1 MiB".into());
            }
            let mut entry: Map<String, Value> = serde_json::from_str(entry.get()).map_err(malformed)?;
            let xet = entry.remove("xetHash").unwrap_or_default();
            let entry = Value::Object(entry);
            self.note_file(&entry, &xet);
            serde_json::to_writer(&mut self.json, &entry).map_err(malformed)?;
            self.json.push(b',');
            self.entries += 1;
        }
        Ok(())
    }

    /// Adds the path, hash and size of an entry in a hub's listing to the lookup table, if it is a file.
    fn note_file(&mut self, entry: &Value, xet: &Value) {
        let content = if entry["lfs"].is_object() { &entry["lfs"] } else { entry };
        if let (Some("file"), Some(name)) = (entry["type"].as_str(), entry["path"].as_str()) {
            let hash = content["oid"].as_str().unwrap_or_default();
            // The hub replaces the hashes of a gated repository with asterisks.
            self.is_masked |= hash.contains('*');
            // An LFS entry with a git id gets no hash. It would pass for a git file, which is served without a check
            // that the repository really has it.
            let hash = if entry["lfs"].is_object() && hash.len() == 40 {
                ""
            } else {
                hash
            };
            let size = content["size"].as_u64();
            // The Xet hash names a large file on the CDN, and serves to check a download URL from a peer.
            if let Some(xet) = xet.as_str()
                && size.is_some_and(is_large)
            {
                self.xet.push(format!("{hash}={xet:.64}"));
            }
            let size = size.map(|size| size.to_string()).unwrap_or_default();
            writeln!(
                self.table,
                "{}\t{}\t{size}",
                path::of_plain(name),
                path::encode(hash.as_bytes())
            )
            .expect("a String takes any text");
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.json.len()
    }

    pub(crate) fn write_into(self, document: &mut Document) {
        document.body = [b"[", self.json.strip_suffix(b",").unwrap_or_default(), b"]"]
            .concat()
            .into();
        document.table = self.table.into();
        document.set_header(MASKED, self.is_masked.then(String::new));
        document.set_header(XET, Some(self.xet.join(" ")));
        // It was that of the first page.
        document.set_header("etag", None);
    }
}

/// Returns the request for a hub's list of files. It joins several pages into one, because llama.cpp reads only the
/// first.
pub(crate) fn about(source: &Arc<Source>, place: Place<'_>, query: &str, credential: &Credential) -> Question {
    let own = source.clone();
    let path = place.api("tree");
    let theirs = credential.clone();
    let is_commit = is_commit(place.revision);
    // Expanded pages are short and slow.
    let pages = if query.to_ascii_lowercase().contains("expand=true") {
        1
    } else {
        JOINED_PAGES
    };
    let mut next = Some(query.to_owned());

    Question::new(name(&path, Some(query)), credential, move |_| async move {
        let mut tree = Tree::default();
        let mut document = Document::default();
        for _ in 0..pages {
            let page = own
                .client
                .receive(Outgoing::new(Method::GET, own.url(&path, next.as_deref())), &theirs)
                .await?;
            document = page.document;
            next = next_query(&page.headers);
            // The listing of a commit never changes, unlike that of a branch.
            classify(&mut document, is_commit);
            if !document.status().is_success() {
                // A refusal may also end what the caller was earlier allowed in this repository.
                if let Route::Tree(place) = Route::of(&path) {
                    refusals::note(&own, place, &theirs, &document).await;
                }
                return Ok(document);
            }
            tree.add(&document.body).map_err(|reason| own.client.invalid(reason))?;
            if next.is_none() || tree.entries >= JOINED_ENTRIES || tree.bytes() >= MAX_BODY / 4 {
                break;
            }
        }

        tree.write_into(&mut document);
        document.set_header(NEXT, next);
        Ok(document)
    })
}

/// Whether several nodes read a file of this size from the hub.
pub(super) fn is_large(size: u64) -> bool {
    size > u64::from(GROUP) * PIECE
}

/// Returns the canonical path, the hash and the size of each file.
pub(crate) fn rows(document: &Document) -> impl Iterator<Item = [&str; 3]> {
    let lines = std::str::from_utf8(&document.table).into_iter().flat_map(str::lines);
    lines.filter_map(|line| Vec::from_iter(line.splitn(3, '\t')).try_into().ok())
}

pub(super) fn xet_hashes(document: &Document) -> HashMap<&str, &str> {
    document
        .header(XET)
        .unwrap_or_default()
        .split(' ')
        .filter_map(|pair| pair.split_once('='))
        .collect()
}

/// Returns the entries of a tree's documents, one at a time.
fn entries(tree: &[Document]) -> impl Iterator<Item = (String, &RawValue)> {
    #[derive(serde::Deserialize)]
    struct Named {
        path: String,
    }
    let all = tree
        .iter()
        .flat_map(|page| serde_json::from_slice::<Vec<&RawValue>>(&page.body))
        .flatten();
    all.filter_map(|entry| Some((serde_json::from_str::<Named>(entry.get()).ok()?.path, entry)))
}

/// Returns the entries with these paths.
pub(crate) fn select(tree: &[Document], paths: &BTreeSet<String>) -> String {
    let found = entries(tree)
        .filter(|(path, _)| paths.contains(path))
        .map(|(_, entry)| entry.get());
    format!("[{}]", Vec::from_iter(found).join(","))
}

pub(crate) fn is_masked(document: &Document) -> bool {
    document.header(MASKED).is_some()
}

/// Returns the listing of a directory from the whole tree; none if there is no such directory.
pub(crate) fn listing(tree: &[Document], directory: &str, is_recursive: bool) -> Option<Vec<u8>> {
    let mut listed = Vec::new();
    let mut directories = BTreeSet::new();
    let mut implied = BTreeSet::new();
    let prefix = if directory.is_empty() {
        String::new()
    } else {
        format!("{}/", path::decode(directory))
    };
    for (path, entry) in entries(tree) {
        let Some(below) = path.strip_prefix(&prefix) else {
            continue;
        };
        match below.split_once('/').filter(|_| !is_recursive) {
            Some((child, _)) => {
                implied.insert(child.to_owned());
            }
            None => {
                directories.insert(below.to_owned());
                listed.push(entry.get().to_owned());
            }
        }
    }
    // Not every hub lists directories in a recursive tree.
    let implied = implied.difference(&directories);
    let directory_of = |child| json!({ "type": "directory", "oid": "", "size": 0, "path": format!("{prefix}{child}") });
    listed.extend(implied.map(|child| directory_of(child).to_string()));
    (directory.is_empty() || !listed.is_empty()).then(|| format!("[{}]", listed.join(",")).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joined(pages: &[Value]) -> Document {
        let mut tree = Tree::default();
        let mut document = Document::default();
        pages
            .iter()
            .for_each(|page| tree.add(page.to_string().as_bytes()).unwrap());
        tree.write_into(&mut document);
        document
    }

    #[test]
    fn pages_are_joined_without_xet() {
        let lfs = json!({ "type": "file", "path": "a b/w", "oid": "1", "size": 9, "lfs": { "oid": "2", "size": 9 } });
        let git = json!({ "type": "file", "path": "c", "oid": "3", "size": 1 });
        let mut with_xet = lfs.clone();
        with_xet["xetHash"] = "4".into();
        let tree = joined(&[json!([with_xet]), json!([]), json!([git])]);
        assert_eq!(serde_json::from_slice::<Value>(&tree.body).unwrap(), json!([lfs, git]));
        assert_eq!(
            (tree.row("a%20b/w"), tree.row("c"), is_masked(&tree)),
            (Some(vec!["2", "9"]), Some(vec!["3", "1"]), false)
        );
        assert!(is_masked(&joined(&[
            json!([{ "type": "file", "path": "w", "lfs": { "oid": "****" } }])
        ])));
        assert_eq!(joined(&[json!([])]).body, "[]");

        let paths = |directory, is_recursive| {
            let entries: Vec<Value> =
                serde_json::from_slice(&listing(std::slice::from_ref(&tree), directory, is_recursive)?).unwrap();
            Some(
                entries
                    .iter()
                    .map(|entry| entry["path"].as_str().unwrap())
                    .collect::<Vec<_>>()
                    .join(","),
            )
        };
        let listed = [
            paths("", false),
            paths("", true),
            paths("a%20b", false),
            paths("a", false),
        ];
        assert_eq!(
            listed.each_ref().map(Option::as_deref),
            [Some("c,a b"), Some("a b/w,c"), Some("a b/w"), None]
        );
    }
}
