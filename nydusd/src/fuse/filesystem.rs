//! Serves FUSE requests from the images of the [`Namespace`].
//!
//! Images are immutable, so the kernel may cache all replies about them indefinitely, including negative lookups.
//! Pseudo directories change with each mount: only the entries of mounted images are cached, and they are invalidated
//! at unmount.

use std::ffi::{CStr, OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuse_backend_rs::abi::fuse_abi::{CreateIn, FsOptions, OpenOptions, SetattrValid, stat64, statvfs64};
use fuse_backend_rs::api::filesystem::{
    Context, DirEntry, Entry, FileSystem, GetxattrReply, IoctlData, ListxattrReply, ZeroCopyReader,
};
use nydus_rafs::{Attr, Ino};
use nydusd_api::mount::EMPTY_DIRECTORY;
use nydusd_api::owners;
use tokio::runtime::Handle;

use super::errno::{FsError, UNKNOWN_IOCTL, unsupported_if_unknown_namespace};
use super::handles::Handles;
use super::inodes::{EMPTY, NOXATTR, NodeId, ROOT, USERNS};
pub use super::namespace::Mode;
use super::namespace::{ImageRef, Namespace, Node, Table};
use super::noxattr::{self, Connection};
use crate::instance::{Instance, Loaded};
use crate::metrics::Op;
use crate::sys::reply::empty_statvfs;

mod list;
mod read;
mod stat;

use stat::{link_stat, pseudo_stat, stat_of};

/// Upstream's timeout for replies that never expire.
const FOREVER: Duration = Duration::from_secs(1 << 32);
/// The bytes of the longest name. The kernel passes longer ones on.
const MAX_NAME: u8 = 255;

#[derive(Debug, Clone)]
pub(super) struct Filesystem {
    pub(super) namespace: Namespace,
    pub(super) runtime: Handle,
    pub(super) mode: Mode,
    pub(super) connection: Connection,
    pub(super) handles: Arc<Handles>,
}

impl Filesystem {
    /// Runs `on_image` and counts the call if `node` belongs to an image, or `on_pseudo` if it is a pseudo directory.
    fn image<T>(
        &self,
        op: Op,
        node: u64,
        on_image: impl FnOnce(ImageRef<'_>, Ino) -> Result<T, FsError>,
        on_pseudo: impl FnOnce(&Table, u64) -> Result<T, FsError>,
    ) -> io::Result<T> {
        let table = self.namespace.table();
        match table.node(NodeId(node)) {
            Some(Node::Image(instance, ino)) => {
                let began = Instant::now();
                let result = on_image(instance, ino);
                instance.counters().call(op, ino, result.is_ok(), began.elapsed());
                Ok(result?)
            }
            Some(Node::Pseudo(number, _)) => Ok(on_pseudo(&table, number)?),
            None if table.is_lost(NodeId(node)) => Err(FsError::lost().into()),
            None => Err(FsError::Unmounted.into()),
        }
    }

    fn entry(&self, instance: ImageRef<'_>, ino: Ino) -> Result<Entry, FsError> {
        let attr = attr(&instance, ino)?;
        let (node, identity) = instance.node(ino);
        Ok(Entry {
            inode: node.0,
            generation: identity.generation.into(),
            attr: stat_of(instance, ino, &attr),
            attr_flags: 0,
            attr_timeout: FOREVER,
            entry_timeout: FOREVER,
        })
    }

    /// Returns the entry of any node.
    fn pseudo_entry(&self, table: &Table, node: NodeId) -> Result<Entry, FsError> {
        match table.node(node) {
            Some(Node::Image(instance, ino)) => self.entry(instance, ino),
            Some(Node::Pseudo(..)) if table.is_lost(node) => Err(FsError::lost()),
            Some(Node::Pseudo(..)) => Ok(Entry {
                inode: node.0,
                attr: pseudo_stat(node.0),
                attr_timeout: Duration::ZERO,
                entry_timeout: Duration::ZERO,
                ..Entry::default()
            }),
            None => Err(FsError::NoEntry),
        }
    }

    /// Returns the entry of a node that was found in a pseudo directory, if this connection may serve it.
    fn child_entry(&self, table: &Table, node: NodeId) -> Result<Entry, FsError> {
        if self.connection == Connection::NoXattr
            && let Some(Node::Image(instance, _)) = table.node(node)
            && instance.xattrs()
        {
            // Only a loaded image is searched.
            let _loaded = load(&instance)?;
            if instance.any_xattrs() {
                return Err(FsError::NoEntry);
            }
        }
        self.pseudo_entry(table, node)
    }

    /// Returns the entry of a shared file by its [name](super::shared::names) in an image that cannot answer.
    fn shared_entry(&self, directory: NodeId, name: &OsStr) -> Option<Entry> {
        let table = self.namespace.table();
        let node = table.shared_name(directory, name)?;
        table
            .images_with(node)
            .find_map(|(image, ino)| self.entry(image, ino).ok())
    }

    /// Returns the entry for a file handle. The kernel compares the generation.
    fn resolve_handle(&self, node: NodeId) -> Result<Entry, FsError> {
        let table = self.namespace.table();
        if self.handles.connect(&table, node) {
            self.pseudo_entry(&table, node)
        } else {
            Err(FsError::Unmounted)
        }
    }

    /// Returns whether a request for `node` may have to wait for its image to be loaded.
    pub(super) fn is_unloaded(&self, node: NodeId) -> bool {
        matches!(self.namespace.table().node(node), Some(Node::Image(instance, _)) if instance.loaded().is_none())
    }

    /// Fails if the image serves no extended attributes. For a single image ENOSYS stops further requests, which saves
    /// overlayfs one per file. A shared mount returns `shared` instead.
    fn require_xattrs(&self, instance: &Instance, shared: FsError) -> Result<(), FsError> {
        match (instance.xattrs(), self.mode) {
            (true, _) => Ok(()),
            (false, Mode::Single) => Err(FsError::NotSupported),
            (false, Mode::Shared) => Err(shared),
        }
    }
}

/// Returns an entry of [`nydusd_api::mount::NOXATTR_LINK`]. The kernel must ask again for each caller.
fn link_entry(node: NodeId) -> Result<Entry, FsError> {
    Ok(Entry {
        inode: node.0,
        attr: link_stat(node).ok_or(FsError::NoEntry)?,
        attr_timeout: FOREVER,
        entry_timeout: Duration::ZERO,
        ..Entry::default()
    })
}

fn load(instance: &Instance) -> Result<Arc<Loaded>, FsError> {
    instance.load().map_err(FsError::unloaded)
}

/// Returns the attributes of an inode. Those of the root, which monitors poll, neither load an image nor keep it
/// loaded.
fn attr(instance: &Instance, ino: Ino) -> Result<Attr, FsError> {
    instance
        .summary()
        .attr(ino)
        .map_or_else(|| Ok(load(instance)?.bootstrap.attr(ino)?), Ok)
}

/// Returns the extended attributes of an inode. The kernel asks for those of the root to check permissions.
fn xattrs(instance: &Instance, ino: Ino) -> Result<Vec<(OsString, Vec<u8>)>, FsError> {
    if instance.summary().lacks_xattrs(ino) {
        return Ok(Vec::new());
    }
    let loaded = load(instance)?;
    let mut xattrs = loaded.bootstrap.xattrs(ino)?;
    if !xattrs.is_empty() {
        // Some builders keep attributes that the kernel would list, and refuse to read.
        let kind = loaded.bootstrap.attr(ino)?.kind;
        xattrs.retain(|(name, _)| kind.allows_xattr(name));
    }
    Ok(xattrs)
}

impl FileSystem for Filesystem {
    type Inode = u64;
    type Handle = u64;

    fn init(&self, _capable: FsOptions) -> io::Result<FsOptions> {
        // Without ASYNC_DIO, which would make a direct read uninterruptible until its deadline.
        let wanted = FsOptions::ASYNC_READ
            | FsOptions::PARALLEL_DIROPS
            | FsOptions::BIG_WRITES
            | FsOptions::ATOMIC_O_TRUNC
            | FsOptions::MAX_PAGES
            | FsOptions::CACHE_SYMLINKS
            | FsOptions::DO_READDIRPLUS
            | FsOptions::READDIRPLUS_AUTO
            | FsOptions::EXPLICIT_INVAL_DATA
            | FsOptions::ZERO_MESSAGE_OPEN
            | FsOptions::ZERO_MESSAGE_OPENDIR
            | FsOptions::INIT_EXT
            | FsOptions::HAS_RESEND
            // overlayfs finds the inode number of a copied-up file by a handle of its origin.
            | FsOptions::EXPORT_SUPPORT
            // Permission checks must honor ACLs.
            | FsOptions::POSIX_ACL;
        Ok(wanted)
    }

    /// Resolves `name` in the directory `parent`.
    fn lookup(&self, ctx: &Context, parent: u64, name: &CStr) -> io::Result<Entry> {
        let name = OsStr::from_bytes(name.to_bytes());
        // The kernel sends these only for file handles, and `..` only for a disconnected directory, which is never
        // created.
        if name == "." || name == ".." {
            return Ok(if name == "." {
                self.resolve_handle(NodeId(parent))
            } else {
                Err(FsError::Unmounted)
            }?);
        }

        // The first closure handles a directory of an image, the second one of the mount tree above the images.
        let found = self.image(
            Op::Lookup,
            parent,
            |instance, dir| match load(&instance)?.bootstrap.lookup(dir, name)? {
                Some(ino) => self.entry(instance, ino),
                None if name.len() > MAX_NAME.into() => Err(FsError::NameTooLong),
                // Node 0 is a negative entry.
                None => Ok(Entry {
                    entry_timeout: FOREVER,
                    ..Entry::default()
                }),
            },
            |table, number| match table.node(NodeId(number)) {
                // A name in this directory stands for an image with its owners mapped for a user namespace.
                Some(Node::Pseudo(number, _)) if number == USERNS.0 => {
                    let image = self.namespace.view(name).ok_or(FsError::NoEntry)?;
                    self.child_entry(&self.namespace.table(), image)
                }
                Some(Node::Pseudo(number, pseudo)) => match table.child(pseudo, name) {
                    Some(child) => self.child_entry(table, child),
                    None if number == ROOT.0 && name == owners::DIRECTORY => self.pseudo_entry(table, USERNS),
                    None if number == ROOT.0 && name == EMPTY_DIRECTORY => self.pseudo_entry(table, EMPTY),
                    // The kernel would detach the mount on it if a later lookup failed.
                    None if number == ROOT.0 && name == nydusd_api::mount::NOXATTR_DIRECTORY => Ok(Entry {
                        entry_timeout: FOREVER,
                        ..self.pseudo_entry(table, NOXATTR)?
                    }),
                    None if number == ROOT.0
                        && name == nydusd_api::mount::NOXATTR_LINK
                        && table.node(NOXATTR).is_some() =>
                    {
                        link_entry(noxattr::link_for(ctx.pid))
                    }
                    None => Err(FsError::NoEntry),
                },
                _ => Err(FsError::NoEntry),
            },
        );
        found.or_else(|error| self.shared_entry(NodeId(parent), name).ok_or(error))
    }

    fn getattr(&self, _ctx: &Context, node: u64, _handle: Option<u64>) -> io::Result<(stat64, Duration)> {
        if let Some(link) = link_stat(NodeId(node)) {
            return Ok((link, FOREVER));
        }
        self.image(
            Op::Getattr,
            node,
            |instance, ino| {
                let attr = attr(&instance, ino)?;
                // An image at `/` appears as node 1, and may be replaced.
                let timeout = if node == ROOT.0 && self.mode == Mode::Shared {
                    Duration::ZERO
                } else {
                    FOREVER
                };
                Ok((stat_of(instance, ino, &attr), timeout))
            },
            |_, number| {
                // A supervisor stats the mount of a dead daemon before it starts the successor, so the root must stay
                // cached.
                let timeout = if number == ROOT.0 { FOREVER } else { Duration::ZERO };
                Ok((pseudo_stat(number), timeout))
            },
        )
    }

    fn readlink(&self, _ctx: &Context, node: u64) -> io::Result<Vec<u8>> {
        if let Some(target) = noxattr::target_of(NodeId(node)) {
            return Ok(target.into());
        }
        self.image(
            Op::Readlink,
            node,
            |instance, ino| Ok(load(&instance)?.bootstrap.readlink(ino)?.as_encoded_bytes().to_vec()),
            |_, _| Err(FsError::NoEntry),
        )
    }

    fn open(
        &self,
        _ctx: &Context,
        _node: u64,
        _flags: u32,
        _fuse_flags: u32,
    ) -> io::Result<(Option<u64>, OpenOptions, Option<u32>)> {
        // Open files have no state. After ENOSYS the kernel sends no more opens.
        Err(FsError::NotSupported.into())
    }

    fn opendir(&self, _ctx: &Context, node: u64, _flags: u32) -> io::Result<(Option<u64>, OpenOptions)> {
        // Neither has a listing that changes, so the kernel may cache all of them without asking.
        if self.mode == Mode::Single || self.connection == Connection::NoXattr {
            return Err(FsError::NotSupported.into());
        }
        self.image(
            Op::Opendir,
            node,
            |_, _| Ok((None, OpenOptions::KEEP_CACHE | OpenOptions::CACHE_DIR)),
            // The listing of a pseudo directory changes with each mount.
            |_, _| Ok((None, OpenOptions::empty())),
        )
    }

    fn statfs(&self, _ctx: &Context, node: u64) -> io::Result<statvfs64> {
        let mut stats = empty_statvfs();
        stats.f_namemax = MAX_NAME.into();
        stats.f_bsize = 512;
        stats.f_frsize = 512;
        self.image(
            Op::Statfs,
            node,
            |instance, _| {
                stats.f_files = instance.summary().inodes;
                Ok(())
            },
            |_, _| Ok(()),
        )?;
        Ok(stats)
    }

    fn getxattr(&self, _ctx: &Context, node: u64, name: &CStr, size: u32) -> io::Result<GetxattrReply> {
        if self.connection == Connection::NoXattr {
            return Err(FsError::NotSupported.into());
        }
        self.image(
            Op::Getxattr,
            node,
            |instance, ino| {
                self.require_xattrs(&instance, FsError::NoAttribute)?;
                let attributes = xattrs(&instance, ino)?;
                let found = attributes
                    .into_iter()
                    .find(|(key, _)| key.as_bytes() == name.to_bytes());
                let (_, value) = found.ok_or(FsError::NoAttribute)?;
                let value = match instance.owners {
                    Some(owners) => owners.attribute(name.to_bytes(), value),
                    None => value,
                };
                match (size, u32::try_from(value.len()).map_err(|_| FsError::Range)?) {
                    // A query for the size.
                    (0, len) => Ok(GetxattrReply::Count(len)),
                    (capacity, len) if capacity < len => Err(FsError::Range),
                    _ => Ok(GetxattrReply::Value(value)),
                }
            },
            |_, _| Err(FsError::NoAttribute),
        )
        .map_err(|error| unsupported_if_unknown_namespace(name.to_bytes(), error))
    }

    fn listxattr(&self, _ctx: &Context, node: u64, size: u32) -> io::Result<ListxattrReply> {
        let names = self.image(
            Op::Listxattr,
            node,
            |instance, ino| {
                if self.mode == Mode::Shared && !instance.xattrs() {
                    return Ok(Vec::new());
                }
                self.require_xattrs(&instance, FsError::NotSupported)?;
                let mut names = Vec::new();
                for (name, _) in xattrs(&instance, ino)? {
                    names.extend_from_slice(name.as_bytes());
                    names.push(0);
                }
                Ok(names)
            },
            |_, _| Ok(Vec::new()),
        )?;
        match (size, u32::try_from(names.len()).map_err(|_| FsError::Range)?) {
            (0, len) => Ok(ListxattrReply::Count(len)),
            (capacity, len) if capacity < len => Err(FsError::Range.into()),
            _ => Ok(ListxattrReply::Names(names)),
        }
    }

    fn readdir(
        &self,
        _ctx: &Context,
        node: u64,
        _handle: u64,
        _size: u32,
        offset: u64,
        add_entry: &mut dyn FnMut(DirEntry<'_>) -> io::Result<usize>,
    ) -> io::Result<()> {
        self.list(Op::Readdir, node, offset, |entry, _| Ok(add_entry(entry)? > 0))
    }

    fn readdirplus(
        &self,
        _ctx: &Context,
        node: u64,
        _handle: u64,
        _size: u32,
        offset: u64,
        add_entry: &mut dyn FnMut(DirEntry<'_>, Entry) -> io::Result<usize>,
    ) -> io::Result<()> {
        let table = self.namespace.table();
        self.list(Op::Readdirplus, node, offset, |entry, id| {
            // The kernel already has the attributes of `.` and `..`.
            let attributes = match entry.name {
                b"." | b".." => Entry::default(),
                _ => self.pseudo_entry(&table, id)?,
            };
            Ok(add_entry(entry, attributes)? > 0)
        })
    }

    /// `lsattr` and `cp` query a file's flags; images have none.
    fn ioctl(
        &self,
        _ctx: &Context,
        _node: u64,
        _handle: u64,
        _flags: u32,
        command: u32,
        _data: IoctlData<'_>,
        size: u32,
    ) -> io::Result<IoctlData<'_>> {
        /// `struct fsxattr`, the larger of the two replies.
        static NO_FLAGS: [u8; 28] = [0; 28];
        // Type and number of FS_IOC_GETFLAGS and FS_IOC_FSGETXATTR. The other bits differ between architectures.
        match (command as u16).to_be_bytes() {
            [b'f', 1] | [b'X', 31] => Ok(IoctlData {
                result: 0,
                data: NO_FLAGS.get(..size as usize),
            }),
            _ => Err(UNKNOWN_IOCTL.into()),
        }
    }

    fn releasedir(&self, _ctx: &Context, _node: u64, _flags: u32, _handle: u64) -> io::Result<()> {
        Ok(())
    }

    fn release(
        &self,
        _ctx: &Context,
        _node: u64,
        _flags: u32,
        _handle: u64,
        _flush: bool,
        _flock_release: bool,
        _lock_owner: Option<u64>,
    ) -> io::Result<()> {
        Ok(())
    }

    fn fsync(&self, _ctx: &Context, _node: u64, _datasync: bool, _handle: u64) -> io::Result<()> {
        Ok(())
    }

    fn fsyncdir(&self, _ctx: &Context, _node: u64, _datasync: bool, _handle: u64) -> io::Result<()> {
        Ok(())
    }

    // The kernel rejects writes on a read-only mount; these handlers cover a remount as read-write.

    fn setattr(
        &self,
        _ctx: &Context,
        _node: u64,
        _attr: stat64,
        _handle: Option<u64>,
        _valid: SetattrValid,
    ) -> io::Result<(stat64, Duration)> {
        Err(FsError::ReadOnly.into())
    }

    fn symlink(&self, _ctx: &Context, _target: &CStr, _parent: u64, _name: &CStr) -> io::Result<Entry> {
        Err(FsError::ReadOnly.into())
    }

    fn mknod(
        &self,
        _ctx: &Context,
        _parent: u64,
        _name: &CStr,
        _mode: u32,
        _rdev: u32,
        _umask: u32,
    ) -> io::Result<Entry> {
        Err(FsError::ReadOnly.into())
    }

    fn mkdir(&self, _ctx: &Context, _parent: u64, _name: &CStr, _mode: u32, _umask: u32) -> io::Result<Entry> {
        Err(FsError::ReadOnly.into())
    }

    fn unlink(&self, _ctx: &Context, _parent: u64, _name: &CStr) -> io::Result<()> {
        Err(FsError::ReadOnly.into())
    }

    fn rmdir(&self, _ctx: &Context, _parent: u64, _name: &CStr) -> io::Result<()> {
        Err(FsError::ReadOnly.into())
    }

    fn rename(&self, _ctx: &Context, _from: u64, _old: &CStr, _to: u64, _new: &CStr, _flags: u32) -> io::Result<()> {
        Err(FsError::ReadOnly.into())
    }

    fn link(&self, _ctx: &Context, _node: u64, _parent: u64, _name: &CStr) -> io::Result<Entry> {
        Err(FsError::ReadOnly.into())
    }

    fn create(
        &self,
        _ctx: &Context,
        _parent: u64,
        _name: &CStr,
        _args: CreateIn,
    ) -> io::Result<(Entry, Option<u64>, OpenOptions, Option<u32>)> {
        Err(FsError::ReadOnly.into())
    }

    fn write(
        &self,
        _ctx: &Context,
        _node: u64,
        _handle: u64,
        _data: &mut dyn ZeroCopyReader,
        _size: u32,
        _offset: u64,
        _lock_owner: Option<u64>,
        _delayed: bool,
        _flags: u32,
        _fuse_flags: u32,
    ) -> io::Result<usize> {
        Err(FsError::ReadOnly.into())
    }

    fn fallocate(
        &self,
        _ctx: &Context,
        _node: u64,
        _handle: u64,
        _mode: u32,
        _offset: u64,
        _length: u64,
    ) -> io::Result<()> {
        Err(FsError::ReadOnly.into())
    }

    fn setxattr(&self, _ctx: &Context, _node: u64, _name: &CStr, _value: &[u8], _flags: u32) -> io::Result<()> {
        Err(FsError::ReadOnly.into())
    }

    fn removexattr(&self, _ctx: &Context, _node: u64, _name: &CStr) -> io::Result<()> {
        Err(FsError::ReadOnly.into())
    }
}
