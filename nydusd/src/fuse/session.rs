//! One connection to the kernel and the threads that serve it.
//!
//! Threads read the device and block in it; the kernel wakes one per request. The pool begins with a few and
//! grows when the last idle one takes a request, up to a limit; surplus threads end when they fall idle. A thread
//! costs little while it waits for bytes: its reply buffer has no pages until data is copied into it.
//!
//! Each thread reads into a slot of shared memory (`requests`), and all that wait at once are at most as many as there
//! are slots: 1,024. With the kernel's read-ahead that is more than a node's worth of readers.
//!
//! The threads end by themselves when the filesystem is gone (unmounted, and nobody holds a file of it). They cannot be
//! told to end earlier: a process that wants to leave the mount to a successor just ends.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use fuse_backend_rs::abi::fuse_abi::{InHeader, Opcode, OutHeader};
use fuse_backend_rs::api::server::Server;
use fuse_backend_rs::transport::{FuseBuf, FuseDevWriter, Reader, Writer};
use nix::errno::Errno;
use nix::unistd::{SysconfVar, read, sysconf, write};
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::errno::{AGAIN, INTERRUPTED, PANICKED, READ_ONLY};
use super::filesystem::{Filesystem, Mode};
use super::namespace::{Changed, Namespace};
use super::requests::{Place, Requests, SLOTS, Unanswered, interrupted_by, takes_no_reply};
use super::slot::{Slot, Slots};
use crate::sys::shared::{REQUEST, pin_written, unpin};
use crate::sys::{mount, own_mount};

/// Idle threads that are kept beyond the configured number, so that a changing load does not start and end threads all
/// the time. Each may hold a megabyte of reply buffer.
const SPARE_THREADS: usize = 4;

/// What the kernel reads ahead, in KiB. It reads as much around each page fault: with 1 MiB nearly every fault needs two chunks. More
/// is read ahead by the store, which knows chunks.
const READ_AHEAD_KIB: u32 = 256;

/// The bit by which the kernel marks the number of an interruption.
const INTERRUPT_BIT: u64 = 1;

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
    namespace: Namespace,
    runtime: Handle,
    requests: Option<Arc<Requests>>,
    slots: Slots,
    idle: AtomicUsize,
    threads: AtomicUsize,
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
        let shared = Arc::new(Shared {
            device,
            options,
            buffer: mount::buffer(page_size()),
            namespace,
            runtime,
            requests,
            slots: Slots::default(),
            idle: AtomicUsize::new(0),
            threads: AtomicUsize::new(0),
            ended: sender,
        });
        for left in unanswered {
            shared.start(
                Some(left.place),
                Some(Standing { request: left.request, interrupted: left.interrupted, hopeless: left.hopeless }),
            );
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

/// A request that was read before this thread began.
struct Standing {
    request: Box<[u8; REQUEST]>,
    interrupted: bool,
    hopeless: bool,
}

impl Shared {
    /// Starts a thread, if there is a slot for its requests.
    fn spawn(self: &Arc<Self>) {
        let place = match &self.requests {
            Some(requests) => match requests.take() {
                Some(place) => Some(place),
                None => return,
            },
            None => None,
        };
        self.start(place, None);
    }

    fn start(self: &Arc<Self>, place: Option<Place>, standing: Option<Standing>) {
        let number = self.threads.fetch_add(1, Ordering::Relaxed);
        let shared = self.clone();
        let spawned = thread::Builder::new().name("fuse_server".to_owned()).spawn(move || shared.run(place, standing));
        if let Err(error) = spawned {
            self.threads.fetch_sub(1, Ordering::Relaxed);
            tracing::warn!(threads = number, %error, "cannot start another FUSE thread");
        }
    }

    /// One thread's life.
    fn run(self: Arc<Self>, place: Option<Place>, standing: Option<Standing>) {
        let slot = self.slots.add(place);
        let server = Server::new(Filesystem {
            namespace: self.namespace.clone(),
            runtime: self.runtime.clone(),
            mode: self.options.mode,
            slot: slot.clone(),
        });
        let (mut request, mut rest, mut reply) = ([0; REQUEST], vec![0; self.buffer], vec![0; self.buffer]);
        if let Err(error) = pin_written(&mut reply) {
            tracing::debug!(%error, "cannot lock the reply buffer in memory");
        }
        if let Some(standing) = standing {
            self.take_up(&server, &slot, standing, &mut reply);
        }
        loop {
            let surplus = self.idle.fetch_add(1, Ordering::AcqRel) >= self.options.threads + SPARE_THREADS;
            if surplus {
                // Others wait already; this one was needed for a moment only.
                self.idle.fetch_sub(1, Ordering::AcqRel);
                break;
            }
            let result = match slot.place() {
                Some(place) => place.receive(&self.device, &mut rest, &mut request),
                None => read(&self.device, &mut rest).inspect(|len| {
                    let len = REQUEST.min(*len);
                    request[..len].copy_from_slice(&rest[..len]);
                }),
            };
            let last = self.idle.fetch_sub(1, Ordering::AcqRel) == 1;
            let len = match result {
                Ok(len) => len,
                // Interrupted before it was read, or a signal, or nothing after all.
                Err(Errno::ENOENT | Errno::EINTR | Errno::EAGAIN) => continue,
                Err(Errno::ENODEV) => {
                    self.ended.send_replace(true);
                    break;
                }
                Err(error) => {
                    tracing::error!(%error, "could not read the FUSE device");
                    self.ended.send_replace(true);
                    break;
                }
            };
            if last && self.threads.load(Ordering::Relaxed) < SLOTS {
                self.spawn();
            }
            self.answer(&server, &slot, &mut request, len, &mut reply);
        }
        unpin(&mut reply);
        self.slots.remove(&slot);
        self.threads.fetch_sub(1, Ordering::Relaxed);
    }

    /// Answers a request that a dead server left.
    fn take_up(&self, server: &Server<Filesystem>, slot: &Slot, standing: Standing, reply: &mut [u8]) {
        let Standing { mut request, interrupted, hopeless } = standing;
        let Some(header) = header(&*request) else { return };
        let refused = if hopeless {
            tracing::error!(
                node = header.nodeid,
                opcode = header.opcode,
                "FUSE request crashed nydusd repeatedly; failing it"
            );
            Some(PANICKED)
        } else {
            interrupted.then_some(INTERRUPTED)
        };
        match refused {
            Some(errno) => {
                self.refuse(header.unique, errno);
                if let Some(place) = slot.place() {
                    place.answered(header.unique);
                }
            }
            None => {
                let len = usize::try_from(header.len).unwrap_or(usize::MAX);
                self.answer(server, slot, &mut request, len, reply);
            }
        }
    }

    /// Answers a request of `len` bytes, of which `request` has the first.
    fn answer(
        &self,
        server: &Server<Filesystem>,
        slot: &Slot,
        request: &mut [u8; REQUEST],
        len: usize,
        reply: &mut [u8],
    ) {
        let Some(header) = header(&request[..len.min(REQUEST)]) else { return };
        if header.opcode == Opcode::Interrupt as u32 {
            self.interrupt(&header, &*request);
        } else if len > REQUEST {
            // Many inodes to forget, or something to write.
            if !takes_no_reply(header.opcode) {
                self.refuse(header.unique, READ_ONLY);
            }
        } else {
            slot.begin(header.unique, header.opcode, header.nodeid);
            self.serve(server, &header, &mut request[..len], reply);
            slot.end();
        }
        if let Some(place) = slot.place() {
            place.answered(header.unique);
        }
    }

    fn serve(&self, server: &Server<Filesystem>, header: &InHeader, request: &mut [u8], reply: &mut [u8]) {
        // Whoever waits for the answer must get one, whatever happens here.
        let served = catch_unwind(AssertUnwindSafe(|| {
            let reader = Reader::<()>::from_fuse_buffer(FuseBuf::new(request));
            let writer = FuseDevWriter::<()>::new(self.device.as_raw_fd(), reply);
            match (reader, writer) {
                (Ok(reader), Ok(writer)) => server.handle_message(reader, Writer::from(writer), None, None),
                (Err(error), _) | (_, Err(error)) => {
                    Err(fuse_backend_rs::Error::InvalidMessage(io::Error::other(error)))
                }
            }
        }));
        match served {
            Ok(Ok(_)) => {}
            // A reader that was killed takes no answer: the kernel says so here.
            Ok(Err(error)) => tracing::debug!(?error, opcode = header.opcode, "kernel rejected a FUSE reply"),
            Err(_) => {
                tracing::error!(opcode = header.opcode, node = header.nodeid, "FUSE request handler panicked");
                self.refuse(header.unique, PANICKED);
            }
        }
    }

    /// Wakes the thread that serves the request named by an interruption.
    fn interrupt(&self, header: &InHeader, request: &[u8]) {
        let Some(unique) = interrupted_by(request) else { return };
        if !self.slots.interrupt(unique) {
            // Either answered meanwhile, and the kernel drops this, or read by a thread that has not begun yet.
            self.refuse(header.unique | INTERRUPT_BIT, AGAIN);
        }
    }

    /// Answers a request with a number.
    fn refuse(&self, unique: u64, errno: Errno) {
        let mut message = [0; size_of::<OutHeader>()];
        message[..4].copy_from_slice(&(size_of::<OutHeader>() as u32).to_ne_bytes());
        message[4..8].copy_from_slice(&(-(errno as i32)).to_ne_bytes());
        message[8..].copy_from_slice(&unique.to_ne_bytes());
        // The kernel refuses answers to requests that are over; that is as good.
        let _ = write(&self.device, &message);
    }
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

/// Reads the header of a request (native byte order, as the kernel writes it).
fn header(request: &[u8]) -> Option<InHeader> {
    let u32_at = |at: usize| request.get(at..at + 4).and_then(|b| b.try_into().ok()).map(u32::from_ne_bytes);
    let u64_at = |at: usize| request.get(at..at + 8).and_then(|b| b.try_into().ok()).map(u64::from_ne_bytes);
    Some(InHeader {
        len: u32_at(0)?,
        opcode: u32_at(4)?,
        unique: u64_at(8)?,
        nodeid: u64_at(16)?,
        uid: u32_at(24)?,
        gid: u32_at(28)?,
        pid: u32_at(32)?,
        ..InHeader::default()
    })
}
