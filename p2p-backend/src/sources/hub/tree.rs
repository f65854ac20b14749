//! Trees: JSON lists of files and directories, which the hub sends in pages.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use http::HeaderMap;
use http::header::LINK;
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};

use crate::cache::document::Document;
use crate::upstream::source::path;

/// The header of a document with the query of its next page.
pub(super) const NEXT: &str = "next";
/// The header of a document whose hashes are hidden, as those of a gated repository are.
const MASKED: &str = "masked";
/// Bytes of one entry, with all that `expand` adds.
const MAX_ENTRY: usize = 1 << 20;

/// The entries of one or more pages.
#[derive(Debug, Default)]
pub(super) struct Tree {
    pub(super) entries: usize,
    /// Each with a comma after it.
    json: Vec<u8>,
    /// Path, hash and size of each file.
    table: String,
    is_masked: bool,
}

impl Tree {
    /// Adds a page, without its Xet hashes: with one, a client goes past the mirror.
    pub(super) fn add(&mut self, page: &[u8]) -> Result<(), String> {
        let malformed = |error: serde_json::Error| format!("its list of files is malformed: {error}");
        for entry in serde_json::from_slice::<Vec<&RawValue>>(page).map_err(malformed)? {
            if entry.get().len() > MAX_ENTRY {
                return Err("an entry in its list of files exceeds the limit of 1 MiB".into());
            }
            let mut entry: Map<String, Value> = serde_json::from_str(entry.get()).map_err(malformed)?;
            entry.remove("xetHash");
            let entry = Value::Object(entry);
            let content = if entry["lfs"].is_object() { &entry["lfs"] } else { &entry };
            if let (Some("file"), Some(name)) = (entry["type"].as_str(), entry["path"].as_str()) {
                let hash = content["oid"].as_str().unwrap_or_default();
                self.is_masked |= hash.contains('*');
                let size = content["size"].as_u64().map(|size| size.to_string()).unwrap_or_default();
                writeln!(self.table, "{}\t{}\t{size}", path::of_plain(name), path::encode(hash.as_bytes()))
                    .expect("a String takes any text");
            }
            serde_json::to_writer(&mut self.json, &entry).map_err(malformed)?;
            self.json.push(b',');
            self.entries += 1;
        }
        Ok(())
    }

    pub(super) fn bytes(&self) -> usize {
        self.json.len()
    }

    pub(super) fn write_into(self, document: &mut Document) {
        document.body = [b"[", self.json.strip_suffix(b",").unwrap_or_default(), b"]"].concat().into();
        document.table = self.table.into();
        document.set_header(MASKED, self.is_masked.then(String::new));
        // It was that of the first page.
        document.set_header("etag", None);
    }
}

pub(super) fn is_masked(document: &Document) -> bool {
    document.header(MASKED).is_some()
}

/// Whether a document is a tree without a next page.
pub(super) fn is_complete(document: &Document) -> bool {
    document.status().is_success() && document.header(NEXT).is_none()
}

/// Returns the query of the link to the next page.
pub(super) fn next_query(headers: &HeaderMap) -> Option<String> {
    let links = headers.get_all(LINK).iter().filter_map(|value| value.to_str().ok()).flat_map(|value| value.split('<'));
    let mut links = links.filter_map(|link| link.split_once('>'));
    let (url, _) = links.find(|(_, parameters)| parameters.replace(['"', ' '], "").contains("rel=next"))?;
    Some(url.split_once('?')?.1.to_owned())
}

/// Returns the listing of a directory from the whole tree; none if there is no such directory.
pub(super) fn listing(tree: &Document, directory: &str, is_recursive: bool) -> Option<Vec<u8>> {
    let mut listed = Vec::new();
    let mut directories = BTreeSet::new();
    let mut implied = BTreeSet::new();
    let prefix = if directory.is_empty() { String::new() } else { format!("{}/", path::decode(directory)) };
    for entry in serde_json::from_slice::<Vec<Value>>(&tree.body).ok()? {
        let Some(below) = entry["path"].as_str().and_then(|path| path.strip_prefix(&prefix)) else { continue };
        match below.split_once('/').filter(|_| !is_recursive) {
            Some((child, _)) => _ = implied.insert(child.to_owned()),
            None => {
                directories.insert(below.to_owned());
                listed.push(entry);
            }
        }
    }
    // Not every hub lists directories in a recursive tree.
    let implied = implied.difference(&directories);
    listed.extend(
        implied.map(|child| json!({ "type": "directory", "oid": "", "size": 0, "path": format!("{prefix}{child}") })),
    );
    (directory.is_empty() || !listed.is_empty()).then(|| Value::Array(listed).to_string().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joined(pages: &[Value]) -> Document {
        let mut tree = Tree::default();
        let mut document = Document::default();
        pages.iter().for_each(|page| tree.add(page.to_string().as_bytes()).unwrap());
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
        assert!(is_masked(&joined(&[json!([{ "type": "file", "path": "w", "lfs": { "oid": "****" } }])])));
        assert_eq!(joined(&[json!([])]).body, "[]");

        let paths = |directory, is_recursive| {
            let entries: Vec<Value> = serde_json::from_slice(&listing(&tree, directory, is_recursive)?).unwrap();
            Some(entries.iter().map(|entry| entry["path"].as_str().unwrap()).collect::<Vec<_>>().join(","))
        };
        let listed = [paths("", false), paths("", true), paths("a%20b", false), paths("a", false)];
        assert_eq!(listed.each_ref().map(Option::as_deref), [Some("c,a b"), Some("a b/w,c"), Some("a b/w"), None]);
    }

    #[test]
    fn only_query_of_next_link_is_taken() {
        let link = r#"<https://h/p?cursor=0>; rel="prev", <https://other/q?a=1,2&cursor=x%3D>; rel="next""#;
        assert_eq!(next_query(&HeaderMap::from_iter([(LINK, link.parse().unwrap())])).unwrap(), "a=1,2&cursor=x%3D");
    }
}
