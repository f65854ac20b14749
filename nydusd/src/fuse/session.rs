//! One FUSE connection and the threads that serve it.
//!
//! The threads exit when the filesystem is unmounted and its last file is closed. They cannot be stopped earlier: to
//! leave the mount to a successor, the process exits.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use fuse_backend_rs::abi::fuse_abi::OutHeader;
use nix::unistd::{SysconfVar, sysconf};
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::filesystem::{Filesystem, Mode};
use super::handles::Handles;
use super::namespace::{Changed, Namespace};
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
pub struct Session {
    shared: Arc<Shared>,
    ended: watch::Receiver<bool>,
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
    pub fn mount(options: Options, namespace: Namespace, runtime: Handle) -> io::Result<Self> {
        let device = mount::attach(&options.mountpoint, true)?;
        Ok(Self::serve(device, options, namespace, runtime))
    }

    /// Serves an existing connection.
    pub fn serve(device: File, options: Options, namespace: Namespace, runtime: Handle) -> Self {
        let requests = Requests::new().map(Arc::new).inspect_err(|error| {
            tracing::warn!(%error, "cannot allocate shared request memory; failover is disabled");
        });
        Self::resume(device, options, namespace, runtime, requests.ok(), Vec::new())
    }

    /// Serves a connection on which a dead server left requests unanswered.
    pub(crate) fn resume(
        device: File,
        options: Options,
        namespace: Namespace,
        runtime: Handle,
        requests: Option<Arc<Requests>>,
        unanswered: Vec<Unanswered>,
    ) -> Self {
        let (sender, ended) = watch::channel(false);
        let handles = Arc::new(Handles::new(options.mountpoint.clone()));
        let shared = Arc::new(Shared {
            device,
            filesystem: Filesystem {
                namespace,
                runtime,
                mode: options.mode,
                handles,
            },
            options,
            buffer: mount::buffer(page_size()),
            requests,
            slots: Slots::default(),
            jobs: Mutex::new(unanswered.into_iter().map(Job::Inherited).collect()),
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
        Self { shared, ended }
    }

    pub(crate) fn mode(&self) -> Mode {
        self.shared.options.mode
    }

    /// Returns the device and the request memory, for the holder.
    pub(crate) fn device_and_requests(&self) -> Option<(&File, &Arc<Requests>)> {
        self.shared
            .requests
            .as_ref()
            .map(|requests| (&self.shared.device, requests))
    }

    /// Waits until the filesystem is gone.
    pub async fn ended(&self) {
        let mut ended = self.ended.clone();
        // The sender lives as long as `self`, so this cannot fail.
        let _ = ended.wait_for(|ended| *ended).await;
    }

    /// Returns the requests in progress.
    pub fn slots(&self) -> &Slots {
        &self.shared.slots
    }

    /// Returns the directory of the FUSE mount.
    pub fn mountpoint(&self) -> &Path {
        &self.shared.options.mountpoint
    }

    /// Sets the kernel's read-ahead, and makes the kernel cache the root's attributes. Must not be called on a FUSE
    /// thread, because it causes requests.
    pub fn tune(&self) {
        // A `stat` of the mount during a failover is then served from the kernel's cache.
        if let Err(error) = own_mount::stat(self.mountpoint()) {
            tracing::debug!(%error, "cannot stat the mount's root");
        }
        let tuned = match mount::mounted(self.mountpoint()) {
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
    pub fn invalidate(&self, changed: &[Changed]) {
        let messages: Vec<Vec<u8>> = changed.iter().map(invalidation).collect();
        if let Err(error) = own_mount::notify(&self.shared.device, &messages) {
            tracing::debug!(%error, ?changed, "the kernel had not cached a name");
        }
    }

    /// Detaches the mount, and waits for requests in progress. After `timeout` it aborts them.
    pub async fn umount(&self, timeout: Duration) {
        let mountpoint = self.mountpoint();
        let device = mount::mounted(mountpoint).ok().flatten().map(|mounted| mounted.device);
        if let Err(error) = mount::detach(mountpoint) {
            tracing::warn!(mountpoint = %mountpoint.display(), %error, "could not unmount");
        }
        let quiet = async {
            while !self.slots().inflight().is_empty() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let waited = tokio::time::timeout(timeout, async {
            tokio::select! {
                () = self.ended() => {}
                () = quiet => {}
            }
        });
        if waited.await.is_err()
            && let Some(device) = device
        {
            tracing::warn!(mountpoint = %mountpoint.display(), "aborting reads in progress");
            if let Err(error) = mount::abort(&device) {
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

fn page_size() -> usize {
    let size = sysconf(SysconfVar::PAGE_SIZE).ok().flatten();
    size.and_then(|size| usize::try_from(size).ok()).unwrap_or(4096)
}
