//! The serialized tree, from which a successor restores the same node ids. The JSON keys are part of the failover
//! layout.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::OsStr;
use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use nydus_host::space::Limits;
use nydus_host::sync::write_lock;
use nydusd_api::owners::Owners;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::{Changed, Mode, MountIndex, Namespace, Pseudo, Table, View};
use crate::backend_source::Responses;
use crate::fuse::NodeId;
use crate::fuse::identity::Identity;
use crate::fuse::shared::borrowed::{self, Borrowed};
use crate::fuse::shared::names::{self, Names};
use crate::instance::{Instance, Progress, SavedSpec};

/// Runtime settings, by mountpoint.
pub(crate) type RuntimeSettings = BTreeMap<String, BTreeMap<String, String>>;

/// The mount state for a successor.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Saved {
    pub(crate) mode: Mode,
    next_node: u64,
    next_mount: u16,
    directories: Vec<Directory>,
    pub(crate) images: Vec<Image>,
    views: Vec<SavedView>,
    identities: BTreeMap<u16, Identity>,
    /// By the mount that has borrowed them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    borrowed: BTreeMap<u16, borrowed::Description>,
    /// By mount, which may be gone.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    names: BTreeMap<u16, names::Description>,
    /// A successor of 0.2.0 requires the field. It is left out while an image of Nydus 3 is mounted, which that release
    /// cannot read. Its takeover then fails, and the holder goes back to this program.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    handles: bool,
    /// Pending invalidations, as parent and name.
    #[serde(rename = "revoking")]
    pending_invalidations: Vec<(u64, String)>,
    pub(crate) values: RuntimeSettings,
    /// The contents of CA files, by path.
    pub(crate) certificates: BTreeMap<String, String>,
    /// The snapshotter's responses, by mountpoint.
    #[serde(rename = "answers")]
    pub(crate) responses: BTreeMap<String, Responses>,
    /// By cache directory.
    pub(crate) cache_limits: BTreeMap<String, Limits>,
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
    #[serde(rename = "recipe")]
    saved_spec: Arc<RawValue>,
    pub(crate) progress: Progress,
}

/// The name encodes the ID mapping.
#[derive(Debug, Serialize, Deserialize)]
struct SavedView {
    mount: u16,
    of: u16,
    name: String,
}

impl Image {
    pub(crate) fn mount(&self) -> MountIndex {
        MountIndex(self.mount)
    }

    pub(crate) fn saved_spec(&self) -> serde_json::Result<SavedSpec> {
        serde_json::from_str(self.saved_spec.get())
    }
}

/// Lossless: the names come from mountpoints, which are UTF-8.
fn text(name: &OsStr) -> String {
    name.to_string_lossy().into_owned()
}

impl Saved {
    /// Captures the mount tree and its pending invalidations, so that a successor can restore the same node IDs.
    pub(crate) fn of(
        table: &Table,
        mode: Mode,
        pending: &[Changed],
        values: RuntimeSettings,
        certificates: BTreeMap<String, String>,
        responses: BTreeMap<String, Responses>,
    ) -> serde_json::Result<Self> {
        let directory = |(node, pseudo): (&u64, &Pseudo)| Directory {
            node: *node,
            parent: pseudo.parent,
            name: text(&pseudo.name),
            mount: pseudo.mount.map(|mount| mount.0),
        };
        let image = |(mount, instance): (&MountIndex, &Arc<Instance>)| {
            Ok(Image {
                mount: mount.0,
                saved_spec: instance.saved_spec()?,
                progress: instance.progress(),
            })
        };
        let lost = table.lost.values().cloned().map(Ok);
        let view = |(mount, view): (&MountIndex, &View)| SavedView {
            mount: mount.0,
            of: view.of.0,
            name: text(&view.name),
        };

        Ok(Self {
            mode,
            next_node: table.next_node,
            next_mount: table.next_mount,
            directories: table.nodes.iter().map(directory).collect(),
            images: table
                .mounts
                .iter()
                .map(image)
                .chain(lost)
                .collect::<serde_json::Result<_>>()?,
            views: table.views.iter().map(view).collect(),
            identities: table
                .identities
                .iter()
                .map(|(mount, identity)| (mount.0, *identity))
                .collect(),
            borrowed: table
                .borrowed
                .iter()
                .map(|(mount, borrowed)| (mount.0, borrowed.description.clone()))
                .collect(),
            names: table
                .names
                .iter()
                .map(|(mount, names)| (mount.0, names.description.clone()))
                .collect(),
            handles: table.mounts.values().all(|image| image.summary().version != 7),
            pending_invalidations: pending
                .iter()
                .map(|changed| (changed.parent.0, text(&changed.name)))
                .collect(),
            values,
            certificates,
            responses,
            cache_limits: BTreeMap::new(),
        })
    }

    pub(crate) fn with_cache_limits(self, cache_limits: BTreeMap<String, Limits>) -> Self {
        Self { cache_limits, ..self }
    }

    /// Returns the file names of the lists that this tree needs. A successor may spell their directory differently.
    pub(crate) fn lists(&self) -> HashSet<&OsStr> {
        let borrowed = self.borrowed.values().map(|list| &list.path);
        let names = self.names.values().map(|list| &list.path);
        borrowed.chain(names).filter_map(|path| path.file_name()).collect()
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
            // The root is its own parent, and some of its directories are unlisted.
            let listed = node != parent && ![super::USERNS, super::EMPTY, super::NOXATTR].contains(&NodeId(node));
            if let Some(parent) = nodes.get_mut(&parent).filter(|_| listed) {
                parent.children.insert(name.into(), node);
            }
        }

        let view = |saved: SavedView| {
            let (_, owners) = Owners::of_name(OsStr::new(&saved.name))?;
            let view = View {
                of: MountIndex(saved.of),
                owners: Arc::new(owners),
                name: saved.name.into(),
            };
            Some((MountIndex(saved.mount), view))
        };

        // An image that was not reopened stays in the table as lost, and keeps its mount index.
        let lost = self
            .images
            .into_iter()
            .filter(|image| !mounts.contains_key(&image.mount()));
        let table = Table {
            nodes,
            lost: lost.map(|image| (image.mount(), image)).collect(),
            mounts,
            views: self.views.into_iter().filter_map(view).collect(),
            identities: self
                .identities
                .into_iter()
                .map(|(mount, identity)| (MountIndex(mount), identity))
                .collect(),
            borrowed: open_lists(self.borrowed, Borrowed::open),
            names: open_lists(self.names, Names::open),
            next_node: self.next_node,
            next_mount: self.next_mount,
        };

        let pending = self.pending_invalidations.into_iter();
        let pending = pending.map(|(parent, name)| Changed {
            parent: NodeId(parent),
            name: name.into(),
        });
        *namespace.pending_invalidations() = pending.collect();
        *write_lock(&namespace.0.table) = Arc::new(table);
    }
}

fn open_lists<D: Clone + Debug, L>(
    descriptions: BTreeMap<u16, D>,
    open: fn(D) -> io::Result<L>,
) -> HashMap<MountIndex, Arc<L>> {
    let opened = |(mount, description): (u16, D)| {
        let log = |error: &io::Error| {
            tracing::error!(mount, ?description, %error, "cannot open the list of an image's shared files; restart its containers");
        };
        let list = open(description.clone()).inspect_err(log).ok()?;
        Some((MountIndex(mount), Arc::new(list)))
    };
    descriptions.into_iter().filter_map(opened).collect()
}
