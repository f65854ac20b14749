//! The template from which k3s and RKE2 generate containerd's file. Releases that import no drop-ins get that import
//! here.

use std::path::{Path, PathBuf};

use anyhow::Result;
use toml_edit::Item;

use crate::containerd::{Containerd, drop_ins};
use crate::document::Document;
use crate::files;
use crate::files::Change;
use crate::settings::{self, Stage};

/// containerd takes this spelling too. The usual one would be there twice after an upgrade, and containerd would not
/// start.
pub(crate) const IMPORTS: &str = "IMPORTS";
/// It also keeps a `{{-` of the operator's from taking the end of our line.
const NOTE: &str = "{{/* shoal-node has added the line above, and also removes it. */}}\n";
const BASE: &str = "{{ template \"base\" . }}{{/* shoal-node has made this file. */}}\n";
/// The first that exists is used. Releases with containerd 1.x know only the last.
const NAMES: [&str; 2] = ["config-v3.toml.tmpl", "config.toml.tmpl"];

/// Returns the template in use, or else the one to make.
pub(crate) fn path(containerd: &Containerd) -> PathBuf {
    let [new, old] = NAMES.map(|name| containerd.config.with_file_name(name));
    if containerd.version.0 == 1 || (old.exists() && !new.exists()) {
        old
    } else {
        new
    }
}

/// Returns the directory that later releases import by themselves.
pub(crate) fn directory(template: &Path) -> PathBuf {
    template.with_extension("d")
}

pub(super) fn addition(template: &Path) -> Result<Option<Change>> {
    let before = files::read(template)?;
    let rest = before.as_deref().map_or(BASE.to_owned(), without_import);
    let pattern = toml::Value::from(format!("{}/*.toml", directory(template).display()));
    let after = format!("{IMPORTS} = [{pattern}]\n{NOTE}{rest}");
    Ok(Change::new(template, before, Some(after)))
}

pub(crate) fn is_template(path: &Path) -> bool {
    NAMES.iter().any(|name| path.ends_with(name))
}

/// Returns the changes after which the template has our line, and nothing of ours hides what the operator has written
/// since.
pub(super) fn renewals(containerd: &Containerd) -> Result<Vec<Change>> {
    let used = path(containerd);
    let older = used.with_file_name(NAMES[1]);
    let text = files::read(&used)?;
    if used != older && older.exists() && text.as_deref().is_some_and(|text| without_import(text) == BASE) {
        return Ok(Change::new(&used, text, None)
            .into_iter()
            .chain(addition(&older)?)
            .collect());
    }
    Ok(Vec::from_iter(addition(&used)?))
}

/// Whether it has the snapshotter at most in a form that we can take out.
pub(super) fn is_editable(template: &Path) -> Result<bool> {
    Ok(copy_of_settings(template)?.is_some()
        || !files::read(template)?.is_some_and(|text| text.contains(settings::NYDUS)))
}

/// Returns a template that is plain TOML with the snapshotter. Other installers make theirs from the settings in force.
fn copy_of_settings(template: &Path) -> Result<Option<Document>> {
    let file = files::read(template)?.and_then(|text| Document::parse(&without_import(&text)).ok());
    Ok(file.filter(|file| file.get(settings::PLUGIN).is_some()))
}

pub(super) fn removals(containerd: &Containerd, stage: Stage) -> Result<Vec<Change>> {
    let mut changes = Vec::new();
    for template in NAMES.map(|name| containerd.config.with_file_name(name)) {
        let before = files::read(&template)?;
        let after = match copy_of_settings(&template)? {
            Some(copy) => Some(without_snapshotter(&copy, stage)?),
            None if stage == Stage::Absent => before.as_deref().map(without_import).filter(|rest| rest != BASE),
            None => continue,
        };
        changes.extend(Change::new(&template, before, after));
    }
    Ok(changes)
}

fn without_snapshotter(copy: &Document, stage: Stage) -> Result<String> {
    let mut file = copy.clone();
    settings::remove(&mut file, copy, stage)?;
    // The dump of containerd 1.x names each file, and it does not start if one is missing.
    let imports = file.get_mut(&["imports"]).and_then(Item::as_array_mut);
    if let Some(imports) = imports.filter(|_| stage == Stage::Absent) {
        let is_ours = |path: &str| path.ends_with(drop_ins::SNAPSHOTTER);
        imports.retain(|import| !import.as_str().is_some_and(is_ours));
    }
    Ok(file.text())
}

fn without_import(text: &str) -> String {
    let is_ours = |line: &str| line.starts_with(IMPORTS) || line.trim_end() == NOTE.trim_end();
    text.split_inclusive('\n').filter(|line| !is_ours(line)).collect()
}
