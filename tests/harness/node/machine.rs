//! A machine in namespaces with systemd as PID 1 and a private root (`tests/harness/node/boot.sh`).

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_test_support::metrics::Metrics;
use nydus_test_support::wait;

use crate::node::cri::Cri;
use crate::process::{programs, run};

/// How long to wait for an event before a test fails.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// The network namespace of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Network {
    /// The test's.
    Host,
    /// A new one, with only a loopback device.
    Private,
}

/// A machine. Dropping it powers it off.
#[derive(Debug)]
pub struct Machine {
    dir: PathBuf,
    boot: Child,
    init: Pid,
}

impl Machine {
    /// Boots with the files of `dir/files`, and waits for `machine.target`.
    pub fn boot(dir: &Path, network: Network) -> Result<Self> {
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(dir.join("console"))?;
        let mut command = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("harness/node/boot.sh"));
        command.arg(dir).args((network == Network::Private).then_some("--net"));
        command.env("SERVERS", programs()?.with_file_name("servers"));
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let mut boot = command.spawn()?;
        let children = format!("/proc/{0}/task/{0}/children", boot.id());
        let booted = wait::within(WAIT_TIMEOUT, "the boot", || {
            ensure!(boot.try_wait()?.is_none(), "the machine has ended");
            let init = std::fs::read_to_string(&children)
                .ok()
                .and_then(|text| text.trim().parse().ok());
            let Some(init) = init.map(Pid::from_raw) else {
                return Ok(None);
            };
            let is_up = within(init, &["systemctl", "is-active", "machine.target"])
                .output()?
                .status
                .success();
            Ok(is_up.then_some(init))
        });
        let console = || std::fs::read_to_string(dir.join("console")).unwrap_or_default();
        let init = booted.map_err(|error| error.context(console()))?;
        Ok(Self {
            dir: dir.to_owned(),
            boot,
            init,
        })
    }

    /// Returns the host PID of the machine's systemd.
    pub fn pid(&self) -> Pid {
        self.init
    }

    /// Returns the host path of an absolute path in the machine.
    pub fn path(&self, inside: &str) -> PathBuf {
        format!("/proc/{}/root{inside}", self.init).into()
    }

    /// Runs a script in `/srv` up to its first failure, and returns standard output and error.
    pub fn sh(&self, script: &str) -> Result<String> {
        self.run(&[
            "bash",
            "-euo",
            "pipefail",
            "-c",
            &format!("exec 2>&1; cd /srv\n{script}"),
        ])
    }

    /// Repeats a script until it succeeds.
    pub fn until(&self, script: &str) -> Result<String> {
        wait::until_ok(script, || self.sh(script))
    }

    /// Scrapes the machine's mirror.
    pub fn mirror_metrics(&self) -> Result<Metrics> {
        Metrics::parse(&self.sh("curl -fsS 127.0.0.1:4002/metrics")?)
    }

    /// Runs a command and returns its standard output.
    pub fn run(&self, words: &[&str]) -> Result<String> {
        run(&mut within(self.init, words))
    }

    /// Connects to the machine's containerd.
    pub async fn cri(&self) -> Result<Cri> {
        Cri::connect(&self.path("/run/containerd/containerd.sock"), &self.dir.join("pods")).await
    }

    /// Shuts down as for a reboot.
    pub fn reboot(mut self) -> Result<()> {
        // The machine may be down before the command returns.
        drop(self.run(&["systemctl", "reboot"]));
        wait::within(2 * WAIT_TIMEOUT, "the shutdown", || {
            anyhow::Ok(self.boot.try_wait()?.is_some())
        })
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // Killing PID 1 kills the whole namespace.
        let _ = kill(self.init, Signal::SIGKILL);
        drop(self.boot.wait());
        for group in std::fs::read_to_string(self.dir.join("groups"))
            .unwrap_or_default()
            .lines()
        {
            drop(run(Command::new("find")
                .arg(group)
                .args(["-depth", "-type", "d", "-delete"])));
        }
    }
}

/// Returns a command that runs in the namespaces of `init`.
fn within(init: Pid, words: &[&str]) -> Command {
    let mut command = Command::new("nsenter");
    command.args(["-t", &init.to_string(), "-m", "-p", "-u", "-i", "-n", "-C"]);
    command
        .arg("timeout")
        .arg(WAIT_TIMEOUT.as_secs().to_string())
        .args(words);
    command
        .env_clear()
        .env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
        .env("HOME", "/root");
    command
}
