//! The ways in which one node is sick.

use std::sync::atomic::AtomicUsize;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_registry::overview::Status;
use nydus_scheduler::grid::GROUP;
use nydus_scheduler::{Member, Object, Peer, Time, View, Zone};
use nydus_test_support::disk::Disk;
use nydus_tests::cluster::crowd::{Blob, Crowd, PIECE, Route};

/// A stuttering node stops for less than the silence after which its peers give up, and then runs briefly.
const STOPPED: Duration = Duration::from_millis(400);
const RUNNING: Duration = Duration::from_millis(50);
/// More than the pieces that may wait for a mirror's disk.
const BACKLOG: usize = 40 * PIECE;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Slow {
        megabits: u32,
    },
    Paused,
    Stutter,
    HungDisk,
    FullDisk,
    NoRoute,
    /// Only its route to the registry is slow.
    SlowRoute {
        megabits: u32,
    },
    /// It is slow, and alone has the blobs.
    SlowHolder {
        megabits: u32,
    },
}

/// The node that will have a fault. It does not recover.
#[derive(Debug)]
pub(super) struct SickNode {
    node: usize,
    fault: Fault,
    disk: Option<Disk>,
}

impl SickNode {
    /// Precedes the start of the node, which must be able to cache so many `mebibytes`.
    pub(super) fn prepare(crowd: &Crowd, node: usize, fault: Fault, mebibytes: usize) -> Result<Self> {
        let mut disk = None;
        if matches!(fault, Fault::HungDisk | Fault::FullDisk) {
            let dir = crowd.dir(node).join("data");
            disk = Some(Disk::mount(&dir, 2 * (mebibytes + BACKLOG / PIECE) as u64)?);
        }
        Ok(Self { node, fault, disk })
    }

    /// Runs `work` while the node is sick. `link` is the rate of the links, in Mbit/s.
    pub(super) fn during<T>(&self, crowd: &Crowd, link: u32, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let pid = crowd.mirror(self.node)?.pid();
        let disk = self.disk.as_ref().context("the node has no disk of its own");
        match self.fault {
            Fault::SlowRoute { megabits } => {
                crowd
                    .net
                    .shape_route(self.node, &format!("{megabits}mbit"), &format!("{link}mbit"))?;
            }
            Fault::Slow { megabits } | Fault::SlowHolder { megabits } => {
                crowd.net.shape(self.node, &format!("{megabits}mbit"))?;
            }
            Fault::Paused => kill(pid, Signal::SIGSTOP)?,
            Fault::NoRoute => crowd.net.cut_from_gateway(self.node)?,
            Fault::Stutter => return stuttering(pid, work),
            Fault::FullDisk => {
                // Otherwise an eviction would make room.
                crowd.prune(self.node)?;
                disk?.fill()?;
            }
            Fault::HungDisk => {
                let _frozen = disk?.freeze()?;
                self.queue_writes(crowd, link)?;
                return work();
            }
        }
        work()
    }

    /// Has the node pull a blob for as long as its link needs, and a second more.
    fn queue_writes(&self, crowd: &Crowd, link: u32) -> Result<()> {
        let blob = crowd.publish(u64::MAX, BACKLOG);
        let deadline = Instant::now() + Duration::from_micros(8 * BACKLOG as u64) / link + Duration::from_secs(1);
        match crowd.read_by(self.node, Route::NoPeer, &blob, &AtomicUsize::new(0), Some(deadline)) {
            Err(error) if Instant::now() < deadline => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the share of the blobs' bytes whose home node it is.
    pub(super) fn share(&self, crowd: &Crowd, blobs: &[Blob]) -> Result<f64> {
        let member = |node| {
            Ok(Member {
                peer: peer(crowd, node)?,
                zone: Zone(0),
                since: Time(0),
                home: true,
            })
        };
        let view = View::new(crowd.nodes().into_iter().map(member).collect::<Result<_>>()?, Time(0));
        let sick = peer(crowd, self.node)?;
        let mut own = 0;
        for blob in blobs {
            let object = Object(blob.digest.trim_start_matches("sha256:").parse()?);
            for (group, bytes) in (0..).zip(blob.bytes.chunks(GROUP as usize * PIECE)) {
                if view.homes(&sick, &object, group).all.first() == Some(&sick) {
                    own += bytes.len();
                }
            }
        }
        Ok(own as f64 / blobs.iter().map(|blob| blob.bytes.len()).sum::<usize>() as f64)
    }
}

fn peer(crowd: &Crowd, node: usize) -> Result<Peer> {
    let mirror = crowd.mirror(node)?;
    let status: Status =
        serde_json::from_slice(&mirror.ask(&mirror.metrics_listen, "GET", "/swarm/status", &[])?.body)?;
    Ok(Peer(
        *bs58::decode(status.peer)
            .into_vec()?
            .last_chunk()
            .context("a peer id ends in its key")?,
    ))
}

fn stuttering<T>(pid: Pid, work: impl FnOnce() -> Result<T>) -> Result<T> {
    std::thread::scope(|scope| {
        let (working, ended) = mpsc::channel::<()>();
        let signals = scope.spawn(move || {
            loop {
                kill(pid, Signal::SIGSTOP)?;
                std::thread::sleep(STOPPED);
                kill(pid, Signal::SIGCONT)?;
                if ended.recv_timeout(RUNNING) != Err(RecvTimeoutError::Timeout) {
                    return anyhow::Ok(());
                }
            }
        });
        let result = work();
        drop(working);
        signals.join().expect("signals do not panic").and(result)
    })
}
