//! Applies tar entries to a tree, in archive order.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};

use nydus_rafs::tree::{ChunkRef, Name};
use nydus_rafs::{Kind, Node, NodeId, NodeKind, Programs32, Stat, Tree};

use super::{BodyId, EntryError, Implied, Layer, LayerError, Rules, Whiteouts, acl, implied_dir};
use crate::path::{self, OPAQUE, Parts, PathError, PathLookup, WHITEOUT};
use crate::tar::{Entry, EntryKind, Global};

/// Builds a [`Layer`].
#[derive(Debug)]
pub struct LayerBuilder {
    layer: Layer,
    rules: Rules,
    /// The listed directories. Their mtimes are set at the end, on the node that has the path by then.
    listed_dirs: Vec<ListedDir>,
}

/// The header of a directory.
#[derive(Debug)]
struct ListedDir {
    path: Vec<u8>,
    at: u64,
    mtime: (i64, u32),
}

impl LayerBuilder {
    /// Starts with an empty root directory, mode 0755, owned by root.
    pub fn new(rules: Rules) -> Self {
        let tree = Tree::new(Stat::with_permissions(0o755));
        Self {
            layer: Layer::of_tree(tree, Whiteouts::Unpacked),
            rules,
            listed_dirs: Vec::new(),
        }
    }

    /// Returns the layer.
    ///
    /// # Errors
    ///
    /// If a listed directory was removed again, so that its mtime cannot be set. containerd fails there too.
    pub fn finish(mut self) -> Result<Layer, LayerError> {
        for ListedDir { path, at, mtime } in std::mem::take(&mut self.listed_dirs) {
            self.set_time(&path, mtime).map_err(entry_error(&path, at))?;
        }
        Ok(self.layer)
    }

    fn set_time(&mut self, path: &[u8], mtime: (i64, u32)) -> Result<(), EntryError> {
        let parts = path::resolve(&self.layer.tree, path::clean(path))?;
        match path::find(&self.layer.tree, &parts) {
            PathLookup::Node(id) => {
                let stat = &mut self.layer.tree.node_mut(id).stat;
                (stat.mtime, stat.mtime_nsec) = mtime;
                if self.layer.implied.contains_key(&id) {
                    self.layer.history.record_mtime(id);
                }
                Ok(())
            }
            PathLookup::Whiteout => Ok(()),
            PathLookup::Missing | PathLookup::BehindLink | PathLookup::NotADirectory => Err(EntryError::Lost),
        }
    }

    /// Appends a chunk to the file with this body.
    pub(crate) fn place_chunk(&mut self, (body, chunk): (BodyId, ChunkRef)) {
        self.layer.place_chunk(body, chunk);
    }

    /// Notes the 32-bit programs among the layer's files.
    pub(crate) fn note_programs(&mut self, found: Programs32) {
        self.layer.tree.programs32 |= found;
    }

    /// Returns whether the body of `entry` is part of the image; a whiteout's is not.
    pub fn wants_body(entry: &Entry) -> bool {
        let base = entry
            .path
            .rsplit(|&byte| byte == b'/')
            .find(|part| !part.is_empty())
            .unwrap_or_default();
        entry.kind == EntryKind::Regular && entry.size > 0 && !base.starts_with(WHITEOUT)
    }

    /// Adds an entry to the tree. `body` is the number of its body if [`Self::wants_body`].
    pub fn add(&mut self, entry: Entry, body: Option<BodyId>) -> Result<(), LayerError> {
        let at = entry.at;
        let name = entry.path.clone();
        self.insert(entry, body).map_err(entry_error(&name, at))
    }

    /// Handles global headers as containerd does: creates the parents of each header's name, and removes any entry of
    /// that name.
    pub(crate) fn apply_globals(&mut self, globals: Vec<Global>) -> Result<(), LayerError> {
        if self.rules == Rules::Alone {
            return Ok(());
        }
        for Global { path, at } in globals {
            self.clear(&path).map_err(entry_error(&path, at))?;
        }
        Ok(())
    }

    fn clear(&mut self, name: &[u8]) -> Result<(), EntryError> {
        let Some((dir, base)) = self.resolve_parent(name)? else {
            return Ok(());
        };
        self.children_mut(dir).remove(base.as_os_str());
        if self.rules == Rules::Upper {
            // A lower layer may have an entry of this name.
            let id = self.layer.tree.add(Node::new(Stat::default(), NodeKind::file(0)));
            self.children_mut(dir).insert(path::whiteout_of(&base).into(), id);
        }
        Ok(())
    }

    /// Returns the parent directory of `name`, created if needed, and the last component; `None` for the root.
    fn resolve_parent(&mut self, name: &[u8]) -> Result<Option<(NodeId, OsString)>, EntryError> {
        if name.contains(&0) {
            return Err(EntryError::NameWithNul);
        }
        let mut parts = path::clean(name);
        let Some(base) = parts.pop() else { return Ok(None) };
        if base.len() > 255 || parts.iter().any(|part| part.len() > 255) {
            return Err(EntryError::NameTooLong);
        }
        let dir = self.ensure_directory(path::resolve(&self.layer.tree, parts)?)?;
        Ok(Some((dir, base)))
    }

    fn insert(&mut self, entry: Entry, body: Option<BodyId>) -> Result<(), EntryError> {
        let Some((dir, base)) = self.resolve_parent(&entry.path)? else {
            if self.rules == Rules::Alone && entry.kind == EntryKind::Directory {
                let stat = self.rules.stat(&entry);
                let xattrs = self.rules.xattrs(&entry)?;
                let root = self.layer.tree.node_mut(Tree::ROOT);
                root.stat = stat;
                root.implied = false;
                root.xattrs.extend(xattrs);
            }
            return Ok(());
        };
        let by_name = self.rules != Rules::Alone || entry.kind != EntryKind::Directory;
        if base.as_bytes().starts_with(WHITEOUT) && by_name {
            return self.whiteout(dir, base, &entry);
        }
        self.create(dir, base, entry, body)
    }

    /// Creates `entry` under the name `base` in `dir`. It replaces what has that name, unless both are directories.
    fn create(&mut self, dir: NodeId, base: OsString, entry: Entry, body: Option<BodyId>) -> Result<(), EntryError> {
        // Contiguous files (`7`) and GNU's old sparse files (`S`) are accepted only in a standalone tar, not in an
        // image's layer.
        if self.rules != Rules::Alone && matches!(entry.flag, b'7' | b'S') {
            return Err(EntryError::Kind(char::from(entry.flag)));
        }
        let mut xattrs = self.rules.xattrs(&entry)?;
        let stat = self.rules.stat(&entry);
        if self.rules != Rules::Alone && entry.kind == EntryKind::Directory {
            let mtime = (stat.mtime, stat.mtime_nsec);
            // `finish` sets the mtime by this path after the last entry, as containerd does.
            self.listed_dirs.push(ListedDir {
                path: entry.path.clone(),
                at: entry.at,
                mtime,
            });
        }

        let existing = self.children(dir).get(base.as_os_str()).copied();
        if entry.kind == EntryKind::Directory
            && let Some(id) = existing
            && let NodeKind::Directory(_) = self.layer.tree.node(id).kind
        {
            self.update_directory(id, stat, xattrs);
            return Ok(());
        }

        // The old entry is removed first, so a hard link to itself finds no target.
        self.children_mut(dir).remove(base.as_os_str());
        self.children_mut(dir).remove(path::whiteout_of(&base).as_os_str());

        let number = device_number(entry.device);
        let kind = match entry.kind {
            EntryKind::Directory => NodeKind::Directory(BTreeMap::new()),
            EntryKind::Regular => NodeKind::file(entry.size),
            EntryKind::Symlink => {
                if entry.link.is_empty() || entry.link.len() > 4095 || entry.link.contains(&0) {
                    return Err(EntryError::Target);
                }
                NodeKind::Symlink(OsString::from_vec(entry.link))
            }
            EntryKind::CharDevice => NodeKind::CharDevice(number),
            EntryKind::BlockDevice => NodeKind::BlockDevice(number),
            EntryKind::Fifo => NodeKind::Fifo,
            EntryKind::HardLink => {
                let id = match self.link_target(&entry.link)? {
                    Some((id, origin)) => {
                        // The merge needs the file's original directory, whose default ACL the file inherits.
                        self.layer.history.record_link(id, origin);
                        id
                    }
                    // A hard link to a whiteout is another whiteout.
                    None => self.layer.tree.add(overlay_whiteout()),
                };
                self.drop_refused_xattrs(self.layer.tree.node(id).kind.kind(), &mut xattrs);
                // The link's header overwrites the attributes of the inode that it shares.
                self.update_link_target(id, stat, xattrs);
                self.children_mut(dir).insert(base.into(), id);
                return Ok(());
            }
        };

        self.drop_refused_xattrs(kind.kind(), &mut xattrs);
        // The merge must know whether the node that is added next has an access ACL of its own.
        self.layer.history.record_xattrs(NodeId(self.layer.tree.len()), &xattrs);
        // As in the kernel, a new file inherits its directory's default ACL, which its mode then restricts.
        let xattrs = match entry.kind {
            EntryKind::Symlink => xattrs,
            _ if self.rules == Rules::Alone => xattrs,
            kind => {
                let parent_xattrs = &self.layer.tree.node(dir).xattrs;
                let mut all = acl::inherited(parent_xattrs, kind == EntryKind::Directory);
                all.extend(xattrs);
                acl::set_permissions(&mut all, stat.permissions);
                all
            }
        };
        let id = self.layer.tree.add(Node {
            stat,
            xattrs: xattrs.into(),
            kind,
            implied: false,
        });

        // Chunks arrive later under the number of the body, and find their file through this list.
        if let Some(BodyId(number)) = body {
            self.layer.bodies.resize(number, Tree::ROOT);
            self.layer.bodies.push(id);
        }
        self.children_mut(dir).insert(base.into(), id);
        Ok(())
    }

    /// Applies the header of a directory that exists already, which keeps its children.
    fn update_directory(&mut self, id: NodeId, stat: Stat, xattrs: BTreeMap<OsString, Vec<u8>>) {
        let next = NodeId(self.layer.tree.len());
        if let Some(implied @ Implied::All) = self.layer.implied.get_mut(&id) {
            *implied = Implied::Xattrs { since: next };
        }
        self.layer.history.record_xattrs(id, &xattrs);
        let node = self.layer.tree.node_mut(id);
        if !node.xattrs.contains_key(OsStr::new(acl::DEFAULT)) && xattrs.contains_key(OsStr::new(acl::DEFAULT)) {
            self.layer.history.record_default_acl(id, next);
        }
        node.implied = false;
        node.xattrs.extend(xattrs);
        if self.rules != Rules::Alone {
            acl::set_permissions(&mut node.xattrs, stat.permissions);
        }
        node.stat = stat;
    }

    /// Applies the header of a hard link to the inode that it shares with its target.
    fn update_link_target(&mut self, id: NodeId, stat: Stat, xattrs: BTreeMap<OsString, Vec<u8>>) {
        self.layer.history.record_xattrs(id, &xattrs);
        let node = self.layer.tree.node_mut(id);
        let symlink = matches!(node.kind, NodeKind::Symlink(_));
        node.stat = Stat {
            permissions: if symlink { 0o777 } else { stat.permissions },
            ..stat
        };
        // Every header causes a `chown`, which clears file capabilities.
        node.xattrs.remove(OsStr::new("security.capability"));
        node.xattrs.extend(xattrs);
        if self.rules != Rules::Alone {
            acl::set_permissions(&mut node.xattrs, node.stat.permissions);
        }
    }

    /// Returns the target of a hard link and its directory, or `None` for a whiteout, which the link duplicates.
    fn link_target(&self, link: &[u8]) -> Result<Option<(NodeId, NodeId)>, EntryError> {
        let missing = || EntryError::NoTarget(String::from_utf8_lossy(link).into_owned());
        let (parent, base) = match link.iter().rposition(|&byte| byte == b'/') {
            Some(slash) => (&link[..slash], &link[slash + 1..]),
            None => (&b""[..], link),
        };
        let mut parts = path::resolve(&self.layer.tree, path::clean(parent))?;
        match base {
            b"" | b"." | b".." => return Err(EntryError::DirectoryLink),
            base => parts.push(OsString::from_vec(base.to_vec())),
        }
        match path::find(&self.layer.tree, &parts) {
            PathLookup::Node(id) if matches!(self.layer.tree.node(id).kind, NodeKind::Directory(_)) => {
                Err(EntryError::DirectoryLink)
            }
            // An unpacked layer has no file with a `.wh.` name.
            PathLookup::Node(_) if self.rules != Rules::Alone && base.starts_with(WHITEOUT) => Err(missing()),
            PathLookup::Node(id) => match path::find(&self.layer.tree, &parts[..parts.len() - 1]) {
                PathLookup::Node(dir) => Ok(Some((id, dir))),
                _ => Err(missing()),
            },
            PathLookup::Whiteout if self.rules != Rules::Alone => Ok(None),
            _ => Err(missing()),
        }
    }

    /// Handles the whiteout entry named `base` in `dir`.
    fn whiteout(&mut self, dir: NodeId, base: OsString, entry: &Entry) -> Result<(), EntryError> {
        let opaque = base.as_bytes() == OPAQUE;
        let hidden = OsStr::from_bytes(&base.as_bytes()[WHITEOUT.len()..]).to_owned();
        if !opaque && matches!(hidden.as_bytes(), b"" | b"." | b"..") {
            return Err(EntryError::Whiteout);
        }

        // The lowest layer has nothing below it, so its whiteouts are applied at once and not stored.
        match self.rules {
            Rules::Lowest if opaque => {
                self.remove_implied(dir);
                return Ok(());
            }
            Rules::Lowest => {
                self.children_mut(dir).remove(hidden.as_os_str());
                return Ok(());
            }
            Rules::Upper if !opaque => {
                let same_name = self
                    .children(dir)
                    .get(base.as_os_str())
                    .map(|&id| &self.layer.tree.node(id).kind);
                match same_name {
                    _ if self.children(dir).contains_key(hidden.as_os_str()) => return Err(EntryError::WhiteoutOfOwn),
                    None => {}
                    // A directory has the `.wh.` name, so the whiteout is stored in overlayfs's format.
                    Some(NodeKind::Directory(_)) => {
                        let id = self.layer.tree.add(overlay_whiteout());
                        self.children_mut(dir).insert(hidden.into(), id);
                        return Ok(());
                    }
                    Some(_) => return Err(EntryError::WhiteoutOfOwn),
                }
            }
            Rules::Upper | Rules::Alone => {}
        }

        // The whiteout stays in the tree as an empty file, for the merge to apply.
        let stat = self.rules.stat(entry);
        let id = self.layer.tree.add(Node::new(stat, NodeKind::file(0)));
        self.children_mut(dir).insert(base.into(), id);
        Ok(())
    }

    /// Removes the implied directories below an opaque directory of the lowest layer.
    fn remove_implied(&mut self, dir: NodeId) {
        let implied = &self.layer.implied;
        let is_implied = |id: &NodeId| implied.get(id) == Some(&Implied::All);
        let (removed, kept): (Vec<_>, Vec<_>) = self
            .children(dir)
            .iter()
            .map(|(name, &id)| (name.clone(), id))
            .partition(|(_, id)| is_implied(id));
        for (name, _) in removed {
            self.children_mut(dir).remove(&name);
        }
        for (_, id) in kept {
            if let NodeKind::Directory(_) = self.layer.tree.node(id).kind {
                self.remove_implied(id);
            }
        }
    }

    /// Returns the directory at `parts`, creating it and its parents if needed.
    fn ensure_directory(&mut self, parts: Parts) -> Result<NodeId, EntryError> {
        let mut dir = Tree::ROOT;
        for part in parts {
            let children = self.children(dir);
            dir = match children.get(part.as_os_str()) {
                Some(&id) => match self.layer.tree.node(id).kind {
                    NodeKind::Directory(_) => id,
                    _ => match part.as_bytes().strip_prefix(WHITEOUT) {
                        // An unpacked whiteout does not occupy its `.wh.` name, so a directory may have it.
                        Some(hidden) if self.rules == Rules::Upper && part.as_bytes() != OPAQUE => {
                            let hidden = OsStr::from_bytes(hidden).to_owned();
                            let whiteout = self.layer.tree.add(overlay_whiteout());
                            self.children_mut(dir).insert(hidden.into(), whiteout);
                            self.add_implied(dir, part)
                        }
                        _ => return Err(PathError::NotADirectory.into()),
                    },
                },
                // This layer has a whiteout for the name, which is a device node once it is unpacked.
                None if children.contains_key(path::whiteout_of(&part).as_os_str()) => {
                    return Err(PathError::NotADirectory.into());
                }
                None => self.add_implied(dir, part),
            };
        }
        Ok(dir)
    }

    fn add_implied(&mut self, dir: NodeId, name: OsString) -> NodeId {
        let id = self.layer.tree.add(implied_dir(self.layer.tree.node(dir)));
        self.layer.implied.insert(id, Implied::All);
        self.children_mut(dir).insert(name.into(), id);
        id
    }

    fn children(&self, dir: NodeId) -> &BTreeMap<Name, NodeId> {
        match &self.layer.tree.node(dir).kind {
            NodeKind::Directory(children) => children,
            _ => unreachable!("only directories are asked for children"),
        }
    }

    fn children_mut(&mut self, dir: NodeId) -> &mut BTreeMap<Name, NodeId> {
        match &mut self.layer.tree.node_mut(dir).kind {
            NodeKind::Directory(children) => children,
            _ => unreachable!("only directories are asked for children"),
        }
    }

    /// Removes the xattrs that containerd cannot set on this kind of file.
    fn drop_refused_xattrs(&self, kind: Kind, xattrs: &mut BTreeMap<OsString, Vec<u8>>) {
        if self.rules != Rules::Alone {
            xattrs.retain(|name, _| kind.allows_xattr(name));
        }
    }
}

/// Returns an overlayfs whiteout, which has the name of the hidden entry.
fn overlay_whiteout() -> Node {
    Node::new(Stat::default(), NodeKind::CharDevice(0))
}

/// Returns a function that names the entry whose header is at `at` in an error.
fn entry_error(name: &[u8], at: u64) -> impl Fn(EntryError) -> LayerError {
    move |why| LayerError::Entry {
        name: String::from_utf8_lossy(name).into_owned(),
        at,
        why,
    }
}

/// Returns the number of a device as `stat(2)` encodes it, low 32 bits.
fn device_number((major, minor): (u32, u32)) -> u32 {
    (minor & 0xff) | (major & 0xfff) << 8 | (minor & 0xf_ff00) << 12
}
