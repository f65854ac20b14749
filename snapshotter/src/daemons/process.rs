//! Identifies a process by its ID and start time.
//!
//! Process IDs are reused. With the start time, an adopted daemon, which is not a child of the snapshotter, is never
//! confused with another process.

use std::path::Path;

use nydus_host::processes;
use nydusd_api::holder::{HOLDER_NAME, holder_socket};

/// A process on this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Process {
    pid: i32,
    /// In clock ticks since boot.
    started: u64,
}

impl Process {
    /// Returns the process with this ID, unless it has exited.
    pub fn find(pid: i32) -> Option<Self> {
        let started = processes::Process::of(pid).ok()?.started()?;
        Some(Self { pid, started })
    }

    /// Returns the process ID.
    pub(crate) fn pid(&self) -> i32 {
        self.pid
    }

    /// Whether the process is running. A zombie is not.
    pub(crate) fn alive(&self) -> bool {
        Self::find(self.pid) == Some(*self)
    }
}

/// Whether there is a nydusd with this API socket, or a holder that starts one.
pub(super) fn serves(socket: &Path) -> bool {
    let holder = holder_socket(socket);
    let is_match = |pair: &[String]| match pair {
        [flag, value] if flag == "--apisock" => Path::new(value) == socket,
        [name, value] => name.ends_with(HOLDER_NAME) && Path::new(value) == holder,
        _ => false,
    };
    // A zombie has no command line.
    let mut commands = processes::all()
        .into_iter()
        .flatten()
        .flat_map(|process| process.command());
    commands.any(|words| words.windows(2).any(is_match))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zombie_is_not_alive() {
        let mut child = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .expect("sleep is on every machine");
        let pid = i32::try_from(child.id()).expect("process numbers are small");
        let process = Process::find(pid).expect("just started");
        assert!(process.alive());
        child.kill().expect("a child process");
        nydus_test_support::wait::until("its end", || !process.alive()).expect("in time");
        // Still a zombie: it was not waited for.
        assert_eq!(Process::find(pid), None);
        child.wait().expect("a child process");
    }

    #[test]
    fn reused_pid_is_different_process() {
        let me = Process::find(i32::try_from(std::process::id()).expect("small")).expect("this process runs");
        assert!(me.alive());
        assert!(
            !Process {
                started: me.started + 1,
                ..me
            }
            .alive()
        );
    }
}
