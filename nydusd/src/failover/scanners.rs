//! Ends a deadlock between nydusd and an on-access scanner. It runs in the holder, which opens no file of a disk.
//!
//! A scanner reads a file before it lets a program open it. For a lazy file it waits for nydusd, and if nydusd has to
//! open a file meanwhile, each waits for the other, and no file of the disk opens any more. A running nydusd opens what
//! an image needs beforehand, but a successor cannot. The scanner's request then fails, so that it goes on. Requests of
//! other programs keep waiting, unless they lock pages of the file that the scanner reads.

use std::cell::LazyCell;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use nix::unistd::Pid;
use nydus_registry::http::Timeouts;

use super::message::Connection;
use crate::fuse::errno::{FAILED, INTERRUPTED};
use crate::fuse::identity::may_be_number_of;
use crate::fuse::inodes::NodeId;
use crate::fuse::requests::{Observer, reply};

/// The time between two looks, and for how long a scanner's request may wait.
#[derive(Debug, Clone, Copy)]
struct Pace {
    interval: Duration,
    patience: Duration,
}

/// The thread that waits for the scanner may be unrelated to its request, which gets the time to pass a blocked mirror.
const CALM: Pace = Pace {
    interval: Duration::from_secs(1),
    patience: Timeouts::MIRROR
        .first_byte
        .saturating_add(Timeouts::MIRROR.stall)
        .saturating_add(Duration::from_secs(5)),
};
/// A nydusd that starts, or loads an image, opens many files, and each may meet the scanner at another one.
const URGENT: Pace = Pace {
    interval: Duration::from_millis(25),
    patience: Duration::from_millis(100),
};
/// For so long that pace lasts after a failover or a deadlock.
const URGENT_FOR: Duration = Duration::from_secs(10);
/// For so long a read of another program may hold up a scanner during a failover. The kernel repeats an interrupted
/// readahead, and programs an interrupted `read`.
const READER_PATIENCE: Duration = Duration::from_secs(1);

/// The holder's handle of the thread, which ends when this is dropped.
#[derive(Debug)]
pub(super) struct ScannerWatch(Sender<Option<Pid>>);

struct Watcher {
    connections: Vec<(File, Observer)>,
    /// The nydusd that serves; `None` during a failover.
    server: Option<Pid>,
    urgent_until: Instant,
    /// When each request was first seen beside a blocked nydusd, by its connection and id.
    seen: HashMap<(usize, u64), Instant>,
}

impl ScannerWatch {
    pub(super) fn start<'c>(connections: impl Iterator<Item = &'c Connection>, server: Pid) -> io::Result<Self> {
        let observe = |it: &Connection| Ok((it.device.try_clone()?, Observer::new(it.memory.try_clone()?)?));
        let watcher = Watcher {
            connections: connections.map(observe).collect::<io::Result<_>>()?,
            server: Some(server),
            urgent_until: Instant::now(),
            seen: HashMap::new(),
        };
        let (sender, servers) = mpsc::channel();
        std::thread::Builder::new().spawn(move || watcher.run(&servers))?;
        Ok(Self(sender))
    }

    /// Names the nydusd that serves, or none after its death.
    pub(super) fn set_server(&self, server: Option<Pid>) {
        if self.0.send(server).is_err() {
            tracing::error!("the thread that watches on-access scanners has ended");
        }
    }
}

impl Watcher {
    fn run(mut self, servers: &Receiver<Option<Pid>>) {
        loop {
            match servers.recv_timeout(self.pace().interval) {
                Ok(server) => {
                    self.server = server;
                    self.urgent_until = Instant::now() + URGENT_FOR;
                }
                Err(RecvTimeoutError::Timeout) => self.look(),
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn is_urgent(&self) -> bool {
        self.server.is_none() || Instant::now() < self.urgent_until
    }

    fn pace(&self) -> Pace {
        if self.is_urgent() { URGENT } else { CALM }
    }

    /// Fails the requests of scanners that have waited too long for a nydusd which waits for a scanner.
    fn look(&mut self) {
        let earlier = std::mem::take(&mut self.seen);
        let is_idle = |(_, observer): &(File, Observer)| observer.pending().is_empty();
        if (self.server.is_some() && self.connections.iter().all(is_idle)) || !self.nydusd_waits_for_scanner() {
            return;
        }

        let mut failed = None;
        let mut scanners = HashMap::new();
        let scanned = LazyCell::new(files_of_scanners);
        let is_scanned = |node: NodeId| scanned.iter().any(|number| may_be_number_of(*number, node));
        let reader_patience = self.server.map_or(READER_PATIENCE, |_| CALM.patience);
        for (index, (device, observer)) in self.connections.iter().enumerate() {
            if let Err(error) = observer.receive_for_successor(device) {
                tracing::warn!(%error, "cannot read the requests that wait for nydusd");
            }
            for request in observer.pending() {
                let key = (index, request.unique);
                let since = earlier.get(&key).copied().unwrap_or_else(Instant::now);
                self.seen.insert(key, since);
                let is_scanners = *scanners
                    .entry(request.thread)
                    .or_insert_with(|| is_scanner(request.thread));
                let errno = if is_scanners && since.elapsed() >= self.pace().patience {
                    FAILED
                } else if since.elapsed() >= reader_patience && request.reads.is_some_and(is_scanned) {
                    INTERRUPTED
                } else {
                    continue;
                };
                // The kernel rejects a second reply.
                if reply(device, request.unique, Err(errno)).is_ok() {
                    failed = Some(request.thread);
                }
            }
        }

        let Some(reader) = failed else { return };
        tracing::warn!(
            reader,
            "an on-access scanner and nydusd have waited for each other, so a read of the scanned file has failed: \
             exempt nydusd and nydus-holder from the scanner"
        );
        if !self.is_urgent() {
            self.urgent_until = Instant::now() + URGENT_FOR;
        }
    }

    /// A successor is the holder's child, and may wait before the holder has learnt its process ID.
    fn nydusd_waits_for_scanner(&self) -> bool {
        let children = fs::read_to_string(format!("/proc/self/task/{}/children", Pid::this())).unwrap_or_default();
        let server = self.server.map(|pid| pid.to_string());
        let mut processes = children.split_whitespace().chain(server.as_deref());
        processes.any(|pid| {
            let waits =
                |thread: PathBuf| fs::read_to_string(thread.join("wchan")).is_ok_and(|at| at.contains("fanotify"));
            entries(format!("/proc/{pid}/task")).any(waits)
        })
    }
}

fn is_scanner(thread: u32) -> bool {
    let is_fanotify = |link: PathBuf| {
        link.read_link()
            .is_ok_and(|to| to == Path::new("anon_inode:[fanotify]"))
    };
    entries(format!("/proc/{thread}/fd")).any(is_fanotify)
}

/// Returns the inode numbers of the files that scanners have open. `stat` might wait for nydusd.
fn files_of_scanners() -> Vec<u64> {
    let processes = entries("/proc".to_owned()).filter_map(|path| path.file_name()?.to_str()?.parse().ok());
    let scanners = processes.filter(|process| is_scanner(*process));
    let number = |descriptor: PathBuf| {
        let info = fs::read_to_string(descriptor).ok()?;
        info.lines()
            .find_map(|line| line.strip_prefix("ino:"))?
            .trim()
            .parse()
            .ok()
    };
    let descriptors = scanners.flat_map(|scanner| entries(format!("/proc/{scanner}/fdinfo")));
    descriptors.filter_map(number).collect()
}

/// Lists a directory of a process, which is empty if that has ended.
fn entries(directory: String) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}
