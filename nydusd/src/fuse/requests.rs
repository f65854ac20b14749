//! FUSE requests in shared memory that outlives this process.
//!
//! The kernel does not resend a request that was read: if the server dies before it replies, the reader hangs. So each
//! thread reads into a slot of shared memory and marks the slot after the reply. A successor receives the connection
//! and the memory through [`failover`](crate::failover), and answers the unmarked slots.
//!
//! | layout | state |
//! | --- | --- |
//! | 2 | one connection |
//! | 3 | the same, and [a second one](super::noxattr) with its own memory of layout 2 |
//!
//! A connection keeps the layout of the server that mounted it.
//!
//! The kernel cannot fault in a page for a process that is being killed, and the request would be lost. So a slot's
//! page is touched before the read, and a reply is written from resident memory. A request is never modified in its
//! slot.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use fuse_backend_rs::abi::fuse_abi::{InHeader, Opcode, OutHeader};
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::uio::writev;
use nix::time::{ClockId, clock_gettime};
use nydus_host::sync::{ignore_poison, lock};

use crate::sys::shared::{BLOCK, REQUEST, Shared};

mod observer;

pub(crate) use observer::Observer;

/// Enough for the kernel's 65,535 read-ahead requests and as many readers. Only slots in use take memory.
const MAX_SLOTS: usize = (1 << 17) - 1;

/// The slots that keep their memory when they are free: threads come and go under a light load too.
const RESIDENT_SLOTS: usize = 32;

/// The version of the failover state: the slots and the documents.
pub(crate) const LAYOUT: u64 = 0x5348_4f41_4c00_0002;
/// The version with a second connection.
pub(crate) const LAYOUT_3: u64 = 0x5348_4f41_4c00_0003;

/// A request fails once its servers' deaths add up to this. A crash counts [`CRASH_WEIGHT`], a kill counts 1.
const MAX_DEATHS: u64 = 20;
const CRASH_WEIGHT: u64 = 4;

/// Words of the header block.
mod header {
    pub(super) const LAYOUT: usize = 0;
    /// The longest request deadline, in milliseconds.
    pub(super) const DEADLINE: usize = 1;
    /// The current document (1 or 2; 0 for none), and the lengths of both.
    pub(super) const DOCUMENT: usize = 2;
    pub(super) const LENGTHS: [usize; 2] = [3, 4];
    /// The time of the server's last heartbeat.
    pub(super) const HEARTBEAT: usize = 5;
    /// The highest block that may hold a request.
    pub(super) const HIGHEST: usize = 6;
    /// Who reads the device: one of [`super::reader`].
    pub(super) const READER: usize = 7;
}

/// The holder reads requests only while no server has the slots.
mod reader {
    pub(super) const SERVER: u64 = 0;
    pub(super) const NONE: u64 = 1;
    pub(super) const HOLDER: u64 = 2;
}

/// How long a successor waits for a holder that reads requests. It may have died meanwhile.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(5);

/// Words after the request in each slot.
mod word {
    /// The id of the last answered request.
    pub(super) const ANSWERED: usize = 0;
    /// The id of the request whose reader got a signal.
    pub(super) const INTERRUPTED: usize = 1;
    /// The time of the read, in milliseconds of the monotonic clock; 0 while the request is parked.
    pub(super) const SINCE: usize = 2;
    /// See [`super::MAX_DEATHS`].
    pub(super) const DEATHS: usize = 3;
}

/// File offsets of the two documents. The file is sparse, so only written bytes take memory.
const DOCUMENTS: [u64; 2] = [1 << 30, 2 << 30];

/// The slots of one connection.
#[derive(Debug)]
pub(crate) struct Requests {
    memory: Shared,
    free: Mutex<Free>,
    freed: Condvar,
    /// Serializes writes of documents.
    writing: Mutex<()>,
}

/// The free slots, allocated lowest first.
#[derive(Debug)]
struct Free {
    recycled: BinaryHeap<Reverse<usize>>,
    /// The first block that was never used.
    next: usize,
}

/// A slot of shared memory, owned by a thread or a parked read. Freed when dropped.
#[derive(Debug)]
pub(crate) struct SharedSlot {
    requests: Arc<Requests>,
    block: usize,
}

/// A request that a dead server left unanswered.
#[derive(Debug)]
pub(crate) struct Unanswered {
    pub(crate) shared_slot: SharedSlot,
    pub(crate) request: Box<[u8; REQUEST]>,
    /// Its reader got a signal.
    pub(crate) interrupted: bool,
    /// Too many servers died with this request pending.
    pub(crate) poisoned: bool,
}

impl Requests {
    pub(crate) fn new() -> io::Result<Self> {
        let memory = Shared::new(MAX_SLOTS + 1)?;
        memory.word(0, header::LAYOUT).store(LAYOUT, Release);
        let recycled = BinaryHeap::new();
        Ok(Self::with(memory, Free { recycled, next: 1 }))
    }

    fn with(memory: Shared, free: Free) -> Self {
        Self {
            memory,
            free: Mutex::new(free),
            freed: Condvar::new(),
            writing: Mutex::default(),
        }
    }

    /// Takes over the slots of a dead server and returns its requests, oldest first. Fails for an unknown layout.
    pub(crate) fn inherit(file: File, by_fault: bool) -> io::Result<(Arc<Self>, Vec<Unanswered>)> {
        let memory = Self::open(file)?;
        become_reader(&memory);
        let mut open = scan_pending(&memory);
        let highest = open.last().copied().unwrap_or(0);
        let unused = (1..highest).filter(|block| open.binary_search(block).is_err());
        let free = Free {
            recycled: unused.map(Reverse).collect(),
            next: highest + 1,
        };
        memory.word(0, header::HIGHEST).store(highest as u64, Release);

        // The blocks between the pending requests are discarded.
        let mut from = 1;
        for end in open.iter().copied().chain([MAX_SLOTS + 1]) {
            discard(&memory, from..end)?;
            from = end + 1;
        }

        open.sort_unstable_by_key(|block| memory.unique(*block).load(Acquire));
        let requests = Arc::new(Self::with(memory, free));
        let open = open.into_iter().map(|block| {
            let memory = &requests.memory;
            let mut request = Box::new([0; REQUEST]);
            memory.copy(block, &mut request);
            // Each request counts the deaths that it was pending at. Too many mark it as poisoned.
            let death = if by_fault { CRASH_WEIGHT } else { 1 };
            let deaths = memory.word(block, word::DEATHS).fetch_add(death, AcqRel) + death;
            let interrupted = memory.word(block, word::INTERRUPTED).load(Acquire) == memory.unique(block).load(Acquire);
            // The read's deadline restarts.
            memory.word(block, word::SINCE).store(now(), Release);
            let shared_slot = SharedSlot {
                requests: requests.clone(),
                block,
            };
            Unanswered {
                shared_slot,
                request,
                interrupted,
                poisoned: deaths >= MAX_DEATHS,
            }
        });
        let open = open.collect();
        Ok((requests, open))
    }

    fn open(file: File) -> io::Result<Shared> {
        let memory = Shared::map(file, MAX_SLOTS + 1)?;
        match memory.word(0, header::LAYOUT).load(Acquire) {
            LAYOUT | LAYOUT_3 => Ok(memory),
            other => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("incompatible request memory: layout {other:#x}, expected {LAYOUT:#x}"),
            )),
        }
    }

    pub(crate) fn layout(&self) -> u64 {
        self.memory.word(0, header::LAYOUT).load(Acquire)
    }

    /// Keeps a program that would drop the second connection from taking over.
    pub(crate) fn announce_noxattr(&self) {
        self.memory.word(0, header::LAYOUT).store(LAYOUT_3, Release);
    }

    fn free(&self) -> MutexGuard<'_, Free> {
        lock(&self.free)
    }

    pub(crate) fn file(&self) -> &File {
        self.memory.file()
    }

    /// Allocates the lowest free slot of the shared memory that receives FUSE requests; blocks if none is free.
    pub(crate) fn take(self: &Arc<Self>) -> SharedSlot {
        let mut free = self.free();
        let block = loop {
            match free.recycled.pop() {
                Some(Reverse(block)) => break block,
                None if free.next <= MAX_SLOTS => {
                    // A successor scans for unanswered requests up to this block.
                    self.memory.word(0, header::HIGHEST).store(free.next as u64, Release);
                    free.next += 1;
                    break free.next - 1;
                }
                None => free = ignore_poison(self.freed.wait(free)),
            }
        };
        drop(free);

        // The kernel cannot fault in a page for a process that is being killed, and would lose the request.
        if let Err(error) = self.memory.pin(block) {
            tracing::debug!(%error, "cannot lock a request slot in memory");
        }
        SharedSlot {
            requests: self.clone(),
            block,
        }
    }

    /// Atomically replaces the [document](Observer::document) for a successor.
    pub(crate) fn write_document(&self, bytes: &[u8]) -> io::Result<()> {
        let _guard = lock(&self.writing);
        let current = self.memory.word(0, header::DOCUMENT);
        let next = usize::from(current.load(Acquire) == 1);
        if bytes.len() as u64 > DOCUMENTS[0] {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.file().write_all_at(bytes, DOCUMENTS[next])?;
        self.memory
            .word(0, header::LENGTHS[next])
            .store(bytes.len() as u64, Release);
        current.store(next as u64 + 1, Release);
        let old = DOCUMENTS[1 - next];
        let length = DOCUMENTS[0];
        let old = i64::try_from(old).unwrap_or(i64::MAX);
        let length = i64::try_from(length).unwrap_or(i64::MAX);
        let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        // The old document takes memory and may hold credentials.
        fallocate(self.file(), flags, old, length).map_err(io::Error::from)
    }

    pub(crate) fn heartbeat(&self) {
        self.memory.word(0, header::HEARTBEAT).store(now(), Release);
    }

    /// Raises the time after which the holder considers a request overdue.
    pub(crate) fn raise_deadline(&self, milliseconds: u64) {
        self.memory.word(0, header::DEADLINE).fetch_max(milliseconds, AcqRel);
    }
}

impl SharedSlot {
    /// Reads a request from the kernel and returns its full length. Bytes that do not fit the slot go to `rest`.
    pub(crate) fn receive(&self, device: &File, rest: &mut [u8], request: &mut [u8; REQUEST]) -> Result<usize, Errno> {
        let memory = &self.requests.memory;
        memory.word(self.block, word::SINCE).store(0, Relaxed);
        memory.word(self.block, word::DEATHS).store(0, Relaxed);
        let length = memory.receive(self.block, device, rest)?;
        memory.word(self.block, word::SINCE).store(now(), Release);
        memory.copy(self.block, request);
        Ok(length)
    }

    /// Marks a request as answered.
    pub(crate) fn answered(&self, unique: u64) {
        self.requests
            .memory
            .word(self.block, word::ANSWERED)
            .store(unique, Release);
    }

    /// Stops the timer with which the holder detects hung requests.
    pub(crate) fn stop_hang_timer(&self) {
        self.requests.memory.word(self.block, word::SINCE).store(0, Release);
    }

    pub(crate) fn restart_hang_timer(&self) {
        self.requests.memory.word(self.block, word::SINCE).store(now(), Release);
    }

    /// Records that the reader of a request got a signal.
    pub(crate) fn interrupted(&self, unique: u64) {
        self.requests
            .memory
            .word(self.block, word::INTERRUPTED)
            .store(unique, Release);
    }
}

impl Drop for SharedSlot {
    fn drop(&mut self) {
        let memory = &self.requests.memory;
        // A successor that fails to start leaves its requests to the next.
        if self.block > RESIDENT_SLOTS
            && !is_pending(memory, self.block)
            && let Err(error) = discard(memory, self.block..self.block + 1)
        {
            tracing::debug!(%error, "cannot free the memory of a request slot");
        }
        self.requests.free().recycled.push(Reverse(self.block));
        self.requests.freed.notify_one();
    }
}

/// Takes the device from the holder.
fn become_reader(memory: &Shared) {
    let word = memory.word(0, header::READER);
    let began = Instant::now();
    let take = |reader| (reader != reader::HOLDER || began.elapsed() > HOLDER_TIMEOUT).then_some(reader::SERVER);
    while word.fetch_update(AcqRel, Acquire, take).is_err() {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Answers a request. The kernel rejects the reply to one that has ended.
pub(crate) fn reply(device: &File, unique: u64, result: Result<&[u8], Errno>) -> nix::Result<()> {
    let (body, error) = result.map_or_else(|errno| (&[][..], -(errno as i32)), |body| (body, 0));
    let mut header = [0; size_of::<OutHeader>()];
    header[..4].copy_from_slice(&((size_of::<OutHeader>() + body.len()) as u32).to_ne_bytes());
    header[4..8].copy_from_slice(&error.to_ne_bytes());
    header[8..].copy_from_slice(&unique.to_ne_bytes());
    writev(device, &[IoSlice::new(&header), IoSlice::new(body)]).map(drop)
}

fn is_pending(memory: &Shared, block: usize) -> bool {
    let unique = memory.unique(block).load(Acquire);
    unique != 0 && unique != memory.word(block, word::ANSWERED).load(Acquire)
}

/// Processes a dead server's requests that take no reply; returns the blocks of the others, in order.
fn scan_pending(memory: &Shared) -> Vec<usize> {
    let highest = usize::try_from(memory.word(0, header::HIGHEST).load(Acquire)).unwrap_or(MAX_SLOTS);
    let mut open = Vec::new();
    let mut unreplied = Vec::new();
    let mut request = [0; REQUEST];
    for block in memory.allocated(1..highest.min(MAX_SLOTS) + 1) {
        if is_pending(memory, block) {
            let unique = memory.unique(block).load(Acquire);
            memory.copy(block, &mut request);
            let opcode = u32::from_ne_bytes([request[4], request[5], request[6], request[7]]);
            if takes_no_reply(opcode) {
                unreplied.push((
                    block,
                    unique,
                    interrupted_by(&request).filter(|_| opcode == Opcode::Interrupt as u32),
                ));
            } else {
                open.push(block);
            }
        }
    }

    // An interrupt is noted in the slot of its target, so that it survives being marked as answered.
    for (block, unique, interrupted) in unreplied {
        if let Some(target) = open
            .iter()
            .find(|open| Some(memory.unique(**open).load(Acquire)) == interrupted)
        {
            memory
                .word(*target, word::INTERRUPTED)
                .store(memory.unique(*target).load(Acquire), Release);
        }
        memory.word(block, word::ANSWERED).store(unique, Release);
    }
    open
}

/// Releases the memory of blocks, which then read as free slots.
fn discard(memory: &Shared, blocks: std::ops::Range<usize>) -> io::Result<()> {
    if blocks.is_empty() {
        return Ok(());
    }
    let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    Ok(fallocate(
        memory.file(),
        flags,
        (blocks.start * BLOCK) as i64,
        (blocks.len() * BLOCK) as i64,
    )?)
}

/// Returns the id of the request that an interrupt targets.
pub(crate) fn interrupted_by(interruption: &[u8]) -> Option<u64> {
    interruption
        .get(size_of::<InHeader>()..)?
        .first_chunk()
        .copied()
        .map(u64::from_ne_bytes)
}

pub(crate) fn takes_no_reply(opcode: u32) -> bool {
    [Opcode::Forget, Opcode::BatchForget, Opcode::Interrupt]
        .iter()
        .any(|other| *other as u32 == opcode)
}

/// Returns the monotonic time in milliseconds, which all processes share. Never 0.
fn now() -> u64 {
    let now =
        clock_gettime(ClockId::CLOCK_MONOTONIC).map_or(0, |time| time.tv_sec() * 1000 + time.tv_nsec() / 1_000_000);
    u64::try_from(now).unwrap_or(0).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Allocates slots and puts a read into each.
    fn fill(requests: &Arc<Requests>, count: usize) -> Vec<SharedSlot> {
        let fill = |shared_slot: &SharedSlot| {
            let at = (shared_slot.block * BLOCK) as u64;
            requests
                .file()
                .write_all_at(&(Opcode::Read as u32).to_ne_bytes(), at + 4)
                .unwrap();
            requests
                .memory
                .unique(shared_slot.block)
                .store(2 * shared_slot.block as u64, Release);
        };
        std::iter::repeat_with(|| requests.take())
            .take(count)
            .inspect(fill)
            .collect()
    }

    fn inherited(requests: &Requests) -> Vec<(usize, u64, bool)> {
        let (successor, open) = Requests::inherit(requests.file().try_clone().unwrap(), false).unwrap();
        let describe = |left: &Unanswered| {
            (
                left.shared_slot.block,
                successor.memory.unique(left.shared_slot.block).load(Acquire),
                left.interrupted,
            )
        };
        let found = open.iter().map(describe).collect();
        // Simulates a kill.
        std::mem::forget(open);
        found
    }

    #[test]
    fn pending_slots_are_inherited() {
        let requests = Arc::new(Requests::new().unwrap());
        let slots = fill(&requests, 3000);
        slots[2999].interrupted(6000);
        assert_eq!(inherited(&requests).len(), 3000);
        slots[1..2998]
            .iter()
            .for_each(|shared_slot| shared_slot.answered(2 * shared_slot.block as u64));
        assert_eq!(
            inherited(&requests),
            [(1, 2, false), (2999, 5998, false), (3000, 6000, true)]
        );
    }

    #[test]
    fn memory_of_layout_1_is_refused() {
        let requests = Requests::new().unwrap();
        requests.memory.word(0, header::LAYOUT).store(LAYOUT - 1, Release);
        let error = Requests::inherit(requests.file().try_clone().unwrap(), false).unwrap_err();
        assert!(error.to_string().contains("incompatible request memory"), "{error}");
    }

    #[test]
    fn free_slots_take_no_memory() {
        let requests = Arc::new(Requests::new().unwrap());
        let allocated = || requests.memory.allocated(1..MAX_SLOTS + 1);
        let slots = fill(&requests, 2000);
        slots[..1999]
            .iter()
            .for_each(|shared_slot| shared_slot.answered(2 * shared_slot.block as u64));
        drop(slots);
        requests.raise_deadline(1);
        Observer::new(requests.file().try_clone().unwrap()).unwrap().overdue();
        // Where pages are larger than slots, neighbours share them.
        assert!(allocated().len() < 100, "{} slots", allocated().len());
        assert_eq!(inherited(&requests), [(2000, 4000, false)]);
        assert!(allocated().len() <= RESIDENT_SLOTS, "{} slots", allocated().len());
    }

    #[test]
    fn request_fails_after_repeated_deaths() {
        for (by_fault, limit) in [(true, 5), (false, 20)] {
            let first = Requests::new().unwrap();
            first.memory.word(0, header::HIGHEST).store(1, Release);
            first.memory.unique(1).store(2, Release);
            for death in 1..=limit {
                let (_successor, open) = Requests::inherit(first.file().try_clone().unwrap(), by_fault).unwrap();
                assert_eq!(
                    (open.len(), open[0].poisoned),
                    (1, death == limit),
                    "death {death} of {limit}"
                );
            }
        }
    }
}
