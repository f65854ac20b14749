//! The settings by which containerd applies the snapshotter's layers through Shoal's differ.

use anyhow::Result;
use nydus_control::unpacking::DIFFER;
use toml_edit::{Array, Item, TableLike};

use super::{Dump, NYDUS, PLUGIN, UNPACK, below, last, owner, unpack_entries, unpacker, wanted_sections};
use crate::document::Document;

/// As in `shoal-differ.socket`.
const SOCKET: &str = "/run/shoal-differ.sock";
pub(super) const DIFFER_PLUGIN: &[&str] = &["proxy_plugins", DIFFER];
/// The differs that all clients but the transfer service use, in order.
pub(super) const LIST: &[&str] = &["plugins", "io.containerd.service.v1.diff-service", "default"];
/// The transfer service gives a snapshotter without a differ any one of its platform, so this one has none.
const NO_PLATFORM: &str = "unknown/unknown";

impl Dump {
    /// Whether a containerd of this version takes a proxy differ with a platform. Its dump has all keys that it knows.
    pub(crate) fn has_hook_for_differ(&self, version: (u32, u32)) -> bool {
        version >= (1, 7) && self.0.get(&below(PLUGIN, "platform")).is_some()
    }

    pub(crate) fn names_differ(&self) -> bool {
        self.0.get(DIFFER_PLUGIN).is_some()
    }

    /// Whether CRI's pulls come to the differ.
    pub(crate) fn pulls_through_differ(&self) -> bool {
        let is_ours = |entry: &dyn TableLike| unpacker(entry) == NYDUS && differ_of(entry) == DIFFER;
        match self.is_local() {
            true => listed(&self.0).contains(&DIFFER),
            false => unpack_entries(&self.0).any(is_ours),
        }
    }
}

/// Adds the settings to the files of containerd `major`.x, whose `dump` has the snapshotter's.
pub(crate) fn add(files: &mut [Document], major: u32, dump: &Dump) -> Result<()> {
    // A file of version 1 has other names for the plugins.
    if !wanted_sections(files, major)[2] {
        return Ok(());
    }
    let file = &mut files[last(files, DIFFER_PLUGIN).or(last(files, PLUGIN)).unwrap_or(0)];
    for (key, value) in [("type", "diff"), ("address", SOCKET), ("platform", NO_PLATFORM)] {
        file.set(&below(DIFFER_PLUGIN, key), value.into())?;
    }

    // A differ that the operator has chosen stays.
    if let Some(index) = last(files, UNPACK) {
        edit_own_unpackers(&mut files[index], |entry| {
            if differ_of(entry).is_empty() {
                entry.insert("differ", DIFFER.into());
            }
        });
    }

    // Docker and BuildKit use the list too, so the differ enters it only where CRI needs that.
    let others = listed(&dump.0);
    if dump.is_local() && !others.is_empty() && !others.contains(&DIFFER) {
        let list = Array::from_iter([DIFFER].into_iter().chain(others));
        files[owner(files, major, LIST).unwrap_or(0)].set(LIST, list.into())?;
    }
    Ok(())
}

/// Takes the settings out of a file. `original` is the file before the first installation.
pub(crate) fn remove(file: &mut Document, original: &Document) -> Result<()> {
    edit_own_unpackers(file, |entry| {
        if differ_of(entry) == DIFFER {
            entry.remove("differ");
        }
    });
    if listed(file).contains(&DIFFER) {
        let others = Array::from_iter(listed(file).into_iter().filter(|name| *name != DIFFER));
        match original.get(LIST) {
            Some(_) => file.set(LIST, others.into())?,
            None => file.remove(LIST),
        }
        file.prune(&LIST[..2], Some(original));
    }
    file.remove(DIFFER_PLUGIN);
    Ok(())
}

fn listed(file: &Document) -> Vec<&str> {
    let list = file.get(LIST).and_then(Item::as_array);
    list.into_iter().flatten().filter_map(|name| name.as_str()).collect()
}

fn differ_of(entry: &dyn TableLike) -> &str {
    entry.get("differ").and_then(Item::as_str).unwrap_or_default()
}

/// Edits the snapshotter's entries of the transfer service's `unpack_config`.
fn edit_own_unpackers(file: &mut Document, edit: impl Fn(&mut dyn TableLike)) {
    for index in 0..unpack_entries(file).count() {
        let entry = file
            .get_mut(UNPACK)
            .and_then(|list| list.get_mut(index)?.as_table_like_mut());
        if let Some(entry) = entry.filter(|entry| unpacker(&**entry) == NYDUS) {
            edit(entry);
        }
    }
}
