//! The settings that Shoal needs from containerd: where they go in its files, how they come out again, and whether they
//! are in force.
//!
//! On containerd 1.x an import replaces a plugin's whole section, and on any version a later import wins, so each
//! setting goes into the file that has the last word on it.

pub(crate) mod differ;

use std::path::Path;

use anyhow::{Context, Result};
use nydus_node::hosts::local_pull_causes;
use toml_edit::{Array, ArrayOfTables, Item, Table, TableLike, Value};

use crate::document::Document;
use crate::records::PullMode;

/// The snapshotter's name in containerd.
pub(crate) const NYDUS: &str = "nydus";
pub(crate) const OVERLAYFS: &str = "overlayfs";

pub(crate) const PLUGIN: &[&str] = &["proxy_plugins", NYDUS];
const ANNOTATIONS: &[&str] = &["proxy_plugins", NYDUS, "exports", "enable_remote_snapshot_annotations"];
/// Local pulls name the image to the snapshotter only if this key of CRI is false, and that value makes all pulls
/// local.
pub(crate) const NO_ANNOTATIONS: &str = "disable_snapshot_annotations";
/// The platform of the entry for EROFS images in the default `unpack_config`.
const EROFS_PLATFORM: &str = "linux(+erofs)";
const UNPACK: &[&str] = &["plugins", "io.containerd.transfer.v1.local", "unpack_config"];
/// CRI's section in files of version 1, of version 2, and for containerd 2.x.
const CRI: [&[&str]; 3] = [
    &["plugins", "cri", "containerd"],
    &["plugins", "io.containerd.grpc.v1.cri", "containerd"],
    &["plugins", "io.containerd.cri.v1.images"],
];

fn cri_keys() -> [(&'static str, Value); 3] {
    [
        ("snapshotter", NYDUS.into()),
        (NO_ANNOTATIONS, false.into()),
        ("discard_unpacked_layers", false.into()),
    ]
}

pub(crate) type Key = &'static [&'static str];

/// CRI's `config_path` in files of version 1, of version 2, and of later ones.
pub(crate) const CRI_HOSTS: [Key; 3] = [
    &["plugins", "cri", "registry", "config_path"],
    &["plugins", "io.containerd.grpc.v1.cri", "registry", "config_path"],
    &["plugins", "io.containerd.cri.v1.images", "registry", "config_path"],
];
pub(crate) const TRANSFER_HOSTS: Key = &["plugins", "io.containerd.transfer.v1.local", "config_path"];

pub(crate) const LOCAL_PULL: Key = &["plugins", "io.containerd.cri.v1.images", "use_local_image_pull"];

/// Whether sharing may set this key.
pub(crate) fn is_sharing_key(key: &[String]) -> bool {
    CRI_HOSTS
        .into_iter()
        .chain([TRANSFER_HOSTS, LOCAL_PULL])
        .any(|own| own == key)
}

/// Whether `add` may set this key.
pub(crate) fn is_own_key(key: &[String]) -> bool {
    let key: Vec<&str> = key.iter().map(String::as_str).collect();
    let is_of_cri = CRI
        .iter()
        .any(|section| cri_keys().iter().any(|(name, _)| key == below(section, name)));
    let tables = [PLUGIN, UNPACK, differ::DIFFER_PLUGIN, differ::LIST];
    is_of_cri || tables.iter().any(|table| key.starts_with(table))
}

fn below<'a>(table: &[&'a str], key: &'a str) -> Vec<&'a str> {
    [table, &[key]].concat()
}

/// Whether an address in a configuration file stands for `socket`.
pub(crate) fn names(address: &str, socket: &Path) -> bool {
    let path = Path::new(address.trim_start_matches("unix://"));
    // `/var/run` is a link to `/run`.
    path == socket
        || path
            .strip_prefix("/var")
            .is_ok_and(|rest| Path::new("/").join(rest) == socket)
}

/// How far containerd uses the snapshotter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Absent,
    /// As a plugin, for the containers that name it.
    Registered,
    /// For all new pods.
    Selected,
}

/// What containerd is told about the snapshotter.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Plugin<'a> {
    pub(crate) address: &'a Path,
    pub(crate) root: &'a Path,
    /// Whether the kernel can map the owners of layers.
    pub(crate) remap_ids: bool,
    /// Whether the default `unpack_config`, which ours replaces, unpacks EROFS images on this node.
    pub(crate) keeps_erofs: bool,
}

/// Adds the settings of `stage` to the files of containerd `major`.x, given in the order in which it loads them.
pub(crate) fn add(files: &mut [Document], major: u32, plugin: Plugin<'_>, stage: Stage) -> Result<()> {
    let file = &mut files[last(files, PLUGIN).unwrap_or(0)];
    let text = |path: &Path| Value::from(&*path.to_string_lossy());
    file.set(&below(PLUGIN, "type"), "snapshot".into())?;
    file.set(&below(PLUGIN, "address"), text(plugin.address))?;
    if plugin.remap_ids && file.get(&below(PLUGIN, "capabilities")).is_none() {
        file.set(&below(PLUGIN, "capabilities"), Array::from_iter(["remap-ids"]).into())?;
    }
    file.set(&[PLUGIN, &["exports", "root"]].concat(), text(plugin.root))?;
    file.set(ANNOTATIONS, "true".into())?;
    if stage != Stage::Selected {
        return Ok(());
    }

    for (key, value) in cri_keys().into_iter().filter(|(key, _)| *key != NO_ANNOTATIONS) {
        set_cri(files, major, key, &value)?;
    }
    if wanted_sections(files, major)[2] {
        add_unpacker(&mut files[owner(files, major, UNPACK).unwrap_or(0)], plugin)?;
    }
    Ok(())
}

/// Gives [`NO_ANNOTATIONS`] the value that `mode` needs.
pub(crate) fn set_annotations(files: &mut [Document], major: u32, mode: PullMode) -> Result<()> {
    if mode != PullMode::Transfer {
        return set_cri(files, major, NO_ANNOTATIONS, &false.into());
    }
    for file in files {
        for path in CRI.map(|section| below(section, NO_ANNOTATIONS)) {
            if file.holds(&path, &false.into()) {
                file.set(&path, true.into())?;
            }
        }
    }
    Ok(())
}

pub(crate) fn has_annotations(file: &Document) -> bool {
    CRI.iter()
        .any(|section| file.holds(&below(section, NO_ANNOTATIONS), &false.into()))
}

/// Makes [`remove`] take the annotations that `file` enables for a part of the `original`.
pub(crate) fn copy_annotations(file: &Document, original: &mut Document) -> Result<()> {
    for path in CRI.map(|section| below(section, NO_ANNOTATIONS)) {
        if file.holds(&path, &false.into()) {
            original.set(&path, false.into())?;
        }
    }
    Ok(())
}

pub(crate) fn has_cri_key(file: &Document, key: &str) -> bool {
    CRI.iter().any(|section| file.get(&below(section, key)).is_some())
}

fn last(files: &[Document], path: &[&str]) -> Option<usize> {
    files.iter().rposition(|file| file.get(path).is_some())
}

/// Returns the file that has the last word on a plugin's key.
fn owner(files: &[Document], major: u32, path: &[&str]) -> Option<usize> {
    last(files, if major == 1 { &path[..2] } else { path })
}

/// Says for each of [`CRI`] whether it needs the settings.
fn wanted_sections(files: &[Document], major: u32) -> [bool; 3] {
    let version = files
        .iter()
        .rev()
        .find_map(|file| file.get(&["version"])?.as_integer())
        .unwrap_or(1);
    // A file of version 2 also gets the section that containerd 2.x will read after an upgrade.
    match (major, version) {
        (1, ..=1) => [true, false, false],
        (1, _) => [false, true, true],
        _ => [false, false, true],
    }
}

fn set_cri(files: &mut [Document], major: u32, key: &str, value: &Value) -> Result<()> {
    for (section, is_wanted) in CRI.into_iter().zip(wanted_sections(files, major)) {
        let path = below(section, key);
        // containerd 2.x may migrate a key of an older section over the new one.
        let found = owner(files, major, &path).filter(|_| is_wanted || major > 1);
        if let Some(index) = found.or(is_wanted.then_some(0)) {
            files[index].set(&path, value.clone())?;
        }
    }
    Ok(())
}

/// Adds the snapshotter to the transfer service's `unpack_config`, unless it is there.
fn add_unpacker(file: &mut Document, plugin: Plugin<'_>) -> Result<()> {
    if unpackers(file).contains(&NYDUS) {
        return Ok(());
    }
    let entry = |platform, snapshotter| Table::from_iter([("platform", platform), ("snapshotter", snapshotter)]);
    let mut added = Vec::new();
    // A list replaces the default one.
    if unpackers(file).is_empty() {
        added.push(entry("linux", OVERLAYFS));
        if plugin.keeps_erofs {
            let mut erofs = entry(EROFS_PLATFORM, "erofs");
            erofs.extend([("differ", Value::from("erofs")), ("optional", true.into())]);
            added.push(erofs);
        }
    }
    // The operator's platforms, differ and layer types for overlayfs hold for the snapshotter too.
    for theirs in unpack_entries(file).filter(|entry| unpacker(*entry) == OVERLAYFS) {
        let values = theirs
            .iter()
            .filter_map(|(key, item)| Some((key, item.as_value()?.clone().decorated(" ", ""))));
        let mut copy = Table::from_iter(values);
        copy.insert("snapshotter", NYDUS.into());
        added.push(copy);
    }
    if !unpackers(file).contains(&OVERLAYFS) {
        added.push(entry("linux", NYDUS));
    }

    if file.get(UNPACK).is_none() {
        file.insert(UNPACK, Item::ArrayOfTables(ArrayOfTables::new()))?;
    }
    match file.get_mut(UNPACK) {
        Some(Item::ArrayOfTables(list)) => list.extend(added),
        other => other
            .and_then(Item::as_array_mut)
            .context("unpack_config is not a list")?
            .extend(added.into_iter().map(Table::into_inline_table)),
    }
    Ok(())
}

fn unpack_entries(file: &Document) -> impl Iterator<Item = &dyn TableLike> {
    (0..).map_while(|index: usize| file.get(UNPACK)?.get(index)?.as_table_like())
}

fn unpacker(entry: &dyn TableLike) -> &str {
    entry.get("snapshotter").and_then(Item::as_str).unwrap_or_default()
}

fn is_for_erofs(entry: &dyn TableLike) -> bool {
    entry.get("platform").and_then(Item::as_str) == Some(EROFS_PLATFORM)
}

pub(crate) fn remove_erofs_unpacker(file: &mut Document) {
    retain_unpackers(file, |entry| !is_for_erofs(entry));
}

fn retain_unpackers(file: &mut Document, keep: impl Fn(&dyn TableLike) -> bool) {
    match file.get_mut(UNPACK) {
        Some(Item::ArrayOfTables(list)) => list.retain(|entry| keep(entry)),
        Some(Item::Value(Value::Array(list))) => {
            list.retain(|entry| entry.as_inline_table().is_none_or(|entry| keep(entry)));
        }
        _ => {}
    }
}

/// Whether an entry only repeats one of containerd's default list.
fn is_default_unpacker(entry: &dyn TableLike) -> bool {
    // A dump lists the other keys too.
    let is_set = |(_, item): &(&str, &Item)| {
        item.as_str() != Some("")
            && item.as_bool() != Some(false)
            && item.as_array().is_none_or(|list| !list.is_empty())
    };
    is_for_erofs(entry) || (unpacker(entry) == OVERLAYFS && entry.iter().filter(is_set).count() == 2)
}

/// Returns the snapshotters for which the transfer service unpacks.
fn unpackers(file: &Document) -> Vec<&str> {
    unpack_entries(file).map(unpacker).collect()
}

/// Takes the settings beyond `stage` out of a file, with the values of `original`, the file before the first
/// installation.
pub(crate) fn remove(file: &mut Document, original: &Document, stage: Stage) -> Result<()> {
    differ::remove(file, original)?;
    for section in CRI {
        // If the original already selected the snapshotter, the earlier values are unknown, so the defaults return.
        let before = Some(original).filter(|file| file.string(&below(section, "snapshotter")) != Some(NYDUS));
        for (key, value) in cri_keys() {
            let path = below(section, key);
            match before.and_then(|file| file.get(&path)?.as_value()) {
                // Either value of this key may be ours.
                None if key == NO_ANNOTATIONS => file.remove(&path),
                // A value other than ours is the operator's, and stays.
                _ if !file.holds(&path, &value) => {}
                Some(old) => file.set(&path, old.clone())?,
                None => file.remove(&path),
            }
        }
        file.prune(section, before);
    }
    if unpackers(file).contains(&NYDUS) {
        retain_unpackers(file, |entry| unpacker(entry) != NYDUS);
        let before = Some(original).filter(|file| !unpackers(file).contains(&NYDUS));

        // The rest of the list goes too if it only repeats containerd's default, and the operator had none.
        let is_default = matches!(unpackers(file)[..], [OVERLAYFS] | [OVERLAYFS, "erofs"])
            && unpack_entries(file).all(is_default_unpacker);
        if is_default && before.is_none_or(|file| unpackers(file).is_empty()) {
            file.remove(UNPACK);
        }
        file.prune(&UNPACK[..2], before);
    }
    if stage == Stage::Absent && file.get(PLUGIN).is_some() {
        file.remove(PLUGIN);
        file.prune(&PLUGIN[..1], Some(original).filter(|file| file.get(PLUGIN).is_none()));
    }
    Ok(())
}

/// The output of `containerd config dump`: the settings in force after a restart.
#[derive(Debug, Clone)]
pub(crate) struct Dump(pub(crate) Document);

impl Dump {
    /// Whether CRI pulls by itself, and not through the transfer service.
    pub(crate) fn is_local(&self) -> bool {
        !local_pull_causes(self.0.root()).is_empty()
    }

    /// Returns CRI's section; `None` if containerd 1.x has CRI disabled.
    fn cri(&self) -> Option<&'static [&'static str]> {
        CRI.into_iter().rev().find(|section| self.0.get(section).is_some())
    }

    pub(crate) fn cri_snapshotter(&self) -> Option<&str> {
        self.0.string(&below(self.cri()?, "snapshotter"))
    }

    pub(crate) fn cri_switch(&self, key: &str) -> Option<bool> {
        self.0.get(&below(self.cri()?, key))?.as_bool()
    }

    /// Returns CRI's snapshotter, unless it is overlayfs or Shoal's.
    pub(crate) fn other_snapshotter(&self) -> Option<&str> {
        self.cri_snapshotter()
            .filter(|name| ![NYDUS, OVERLAYFS, ""].contains(name))
    }

    /// Returns the socket of a plugin `nydus` that is none of `ours`.
    pub(crate) fn other_plugin(&self, ours: &[&Path]) -> Option<&str> {
        self.0
            .string(&below(PLUGIN, "address"))
            .filter(|address| !ours.iter().any(|socket| names(address, socket)))
    }

    pub(crate) fn stage(&self) -> Stage {
        match self.0.get(PLUGIN) {
            _ if self.cri_snapshotter() == Some(NYDUS) => Stage::Selected,
            Some(_) => Stage::Registered,
            None => Stage::Absent,
        }
    }

    /// Lists the settings of `stage` that are not in force.
    pub(crate) fn missing(&self, address: &Path, stage: Stage) -> Vec<String> {
        let mut wanted: Vec<(Vec<&str>, Value)> = vec![
            (below(PLUGIN, "type"), "snapshot".into()),
            (below(PLUGIN, "address"), (&*address.to_string_lossy()).into()),
        ];
        let mut missing = Vec::new();
        if let Some(section) = self.cri().filter(|_| stage == Stage::Selected) {
            // Only pulls without the transfer service need CRI's snapshot annotations.
            let keys = cri_keys()
                .into_iter()
                .filter(|(key, _)| *key != NO_ANNOTATIONS || self.is_local());
            wanted.extend(keys.map(|(key, value)| (below(section, key), value)));

            // This is the section of containerd 2.x, whose transfer service needs settings of its own.
            if section == CRI[2] {
                wanted.push((ANNOTATIONS.to_vec(), "true".into()));
                if !unpackers(&self.0).contains(&NYDUS) {
                    missing.push("an unpack_config for nydus".to_owned());
                }
            }
        }
        wanted.retain(|(path, value)| !self.0.holds(path, value));
        wanted
            .iter()
            .map(|(path, value)| format!("{} = {value}", path.join(".")))
            .chain(missing)
            .collect()
    }
}
