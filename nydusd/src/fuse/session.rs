//! One FUSE connection and the threads that serve it.
//!
//! The threads exit when the filesystem is unmounted and its last file is closed. They cannot be stopped earlier: to
//! leave the mount to a successor, the process exits. A session may own a second one, for the [`noxattr`] connection.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use fuse_backend_rs::abi::fuse_abi::OutHeader;
use nydus_host::mounts::{self, Mount};
use nydusd_api::types::Inflight;
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::NodeId;
use super::filesystem::{Filesystem, Mode};
use super::handles::Handles;
use super::namespace::{Changed, Namespace};
use super::noxattr::Connection;
use super::requests::{Requests, Unanswered};
use super::slot::Slots;
use crate::sys::{mount, own_mount};

mod watcher;
mod worker;

use watcher::WatchedReads;
use worker::Job;

/// The kernel's read-ahead, which it also applies around each page fault: with 1 MiB nearly every fault needs two
/// chunks. Longer read-ahead is left to prefetch, which knows the chunk boundaries.
const READ_AHEAD_KIB: u32 = 256;

/// Options of a session.
#[derive(Debug, Clone)]
pub struct Options {
    /// The directory of the FUSE mount.
    pub mountpoint: PathBuf,
    /// The initial and minimum number of threads (1 to 1,024).
    pub threads: usize,
    /// One image or many.
    pub mode: Mode,
}

/// A FUSE connection that is being served.
#[derive(Debug)]
pub(crate) struct Session {
    shared: Arc<Shared>,
    ended: watch::Receiver<bool>,
    noxattr: Option<Box<Self>>,
}

/// A connection, with the requests that a dead server has left unanswered on it.
#[derive(Debug)]
pub(crate) struct Resumed {
    pub(crate) device: File,
    pub(crate) requests: Option<Arc<Requests>>,
    pub(crate) unanswered: Vec<Unanswered>,
}

impl Resumed {
    fn new(device: File) -> Self {
        let requests = Requests::new().map(Arc::new).inspect_err(|error| {
            tracing::warn!(%error, "cannot allocate shared request memory; failover is disabled");
        });
        Self {
            device,
            requests: requests.ok(),
            unanswered: Vec::new(),
        }
    }
}

#[derive(Debug)]
struct Shared {
    device: File,
    options: Options,
    /// The size of request and reply buffers.
    buffer: usize,
    filesystem: Filesystem,
    requests: Option<Arc<Requests>>,
    slots: Slots,
    jobs: Mutex<VecDeque<Job>>,
    waiting: Mutex<WatchedReads>,
    watcher: Condvar,
    idle: AtomicUsize,
    threads: AtomicUsize,
    /// Whether the pool has been large since the heap was last trimmed.
    needs_trim: AtomicBool,
    ended: watch::Sender<bool>,
}

impl Session {
    /// Mounts and serves.
    pub(crate) fn mount(options: Options, namespace: Namespace, runtime: Handle) -> io::Result<Self> {
        let device = mount::attach(&options.mountpoint)?;
        Ok(Self::serve(device, options, namespace, runtime))
    }

    /// Serves an existing connection.
    pub(crate) fn serve(device: File, options: Options, namespace: Namespace, runtime: Handle) -> Self {
        Self::resume(Resumed::new(device), None, options, namespace, runtime)
    }

    /// Mounts and serves the [`noxattr`] connection. Blocks.
    pub(crate) fn mount_noxattr(&mut self) -> io::Result<()> {
        self.shared
            .filesystem
            .namespace
            .add_noxattr_directory()
            .map_err(io::Error::other)?;
        let device = mount::attach_within_own(&self.mountpoint().join(nydusd_api::mount::NOXATTR_DIRECTORY))?;
        if let Some(requests) = &self.shared.requests {
            requests.announce_noxattr();
        }
        self.serve_noxattr(Resumed::new(device));
        Ok(())
    }

    /// Serves the connections of a dead server.
    pub(crate) fn resume(
        main: Resumed,
        noxattr: Option<Resumed>,
        options: Options,
        namespace: Namespace,
        runtime: Handle,
    ) -> Self {
        let mut session = Self::start(main, Connection::Main, options, namespace, runtime);
        if let Some(noxattr) = noxattr {
            session.serve_noxattr(noxattr);
        }
        session
    }

    fn serve_noxattr(&mut self, resumed: Resumed) {
        let Filesystem { namespace, runtime, .. } = self.shared.filesystem.clone();
        let options = Options {
            mountpoint: self.mountpoint().join(nydusd_api::mount::NOXATTR_DIRECTORY),
            ..self.shared.options.clone()
        };
        let session = Self::start(resumed, Connection::NoXattr, options, namespace, runtime);
        self.noxattr = Some(Box::new(session));
    }

    fn start(
        resumed: Resumed,
        connection: Connection,
        options: Options,
        namespace: Namespace,
        runtime: Handle,
    ) -> Self {
        let (sender, ended) = watch::channel(false);
        let handles = Arc::new(Handles::new(options.mountpoint.clone()));
        let shared = Arc::new(Shared {
            device: resumed.device,
            filesystem: Filesystem {
                namespace,
                runtime,
                mode: options.mode,
                connection,
                handles,
            },
            options,
            buffer: mount::buffer(),
            requests: resumed.requests,
            slots: Slots::default(),
            jobs: Mutex::new(resumed.unanswered.into_iter().map(Job::Inherited).collect()),
            waiting: Mutex::default(),
            watcher: Condvar::new(),
            idle: AtomicUsize::new(0),
            threads: AtomicUsize::new(0),
            needs_trim: AtomicBool::new(false),
            ended: sender,
        });

        let watched = shared.clone();
        if let Err(error) = std::thread::Builder::new()
            .name("fuse_watcher".to_owned())
            .spawn(move || watched.watch())
        {
            tracing::error!(
                %error,
                "cannot start the thread that watches reads; killed readers wait until their deadline"
            );
        }

        for _ in 0..shared.options.threads.max(1) {
            shared.spawn();
        }
        Self {
            shared,
            ended,
            noxattr: None,
        }
    }

    pub(crate) fn mode(&self) -> Mode {
        self.shared.options.mode
    }

    /// Returns this session and its second one.
    fn both(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.noxattr.as_deref())
    }

    /// Returns the device and the request memory of each connection, for the holder.
    pub(crate) fn connections(&self) -> io::Result<Vec<(File, Arc<Requests>)>> {
        let connection = |session: &Self| {
            let requests = session.shared.requests.clone();
            let requests = requests.ok_or_else(|| io::Error::other("shared request memory is unavailable"))?;
            Ok((session.shared.device.try_clone()?, requests))
        };
        self.both().map(connection).collect()
    }

    /// Waits until the filesystem is gone.
    pub(crate) async fn ended(&self) {
        self.connection_ended().await;
        // Containers may use the second connection after the mount was detached. One that is still there was aborted.
        if let Some(noxattr) = &self.noxattr
            && matches!(self.mount_entry(), Ok(None))
        {
            noxattr.connection_ended().await;
        }
    }

    async fn connection_ended(&self) {
        let mut ended = self.ended.clone();
        // The sender lives as long as `self`, so this cannot fail.
        let _ = ended.wait_for(|ended| *ended).await;
    }

    /// Returns the requests in progress on the first connection.
    pub(crate) fn slots(&self) -> &Slots {
        &self.shared.slots
    }

    /// Returns the requests in progress.
    pub(crate) fn inflight(&self) -> Vec<Inflight> {
        self.both().flat_map(|session| session.slots().inflight()).collect()
    }

    /// Looks the mount up without a request to this process.
    fn mount_entry(&self) -> io::Result<Option<Mount>> {
        match self.shared.filesystem.connection {
            Connection::Main => mount::mounted(self.mountpoint()),
            Connection::NoXattr => {
                let main = mount::resolved(self.mountpoint().parent().unwrap_or(self.mountpoint()));
                Ok(mount::find(
                    mounts::list()?,
                    &main.join(nydusd_api::mount::NOXATTR_DIRECTORY),
                ))
            }
        }
    }

    /// Returns the directory of the FUSE mount.
    pub(crate) fn mountpoint(&self) -> &Path {
        &self.shared.options.mountpoint
    }

    /// Sets the kernel's read-ahead, and makes the kernel cache the root's attributes. Must not be called on a FUSE
    /// thread, because it causes requests.
    pub(crate) fn tune(&self) {
        self.both().for_each(Self::tune_connection);
    }

    fn tune_connection(&self) {
        // A `stat` of the mount during a failover is then served from the kernel's cache.
        if let Err(error) = own_mount::stat(self.mountpoint()) {
            tracing::debug!(%error, "cannot stat the mount's root");
        }
        let tuned = match self.mount_entry() {
            Ok(Some(mounted)) => mount::set_read_ahead(&mounted.device, READ_AHEAD_KIB),
            Ok(None) => Err(io::ErrorKind::NotFound.into()),
            Err(error) => Err(error),
        };
        if let Err(error) = tuned {
            tracing::debug!(%error, "cannot set read_ahead_kb");
        }
    }

    /// Invalidates names in the kernel's cache. Must not be called on a FUSE thread or under a lock that those take:
    /// the kernel may first wait for a reply about the same directory.
    pub(crate) fn invalidate(&self, changed: &[Changed]) {
        let messages: Vec<Vec<u8>> = changed.iter().map(invalidation).collect();
        let devices = Vec::from_iter(self.both().map(|session| &session.shared.device));
        if let Err(error) = own_mount::notify(&devices, &messages) {
            tracing::debug!(%error, ?changed, "the kernel had not cached a name");
        }
    }

    /// Returns whether the kernel may have an inode for `node`. It can be called where [`Self::invalidate`] can.
    pub(crate) fn is_cached(&self, node: NodeId) -> bool {
        let message = [invalidation(&Changed {
            parent: node,
            name: OsString::new(),
        })];
        self.both().any(|session| {
            let answer = own_mount::notify(&[&session.shared.device], &message);
            !answer.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
        })
    }

    /// Detaches the mount, and waits for requests in progress. After `timeout` it aborts them.
    pub(crate) async fn umount(&self, timeout: Duration) {
        let mountpoint = self.mountpoint();
        let mounts = Vec::from_iter(self.both().filter_map(|session| session.mount_entry().ok().flatten()));
        // This detaches the second mount too.
        if let Err(error) = mount::detach(mountpoint) {
            tracing::warn!(mountpoint = %mountpoint.display(), %error, "could not unmount");
        }
        let quiet = async {
            while !self.inflight().is_empty() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let waited = tokio::time::timeout(timeout, async {
            tokio::select! {
                () = self.ended() => {}
                () = quiet => {}
            }
        });
        if waited.await.is_ok() {
            return;
        }
        tracing::warn!(mountpoint = %mountpoint.display(), "aborting reads in progress");
        for mounted in mounts {
            if let Err(error) = mount::abort(&mounted.device) {
                tracing::debug!(%error, "could not abort the connection; it ends with this process");
            }
        }
    }
}

/// Encodes an invalidation notification.
fn invalidation(change: &Changed) -> Vec<u8> {
    const INVALIDATE_INODE: u32 = 2;
    const INVALIDATE_ENTRY: u32 = 3;
    let parent = change.parent.0.to_ne_bytes();
    let name = change.name.as_encoded_bytes();
    let (code, body) = if name.is_empty() {
        // Attributes only, no data.
        (INVALIDATE_INODE, [parent, (-1_i64).to_ne_bytes(), [0; 8]].concat())
    } else {
        (
            INVALIDATE_ENTRY,
            [&parent[..], &(name.len() as u32).to_ne_bytes(), &[0; 4], name, &[0]].concat(),
        )
    };
    let len = (size_of::<OutHeader>() + body.len()) as u32;
    [&len.to_ne_bytes()[..], &code.to_ne_bytes(), &[0; 8], &body].concat()
}
