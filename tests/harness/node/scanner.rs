//! An on-access scanner for one node, which watches the node's own disk and nydusd's mounts, and nothing else.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_test_support::wait;

use crate::node::Node;
use crate::process::Process;
use crate::scratch::mounts_below;

/// Runs `work` while a scanner with one worker reads each file before it allows the open. Returns the scanner's log,
/// which is kept at `log`, outside the node's disk.
///
/// If `work` hangs, this kills the scanner and nydusd, so that nothing stays blocked, and fails.
pub fn scanned(node: &Node, log: &Path, work: impl FnOnce() -> Result<()> + Send) -> Result<String> {
    let mut scanner = start(node, log)?;
    std::thread::scope(|scope| {
        let worker = scope.spawn(work);
        let waited = wait::until("the work under the scanner", || {
            worker.is_finished() || !scanner.is_running()
        });
        let has_survived = scanner.is_running();
        let report = format!(
            "{:?} wait for the scanner, whose log ends with {:?}",
            waiting_threads(node),
            scanner.log().lines().last()
        );

        if waited.is_err() {
            // A request that nydusd has taken holds even a killed scanner, until the connection is aborted.
            for pid in [node.holder_pids(), node.nydusd_pids()].concat() {
                kill_if_running(pid)?;
            }
        }
        scanner.crash()?;
        let outcome = worker.join().expect("the work does not panic");

        waited.context(report.clone())?;
        ensure!(has_survived, "the scanner has failed: {}", scanner.log());
        outcome.context(report)?;
        Ok(scanner.log())
    })
}

fn start(node: &Node, log: &Path) -> Result<Process> {
    let outside = node.dir.parent().context("a node's directory has a parent")?;
    ensure!(
        node.dir.metadata()?.dev() != outside.metadata()?.dev(),
        "the node needs a disk of its own, or the scanner would stop the machine"
    );
    let served = mounts_below(&node.dir.join("snap/mnt"));
    ensure!(!served.is_empty(), "nydusd has no mount");

    let mut command = Command::new("python3");
    command.args(["-c", include_str!("scanner.py")]);
    command.arg(&node.dir).args(served);
    let mut scanner = Process::start("the scanner", command, log)?;
    scanner.wait_until(|| std::fs::read_to_string(log).is_ok_and(|text| text.contains("watching\n")))?;
    Ok(scanner)
}

/// Returns the names of nydusd's threads that wait for a scanner's verdict.
fn waiting_threads(node: &Node) -> Vec<String> {
    let mut names = Vec::new();
    for pid in node.nydusd_pids() {
        // A process or thread may end meanwhile.
        for thread in std::fs::read_dir(format!("/proc/{pid}/task"))
            .into_iter()
            .flatten()
            .flatten()
        {
            let read = |name| std::fs::read_to_string(thread.path().join(name)).unwrap_or_default();
            if read("wchan").contains("fanotify") {
                names.push(read("comm").trim().to_owned());
            }
        }
    }
    names
}

fn kill_if_running(pid: Pid) -> Result<()> {
    match kill(pid, Signal::SIGKILL) {
        Ok(()) | Err(Errno::ESRCH) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
