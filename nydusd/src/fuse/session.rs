//! One connection to the kernel and the threads that serve it.
//!
//! The threads end by themselves when the filesystem is gone (unmounted, and no file of it is open). They cannot be
//! told to end earlier: a process that wants to leave the mount to a successor just ends.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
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
use super::waiting::Waiting;
use crate::sys::{mount, own_mount};

mod watcher;
mod worker;

use watcher::Watcher;
use worker::Job;

/// What the kernel reads ahead, in KiB. It reads as much around each page fault: with 1 MiB nearly every fault needs two chunks. More
/// is read ahead by the store, which knows chunks.
const READ_AHEAD_KIB: u32 = 256;

/// What a session needs to know.
#[derive(Debug, Clone)]
pub struct Options {
    /// Where the kernel shows the tree.
    pub mountpoint: PathBuf,
    /// Threads to begin with (1 to 1,024), also the number that stays when all is quiet.
    pub threads: usize,
    /// How the mounts are treated.
    pub mode: Mode,
}

/// A connection to the kernel that is being served.
#[derive(Debug)]
pub struct Session {
    shared: Arc<Shared>,
    ended: watch::Receiver<bool>,
}

#[derive(Debug)]
struct Shared {
    device: File,
    options: Options,
    /// Bytes of a request or reply at most.
    buffer: usize,
    filesystem: Filesystem,
    requests: Option<Arc<Requests>>,
    slots: Slots,
    jobs: Mutex<VecDeque<Job>>,
    waiting: Mutex<(Waiting, Watcher)>,
    watcher: Condvar,
    idle: AtomicUsize,
    threads: AtomicUsize,
    /// Whether the pool was large since memory was last given back.
    flooded: AtomicBool,
    ended: watch::Sender<bool>,
}

impl Session {
    /// Mounts and serves.
    pub fn mount(options: Options, namespace: Namespace, runtime: Handle) -> io::Result<Self> {
        let device = mount::attach(&options.mountpoint, true)?;
        Ok(Self::serve(device, options, namespace, runtime))
    }

    /// Serves a connection that is there already.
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
            filesystem: Filesystem { namespace, runtime, mode: options.mode, handles },
            options,
            buffer: mount::buffer(page_size()),
            requests,
            slots: Slots::default(),
            jobs: Mutex::new(unanswered.into_iter().map(Job::Inherited).collect()),
            waiting: Mutex::default(),
            watcher: Condvar::new(),
            idle: AtomicUsize::new(0),
            threads: AtomicUsize::new(0),
            flooded: AtomicBool::new(false),
            ended: sender,
        });
        let watched = shared.clone();
        if let Err(error) = std::thread::Builder::new().name("fuse_watcher".to_owned()).spawn(move || watched.watch()) {
            tracing::error!(%error, "cannot start the thread that watches reads; killed readers wait until their deadline");
        }
        for _ in 0..shared.options.threads.max(1) {
            shared.spawn();
        }
        Self { shared, ended }
    }

    /// Returns how the mounts are treated.
    pub(crate) fn mode(&self) -> Mode {
        self.shared.options.mode
    }

    /// Returns the connection and where its requests stand, for a successor.
    pub(crate) fn inheritance(&self) -> Option<(&File, &Arc<Requests>)> {
        self.shared.requests.as_ref().map(|requests| (&self.shared.device, requests))
    }

    /// Waits until the filesystem is gone.
    pub async fn ended(&self) {
        let mut ended = self.ended.clone();
        // The sender lives as long as `self`; an error would mean the same.
        let _ = ended.wait_for(|ended| *ended).await;
    }

    /// Returns the requests that are being served.
    pub fn slots(&self) -> &Slots {
        &self.shared.slots
    }

    /// Returns where the tree is mounted.
    pub fn mountpoint(&self) -> &Path {
        &self.shared.options.mountpoint
    }

    /// Lets the kernel ask for as much at once as it may, and has it learn the attributes of the root. Not for serving threads: the kernel
    /// may ask them something meanwhile.
    pub fn tune(&self) {
        // Whoever looks at the mount while nobody serves is answered from there.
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

    /// Tells the kernel that names changed. Not for serving threads, nor under any lock that they take: the kernel may
    /// wait for an answer about the same directory first.
    pub fn revoke(&self, changed: &[Changed]) {
        let messages: Vec<Vec<u8>> = changed.iter().map(invalidation).collect();
        if let Err(error) = own_mount::notify(&self.shared.device, &messages) {
            tracing::debug!(%error, ?changed, "the kernel had not cached a name");
        }
    }

    /// Takes the mount out of the tree and waits, for at most `patience`, until nothing is being served; what is still
    /// waiting then is made to fail.
    pub async fn umount(&self, patience: Duration) {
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
        let waited = tokio::time::timeout(patience, async {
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the notification that makes the kernel forget a name.
fn invalidation(change: &Changed) -> Vec<u8> {
    const INVALIDATE_INODE: u32 = 2;
    const INVALIDATE_ENTRY: u32 = 3;
    let (parent, name) = (change.parent.0.to_ne_bytes(), change.name.as_encoded_bytes());
    let (code, body) = if name.is_empty() {
        // Its attributes, and no data.
        (INVALIDATE_INODE, [parent, (-1_i64).to_ne_bytes(), [0; 8]].concat())
    } else {
        (INVALIDATE_ENTRY, [&parent[..], &(name.len() as u32).to_ne_bytes(), &[0; 4], name, &[0]].concat())
    };
    let len = (size_of::<OutHeader>() + body.len()) as u32;
    [&len.to_ne_bytes()[..], &code.to_ne_bytes(), &[0; 8], &body].concat()
}

/// Returns the size of the kernel's pages.
fn page_size() -> usize {
    let told = sysconf(SysconfVar::PAGE_SIZE).ok().flatten();
    told.and_then(|size| usize::try_from(size).ok()).unwrap_or(4096)
}
