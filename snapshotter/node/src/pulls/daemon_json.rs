//! The mirror in `registry-mirrors` of Docker's `daemon.json`. JSON has no comments, so the journal says what is ours.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use anyhow::{Context as _, Result};
use nydus_host::text;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::files::Change;

const KEY: &str = "registry-mirrors";

/// An edit that has added a mirror.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Addition {
    pub(super) change: Change,
    pub(super) url: String,
}

impl Addition {
    /// Makes `url` the first mirror of a file, and changes no other byte. `None` if the file has it already.
    pub(super) fn new(path: &Path, before: Option<String>, url: &str) -> Result<Option<Self>> {
        let text = before
            .as_deref()
            .filter(|text| !text::without_bom(text).trim().is_empty());
        let after =
            with_mirror(text.unwrap_or("{\n}\n"), url).with_context(|| format!("{} is invalid", path.display()))?;
        Ok(Change::new(path, before, Some(after)).map(|change| Self {
            change,
            url: url.to_owned(),
        }))
    }

    /// Returns what the file is without it, and with the operator's later edits.
    pub(super) fn undone(&self, current: Option<&str>) -> Result<Option<String>> {
        if current == self.change.after.as_deref() {
            return Ok(self.change.before.clone());
        }
        self.without_entry(current)
    }

    /// Does the same, but leaves an empty list. A reload of dockerd keeps the mirrors of a key that is gone.
    pub(super) fn without_entry(&self, current: Option<&str>) -> Result<Option<String>> {
        let edited = current.map(|text| without_mirror(text, &self.url)).transpose();
        edited.with_context(|| format!("{} is invalid", self.change.path.display()))
    }
}

/// Returns the offsets of `part`, which is borrowed from `text`.
fn span(text: &str, part: &RawValue) -> Range<usize> {
    let start = part.get().as_ptr().addr() - text.as_ptr().addr();
    start..start + part.get().len()
}

fn keys(text: &str) -> Result<BTreeMap<String, &RawValue>> {
    // The message of this parser quotes no value, such as a proxy's password.
    text::from_json::<BTreeMap<String, serde::de::IgnoredAny>>(text)?;
    Ok(serde_json::from_str(text::without_bom(text))?)
}

fn entries(list: &RawValue) -> Result<Vec<&RawValue>> {
    let entries: Option<Vec<&RawValue>> = serde_json::from_str(list.get())
        .ok()
        .context("`registry-mirrors` is no list")?;
    Ok(entries.unwrap_or_default())
}

fn is_mirror(entry: &RawValue, url: &str) -> bool {
    serde_json::from_str::<String>(entry.get()).is_ok_and(|entry| entry.trim_end_matches('/') == url)
}

fn with_mirror(text: &str, url: &str) -> Result<String> {
    let keys = keys(text)?;
    let mut edited = text.to_owned();
    let Some(list) = keys.get(KEY) else {
        let start = text.find('{').context("it is no object")? + 1;
        let comma = if keys.is_empty() { "" } else { "," };
        edited.insert_str(start, &format!("\n  \"{KEY}\": [\"{url}\"]{comma}"));
        return Ok(edited);
    };
    let entries = entries(list)?;
    match entries.first() {
        _ if entries.iter().any(|entry| is_mirror(entry, url)) => {}
        Some(first) => edited.insert_str(span(text, first).start, &format!("\"{url}\", ")),
        None => edited.replace_range(span(text, list), &format!("[\"{url}\"]")),
    }
    Ok(edited)
}

fn without_mirror(text: &str, url: &str) -> Result<String> {
    let mut edited = text.to_owned();
    if text::without_bom(text).trim().is_empty() {
        return Ok(edited);
    }
    let entries = keys(text)?
        .get(KEY)
        .map(|list| entries(list))
        .transpose()?
        .unwrap_or_default();
    if let Some(at) = entries.iter().position(|entry| is_mirror(entry, url)) {
        let own = span(text, entries[at]);
        // One comma goes with it.
        let with_comma = match (entries.get(at + 1), entries[..at].last()) {
            (Some(next), _) => own.start..span(text, next).start,
            (None, Some(previous)) => span(text, previous).end..own.end,
            (None, None) => own,
        };
        edited.replace_range(with_comma, "");
    }
    Ok(edited)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const URL: &str = "http://127.0.0.1:4001";

    fn add(before: Option<&str>) -> Result<Option<Addition>> {
        Addition::new(Path::new("daemon.json"), before.map(String::from), URL)
    }

    #[test]
    fn mirror_comes_first_and_leaves_no_byte() {
        for before in [
            None,
            Some(""),
            Some("{}"),
            Some("\u{feff} {\r\n\t\"labels\": [\"{\", \"registry-mirrors\"]\r\n}"),
            Some(r#"{"builder": {"registry-mirrors": []}, "registry-mirrors": null}"#),
            Some(r#"{"registry-mirrors":[ ]}"#),
            Some("{\"registry-mirrors\": [\n  \"https://m.example\"\n], \"mtu\": 1.0e3}"),
        ] {
            let addition = add(before).unwrap().unwrap();
            let after = addition.change.after.as_deref();
            let mut new: Value = text::from_json(after.unwrap()).unwrap();
            assert_eq!(new[KEY].as_array_mut().unwrap().remove(0), URL, "{before:?}");
            let mut old: Value = text::from_json(before.unwrap_or_default()).unwrap_or(json!({}));
            if old[KEY].is_null() {
                old[KEY] = json!([]);
            }
            assert_eq!(new, old);
            let emptied = addition.without_entry(after).unwrap().unwrap();
            assert_eq!(text::from_json::<Value>(emptied).unwrap(), old);
            assert_eq!(addition.undone(after).unwrap().as_deref(), before);
        }
    }

    #[test]
    fn later_edits_stay() {
        let addition = add(None).unwrap().unwrap();
        for (list, expected) in [
            (format!(r#"["a", "{URL}/"]"#), r#"["a"]"#),
            (format!(r#"["a", "{URL}", "b"]"#), r#"["a", "b"]"#),
            (r#"["a"]"#.to_owned(), r#"["a"]"#),
        ] {
            let file = |list: &str| format!(r#"{{"debug": true, "{KEY}": {list}}}"#);
            assert_eq!(addition.undone(Some(&file(&list))).unwrap(), Some(file(expected)));
        }
        assert_eq!(addition.undone(None).unwrap(), None);
    }

    #[test]
    fn own_entry_is_not_ours_and_other_files_are_refused() {
        assert_eq!(add(Some(&format!(r#"{{"{KEY}": ["{URL}/"]}}"#))).unwrap(), None);
        for text in ["[]", "{,}", r#"{"registry-mirrors": "a"}"#] {
            assert!(add(Some(text)).is_err(), "{text}");
        }
    }
}
