//! Settings for a containerd whose main file is generated at each start.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use nydus_control::unpacking::DIFFER;
use nydus_host::text;
use toml::{Table, Value};

use super::{Containerd, version_of};
use crate::document::Document;
use crate::files;
use crate::files::Change;
use crate::settings::{self, Dump, Stage};

/// The snapshotter's settings. A later file wins.
pub(crate) const SNAPSHOTTER: &str = "zz-shoal.toml";
/// Those for pulls through the mirror, which may outlast the snapshotter.
pub(crate) const PULLS: &str = "zz-shoal-pulls.toml";
const HEADER: &str = "# Written by shoal-node, which also removes it.\n";

/// The values of a file, each by its whole key.
pub(super) type Values = BTreeMap<Vec<String>, Value>;

/// How a drop-in's section of a plugin is combined with the generated one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Merge {
    ByContainerd,
    /// It does so for containerd 1.x when it starts.
    ByDistribution,
    /// containerd 1.x takes only the last.
    Never,
}

/// The directory of the files that the generated one imports.
#[derive(Debug)]
pub(crate) struct DropIns {
    directory: PathBuf,
    merge: Merge,
    /// Of the main file. containerd 2.1 migrates all files by the version of the last.
    version: i64,
    /// Set if only a line of ours makes the main file import the directory, with the change that adds it if it is
    /// missing.
    pub(super) import: Option<Option<Change>>,
    /// The main file imports the directory, and has no copy of our settings.
    pub(super) acts_at_once: bool,
}

impl DropIns {
    /// Returns `None` if Shoal's settings go into the main file, or only the operator can add them.
    pub(crate) fn of(containerd: &Containerd) -> Result<Option<Self>> {
        containerd.kind.drop_ins(containerd)
    }

    /// containerd 1.x replaces a plugin's section with an imported one, unless `on_1_x` says otherwise. Later versions
    /// merge the two.
    pub(super) fn new(containerd: &Containerd, main: &Document, directory: PathBuf, on_1_x: Merge) -> Self {
        Self {
            directory,
            merge: if containerd.version.0 == 1 {
                on_1_x
            } else {
                Merge::ByContainerd
            },
            version: version_of(main).unwrap_or(1),
            import: None,
            acts_at_once: true,
        }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    pub(super) fn contains(&self, path: &Path) -> bool {
        path.starts_with(&self.directory)
    }

    /// Whether `containerd config dump` shows a change only after the distribution's restart.
    pub(crate) fn need_restart(&self) -> bool {
        self.merge == Merge::ByDistribution || !self.acts_at_once
    }

    /// Returns the changes by which one drop-in has the effect of `edits`.
    pub(super) fn collect(&self, name: &str, edits: &[Change]) -> Result<Vec<Change>> {
        if edits.is_empty() {
            return Ok(Vec::new());
        }
        // The import and the copy of CRI's section go with the snapshotter.
        ensure!(
            name == SNAPSHOTTER || (self.import.is_none() && self.merge != Merge::Never),
            "the generated file lacks CRI's config_path: set it in the template beside {}",
            self.directory.display()
        );
        let path = self.path(name);
        let before = files::read(&path)?;
        let mut own = values(before.as_deref())?;
        own.insert(vec!["version".to_owned()], self.version.into());
        for edit in edits {
            let old = values(edit.before.as_deref())?;
            let new = values(edit.after.as_deref())?;
            for changed in new.keys().filter(|key| old.get(*key) != new.get(*key)) {
                // Where an import replaces a whole section, the drop-in must repeat the unchanged keys of that section
                // too.
                let is_replaced = self.merge == Merge::Never || changed[0] == settings::PLUGIN[0];
                let needed = changed.get(..2).filter(|_| is_replaced).unwrap_or(changed);
                own.extend(new.clone().into_iter().filter(|(key, _)| key.starts_with(needed)));
            }
        }
        let import = self.import.clone().flatten();
        Ok(Change::new(&path, before, Some(print(own)?))
            .into_iter()
            .chain(import)
            .collect())
    }

    /// Returns the change after which the snapshotter's drop-in hides nothing that the other files say now.
    pub(crate) fn renewal(&self, containerd: &Containerd) -> Result<Option<Change>> {
        let path = self.path(SNAPSHOTTER);
        let Some(before) = files::read(&path)? else {
            return Ok(None);
        };
        let mut own = values(Some(&before))?;
        own.retain(|key, _| key[0] == "version" || settings::is_own_key(key));
        let mut hidden = Values::new();
        if self.merge == Merge::Never {
            for earlier in containerd.files()?.iter().take_while(|file| **file != path) {
                let found = values(files::read(earlier)?.as_deref())?;
                hidden.retain(|key, _| !has_section_of(&found, key));
                hidden.extend(found.into_iter().filter(|(key, _)| has_section_of(&own, key)));
            }
        }
        let after = print(hidden.into_iter().chain(own).collect())?;
        Ok(Change::new(&path, Some(before), Some(after)))
    }

    /// Returns the change of the snapshotter's drop-in that leads back to `stage`.
    pub(super) fn removal(&self, stage: Stage) -> Result<Option<Change>> {
        let path = self.path(SNAPSHOTTER);
        let Some(before) = files::read(&path)? else {
            return Ok(None);
        };
        let mut own = values(Some(&before))?;
        own.retain(|key, _| key[0] != "plugins" && key.get(1).is_none_or(|name| name != DIFFER));
        let after = (stage != Stage::Absent).then(|| print(own)).transpose()?;
        Ok(Change::new(&path, Some(before), after))
    }
}

/// Whether `file` has the section of the plugin to which `key` belongs.
fn has_section_of(file: &Values, key: &[String]) -> bool {
    key[0] == "plugins" && file.keys().any(|other| other.get(..2) == key.get(..2))
}

/// Fails if two dumps differ in anything but Shoal's settings. Names no value, because some are passwords.
pub(crate) fn check_other_settings(before: &Dump, after: &Dump) -> Result<()> {
    let old = values(Some(&before.0.text()))?;
    let new = values(Some(&after.0.text()))?;
    let is_changed = |(key, value): &(&Vec<String>, &Value)| {
        let is_ours = key[0] == "imports" || settings::is_own_key(key);
        // Sharing never empties one of its keys, but a replaced section would.
        let is_for_sharing = settings::is_sharing_key(key) && new.get(*key).is_some_and(|new| new.as_str() != Some(""));
        !value.is_table() && new.get(*key) != Some(value) && !is_ours && !is_for_sharing
    };
    let changed: Vec<String> = old.iter().filter(is_changed).map(|(key, _)| key.join(".")).collect();
    ensure!(
        changed.is_empty(),
        "Shoal's drop-in would also change {}",
        changed.join(", ")
    );
    Ok(())
}

/// Whether a file sets anything but its version, its imports and Shoal's keys.
pub(super) fn has_other_settings(file: &str) -> Result<bool> {
    let is_known = |key: &[String]| {
        key == ["version"] || key == ["imports"] || settings::is_own_key(key) || settings::is_sharing_key(key)
    };
    Ok(values(Some(file))?
        .iter()
        .any(|(key, value)| !value.is_table() && !is_known(key)))
}

pub(super) fn values(file: Option<&str>) -> Result<Values> {
    let mut found = Values::new();
    let mut tables = vec![(Vec::new(), text::from_toml::<Table>(file.unwrap_or_default())?)];
    while let Some((prefix, table)) = tables.pop() {
        for (name, value) in table {
            let key = [&prefix[..], &[name]].concat();
            match value {
                Value::Table(inner) if !inner.is_empty() => tables.push((key, inner)),
                value => drop(found.insert(key, value)),
            }
        }
    }
    Ok(found)
}

pub(super) fn print(values: Values) -> Result<String> {
    let mut file = Table::new();
    for (key, value) in values {
        let (name, parents) = key.split_last().context("a value has a key")?;
        let mut table = &mut file;
        for parent in parents {
            let inner = table.entry(parent).or_insert_with(|| Table::new().into());
            table = inner
                .as_table_mut()
                .with_context(|| format!("{parent} is not a table"))?;
        }
        table.insert(name.clone(), value);
    }
    Ok(format!("{HEADER}{}", toml::to_string(&file)?))
}
