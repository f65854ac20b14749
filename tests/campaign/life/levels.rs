//! What the daemons of an empty node use.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::unistd::Pid;
use nydus_tests::node::Node;
use nydus_tests::process::memory::{Memory, memory_usage};

use crate::disk_watch::allocated;
use crate::testbed::QUOTA;

/// Longer than the time for which idle threads and connections are kept.
const SETTLING: Duration = Duration::from_secs(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Resource {
    MemoryKib,
    /// All but those of the next kind.
    Threads,
    FuseThreads,
    Descriptors,
    DiskKib,
}

impl Resource {
    /// The growth that is no leak: free memory of the allocator, a timer's thread, pooled connections, and pages of the
    /// database.
    fn slack(self) -> u64 {
        match self {
            Self::MemoryKib => 4096,
            Self::Threads | Self::Descriptors => 2,
            // Each of nydusd's two connections keeps up to four spare threads after a burst of requests.
            Self::FuseThreads => 8,
            Self::DiskKib => 512,
        }
    }
}

#[derive(Debug)]
struct Level {
    owner: &'static str,
    resource: Resource,
    value: u64,
}

#[derive(Debug)]
pub(super) struct Levels {
    pids: Vec<Pid>,
    levels: Vec<Level>,
}

impl Levels {
    pub(super) fn of(node: &Node) -> Result<Self> {
        let owners = ["snapshotter", "mirror", "nydusd", "holder"];
        let pids = [
            vec![node.snapshotter.pid(), node.mirror.pid()],
            node.nydusd_pids(),
            node.holder_pids(),
        ]
        .concat();
        ensure!(
            pids.len() == owners.len(),
            "{owners:?} should be one process each: {pids:?}"
        );
        let mut levels = Vec::new();
        let mut add = |owner, resource, value| levels.push(Level { owner, resource, value });
        for (owner, pid) in owners.into_iter().zip(&pids) {
            let entries = |name| std::fs::read_dir(format!("/proc/{pid}/{name}")).map(|all| all.count() as u64);
            let memory = memory_usage(pid.as_raw().unsigned_abs(), Memory::Anonymous);
            add(
                owner,
                Resource::MemoryKib,
                memory.with_context(|| format!("the {owner} has ended"))? >> 10,
            );
            let fuse_threads = fuse_threads(*pid)?;
            add(owner, Resource::Threads, entries("task")?.saturating_sub(fuse_threads));
            if owner == "nydusd" {
                add(owner, Resource::FuseThreads, fuse_threads);
            }
            add(owner, Resource::Descriptors, entries("fd")?);
        }
        let size = |name| allocated(&node.dir.join(name));
        // Logs are rotated, and the mirror keeps blobs up to its quota.
        add(
            "snapshotter",
            Resource::DiskKib,
            size("snap").saturating_sub(size("snap/logs")) >> 10,
        );
        add("nydusd", Resource::DiskKib, size("cache") >> 10);
        add(
            "mirror, above its quota",
            Resource::DiskKib,
            size("p2p").saturating_sub(QUOTA) >> 10,
        );
        Ok(Self { pids, levels })
    }

    /// Waits for idle timeouts first: the threads and descriptors of the last work would leave room for a leak.
    pub(super) fn settled(node: &Node) -> Result<Self> {
        std::thread::sleep(SETTLING);
        Self::of(node)
    }

    /// Fails if something has grown.
    pub(super) fn within(self, before: &Self) -> Result<Self> {
        ensure!(self.pids == before.pids, "a daemon has restarted");
        for (Level { owner, resource, value }, earlier) in self.levels.iter().zip(&before.levels) {
            ensure!(
                *value <= earlier.value + resource.slack(),
                "{owner}: {resource:?} has grown\n{}",
                self.table(before)
            );
        }
        Ok(self)
    }

    pub(super) fn table(&self, before: &Self) -> String {
        let mut lines = vec![format!("{:<36} {:>8} {:>8}", "empty node", "before", "after")];
        for (Level { owner, resource, value }, earlier) in self.levels.iter().zip(&before.levels) {
            lines.push(format!(
                "{:<36} {:>8} {value:>8}",
                format!("{owner}: {resource:?}"),
                earlier.value
            ));
        }
        lines.join("\n")
    }
}

fn fuse_threads(pid: Pid) -> Result<u64> {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
    // A thread may end meanwhile.
    let names = tasks.filter_map(|task| std::fs::read_to_string(task.path().join("comm")).ok());
    Ok(names.filter(|name| name == "fuse_server\n").count() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_and_restarts_fail() {
        let levels = |pid, value| Levels {
            pids: vec![Pid::from_raw(pid)],
            levels: vec![Level {
                owner: "nydusd",
                resource: Resource::Descriptors,
                value,
            }],
        };
        let passes = |pid, value| levels(pid, value).within(&levels(1, 20)).is_ok();
        assert_eq!([passes(1, 22), passes(1, 23), passes(2, 20)], [true, false, false]);
    }
}
