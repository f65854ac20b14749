//! The request memory as a process sees it that does not serve it: the holder, or a successor that is still starting.

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};

use fuse_backend_rs::abi::fuse_abi::Opcode;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::{DOCUMENTS, MAX_SLOTS, Requests, header, is_pending, now, reader, word};
use crate::fuse::inodes::NodeId;
use crate::sys::mount;
use crate::sys::shared::Shared;

/// The slots in which the holder looks for overdue requests. Block 0 is the header.
const WATCHED_SLOTS: usize = 1024;

/// A request that has no reply yet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pending {
    pub(crate) unique: u64,
    /// The calling thread; 0 if it is outside nydusd's PID namespace.
    pub(crate) thread: u32,
    /// The file, if the request is a read.
    pub(crate) reads: Option<NodeId>,
}

#[derive(Debug)]
pub(crate) struct Observer(Shared);

impl Observer {
    pub(crate) fn new(file: File) -> io::Result<Self> {
        Requests::open(file).map(Self)
    }

    pub(crate) fn layout(&self) -> u64 {
        self.0.word(0, header::LAYOUT).load(Acquire)
    }

    /// Returns the document; empty if there is none.
    pub(crate) fn document(&self) -> io::Result<Vec<u8>> {
        let Some(which) = usize::try_from(self.0.word(0, header::DOCUMENT).load(Acquire))
            .unwrap_or(0)
            .checked_sub(1)
        else {
            return Ok(Vec::new());
        };
        let lost = || {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "saved state of the previous nydusd not found",
            )
        };
        let (from, length) = DOCUMENTS.get(which).zip(header::LENGTHS.get(which)).ok_or_else(lost)?;
        let length = self.0.word(0, *length).load(Acquire);
        let length = usize::try_from(length)
            .ok()
            .filter(|length| *length as u64 <= DOCUMENTS[0])
            .ok_or_else(lost)?;
        let mut bytes = vec![0; length];
        self.0.file().read_exact_at(&mut bytes, *from)?;
        Ok(bytes)
    }

    pub(crate) fn last_heartbeat(&self) -> u64 {
        self.0.word(0, header::HEARTBEAT).load(Acquire)
    }

    /// Returns by how many milliseconds the oldest request is overdue, or 0.
    pub(crate) fn overdue(&self) -> u64 {
        let deadline = self.0.word(0, header::DEADLINE).load(Acquire);
        let now = now();
        let late = |block| {
            let is_pending = is_pending(&self.0, block);
            let since = self.0.word(block, word::SINCE).load(Acquire);
            if is_pending && since != 0 {
                now.saturating_sub(since.saturating_add(deadline))
            } else {
                0
            }
        };
        if deadline == 0 {
            0
        } else {
            self.0
                .allocated(1..WATCHED_SLOTS + 1)
                .into_iter()
                .map(late)
                .max()
                .unwrap_or(0)
        }
    }

    /// Returns the requests that were read from the device, and have no reply.
    pub(crate) fn pending(&self) -> Vec<Pending> {
        let describe = |block| {
            let unique = self.0.unique(block).load(Acquire);
            let thread = self.0.thread(block);
            let reads = (self.0.opcode(block) == Opcode::Read as u32).then(|| NodeId(self.0.node(block)));
            // The slot may have taken another request meanwhile.
            let is_same = is_pending(&self.0, block) && self.0.unique(block).load(Acquire) == unique;
            is_same.then_some(Pending { unique, thread, reads })
        };
        let blocks = self.0.allocated(1..self.highest() + 1);
        blocks.into_iter().filter_map(describe).collect()
    }

    /// Notes that the server is dead.
    pub(crate) fn vacate(&self) {
        self.swap_reader(reader::SERVER, reader::NONE);
    }

    /// Notes that a successor serves, in case it has not done so itself.
    pub(crate) fn occupy(&self) {
        self.0.word(0, header::READER).store(reader::SERVER, Release);
    }

    /// Moves the requests that wait in the kernel into slots, where a successor finds them. Does nothing once a server
    /// has the slots.
    pub(crate) fn receive_for_successor(&self, device: &File) -> io::Result<()> {
        if !self.swap_reader(reader::NONE, reader::HOLDER) {
            return Ok(());
        }
        let received = self.receive_all(device);
        self.swap_reader(reader::HOLDER, reader::NONE);
        received
    }

    fn receive_all(&self, device: &File) -> io::Result<()> {
        let mut rest = vec![0; mount::buffer()];
        let mut readable = [PollFd::new(device.as_fd(), PollFlags::POLLIN)];
        while self.highest() < MAX_SLOTS && poll(&mut readable, PollTimeout::ZERO)? > 0 {
            let block = self.highest() + 1;
            self.0.word(0, header::HIGHEST).store(block as u64, Release);
            self.0.receive(block, device, &mut rest)?;
        }
        Ok(())
    }

    fn highest(&self) -> usize {
        let highest = self.0.word(0, header::HIGHEST).load(Acquire);
        usize::try_from(highest).map_or(MAX_SLOTS, |highest| highest.min(MAX_SLOTS))
    }

    /// Returns whether the reader was `from`.
    fn swap_reader(&self, from: u64, to: u64) -> bool {
        let word = self.0.word(0, header::READER);
        word.compare_exchange(from, to, AcqRel, Acquire).is_ok()
    }
}
