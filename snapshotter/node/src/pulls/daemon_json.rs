//! The mirror in `registry-mirrors` of Docker's `daemon.json`. JSON has no comments, so the journal says what is ours.

use std::path::Path;

use anyhow::{Context as _, Result};
use indexmap::IndexMap;
use nydus_host::text;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};

use crate::files::Change;

const KEY: &str = "registry-mirrors";

/// An edit that has added a mirror.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Addition {
    pub(super) change: Change,
    pub(super) url: String,
}

impl Addition {
    /// Makes `url` the first mirror of a file. `None` if the file has it already.
    pub(super) fn new(path: &Path, before: Option<String>, url: &str) -> Result<Option<Self>> {
        let add = |mirrors: &mut Vec<String>| {
            if !mirrors.iter().any(|mirror| is_same(mirror, url)) {
                mirrors.insert(0, url.to_owned());
            }
        };
        let after = edit(before.as_deref().unwrap_or_default(), add);
        let after = after.with_context(|| format!("{} is invalid", path.display()))?;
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
        let remove = |mirrors: &mut Vec<String>| mirrors.retain(|mirror| !is_same(mirror, &self.url));
        let edited = current.map(|text| edit(text, remove)).transpose();
        edited.with_context(|| format!("{} is invalid", self.change.path.display()))
    }
}

fn is_same(mirror: &str, url: &str) -> bool {
    mirror.trim_end_matches('/') == url
}

/// Changes the list of mirrors. The other keys keep their order, and their values their text.
fn edit(file: &str, change: impl FnOnce(&mut Vec<String>)) -> Result<String> {
    // dockerd takes an empty file for an empty object.
    let object = if text::without_bom(file).trim().is_empty() {
        "{}"
    } else {
        file
    };
    let mut keys: IndexMap<String, Box<RawValue>> = text::from_json(object)?;
    let list = keys.get(KEY).map_or("null", |list| list.get());
    let before: Option<Vec<String>> = text::from_json(list).context("`registry-mirrors` is no list of URLs")?;
    let before = before.unwrap_or_default();
    let mut after = before.clone();
    change(&mut after);
    if after == before {
        return Ok(file.to_owned());
    }
    keys.insert(KEY.to_owned(), to_raw_value(&after)?);
    Ok(serde_json::to_string_pretty(&keys)? + "\n")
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
            let undone = addition.undone(Some(&file(&list))).unwrap().unwrap();
            assert_eq!(undone.replace([' ', '\n'], ""), file(expected).replace(' ', ""));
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
