//! Disk and clock faults on a node.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_test_support::wait;
use nydus_tests::disk::Disk;
use nydus_tests::node::{Setup, cache};
use nydus_tests::process::{Process, run};
use nydus_tests::reclaim::drop_pages;
use nydus_tests::registry::fixture::Fixture;
use nydusd_api::Client;

use super::probe::{Probe, expect_ok};

pub(crate) const FAKETIME_LIBRARY: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";
/// The size of each disk in MiB.
const DISK_MIB: u64 = 96;

/// A node with separate disks for cache and snapshotter, and a fake clock.
#[derive(Debug)]
pub(crate) struct FaultyNode {
    pub(crate) probe: Probe,
    cache: Disk,
    root: Disk,
    clock: PathBuf,
}

impl FaultyNode {
    pub(crate) async fn start(fixture: &Fixture) -> Result<Self> {
        let dir = fixture.scratch.dir("n")?;
        let cache = Disk::mount(&dir.join("cache"), DISK_MIB)?;
        let root = Disk::mount(&dir.join("snap"), DISK_MIB)?;
        let clock = dir.join("clock");
        std::fs::write(&clock, "+0")?;
        // Setting the clock changes neither the monotonic clock nor file times.
        let environment = [
            ("LD_PRELOAD", FAKETIME_LIBRARY),
            ("FAKETIME_TIMESTAMP_FILE", clock.to_str().context("paths are UTF-8")?),
            ("FAKETIME_NO_CACHE", "1"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
            ("NO_FAKE_STAT", "1"),
        ];
        let environment = environment
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .to_vec();
        let probe = Probe::start(
            fixture,
            "n",
            &Setup {
                environment,
                ..Probe::setup(fixture)
            },
        )
        .await?;
        Ok(Self {
            probe,
            cache,
            root,
            clock,
        })
    }

    /// Reads three uncached files.
    async fn read_cold(&mut self, fault: &str) -> Result<()> {
        for _ in 0..3 {
            let file = self.probe.next();
            let read = self.probe.read_cold(file).await?;
            expect_ok(read, &self.probe).with_context(|| format!("during {fault:?}"))?;
        }
        println!("{fault}: ok");
        Ok(())
    }

    fn expect_warning(&self, fault: &str, word: &str) -> Result<()> {
        let recent_log = self.probe.recent_log();
        let logged = recent_log
            .lines()
            .any(|line| line.contains("WARN") && line.contains(word));
        ensure!(
            logged,
            "{fault:?} was not hit: no warning with {word:?} in\n{recent_log}"
        );
        Ok(())
    }

    /// Fills the cache disk, and frees it again.
    pub(crate) async fn full_cache(&mut self) -> Result<()> {
        self.probe.mark_log();
        cache::data_files(&self.probe.cache())
            .iter()
            .for_each(|path| cache::truncate(path));
        let filler = self.cache.fill()?;
        for _ in 0..3 {
            let file = self.probe.next();
            // Not `read_cold`: truncating cache files would free space.
            let read = self.probe.read(file).await?;
            expect_ok(read, &self.probe)?;
            self.cache.fill()?;
        }
        self.expect_warning("cache disk full", "No space left on device")?;
        std::fs::remove_file(filler)?;
        println!("cache disk full: ok");
        self.read_cold("cache disk freed").await
    }

    /// Fails system calls of the running nydusd.
    pub(crate) async fn failing_calls(&mut self) -> Result<()> {
        for call in ["pwrite64", "fdatasync"] {
            let daemons = self.probe.node.nydusd_pids();
            ensure!(daemons.len() == 1, "{daemons:?}");
            let mut failing = FailingSyscall::calls(daemons[0], call, &self.probe.node.dir)?;
            self.read_cold(&format!("{call} of nydusd fails")).await?;
            let ends = call == "fdatasync";
            if ends {
                // nydusd syncs on exit. Under a container SIGTERM is only a pause, which does not.
                Client::new(&self.probe.node.nydusd_sockets()[0]).exit().await?;
            }
            failing.wait_for_hit().await?;
            failing.end()?;
            if ends {
                self.new_container("synced").await?;
            }
            self.read_cold(&format!("{call} works again")).await?;
        }
        Ok(())
    }

    /// Checks that starting a container fails with one of `words`.
    async fn expect_start_error(&mut self, fault: &str, words: &[&str]) -> Result<()> {
        let name = fault.replace([' ', '\''], "-");
        let started = tokio::time::timeout(Duration::from_secs(40), self.probe.start_container(&name)).await?;
        let refusal = started
            .err()
            .with_context(|| format!("{fault}: a container was started"))?;
        let refusal = format!("{refusal:#}");
        ensure!(words.iter().any(|word| refusal.contains(word)), "{fault}: {refusal}");
        println!("{fault}: a new container fails with the cause");
        Ok(())
    }

    /// Fills the snapshotter's disk, then fails its writes and syncs. It must recover without a restart.
    pub(crate) async fn failing_root(&mut self) -> Result<()> {
        // Space of deleted files is free only after a journal commit.
        self.sync_root()?;
        let filler = self.root.fill()?;
        self.expect_start_error("snapshotter's disk full", &["No space left on device"])
            .await?;
        self.read_cold("snapshotter's disk full").await?;
        std::fs::remove_file(filler)?;
        self.new_container("room").await?;
        for call in ["pwrite64", "fdatasync"] {
            let fault = format!("{call} of the snapshotter fails");
            let mut failing = FailingSyscall::calls(self.probe.node.snapshotter.pid(), call, &self.probe.node.dir)?;
            self.expect_start_error(&fault, &["Input/output error"]).await?;
            failing.wait_for_hit().await?;
            failing.end()?;
            self.new_container(call).await?;
        }
        self.read_cold("snapshotter's disk recovered").await
    }

    /// Moves the clock a day forward and a day back.
    pub(crate) async fn clock(&mut self) -> Result<()> {
        for jump in ["+1d", "-1d", "+0"] {
            self.probe.mark_log();
            std::fs::write(&self.clock, jump)?;
            self.read_cold(&format!("clock at {jump}")).await?;
            self.probe
                .start_container(&format!("clock{jump}"))
                .await
                .with_context(|| format!("at {jump}"))?;
        }
        // Check that the fake clock was in effect.
        let log = self.probe.node.nydusd_log();
        let days: std::collections::BTreeSet<&str> = log
            .lines()
            .filter(|line| line.starts_with('['))
            .filter_map(|line| line.get(1..11))
            .collect();
        ensure!(days.len() >= 2, "nydusd never saw another day: {days:?}");
        Ok(())
    }

    /// Makes the cache disk read-only, then unreadable, then shuts it down and replaces it.
    pub(crate) async fn dying_cache(&mut self) -> Result<()> {
        let warm = self.probe.next();
        self.probe.recovers(warm).await?;
        self.probe.mark_log();
        self.cache.find_error()?;
        std::fs::write(self.probe.cache().join("probe"), "x").expect_err("the disk is read-only");
        self.read_cold("cache disk read-only").await?;
        self.cache.lose_all_behind(2)?;
        for path in cache::data_files(&self.probe.cache()) {
            drop_pages(&path)?;
        }
        expect_ok(self.probe.read(warm).await?, &self.probe)?;
        self.read_cold("cache disk unreadable").await?;
        self.cache.cut_power()?;
        expect_ok(self.probe.read(warm).await?, &self.probe)?;
        self.read_cold("cache disk gone").await?;
        ensure!(
            self.probe.recent_log().contains("WARN"),
            "no warning was logged:\n{}",
            self.probe.recent_log()
        );

        self.kill_nydusd()?;
        self.cache.replace(DISK_MIB)?;
        self.new_container("replaced").await?;
        self.read_cold("cache disk replaced").await
    }

    /// Makes the snapshotter's disk read-only, unreadable and powerless, with a simulated reboot after each.
    pub(crate) async fn dying_root(&mut self) -> Result<()> {
        self.sync_root()?;
        self.root.find_error()?;
        self.read_cold("snapshotter's disk read-only").await?;
        self.expect_start_error("snapshotter's disk read-only", &["Read-only file system"])
            .await?;
        self.reboot("read-only").await?;

        self.sync_root()?;
        self.root.hide_all_behind(2)?;
        let snapshots = std::fs::read_dir(self.probe.node.dir.join("snap/snapshots"))?.flatten();
        let images = snapshots
            .map(|snapshot| snapshot.path().join("fs/image/image.boot"))
            .filter(|path| path.exists());
        for path in images.chain([self.probe.node.dir.join("snap/metadata.redb")]) {
            drop_pages(&path)?;
        }
        self.read_cold("snapshotter's disk unreadable").await?;
        self.probe.node.snapshotter.crash()?;
        let refusal = format!(
            "{:#}",
            self.probe
                .node
                .restart_snapshotter()
                .expect_err("the disk is unreadable")
        );
        // ext4 becomes read-only if it has tried to write its journal meanwhile. Earlier lines of the log are about
        // earlier faults.
        let last_line = refusal.lines().last().unwrap_or_default();
        let names_cause = ["Input/output error", "Read-only file system"]
            .iter()
            .any(|cause| last_line.contains(cause));
        ensure!(names_cause && last_line.contains("metadata.redb"), "{refusal}");
        println!("snapshotter's disk unreadable: the start fails with the cause");
        self.reboot("unreadable").await?;

        self.sync_root()?;
        self.root.cut_power()?;
        self.expect_start_error("snapshotter's disk without power", &["Input/output error"])
            .await?;
        self.reboot("powerless").await
    }

    /// Flushes what containerd has unpacked without syncing.
    fn sync_root(&self) -> Result<()> {
        run(Command::new("sync").arg("-f").arg(self.probe.node.dir.join("snap"))).map(drop)
    }

    /// Stops all users of the snapshotter's disk, remounts it and restarts them.
    async fn reboot(&mut self, name: &str) -> Result<()> {
        // Removing a task fails if it exits at the same moment.
        wait::until_ok_async("the removal of all containers", async || {
            self.probe.node.containerd.remove_containers()
        })
        .await?;
        self.probe.node.snapshotter.crash()?;
        self.kill_nydusd()?;
        for point in nydus_tests::scratch::mounts_below(&self.probe.node.dir.join("snap")) {
            if point != self.probe.node.dir.join("snap") {
                nix::mount::umount2(&point, nix::mount::MntFlags::MNT_DETACH)?;
            }
        }
        self.root.start_again()?;
        self.probe.node.restart_snapshotter()?;
        self.new_container(name).await?;
        self.read_cold(&format!("snapshotter's disk back, was {name}")).await
    }

    fn kill_nydusd(&self) -> Result<()> {
        for pid in self.probe.node.nydusd_pids() {
            kill(pid, Signal::SIGKILL)?;
        }
        Ok(())
    }

    /// Starts containers as kubelet does, until the node has recovered from a fault.
    async fn new_container(&mut self, name: &str) -> Result<()> {
        let mut number = 0;
        let start = async || {
            number += 1;
            self.probe.start_container(&format!("{name}-{number}")).await
        };
        wait::until_ok_async("the recovery", start).await
    }
}

/// Fails a system call of a process with EIO, through strace.
struct FailingSyscall {
    strace: Process,
    call: &'static str,
    log: PathBuf,
}

impl FailingSyscall {
    fn calls(program: Pid, call: &'static str, dir: &Path) -> Result<Self> {
        let log = dir.join(format!("{call}-{program}.log"));
        let mut strace = Command::new("strace");
        strace.args(["-f", "-p", &program.to_string(), "-e", &format!("trace={call}")]);
        strace.args(["-e", &format!("inject={call}:error=EIO")]);
        let mut strace = Process::start("strace", strace, &log)?;
        strace.wait_until(|| std::fs::read_to_string(&log).is_ok_and(|text| text.contains("attached")))?;
        Ok(Self { strace, call, log })
    }

    /// Waits until a call has failed.
    async fn wait_for_hit(&self) -> Result<()> {
        let is_hit = async || std::fs::read_to_string(&self.log).is_ok_and(|text| text.contains("INJECTED"));
        wait::until_async(self.call, is_hit).await
    }

    /// Detaches strace; its exit status does not matter.
    fn end(&mut self) -> Result<()> {
        self.strace.stop(Duration::from_secs(5))?;
        Ok(())
    }
}

/// Converts in a full work directory, and again after freeing space.
pub(crate) fn full_work(fixture: &Fixture) -> Result<()> {
    let work = fixture.scratch.dir("small")?;
    let disk = Disk::mount(&work, DISK_MIB)?;
    let filler = disk.fill()?;
    let expect_start_error = run(&mut fixture.convert("docker", &work)?)
        .expect_err("the disk is full")
        .to_string();
    ensure!(
        expect_start_error.contains("No space left on device") && expect_start_error.contains("/small"),
        "{expect_start_error}"
    );
    println!("nydusify's work directory full: fails with the cause");
    std::fs::remove_file(filler)?;
    run(&mut fixture.convert("docker", &work)?)?;
    println!("nydusify's work directory freed: ok");
    Ok(())
}
