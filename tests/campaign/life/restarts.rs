//! The restarts of a life, and the failures that they excuse.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{RwLock, RwLockReadGuard};
use std::time::{Duration, Instant};

use anyhow::Result;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_host::sync::{read_lock, write_lock};
use nydus_test_support::wait;
use nydus_tests::node::Node;
use nydus_tests::process::{bin, running_below};
use nydusd_api::holder::HolderClient;

const KILLING: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy)]
pub(super) enum Restart {
    Containerd(Signal),
    Snapshotter(Signal),
    Mirror(Signal),
    NydusdKilled,
    NydusdReplaced,
    ExtractorsKilled,
}

/// The times in which containerd or the snapshotter is down. Only then may a call to containerd fail, and a read never
/// may.
#[derive(Debug, Default)]
pub(super) struct Outages {
    /// Counts their beginnings and ends, and so is odd during one.
    edges: AtomicU64,
    containerd: RwLock<()>,
}

impl Outages {
    /// Runs `call`; returns its result, and whether it has met an outage.
    pub(super) fn observe<T>(&self, call: impl FnOnce() -> T) -> (T, bool) {
        let before = self.edges.load(Ordering::SeqCst);
        let result = call();
        (result, before % 2 == 1 || before != self.edges.load(Ordering::SeqCst))
    }

    /// A containerd that ends while it starts or stops a container leaks the shim, with any snapshotter.
    pub(super) fn keep_containerd(&self) -> RwLockReadGuard<'_, ()> {
        read_lock(&self.containerd)
    }

    fn during(&self, node: &mut Node, restart: impl FnOnce(&mut Node) -> Result<()>) -> Result<()> {
        self.edges.fetch_add(1, Ordering::SeqCst);
        restart(node)?;
        node.wait_for_reconnection()?;
        self.edges.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }
}

impl Restart {
    pub(super) const ALL: [Self; 9] = [
        Self::Containerd(Signal::SIGTERM),
        Self::Containerd(Signal::SIGKILL),
        Self::Snapshotter(Signal::SIGTERM),
        Self::Snapshotter(Signal::SIGKILL),
        Self::Mirror(Signal::SIGTERM),
        Self::Mirror(Signal::SIGKILL),
        Self::NydusdKilled,
        Self::NydusdReplaced,
        Self::ExtractorsKilled,
    ];

    pub(super) fn apply(self, node: &mut Node, outages: &Outages) -> Result<()> {
        match self {
            Self::Containerd(signal) => {
                let _alone = write_lock(&outages.containerd);
                outages.during(node, |node| {
                    node.containerd.process.end(signal)?;
                    node.containerd.restart()
                })
            }
            Self::Snapshotter(signal) => outages.during(node, |node| {
                node.snapshotter.end(signal)?;
                node.restart_snapshotter()
            }),
            Self::Mirror(signal) => {
                node.mirror.end(signal)?;
                node.mirror.restart()
            }
            Self::NydusdKilled => {
                let (_, pid) = serving(node, None)?;
                kill(pid, Signal::SIGKILL)?;
                serving(node, Some(pid)).map(drop)
            }
            Self::NydusdReplaced => {
                let (holder, pid) = serving(node, None)?;
                holder.replace(&bin("nydusd")?)?;
                serving(node, Some(pid)).map(drop)
            }
            Self::ExtractorsKilled => {
                kill_extractors(node);
                Ok(())
            }
        }
    }
}

/// Kills each process that unpacks a layer during the next moments. One lives too briefly for a single look.
fn kill_extractors(node: &Node) {
    let until = Instant::now() + KILLING;
    while Instant::now() < until {
        for pid in running_below("nydus-image", &node.dir) {
            let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            // It may have ended meanwhile.
            if line.split(|byte| *byte == 0).nth(1) == Some(b"extract") && kill(pid, Signal::SIGKILL).is_ok() {
                break;
            }
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Waits until a nydusd other than `ended` serves.
fn serving(node: &Node, ended: Option<Pid>) -> Result<(HolderClient, Pid)> {
    wait::until("a nydusd that serves", || {
        let holder = HolderClient::of(node.nydusd_sockets().first()?);
        let status = holder.status().ok()?;
        let pid = Pid::from_raw(status.pid?);
        (status.serving && Some(pid) != ended).then_some((holder, pid))
    })
}
