//! The serialized tree, from which a successor restores the same node ids. The JSON keys are part of the failover layout.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::sync::{Arc, PoisonError};

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::{Changed, Mode, MountIndex, Namespace, Pseudo, Table, View};
use crate::backend_source::Answers;
use crate::fuse::NodeId;
use crate::fuse::identity::Identity;
use crate::fuse::owners::Owners;
use crate::instance::{Instance, Recipe};

/// Runtime settings, by mountpoint.
pub(crate) type Values = BTreeMap<String, BTreeMap<String, String>>;

/// The mount state for a successor.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Saved {
    pub(crate) mode: Mode,
    next_node: u64,
    next_mount: u16,
    directories: Vec<Directory>,
    pub(crate) images: Vec<Image>,
    views: Vec<OtherOwners>,
    #[serde(default)]
    identities: BTreeMap<u16, Identity>,
    #[serde(default)]
    handles: bool,
    /// Pending invalidations, as parent and name.
    revoking: Vec<(u64, String)>,
    pub(crate) values: Values,
    /// The contents of CA files, by path.
    #[serde(default)]
    pub(crate) certificates: BTreeMap<String, String>,
    /// The snapshotter's responses, by mountpoint.
    #[serde(default)]
    pub(crate) answers: BTreeMap<String, Answers>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Directory {
    node: u64,
    parent: u64,
    name: String,
    mount: Option<u16>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Image {
    mount: u16,
    recipe: Arc<RawValue>,
}

/// The name encodes the ID mapping.
#[derive(Debug, Serialize, Deserialize)]
struct OtherOwners {
    mount: u16,
    of: u16,
    name: String,
}

impl Image {
    pub(crate) fn mount(&self) -> MountIndex {
        MountIndex(self.mount)
    }

    pub(crate) fn recipe(&self) -> serde_json::Result<Recipe> {
        serde_json::from_str(self.recipe.get())
    }
}

/// Lossless: the names come from mountpoints, which are UTF-8.
fn text(name: &OsStr) -> String {
    name.to_string_lossy().into_owned()
}

impl Saved {
    pub(crate) fn of(
        table: &Table,
        mode: Mode,
        revoking: &[Changed],
        values: Values,
        certificates: BTreeMap<String, String>,
        answers: BTreeMap<String, Answers>,
    ) -> serde_json::Result<Self> {
        let directory = |(node, pseudo): (&u64, &Pseudo)| Directory {
            node: *node,
            parent: pseudo.parent,
            name: text(&pseudo.name),
            mount: pseudo.mount.map(|mount| mount.0),
        };
        let image =
            |(mount, instance): (&MountIndex, &Arc<Instance>)| Ok(Image { mount: mount.0, recipe: instance.recipe()? });
        let lost = table.lost.iter().map(|(mount, recipe)| Ok(Image { mount: mount.0, recipe: recipe.clone() }));
        let view =
            |(mount, view): (&MountIndex, &View)| OtherOwners { mount: mount.0, of: view.of.0, name: text(&view.name) };
        Ok(Self {
            mode,
            next_node: table.next_node,
            next_mount: table.next_mount,
            directories: table.nodes.iter().map(directory).collect(),
            images: table.mounts.iter().map(image).chain(lost).collect::<serde_json::Result<_>>()?,
            views: table.views.iter().map(view).collect(),
            identities: table.identities.iter().map(|(mount, identity)| (mount.0, *identity)).collect(),
            handles: table.handles,
            revoking: revoking.iter().map(|changed| (changed.parent.0, text(&changed.name))).collect(),
            values,
            certificates,
            answers,
        })
    }

    /// Installs this tree in `namespace`, with the images that were reopened.
    pub(crate) fn restore(self, namespace: &Namespace, mounts: HashMap<MountIndex, Arc<Instance>>) {
        let mut nodes: HashMap<u64, Pseudo> = HashMap::new();
        for directory in &self.directories {
            let pseudo = Pseudo {
                parent: directory.parent,
                name: directory.name.clone().into(),
                children: BTreeMap::new(),
                mount: directory.mount.map(MountIndex),
            };
            nodes.insert(directory.node, pseudo);
        }
        for Directory { node, parent, name, .. } in self.directories {
            // The root is its own parent, and two of its directories are unlisted.
            let listed = node != parent && ![super::USERNS, super::EMPTY].contains(&NodeId(node));
            if let Some(parent) = nodes.get_mut(&parent).filter(|_| listed) {
                parent.children.insert(name.into(), node);
            }
        }
        let view = |saved: OtherOwners| {
            let (_, owners) = Owners::of_name(OsStr::new(&saved.name))?;
            let view = View { of: MountIndex(saved.of), owners: Arc::new(owners), name: saved.name.into() };
            Some((MountIndex(saved.mount), view))
        };
        let lost = self.images.into_iter().filter(|image| !mounts.contains_key(&image.mount()));
        let table = Table {
            nodes,
            lost: lost.map(|image| (image.mount(), image.recipe)).collect(),
            mounts,
            views: self.views.into_iter().filter_map(view).collect(),
            identities: self.identities.into_iter().map(|(mount, identity)| (MountIndex(mount), identity)).collect(),
            handles: self.handles,
            next_node: self.next_node,
            next_mount: self.next_mount,
        };
        let revoking = self.revoking.into_iter();
        let revoking = revoking.map(|(parent, name)| Changed { parent: NodeId(parent), name: name.into() });
        *namespace.revoking() = revoking.collect();
        *namespace.0.table.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(table);
    }
}
