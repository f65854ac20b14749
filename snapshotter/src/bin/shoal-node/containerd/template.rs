//! The template from which k3s and RKE2 generate containerd's file. Releases that import no drop-ins get that import here.

use std::path::{Path, PathBuf};

use anyhow::Result;

use super::Containerd;
use crate::journal::{self, Change};

/// containerd takes this spelling too. The usual one would be there twice after an upgrade, and containerd would not start.
pub(super) const IMPORTS: &str = "IMPORTS";
/// It also keeps a `{{-` of the operator's from taking the end of our line.
const NOTE: &str = "{{/* shoal-node has added the line above, and also removes it. */}}\n";
const BASE: &str = "{{ template \"base\" . }}{{/* shoal-node has made this file. */}}\n";
/// The first that exists is used. Releases with containerd 1.x know only the last.
const NAMES: [&str; 2] = ["config-v3.toml.tmpl", "config.toml.tmpl"];

/// Returns the template in use, or else the one to make.
pub(super) fn path(containerd: &Containerd) -> PathBuf {
    let [new, old] = NAMES.map(|name| containerd.config.with_file_name(name));
    if containerd.version.0 == 1 || (old.exists() && !new.exists()) { old } else { new }
}

/// Returns the directory that later releases import by themselves.
pub(super) fn directory(template: &Path) -> PathBuf {
    template.with_extension("d")
}

pub(super) fn addition(template: &Path) -> Result<Option<Change>> {
    let before = journal::read(template)?;
    let rest = before.as_deref().map_or(BASE.to_owned(), without_import);
    let pattern = toml::Value::from(format!("{}/*.toml", directory(template).display()));
    Ok(Change::new(template, before, Some(format!("{IMPORTS} = [{pattern}]\n{NOTE}{rest}"))))
}

pub(super) fn removals(containerd: &Containerd) -> Result<Vec<Change>> {
    let mut changes = Vec::new();
    for template in NAMES.map(|name| containerd.config.with_file_name(name)) {
        let before = journal::read(&template)?;
        let after = before.as_deref().map(without_import).filter(|rest| rest != BASE);
        changes.extend(Change::new(&template, before, after));
    }
    Ok(changes)
}

fn without_import(text: &str) -> String {
    let is_ours = |line: &str| line.starts_with(IMPORTS) || line.trim_end() == NOTE.trim_end();
    text.split_inclusive('\n').filter(|line| !is_ours(line)).collect()
}
