//! Runs the nydusd binary in a temporary directory. Dropping it kills and unmounts it.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use nix::mount::MsFlags;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_test_support::needs::{self, Need};
use nydus_test_support::{jobs, wait};
use nydusd_api::Client;
use serde_json::{Value, json};

pub(crate) fn can_mount() -> bool {
    needs::met(&[Need::Root, Need::Fuse])
}

/// Returns whether all `programs`, given by name or absolute path, are installed.
pub(crate) fn has_programs(programs: &[&str]) -> bool {
    programs
        .iter()
        .find(|name| needs::program(name).is_none())
        .inspect(|name| needs::skip(name))
        .is_none()
}

/// Half the default read deadline: an operation that takes less has not waited for an unresponsive backend.
pub(crate) const HALF_DEADLINE: Duration = Duration::from_secs(30);

/// The directory of one daemon: mountpoint, cache, socket and log.
pub(crate) struct Sandbox(pub(crate) tempfile::TempDir);

impl Sandbox {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        for name in ["mnt", "cache"] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
        }
        Self(dir)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub(crate) fn mnt(&self) -> PathBuf {
        self.path("mnt")
    }

    /// Waits until the nydusd that serves this directory has no background work.
    pub(crate) fn settle(&self) {
        jobs::settle(|| Ok(vec![jobs::of_socket(&self.path("api.sock"))?])).unwrap();
    }

    /// Makes the kernel forget the files of this mount that are not in use, which a remount does. `drop_caches` would
    /// slow down everything else on the machine.
    pub(crate) fn drop_kernel_caches(&self) {
        let same = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOATIME;
        let none = None::<&str>;
        nix::mount::mount(none, &self.mnt(), none, MsFlags::MS_REMOUNT | same, none).unwrap();
    }

    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.path("nydusd.log")).unwrap_or_default()
    }

    /// Returns a version 1 document that uses this directory's cache.
    pub(crate) fn config(&self, backend: Value) -> Value {
        json!({
            "device": {
                "id": "test",
                "backend": backend,
                "cache": {"type": "blobcache", "config": {"work_dir": self.path("cache"), "keep_free": "0%"}},
            },
            "mode": "direct", "enable_xattr": true,
        })
    }

    pub(crate) fn localfs(&self, dir: &Path) -> Value {
        self.config(json!({"type": "localfs", "config": {"dir": dir}}))
    }

    /// Starts a daemon with the extra arguments `more`, and waits for its API.
    pub(crate) fn start(&self, more: &[&str]) -> Daemon<'_> {
        let daemon = self.spawn(more);
        self.wait_for_api();
        daemon
    }

    pub(crate) fn wait_for_api(&self) {
        wait::until("the API socket", || {
            std::os::unix::net::UnixStream::connect(self.path("api.sock")).is_ok()
        })
        .unwrap();
    }

    pub(crate) fn spawn(&self, more: &[&str]) -> Daemon<'_> {
        self.spawn_as(Command::new(env!("CARGO_BIN_EXE_nydusd")), more)
    }

    /// Returns a command for a daemon whose FUSE replies (`writev`) are each delayed by a second.
    pub(crate) fn slow_replies(&self) -> Command {
        let mut command = Command::new("strace");
        command.args("-D -f -qqq -P /dev/fuse -e trace=write,writev -e inject=writev:delay_enter=1s".split(' '));
        command
            .arg("-o")
            .arg(self.path("calls"))
            .arg(env!("CARGO_BIN_EXE_nydusd"));
        command
    }

    /// Counts the calls of `name` that this daemon has started on the FUSE device.
    pub(crate) fn calls(&self, name: &str) -> usize {
        std::fs::read_to_string(self.path("calls"))
            .unwrap_or_default()
            .matches(&format!(" {name}("))
            .count()
    }

    /// Starts a daemon through a command that ends in the binary's path.
    pub(crate) fn spawn_as(&self, mut command: Command, more: &[&str]) -> Daemon<'_> {
        let child = command
            .args(["fuse", "--mountpoint"])
            .arg(self.mnt())
            .arg("--apisock")
            .arg(self.path("api.sock"))
            .arg("--log-file")
            .arg(self.path("nydusd.log"))
            .args(more)
            .stdin(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        Daemon { sandbox: self, child }
    }

    /// Starts a daemon that mounts one image from the command line.
    pub(crate) fn start_with(&self, bootstrap: &Path, config: &Value) -> Daemon<'_> {
        self.start_as(Command::new(env!("CARGO_BIN_EXE_nydusd")), bootstrap, config)
    }

    /// The same, through a command that ends in the binary's path.
    pub(crate) fn start_as(&self, command: Command, bootstrap: &Path, config: &Value) -> Daemon<'_> {
        std::fs::write(self.path("config.json"), config.to_string()).unwrap();
        let bootstrap = bootstrap.to_str().unwrap();
        let config = self.path("config.json");
        let daemon = self.spawn_as(
            command,
            &["--bootstrap", bootstrap, "--config", config.to_str().unwrap()],
        );
        self.wait_for_api();
        daemon
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        let _ = nix::mount::umount2(&self.mnt(), nix::mount::MntFlags::MNT_DETACH);
    }
}

pub(crate) struct Daemon<'a> {
    sandbox: &'a Sandbox,
    child: Child,
}

impl Daemon<'_> {
    pub(crate) fn client(&self) -> Client {
        Client::new(self.sandbox.path("api.sock"))
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid::from_raw(self.child.id().cast_signed())
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill(self.pid(), signal).unwrap();
    }

    pub(crate) fn wait(&mut self) -> ExitStatus {
        let mut status = None;
        wait::until("the end of nydusd", || {
            status = self.child.try_wait().unwrap();
            status.is_some()
        })
        .unwrap();
        status.unwrap()
    }

    pub(crate) fn stderr(&mut self) -> String {
        let mut text = String::new();
        std::io::Read::read_to_string(self.child.stderr.as_mut().unwrap(), &mut text).unwrap();
        text
    }
}

impl Drop for Daemon<'_> {
    fn drop(&mut self) {
        let _ = self.child.kill();
        // Aborts the connection, in case a thread of the daemon waits for it.
        if std::thread::panicking() {
            let _ = nix::mount::umount2(&self.sandbox.mnt(), nix::mount::MntFlags::MNT_FORCE);
        }
        let _ = self.child.wait();
        let _ = nix::mount::umount2(&self.sandbox.mnt(), nix::mount::MntFlags::MNT_DETACH);
    }
}
