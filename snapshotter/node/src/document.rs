//! Edits a TOML file, and keeps the bytes of every line that the edit does not concern.
//!
//! `toml_edit` alone would delete the comment above a key that goes, and respell the names of tables.

use anyhow::{Context, Result};
use nydus_host::text;
use similar::{Algorithm, DiffTag, capture_diff_slices};
use toml_edit::{DocumentMut, InlineTable, Item, Table, TableLike, Value};

/// Its comments go with the settings that an operator copied from it. All other comments stay.
const SAMPLE: &str = include_str!("../../../config/containerd.toml");

/// A parsed file.
#[derive(Debug, Clone)]
pub(crate) struct Document {
    source: String,
    /// `source` as the library prints it: with its own line ends, and one spelling for each table's name.
    printed: String,
    tree: DocumentMut,
}

impl Document {
    pub(crate) fn parse(source: &str) -> Result<Self> {
        // The message of this parser does not quote the file, which may hold a password.
        text::from_toml::<toml::Table>(source)?;
        let tree: DocumentMut = text::without_bom(source).replace("\r\n", "\n").parse()?;
        Ok(Self {
            source: source.to_owned(),
            printed: tree.to_string(),
            tree,
        })
    }

    pub(crate) fn root(&self) -> &Item {
        self.tree.as_item()
    }

    pub(crate) fn get(&self, path: &[&str]) -> Option<&Item> {
        path.iter().try_fold(self.tree.as_item(), |item, key| item.get(key))
    }

    pub(crate) fn get_mut(&mut self, path: &[&str]) -> Option<&mut Item> {
        path.iter().try_fold(self.tree.as_item_mut(), |item, key| {
            item.as_table_like_mut()?.get_mut(key)
        })
    }

    pub(crate) fn string(&self, path: &[&str]) -> Option<&str> {
        self.get(path)?.as_str()
    }

    /// Whether the key has this string or boolean.
    pub(crate) fn holds(&self, path: &[&str], value: &Value) -> bool {
        self.get(path).is_some_and(|found| {
            (found.is_str() || found.is_bool())
                && (found.as_str(), found.as_bool()) == (value.as_str(), value.as_bool())
        })
    }

    /// Sets a value, and keeps the comment after an old one.
    pub(crate) fn set(&mut self, path: &[&str], mut value: Value) -> Result<()> {
        if self.holds(path, &value) {
            return Ok(());
        }
        value.decor_mut().clear();
        if let Some(Item::Value(old)) = self.get_mut(path) {
            *value.decor_mut() = old.decor().clone();
            *old = value;
            return Ok(());
        }
        self.insert(path, Item::Value(value))
    }

    /// Adds a key, and its missing tables in the style of those above them.
    pub(crate) fn insert(&mut self, path: &[&str], new: Item) -> Result<()> {
        let (key, tables) = path.split_last().context("a path has a key")?;
        let mut item = self.tree.as_item_mut();
        for name in tables {
            let child = match &*item {
                Item::Table(parent) => {
                    let mut table = Table::new();
                    table.set_implicit(true);
                    table.set_dotted(parent.is_dotted());
                    Item::Table(table)
                }
                _ => Item::Value(InlineTable::new().into()),
            };
            item = table_of(item, path)?.entry(name).or_insert(child);
        }
        let is_inline = item.as_table().is_none_or(Table::is_dotted);
        let new = if is_inline {
            new.into_value().map_or_else(|item| item, Item::Value)
        } else {
            new
        };
        let indent = item
            .as_table()
            .filter(|_| new.is_value() && !is_inline)
            .and_then(indent_of)
            .map(str::to_owned);
        let table = table_of(item, path)?;
        table.insert(key, new);
        if let Some((mut key, indent)) = table.key_mut(key).zip(indent) {
            key.leaf_decor_mut().set_prefix(indent);
        }
        Ok(())
    }

    pub(crate) fn remove(&mut self, path: &[&str]) {
        if let Some((key, tables)) = path.split_last()
            && let Some(table) = self.get_mut(tables).and_then(Item::as_table_like_mut)
        {
            table.remove(key);
        }
    }

    /// Removes the tables along `path` that are empty and that `original` lacks, and headers that it did not have.
    pub(crate) fn prune(&mut self, path: &[&str], original: Option<&Self>) {
        for path in (1..=path.len()).rev().map(|length| &path[..length]) {
            let is_empty = self
                .get(path)
                .and_then(Item::as_table_like)
                .is_some_and(TableLike::is_empty);
            match original.and_then(|original| original.get(path)) {
                None if is_empty => self.remove(path),
                Some(Item::Table(before)) if before.is_implicit() => {
                    if let Some(Item::Table(table)) = self.get_mut(path) {
                        table.set_implicit(true);
                    }
                }
                _ => {}
            }
        }
    }

    /// Returns the source with the edits.
    pub(crate) fn text(&self) -> String {
        let edited = self.tree.to_string();
        if edited == self.printed {
            return self.source.clone();
        }
        let body = text::without_bom(&self.source);
        let meaning = |text: &str| text::from_toml::<toml::Table>(text).ok();
        // The lines of the source correspond to the printed ones, unless the library has grouped dotted keys.
        let mut result = merge(body, &self.printed, &edited);
        if meaning(&result) != meaning(&edited) {
            result = edited.replace('\n', line_end(body));
        }
        if !body.is_empty() && !body.ends_with('\n') {
            result.truncate(result.trim_end_matches(['\r', '\n']).len());
        }
        [&self.source[..self.source.len() - body.len()], &result].concat()
    }
}

/// Returns the line end that a file uses.
pub(crate) fn line_end(text: &str) -> &'static str {
    if text.contains("\r\n") { "\r\n" } else { "\n" }
}

/// Returns the indentation of a table's first value.
fn indent_of(table: &Table) -> Option<&str> {
    let (name, _) = table.iter().find(|(_, item)| item.is_value())?;
    table.key(name)?.leaf_decor().prefix()?.as_str()?.rsplit('\n').next()
}

fn table_of<'a>(item: &'a mut Item, path: &[&str]) -> Result<&'a mut dyn TableLike> {
    item.as_table_like_mut()
        .with_context(|| format!("cannot set {}: a part of that name is not a table", path.join(".")))
}

/// Applies the difference between `printed` and `edited` to `source`. `printed` is `source` as the TOML library prints
/// it, line for line, so unchanged lines keep their original bytes.
fn merge(source: &str, printed: &str, edited: &str) -> String {
    let own: Vec<&str> = source.split_inclusive('\n').collect();
    let old: Vec<&str> = printed.lines().collect();
    let new: Vec<&str> = edited.lines().collect();

    // A comment that the edit would drop is kept, unless it was copied from Shoal's sample configuration.
    let is_operators = |line: &str| {
        let count = |lines: &[&str]| lines.iter().filter(|other| other.trim() == line).count();
        line.starts_with('#') && !SAMPLE.lines().any(|sample| sample.trim() == line) && count(&new) < count(&old)
    };
    let mut lines = Vec::new();
    for change in capture_diff_slices(Algorithm::Myers, &old, &new) {
        let (tag, before, after) = change.as_tag_tuple();
        let before = before.filter_map(|index| own.get(index).copied());
        if tag == DiffTag::Equal {
            lines.extend(before);
        } else {
            lines.extend(before.filter(|line| is_operators(line.trim())));
            lines.extend(&new[after]);
        }
    }
    let end = line_end(source);
    lines
        .into_iter()
        .flat_map(|line| [line, if line.ends_with('\n') { "" } else { end }])
        .collect()
}
