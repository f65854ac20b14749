//! The FUSE threads.
//!
//! They block on the device, and the kernel wakes one per request. The pool grows when the last idle thread takes a
//! request; surplus threads exit when they become idle. Each reads into a slot of shared memory, and takes a new slot
//! when its read is parked.

use std::io;
use std::os::fd::AsRawFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Instant;

use fuse_backend_rs::abi::fuse_abi::{InHeader, Opcode};
use fuse_backend_rs::api::server::Server;
use fuse_backend_rs::transport::{FuseBuf, FuseDevWriter, Reader, Writer};
use memmap2::MmapMut;
use nix::errno::Errno;
use nix::unistd::read;
use nydus_host::sync::lock;

use super::Shared;
use crate::fuse::NodeId;
use crate::fuse::errno::{AGAIN, FAILED, READ_ONLY};
use crate::fuse::filesystem::Filesystem;
use crate::fuse::requests::{Requests, Unanswered, interrupted_by, reply, takes_no_reply};
use crate::fuse::slot::Slot;
use crate::fuse::waiting::{Admission, Read, Waiter};
use crate::sys::allocator;
use crate::sys::shared::REQUEST;

const MAX_THREADS: usize = 1024;

/// Idle threads kept beyond the configured number, to avoid churn under changing load. Each may hold 1 MiB of reply
/// buffer.
const SPARE_THREADS: usize = 4;

/// After a load that needed this many threads, the heap is trimmed.
const TRIM_THRESHOLD: usize = 128;

/// Set by the kernel in the id of an interrupt request.
const INTERRUPT_BIT: u64 = 1;

/// A request that was read earlier, and needs a thread.
#[derive(Debug)]
pub(super) enum Job {
    /// Left by a dead server.
    Inherited(Unanswered),
    /// A parked read that may now fetch.
    Resumed(Waiter),
}

#[derive(PartialEq, Eq)]
enum Outcome {
    Answered,
    /// The parked read now owns the slot.
    Parked,
}

/// Where a thread got the request that it answers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TakenFrom {
    FuseDevice,
    DeadPredecessor,
    ParkedQueue,
}

struct Worker {
    shared: Arc<Shared>,
    server: Server<Filesystem>,
    /// Receives the part of a request that does not fit its slot.
    rest: MmapMut,
    reply: MmapMut,
}

impl Shared {
    /// Starts a thread, unless the pool is full.
    pub(super) fn spawn(self: &Arc<Self>) {
        let threads = self.threads.fetch_add(1, Ordering::Relaxed);
        if threads >= TRIM_THRESHOLD {
            self.needs_trim.store(true, Ordering::Relaxed);
        }
        if threads < MAX_THREADS {
            let start = |worker: Worker| {
                thread::Builder::new()
                    .name("fuse_server".to_owned())
                    .spawn(move || worker.run())
            };
            match Worker::new(self.clone()).and_then(start) {
                Ok(_) => return,
                Err(error) => tracing::warn!(threads, %error, "cannot start another FUSE thread"),
            }
        }
        self.threads.fetch_sub(1, Ordering::Relaxed);
    }

    pub(super) fn reply(&self, unique: u64, result: Result<&[u8], Errno>) {
        if let Err(error) = reply(&self.device, unique, result) {
            tracing::trace!(%error, unique, "kernel rejected a FUSE reply");
        }
    }

    /// Frees the slot of an answered request. No thread may be reading into it.
    pub(super) fn release(&self, slot: &Arc<Slot>, unique: u64) {
        slot.end(unique);
        self.slots.remove(slot);
    }
}

impl Worker {
    fn new(shared: Arc<Shared>) -> io::Result<Self> {
        let rest = allocator::buffer(shared.buffer)?;
        let reply = allocator::buffer(shared.buffer)?;
        if let Err(error) = allocator::pin_written(&reply) {
            tracing::debug!(%error, "cannot lock the reply buffer in memory");
        }
        Ok(Self {
            server: Server::new(shared.filesystem.clone()),
            shared,
            rest,
            reply,
        })
    }

    /// Reads and answers FUSE requests, until the connection ends or enough other threads are idle. Queued jobs go
    /// first.
    fn run(mut self) {
        let shared = self.shared.clone();
        let mut request = [0; REQUEST];
        let mut own = None;
        loop {
            let job = lock(&shared.jobs).pop_front();
            if let Some(job) = job {
                self.run_job(job);
                continue;
            }
            if shared.idle.fetch_add(1, Ordering::AcqRel) >= shared.options.threads + SPARE_THREADS {
                // Enough threads are idle.
                shared.idle.fetch_sub(1, Ordering::AcqRel);
                break;
            }

            // With a shared slot, the request is received into memory that a successor inherits.
            let slot: &Arc<Slot> =
                own.get_or_insert_with(|| shared.slots.add(shared.requests.as_ref().map(Requests::take)));
            let result = match slot.shared_slot() {
                Some(shared_slot) => shared_slot.receive(&shared.device, &mut self.rest, &mut request),
                None => read(&shared.device, &mut self.rest).inspect(|len| {
                    let len = REQUEST.min(*len);
                    request[..len].copy_from_slice(&self.rest[..len]);
                }),
            };
            let last = shared.idle.fetch_sub(1, Ordering::AcqRel) == 1;

            let len = match result {
                Ok(len) => len,
                // The request was interrupted before it was read, a signal arrived, or the wakeup was spurious.
                Err(Errno::ENOENT | Errno::EINTR | Errno::EAGAIN) => continue,
                Err(error) => {
                    if error != Errno::ENODEV {
                        tracing::error!(%error, "could not read the FUSE device");
                    }
                    shared.ended.send_replace(true);
                    shared.wake_watcher();
                    break;
                }
            };

            // The answer may block, so the last idle thread starts another to read the device.
            if last {
                shared.spawn();
            }
            // A parked read keeps its slot, and the thread takes a new one.
            if self.answer(slot, &mut request, len, TakenFrom::FuseDevice) == Outcome::Parked {
                own = None;
            }
        }

        if let Some(slot) = own {
            shared.slots.remove(&slot);
        }

        // The heap is trimmed only when the pool has shrunk to about its usual size.
        let quiet = shared.threads.fetch_sub(1, Ordering::Relaxed) <= shared.options.threads + 2 * SPARE_THREADS;
        if quiet && shared.needs_trim.swap(false, Ordering::Relaxed) {
            nydus_host::heap::trim();
        }
    }

    /// Answers a queued request: a read that was parked until a thread was free, or one that a dead nydusd left behind.
    fn run_job(&mut self, job: Job) {
        match job {
            Job::Resumed(Waiter { read, slot, .. }) => {
                // The read has its turn, so it is given no slot in which it could be parked again.
                self.read(&read, None, TakenFrom::ParkedQueue);
                self.shared.release(&slot, read.unique);
            }
            Job::Inherited(Unanswered {
                shared_slot,
                mut request,
                interrupted,
                poisoned,
            }) => {
                let Some(header) = header(&*request) else { return };
                let slot = self.shared.slots.add(Some(shared_slot));
                slot.begin(header.unique, header.opcode, header.nodeid);
                if interrupted {
                    slot.interrupt(header.unique);
                }
                if self.shared.filesystem.is_unloaded(NodeId(header.nodeid)) {
                    // Loading the image takes time, so another thread serves the other images meanwhile.
                    self.shared.spawn();
                }
                if poisoned {
                    let node = header.nodeid;
                    let opcode = header.opcode;
                    tracing::error!(node, opcode, "FUSE request crashed nydusd repeatedly; failing it");
                    self.shared.reply(header.unique, Err(FAILED));
                } else if self.answer(&slot, &mut request, header.len as usize, TakenFrom::DeadPredecessor)
                    == Outcome::Parked
                {
                    return;
                }
                self.shared.release(&slot, header.unique);
            }
        }
    }

    /// Handles a request of `len` bytes, whose start is in `request`.
    fn answer(&mut self, slot: &Arc<Slot>, request: &mut [u8; REQUEST], len: usize, taken_from: TakenFrom) -> Outcome {
        let Some(header) = header(&request[..len.min(REQUEST)]) else {
            return Outcome::Answered;
        };
        if header.opcode == Opcode::Interrupt as u32 {
            if interrupted_by(request).is_some_and(|unique| !self.shared.slots.interrupt(unique)) {
                // Either the request was answered, and the kernel ignores this, or its thread has not registered it
                // yet.
                self.shared.reply(header.unique | INTERRUPT_BIT, Err(AGAIN));
            }
        } else if len > REQUEST {
            // Only batch forgets and writes are this long.
            if !takes_no_reply(header.opcode) {
                self.shared.reply(header.unique, Err(READ_ONLY));
            }
        } else {
            slot.begin(header.unique, header.opcode, header.nodeid);
            match as_read(&header, &request[..len]) {
                Some(read) if self.read(&read, Some(slot), taken_from) == Outcome::Parked => return Outcome::Parked,
                Some(_) => {}
                None => self.serve(&header, &mut request[..len]),
            }
        }
        slot.end(header.unique);
        Outcome::Answered
    }

    /// Answers a read, or parks it in `slot` if it needs a fetch and too many threads are fetching. `slot` is `None`
    /// for a read that was parked before and has its turn.
    fn read(&mut self, read: &Read, slot: Option<&Arc<Slot>>, taken_from: TakenFrom) -> Outcome {
        let shared = &self.shared;
        let mut admission = slot.is_none().then_some(Admission::Fetch);
        let may_wait = |deadline, local| {
            if let Some(slot) = slot {
                admission = Some(shared.admit(*read, slot, deadline, local));
            }
            let waits = admission == Some(Admission::Fetch);
            if waits && taken_from == TakenFrom::DeadPredecessor {
                // Another thread takes the remaining inherited requests.
                shared.spawn();
            }
            waits
        };
        let result = catch_unwind(AssertUnwindSafe(|| {
            shared.filesystem.read_into(read, &mut self.reply, may_wait)
        }));
        let result = match result {
            Ok(None) if admission == Some(Admission::Parked) => return Outcome::Parked,
            Ok(Some(result)) => result.map_err(|error| error.errno()),
            // Refused, or a panic, which the panic hook has logged.
            Ok(None) | Err(_) => Err(FAILED),
        };

        // The end of a fetch gives a parked read its turn.
        if admission == Some(Admission::Fetch) {
            let next = lock(&shared.waiting).reads.finish(read, result.is_ok(), Instant::now());
            lock(&shared.jobs).extend(next.map(Job::Resumed));
        }
        shared.reply(read.unique, result.map(|len| &self.reply[..len]));
        Outcome::Answered
    }

    /// Handles any request other than a read.
    fn serve(&mut self, header: &InHeader, request: &mut [u8]) {
        // The caller must get a reply even after a panic.
        let served = catch_unwind(AssertUnwindSafe(|| {
            let reader = Reader::<()>::from_fuse_buffer(FuseBuf::new(request));
            let writer = FuseDevWriter::<()>::new(self.shared.device.as_raw_fd(), &mut self.reply);
            match (reader, writer) {
                (Ok(reader), Ok(writer)) => self.server.handle_message(reader, Writer::from(writer), None, None),
                (Err(error), _) | (_, Err(error)) => {
                    Err(fuse_backend_rs::Error::InvalidMessage(io::Error::other(error)))
                }
            }
        }));
        match served {
            Ok(Ok(_)) => {}
            // The kernel rejects the reply if the reader was killed.
            Ok(Err(error)) => tracing::debug!(?error, opcode = header.opcode, "kernel rejected a FUSE reply"),
            Err(_) => {
                tracing::error!(
                    opcode = header.opcode,
                    node = header.nodeid,
                    "FUSE request handler panicked"
                );
                self.shared.reply(header.unique, Err(FAILED));
            }
        }
    }
}

/// Returns the bytes of a field, which the kernel writes in native byte order.
fn field<const N: usize>(request: &[u8], at: usize) -> Option<[u8; N]> {
    request.get(at..)?.first_chunk().copied()
}

fn header(request: &[u8]) -> Option<InHeader> {
    Some(InHeader {
        len: u32::from_ne_bytes(field(request, 0)?),
        opcode: u32::from_ne_bytes(field(request, 4)?),
        unique: u64::from_ne_bytes(field(request, 8)?),
        nodeid: u64::from_ne_bytes(field(request, 16)?),
        pid: u32::from_ne_bytes(field(request, 32)?),
        ..InHeader::default()
    })
}

/// Parses `struct fuse_read_in`, which begins with handle, offset and size.
fn as_read(header: &InHeader, request: &[u8]) -> Option<Read> {
    let body = request
        .get(size_of::<InHeader>()..)
        .filter(|_| header.opcode == Opcode::Read as u32)?;
    Some(Read {
        unique: header.unique,
        node: NodeId(header.nodeid),
        offset: u64::from_ne_bytes(field(body, 8)?),
        size: u32::from_ne_bytes(field(body, 16)?),
        thread: header.pid,
    })
}
