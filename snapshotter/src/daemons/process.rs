//! Identifies a process by its ID and start time.
//!
//! Process IDs are reused. With the start time, an adopted daemon, which is not a child of the snapshotter, is never
//! confused with another process.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nydusd::failover::{HOLDER_NAME, holder_socket};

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
        let (state, started) = read_stat(pid)?;
        (!has_exited(state)).then_some(Self { pid, started })
    }

    /// Returns the process ID.
    pub(crate) fn pid(&self) -> i32 {
        self.pid
    }

    /// Whether the process is running. A zombie is not.
    pub(crate) fn alive(&self) -> bool {
        read_stat(self.pid).is_some_and(|(state, started)| started == self.started && !has_exited(state))
    }
}

/// Whether there is a nydusd with this API socket, or a holder that starts one.
pub(super) fn serves(socket: &Path) -> bool {
    let holder = holder_socket(socket);
    let socket = socket.as_os_str().as_bytes();
    let is_match = |line: &[u8]| {
        let words: Vec<&[u8]> = line.split(|byte| *byte == 0).collect();
        words.windows(2).any(|pair| match pair {
            [b"--apisock", value] => *value == socket,
            [name, value] => name.ends_with(HOLDER_NAME.as_bytes()) && *value == holder.as_os_str().as_bytes(),
            _ => false,
        })
    };
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    // A zombie has no command line.
    processes
        .map(|process| process.path().join("cmdline"))
        .any(|line| fs::read(line).is_ok_and(|line| is_match(&line)))
}

fn has_exited(state: char) -> bool {
    matches!(state, 'Z' | 'X' | 'x')
}

/// Returns the state and start time of a process.
fn read_stat(pid: i32) -> Option<(char, u64)> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The command name is in parentheses and may contain any character; the fields follow the last `)`.
    let mut fields = stat[stat.rfind(')')? + 1..].split_ascii_whitespace();
    let state = fields.next()?.chars().next()?;
    let started = fields.nth(18)?.parse().ok()?;
    Some((state, started))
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
