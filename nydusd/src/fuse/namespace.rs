//! The tree that the kernel sees: pseudo directories, and images mounted on them.
//!
//! The tree is a copy-on-write `Table`: a mount or an unmount swaps in a new one. So a request sees one consistent
//! tree, and an unmounted image lives until its last request is answered. An ID-mapped *view* of an image ([`owners`])
//! has its own mount index and shares the image's instance.

use std::collections::{BTreeMap, HashMap};
use std::ffi::{OsStr, OsString};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, RwLock};

use nydus_host::sync::{lock, read_lock, write_lock};
use nydus_rafs::Ino;
use nydusd_api::mount::EMPTY_DIRECTORY;
use nydusd_api::owners::{self, Owners};
use serde::{Deserialize, Serialize};

use super::identity::Identity;
use super::inodes::{EMPTY, MountIndex, NOXATTR, NodeId, ROOT, USERNS};
use super::shared::borrowed::Borrowed;
use super::shared::names::Names;
use crate::instance::Instance;

pub(crate) mod saved;

/// Whether a session serves one image or many.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// One image, mounted before the session starts and for its whole life.
    Single,
    /// Images are mounted and unmounted at runtime.
    Shared,
}

/// A rejected change of the tree.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TreeError {
    /// The mountpoint is in use.
    #[error("object or filesystem already exists")]
    Exists,
    /// Nothing is mounted at the path.
    #[error("object or filesystem doesn't exist")]
    Missing,
    /// The path is invalid.
    #[error("mountpoint `{0}` is not an absolute path without `.` and `..`")]
    Path(String),
    /// A remount would change files that other images use too.
    #[error("the image shares files with another, and cannot be replaced: unmount it, and mount the new one")]
    Shared,
    /// All mount indices are in use.
    #[error("{} filesystems are mounted already", u16::MAX)]
    Full,
}

/// A name to invalidate in the kernel's cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Changed {
    /// The directory.
    pub parent: NodeId,
    /// The name in it; empty for the directory itself.
    pub name: OsString,
}

impl Changed {
    /// The root itself, which an image at `/` replaces.
    pub(crate) fn root() -> Self {
        Self {
            parent: ROOT,
            name: OsString::new(),
        }
    }
}

/// A pseudo directory.
#[derive(Debug, Clone, Default)]
pub(crate) struct Pseudo {
    pub(crate) parent: u64,
    pub(crate) name: OsString,
    pub(crate) children: BTreeMap<OsString, u64>,
    pub(crate) mount: Option<MountIndex>,
}

/// An immutable version of the tree.
#[derive(Debug, Clone)]
pub(crate) struct Table {
    nodes: HashMap<u64, Pseudo>,
    mounts: HashMap<MountIndex, Arc<Instance>>,
    /// The images that could not be reopened after failover.
    lost: HashMap<MountIndex, saved::Image>,
    views: HashMap<MountIndex, View>,
    /// For mounts and views.
    identities: HashMap<MountIndex, Identity>,
    /// By the mount that has borrowed them.
    borrowed: HashMap<MountIndex, Arc<Borrowed>>,
    /// Those of the images that share files, and of unmounted ones that the kernel may still ask about.
    names: HashMap<MountIndex, Arc<Names>>,
    next_node: u64,
    next_mount: u16,
}

/// An ID-mapped view of an image.
#[derive(Debug, Clone)]
struct View {
    of: MountIndex,
    /// Its name in [`owners::DIRECTORY`].
    name: OsString,
    owners: Arc<Owners>,
}

/// An image as seen through one mount or view.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ImageRef<'a> {
    pub(crate) instance: &'a Arc<Instance>,
    /// The ID mapping of a view.
    pub(crate) owners: Option<&'a Owners>,
    pub(crate) mount: MountIndex,
    identity: Identity,
    borrowed: Option<&'a Borrowed>,
}

impl ImageRef<'_> {
    /// Returns the node id of an inode, and the identity of the mount that the id belongs to.
    pub(crate) fn node(&self, ino: Ino) -> (NodeId, Identity) {
        let borrowed = self.borrowed.and_then(|borrowed| borrowed.node(ino));
        borrowed.unwrap_or((NodeId::new(self.mount, ino), self.identity))
    }

    /// Returns the `st_ino` of an inode.
    pub(crate) fn number(&self, ino: Ino) -> u64 {
        let (node, identity) = self.node(ino);
        identity.number(node)
    }

    /// Returns whether both images have node ids of one mount.
    fn may_share_with(&self, other: &Self) -> bool {
        let mut mounts = self
            .borrowed
            .into_iter()
            .flat_map(Borrowed::lenders)
            .chain([self.mount]);
        mounts.any(|mount| mount == other.mount || other.borrowed.is_some_and(|borrowed| borrowed.uses(mount)))
    }
}

impl Deref for ImageRef<'_> {
    type Target = Instance;

    fn deref(&self) -> &Instance {
        self.instance
    }
}

/// A resolved node id.
#[derive(Debug)]
pub(crate) enum Node<'a> {
    Pseudo(u64, &'a Pseudo),
    Image(ImageRef<'a>, Ino),
}

impl Table {
    fn new() -> Self {
        let below_root = |(node, name): (NodeId, &str)| {
            (
                node.0,
                Pseudo {
                    parent: ROOT.0,
                    name: name.into(),
                    ..Pseudo::default()
                },
            )
        };
        Self {
            nodes: [(ROOT, ""), (USERNS, owners::DIRECTORY), (EMPTY, EMPTY_DIRECTORY)]
                .map(below_root)
                .into(),
            mounts: HashMap::new(),
            lost: HashMap::new(),
            views: HashMap::new(),
            identities: HashMap::new(),
            borrowed: HashMap::new(),
            names: HashMap::new(),
            next_node: ROOT.0 + 1,
            next_mount: 1,
        }
    }

    /// Resolves a node id; `None` if no mounted image has it. A shared file is resolved to an image that is loaded, if
    /// there is one.
    pub(crate) fn node(&self, node: NodeId) -> Option<Node<'_>> {
        if node.mount() != MountIndex::PSEUDO {
            let loaded = self.images_with(node).find(|(image, _)| image.loaded().is_some());
            let (image, ino) = loaded.or_else(|| self.images_with(node).next())?;
            return Some(Node::Image(image, ino));
        }
        let pseudo = self.nodes.get(&node.0)?;
        match pseudo.mount {
            // The root is the only covered directory that the kernel addresses by its pseudo node id.
            Some(index) if node == ROOT => {
                let image_ref = self.image_ref(index)?;
                Some(Node::Image(image_ref, image_ref.root()))
            }
            _ => Some(Node::Pseudo(node.0, pseudo)),
        }
    }

    /// Returns the images that have a node, each with its own inode. The one that has lent the id comes first.
    pub(crate) fn images_with(&self, node: NodeId) -> impl Iterator<Item = (ImageRef<'_>, Ino)> {
        let lender = self.image_ref(node.mount()).map(|image| (image, node.ino()));
        let borrower = move |(mount, borrowed): (&MountIndex, &Arc<Borrowed>)| {
            let ino = borrowed.inode(node)?;
            Some((self.image_ref(*mount)?, ino))
        };
        lender.into_iter().chain(self.borrowed.iter().filter_map(borrower))
    }

    /// Returns the mounted images, without their views.
    pub(crate) fn image_refs(&self) -> impl Iterator<Item = ImageRef<'_>> {
        self.mounts.keys().filter_map(|mount| self.image_ref(*mount))
    }

    /// Returns the other images that may have files in common with `image`.
    pub(crate) fn sharers<'t>(&'t self, image: ImageRef<'t>) -> impl Iterator<Item = ImageRef<'t>> {
        self.image_refs()
            .filter(move |other| other.mount != image.mount && image.may_share_with(other))
    }

    pub(crate) fn has_names(&self, mount: MountIndex) -> bool {
        self.names.contains_key(&mount)
    }

    /// Looks up the name of a file without the bootstrap of its image.
    pub(crate) fn shared_name(&self, directory: NodeId, name: &OsStr) -> Option<NodeId> {
        self.names.get(&directory.mount())?.lookup(directory.ino(), name)
    }

    /// Returns the names of the unmounted images.
    pub(crate) fn leftover_names(&self) -> impl Iterator<Item = (MountIndex, &Names)> {
        let leftover = self.names.iter().filter(|(mount, _)| !self.is_mounted(**mount));
        leftover.map(|(mount, names)| (*mount, &**names))
    }

    /// Returns whether any image has node ids of this mount.
    pub(crate) fn has_nodes_of(&self, mount: MountIndex) -> bool {
        self.is_mounted(mount) || self.has_lent(mount)
    }

    fn is_mounted(&self, mount: MountIndex) -> bool {
        self.mounts.contains_key(&mount) || self.lost.contains_key(&mount)
    }

    /// Returns whether an image uses node ids of this mount, which may be gone.
    fn has_lent(&self, mount: MountIndex) -> bool {
        self.borrowed.values().any(|borrowed| borrowed.uses(mount))
    }

    fn image_ref(&self, mount: MountIndex) -> Option<ImageRef<'_>> {
        let view = self.views.get(&mount);
        let instance = self.mounts.get(&view.map_or(mount, |view| view.of))?;
        let identity = self.identities.get(&mount).copied().unwrap_or_default();
        Some(ImageRef {
            instance,
            owners: view.map(|view| &*view.owners),
            mount,
            identity,
            borrowed: self.borrowed.get(&mount).map(Arc::as_ref),
        })
    }

    /// Returns the inode number of a node.
    pub(crate) fn number(&self, node: NodeId) -> u64 {
        let image = self.images_with(node).next();
        image.map_or(node.0, |(image, ino)| image.number(ino))
    }

    /// Returns a path of an image's node, from the root of the tree. Loads an image only if no loaded one has the node.
    pub(crate) fn path(&self, node: NodeId) -> Option<PathBuf> {
        let mut images = Vec::from_iter(self.images_with(node));
        // An image with containers cannot be unmounted before the path is used.
        images.sort_by_cached_key(|(image, _)| (!image.is_in_use(), image.loaded().is_none()));
        images.into_iter().find_map(|(image, ino)| {
            let root = match self.views.get(&image.mount) {
                Some(view) => Path::new(owners::DIRECTORY).join(&view.name),
                None => image.mountpoint().trim_start_matches('/').into(),
            };
            // A handle from an earlier mount may name a file that has another id now.
            Some(root.join(image.path_of(ino)?)).filter(|_| image.node(ino).0 == node)
        })
    }

    pub(crate) fn images(&self) -> impl Iterator<Item = &Arc<Instance>> {
        self.mounts.values()
    }

    /// Returns whether a node belongs to an image that could not be reopened after failover.
    pub(crate) fn is_lost(&self, node: NodeId) -> bool {
        let mount = match node.mount() {
            MountIndex::PSEUDO => self.nodes.get(&node.0).and_then(|pseudo| pseudo.mount),
            mount => Some(self.views.get(&mount).map_or(mount, |view| view.of)),
        };
        let has_borrowed = |mount| self.borrowed.get(mount).is_some_and(|it| it.inode(node).is_some());
        mount.is_some_and(|mount| self.lost.contains_key(&mount)) || self.lost.keys().any(has_borrowed)
    }

    /// Returns whether `instance` still serves a mount or, for `None`, whether the mount is still lost.
    pub(crate) fn is_served_by(&self, mount: MountIndex, instance: Option<&Arc<Instance>>) -> bool {
        match instance {
            Some(instance) => self
                .mounts
                .get(&mount)
                .is_some_and(|serving| Arc::ptr_eq(serving, instance)),
            None => self.lost.contains_key(&mount),
        }
    }

    /// Returns the root of an existing view.
    fn view(&self, name: &OsStr) -> Option<NodeId> {
        let (&mount, _) = self.views.iter().find(|(_, view)| view.name == name)?;
        Some(NodeId::new(mount, self.image_ref(mount)?.root()))
    }

    /// Looks up a name in a pseudo directory.
    pub(crate) fn child(&self, parent: &Pseudo, name: &OsStr) -> Option<NodeId> {
        parent.children.get(name).map(|&child| self.mounted_root_or_node(child))
    }

    /// Returns the root of the image on a pseudo directory, or the directory itself.
    pub(crate) fn mounted_root_or_node(&self, node: u64) -> NodeId {
        let mount = self.nodes.get(&node).and_then(|pseudo| pseudo.mount);
        match mount.and_then(|index| Some((index, self.mounts.get(&index)?))) {
            Some((index, instance)) => NodeId::new(index, instance.root()),
            None => NodeId(node),
        }
    }

    fn find(&self, path: &[&OsStr]) -> Option<u64> {
        path.iter()
            .try_fold(ROOT.0, |node, name| self.nodes.get(&node)?.children.get(*name).copied())
    }

    /// Returns the directory `name` in `parent`, and creates it if it is missing.
    fn ensure_directory(&mut self, parent: u64, name: &OsStr) -> u64 {
        if let Some(&child) = self.nodes.get(&parent).and_then(|pseudo| pseudo.children.get(name)) {
            return child;
        }

        let child = self.next_node;
        self.next_node += 1;
        let pseudo = Pseudo {
            parent,
            name: name.to_owned(),
            ..Pseudo::default()
        };
        self.nodes.insert(child, pseudo);
        if let Some(parent) = self.nodes.get_mut(&parent) {
            parent.children.insert(name.to_owned(), child);
        }
        child
    }

    fn delete_lists_but_those_of(&self, next: &Self) {
        for (mount, borrowed) in &self.borrowed {
            if !next.borrowed.contains_key(mount) {
                borrowed.delete();
            }
        }
        for (mount, names) in &self.names {
            if !next.has_names(*mount) {
                names.delete();
            }
        }
    }

    /// Allocates a mount index for an image, or for a view of one.
    fn allocate(&mut self, has_small_numbers: bool) -> Option<MountIndex> {
        for _ in 0..=u16::MAX {
            let index = MountIndex(self.next_mount);
            self.next_mount = self.next_mount.checked_add(1).unwrap_or(1);
            let taken = self.has_nodes_of(index) || self.has_names(index) || self.views.contains_key(&index);
            if index != MountIndex::PSEUDO && !taken {
                self.identities.insert(index, Identity::new(has_small_numbers));
                return Some(index);
            }
        }
        None
    }
}

/// The tree of one daemon. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Namespace(Arc<Tree>);

#[derive(Debug)]
struct Tree {
    table: RwLock<Arc<Table>>,
    /// The names whose invalidation is pending. The lock also serializes changes of the table.
    pending_invalidations: Mutex<Vec<Changed>>,
    recorder: OnceLock<Recorder>,
}

/// Saves each table before it is published.
#[derive(derive_more::Debug)]
#[debug("Recorder")]
struct Recorder(Box<Record>);

type Record = dyn Fn(&Table, &[Changed]) + Send + Sync;

impl Default for Namespace {
    fn default() -> Self {
        let table = RwLock::new(Arc::new(Table::new()));
        Self(Arc::new(Tree {
            table,
            pending_invalidations: Mutex::default(),
            recorder: OnceLock::new(),
        }))
    }
}

impl Namespace {
    /// Returns the current table.
    pub(crate) fn table(&self) -> Arc<Table> {
        read_lock(&self.0.table).clone()
    }

    /// Installs the recorder, and saves the current table.
    pub(crate) fn record(&self, recorder: impl Fn(&Table, &[Changed]) + Send + Sync + 'static) {
        let pending = self.pending_invalidations();
        let recorder = self.0.recorder.get_or_init(|| Recorder(Box::new(recorder)));
        (recorder.0)(&self.table(), &pending);
    }

    /// Saves the current table again, after a change of the state that is saved with it.
    pub(crate) fn save(&self) {
        self.mark_invalidated(&[]);
    }

    /// Returns the names that may be stale in the kernel's cache.
    pub(crate) fn stale_names(&self) -> Vec<Changed> {
        self.pending_invalidations().clone()
    }

    /// Removes names from the pending invalidations.
    pub(crate) fn mark_invalidated(&self, changed: &[Changed]) {
        let mut pending = self.pending_invalidations();
        pending.retain(|other| !changed.contains(other));
        if let Some(recorder) = self.0.recorder.get() {
            (recorder.0)(&self.table(), &pending);
        }
    }

    fn pending_invalidations(&self) -> MutexGuard<'_, Vec<Changed>> {
        lock(&self.0.pending_invalidations)
    }

    /// Returns the image at `path`.
    pub(crate) fn get(&self, path: &str) -> Option<Arc<Instance>> {
        let table = self.table();
        let index = table.nodes.get(&table.find(&components(path).ok()?)?)?.mount?;
        table.mounts.get(&index).cloned()
    }

    /// Returns all images, sorted by mountpoint.
    pub(crate) fn all(&self) -> Vec<Arc<Instance>> {
        let mut all: Vec<_> = self.table().mounts.values().cloned().collect();
        all.sort_by(|a, b| a.mountpoint().cmp(b.mountpoint()));
        all
    }

    /// Mounts `instance` at its mountpoint, creating the parent directories. Returns the entries to invalidate.
    pub(crate) fn mount(
        &self,
        instance: Arc<Instance>,
        borrowed: Option<Arc<Borrowed>>,
    ) -> Result<Vec<Changed>, TreeError> {
        let path = instance.mountpoint().to_owned();
        let path = components(&path)?;
        self.change(|table| {
            let mut node = ROOT.0;
            let mut changed = vec![Changed::root()];
            for name in &path {
                let child = table.ensure_directory(node, name);
                changed = vec![Changed {
                    parent: NodeId(node),
                    name: (*name).to_owned(),
                }];
                node = child;
            }

            let index = match table.nodes.get(&node).and_then(|pseudo| pseudo.mount) {
                Some(index) if table.mounts.contains_key(&index) => return Err(TreeError::Exists),
                // An image that could not be reopened after a failover keeps its index when it is mounted again.
                Some(index) => index,
                None => table
                    .allocate(instance.has_small_inode_numbers())
                    .ok_or(TreeError::Full)?,
            };
            // Its files keep their node ids too.
            let is_new = !table.lost.contains_key(&index);
            if let Some(borrowed) = borrowed.filter(|_| is_new) {
                table.borrowed.insert(index, borrowed);
                table
                    .identities
                    .entry(index)
                    .and_modify(|identity| *identity = identity.borrowing());
            }
            table.lost.remove(&index);
            table.mounts.insert(index, instance);
            if let Some(pseudo) = table.nodes.get_mut(&node) {
                pseudo.mount = Some(index);
            }
            // The first list goes to the caller. The second is saved, so that a successor can repeat the invalidations.
            Ok((changed.clone(), changed))
        })
    }

    /// Creates [`nydusd_api::mount::NOXATTR_DIRECTORY`].
    pub(super) fn add_noxattr_directory(&self) -> Result<(), TreeError> {
        let directory = Pseudo {
            parent: ROOT.0,
            name: nydusd_api::mount::NOXATTR_DIRECTORY.into(),
            ..Pseudo::default()
        };
        self.change(|table| {
            table.nodes.insert(NOXATTR.0, directory);
            Ok(((), Vec::new()))
        })
    }

    /// Returns the root of the view `name` in [`owners::DIRECTORY`], creating it if needed. `None` if the name is
    /// invalid or its image is not mounted.
    pub(crate) fn view(&self, name: &OsStr) -> Option<NodeId> {
        if let Some(known) = self.table().view(name) {
            return Some(known);
        }
        let (image, owners) = Owners::of_name(name)?;
        let made = self.change(|table| {
            if let Some(known) = table.view(name) {
                return Ok((known, Vec::new()));
            }
            let node = table.find(&[OsStr::new(image)]).ok_or(TreeError::Missing)?;
            let of = table
                .nodes
                .get(&node)
                .and_then(|pseudo| pseudo.mount)
                .ok_or(TreeError::Missing)?;
            let instance = table.mounts.get(&of).cloned().ok_or(TreeError::Missing)?;
            let has_small_numbers = instance.has_small_inode_numbers() || owners.is_unchanged();
            let index = table.allocate(has_small_numbers).ok_or(TreeError::Full)?;
            let view = View {
                of,
                name: name.to_owned(),
                owners: Arc::new(owners),
            };
            table.views.insert(index, view);
            Ok((table.view(name).ok_or(TreeError::Missing)?, Vec::new()))
        });
        made.ok()
    }

    /// Replaces the image at the mountpoint of `instance`, keeping the node ids.
    pub(crate) fn replace(&self, instance: Arc<Instance>) -> Result<Arc<Instance>, TreeError> {
        let path = instance.mountpoint().to_owned();
        let path = components(&path)?;
        self.change(|table| {
            let node = table.find(&path).ok_or(TreeError::Missing)?;
            let index = table
                .nodes
                .get(&node)
                .and_then(|pseudo| pseudo.mount)
                .ok_or(TreeError::Missing)?;
            let old = table.mounts.get(&index).ok_or(TreeError::Missing)?;
            if !instance.has_files_of(old) {
                if table.has_lent(index) || table.borrowed.contains_key(&index) {
                    return Err(TreeError::Shared);
                }
                table.names.remove(&index);
            }
            instance.succeed(old);
            Ok((
                table.mounts.insert(index, instance).ok_or(TreeError::Missing)?,
                Vec::new(),
            ))
        })
    }

    /// Replaces `old` with `instance` on an inherited mount; returns false if the mount has changed meanwhile.
    pub(crate) fn install_reopened(
        &self,
        mount: MountIndex,
        old: Option<&Arc<Instance>>,
        instance: Arc<Instance>,
    ) -> bool {
        let changed = self.change(|table| {
            if !table.is_served_by(mount, old) {
                return Err(TreeError::Missing);
            }
            if let Some(old) = old {
                instance.succeed(old);
            }
            table.lost.remove(&mount);
            Ok((table.mounts.insert(mount, instance), Vec::new()))
        });
        changed.is_ok()
    }

    /// Keeps the names of a mounted image. They are deleted if it has some, or is gone.
    pub(crate) fn add_names(&self, image: ImageRef<'_>, names: Names) {
        let names = Arc::new(names);
        let added = self.change(|table| {
            if table.has_names(image.mount) || !table.is_served_by(image.mount, Some(image.instance)) {
                return Err(TreeError::Missing);
            }
            table.names.insert(image.mount, names.clone());
            Ok(((), Vec::new()))
        });
        if added.is_err() {
            names.delete();
        }
    }

    /// Deletes the names of an unmounted image.
    pub(crate) fn forget_names(&self, mount: MountIndex) -> Result<(), TreeError> {
        self.change(|table| {
            table.names.remove(&mount);
            Ok(((), Vec::new()))
        })
    }

    /// Unmounts the image at `path`, even a lost one. Returns its instance, if any, and the entries to invalidate.
    pub(crate) fn remove(&self, path: &str) -> Result<(Option<Arc<Instance>>, Vec<Changed>), TreeError> {
        let path = components(path)?;
        self.change(|table| {
            let mut node = table.find(&path).ok_or(TreeError::Missing)?;
            let index = table
                .nodes
                .get_mut(&node)
                .and_then(|pseudo| pseudo.mount.take())
                .ok_or(TreeError::Missing)?;
            let instance = table.mounts.remove(&index);
            table.lost.remove(&index);
            table.borrowed.remove(&index);

            // The image's views for user namespaces go with it.
            let gone = |view: &View| view.of == index;
            let views = table.views.values().filter(|view| gone(view));
            let mut changed: Vec<Changed> = views
                .map(|view| Changed {
                    parent: USERNS,
                    name: view.name.clone(),
                })
                .collect();
            table
                .identities
                .retain(|mount, _| *mount != index && !table.views.get(mount).is_some_and(gone));
            table.views.retain(|_, view| !gone(view));

            // Directories that only led to this mount are removed, from the mountpoint upwards.
            if node == ROOT.0 {
                changed.push(Changed::root());
            }
            while node != ROOT.0 {
                let Some(pseudo) = table.nodes.get(&node).cloned() else {
                    break;
                };
                changed.push(Changed {
                    parent: NodeId(pseudo.parent),
                    name: pseudo.name.clone(),
                });
                if pseudo.mount.is_some() || !pseudo.children.is_empty() {
                    break;
                }
                table.nodes.remove(&node);
                if let Some(parent) = table.nodes.get_mut(&pseudo.parent) {
                    parent.children.remove(&pseudo.name);
                }
                node = pseudo.parent;
            }
            // The first list goes to the caller. The second is saved, so that a successor can repeat the invalidations.
            Ok(((instance, changed.clone()), changed))
        })
    }

    /// Applies `change` to a copy of the table and publishes it. `change` also returns the names to invalidate.
    fn change<T>(
        &self,
        change: impl FnOnce(&mut Table) -> Result<(T, Vec<Changed>), TreeError>,
    ) -> Result<T, TreeError> {
        // Readers keep using the current table meanwhile.
        let mut pending = self.pending_invalidations();
        let previous = self.table();
        let mut next = Table::clone(&previous);
        let (result, changed) = change(&mut next)?;
        if let Some(recorder) = self.0.recorder.get() {
            pending.extend(changed);
            (recorder.0)(&next, &pending);
        }
        // Only now does no saved table name the lists that have gone.
        previous.delete_lists_but_those_of(&next);
        *write_lock(&self.0.table) = Arc::new(next);
        Ok(result)
    }
}

/// Splits a mountpoint; `/` has no components.
pub(crate) fn components(path: &str) -> Result<Vec<&OsStr>, TreeError> {
    let wrong = || TreeError::Path(path.to_owned());
    let rest = path.strip_prefix('/').ok_or_else(wrong)?;
    let names: Vec<_> = rest.split('/').filter(|name| !name.is_empty()).collect();
    if names
        .iter()
        .any(|name| matches!(*name, "." | "..") || name.len() > 255 || name.contains('\0'))
    {
        return Err(wrong());
    }
    Ok(names.into_iter().map(OsStr::new).collect())
}
