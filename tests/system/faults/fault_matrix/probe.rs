//! A node with a long-running container that reads files during each fault.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nydus_test_support::wait;
use nydus_tests::node::cri::Cri;
use nydus_tests::node::{Node, Setup, cache};
use nydus_tests::registry::fixture::Fixture;

use super::image;

/// nydusd's `read_deadline` in seconds. A read through the page cache gets half of it, twice, and a mirror half of
/// that. This is the least that leaves a mirror the 5 s which it has by default, of which it needs 3.8 s to find that a
/// connection is dead.
pub(crate) const READ_DEADLINE: u64 = 20;
/// The deadline plus a margin for a loaded machine.
const READ_LIMIT: Duration = Duration::from_secs(READ_DEADLINE + 6);
/// How soon reads must succeed after a fault.
const RECOVERY_LIMIT: Duration = Duration::from_secs(10);
/// Smaller than the image.
const MIRROR_QUOTA: u64 = 16 << 20;

#[derive(Debug)]
pub(crate) enum Read {
    Correct,
    Failed(std::io::Error),
}

#[derive(Debug)]
pub(crate) struct Probe {
    pub(crate) name: &'static str,
    pub(crate) node: Node,
    cri: Cri,
    image: String,
    root: PathBuf,
    next: usize,
    log: usize,
}

impl Probe {
    pub(crate) fn setup(fixture: &Fixture) -> Setup {
        Setup {
            read_deadline: Some(READ_DEADLINE),
            mirror_quota: Some(MIRROR_QUOTA),
            ..fixture.setup()
        }
    }

    /// Starts the node in the directory `name`, and a container on it.
    pub(crate) async fn start(fixture: &Fixture, name: &'static str, setup: &Setup) -> Result<Self> {
        let node = Node::start(&fixture.scratch.dir(name)?, setup)?;
        let cri = fixture.pull(&node).await?;
        let mut probe = Self {
            name,
            node,
            cri,
            image: fixture.image(),
            root: PathBuf::new(),
            next: 0,
            log: 0,
        };
        probe.start_container("first").await?;
        Ok(probe)
    }

    /// Starts a container, in which all further reads run.
    pub(crate) async fn start_container(&mut self, name: &str) -> Result<()> {
        let container = self.cri.start(name, &self.image, &["/bin/sleep", "1000000"]).await?;
        let tasks = self
            .node
            .containerd
            .dir
            .join("state/io.containerd.runtime.v2.task/k8s.io");
        let bundle = tasks.join(container.id());
        self.root = bundle.join("rootfs");
        // A fault would kill a program that is still being paged in, and its root would then be unmounted.
        let pid = std::fs::read_to_string(bundle.join("init.pid"))?;
        wait::until_async("the container to sleep", async || is_asleep(&pid)).await
    }

    /// Kills the mirror, and reads until nydusd has given it up, so that this is not taken for the effect of a later
    /// fault.
    pub(crate) async fn lose_mirror(&mut self) -> Result<()> {
        self.node.mirror.crash()?;
        let is_given_up = async || {
            self.recovers(0).await?;
            anyhow::Ok(self.recent_log().contains("blob source unreachable"))
        };
        wait::until_async("the loss of the mirror", is_given_up).await
    }

    /// Returns the number of the least recently read file.
    pub(crate) fn next(&mut self) -> usize {
        self.next = (self.next + 1) % image::FILES;
        self.next
    }

    pub(crate) fn cache(&self) -> PathBuf {
        self.node.dir.join("cache")
    }

    /// Reads a file in the container, from nydusd.
    pub(crate) async fn read(&self, number: usize) -> Result<Read> {
        self.read_within(number, READ_LIMIT).await
    }

    async fn read_within(&self, number: usize, limit: Duration) -> Result<Read> {
        let path = self.root.join(image::name(number));
        let reading = tokio::task::spawn_blocking(move || read_uncached(&path));
        match tokio::time::timeout(limit, reading).await {
            Err(_) => bail!("{}: a read of file {number} hangs", self.name),
            Ok(found) => match found? {
                Ok(bytes) if image::is_correct(number, &bytes) => Ok(Read::Correct),
                Ok(_) => bail!("{}: file {number} has wrong content", self.name),
                Err(error) => Ok(Read::Failed(error)),
            },
        }
    }

    /// Truncates nydusd's cache and reads a file.
    pub(crate) async fn read_cold(&self, number: usize) -> Result<Read> {
        cache::data_files(&self.cache())
            .iter()
            .for_each(|path| cache::truncate(path));
        self.read(number).await
    }

    /// Retries a cold read until it succeeds, for at most [`RECOVERY_LIMIT`].
    pub(crate) async fn recovers(&self, number: usize) -> Result<Duration> {
        let begin = Instant::now();
        let has_recovered = async || {
            let Read::Failed(error) = self.read_cold(number).await? else {
                return Ok(true);
            };
            ensure!(
                begin.elapsed() < RECOVERY_LIMIT,
                "{}: file {number} did not recover: {error}",
                self.name
            );
            Ok(false)
        };
        wait::until_async("the recovery", has_recovered).await?;
        Ok(begin.elapsed())
    }

    /// Marks the current end of nydusd's log.
    pub(crate) fn mark_log(&mut self) {
        self.log = self.node.nydusd_log().len();
    }

    /// Returns nydusd's log since the mark.
    pub(crate) fn recent_log(&self) -> String {
        self.node.nydusd_log().get(self.log..).unwrap_or_default().to_owned()
    }

    /// Checks that one warning or error since the mark contains all `words` and the digest of one of `blobs`.
    pub(crate) fn expect_logged(&self, words: &[&str], blobs: &[String]) -> Result<()> {
        let recent_log = self.recent_log();
        let logged = recent_log.lines().any(|line| {
            let names_blob = blobs
                .iter()
                .any(|blob| line.contains(blob.trim_start_matches("sha256:")));
            [" WARN ", " ERROR "].iter().any(|level| line.contains(level))
                && names_blob
                && words.iter().all(|word| line.contains(word))
        });
        ensure!(logged, "{}: no warning has {words:?}:\n{recent_log}", self.name);
        Ok(())
    }
}

/// Whether a process waits in the system call of `sleep`.
fn is_asleep(pid: &str) -> Result<bool> {
    let call = std::fs::read_to_string(format!("/proc/{pid}/syscall")).context("the container has ended")?;
    Ok(call.starts_with(&format!("{} ", nix::libc::SYS_clock_nanosleep)))
}

/// Reads a file after dropping it from the page cache.
fn read_uncached(path: &Path) -> std::io::Result<Vec<u8>> {
    posix_fadvise(&File::open(path)?, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
    std::fs::read(path)
}

/// Turns a failed read into an error that includes the log.
pub(crate) fn expect_ok(read: Read, probe: &Probe) -> Result<()> {
    match read {
        Read::Correct => Ok(()),
        Read::Failed(error) => {
            Err(error).with_context(|| format!("{}: the read failed:\n{}", probe.name, probe.recent_log()))
        }
    }
}
