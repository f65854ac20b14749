//! Finds running programs by their command lines. The snapshotter's tests include this file too.

use std::fs;

/// In the flags of `/proc/PID/stat`: forked, and has not called `exec` (`linux/sched.h`).
const PF_FORKNOEXEC: u32 = 0x40;

/// Returns the processes whose command line `matches`, without the forks that inherited it: nydusd forks for each
/// mount.
pub(crate) fn find(matches: impl Fn(&[&str]) -> bool) -> Vec<i32> {
    let entries = fs::read_dir("/proc").expect("/proc is mounted").flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(|pid| own_command_line(*pid).is_some_and(|line| matches(&line.split('\0').collect::<Vec<_>>())))
        .collect()
}

fn own_command_line(pid: i32) -> Option<String> {
    // Flags first: a fork may call `exec` between the two reads.
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let flags: u32 = stat.rsplit_once(") ")?.1.split(' ').nth(6)?.parse().ok()?;
    let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    (flags & PF_FORKNOEXEC == 0).then(|| String::from_utf8_lossy(&line).into_owned())
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::process::{Command, Stdio};

    #[test]
    fn find_ignores_forks() {
        let mark = format!("forked-{}", std::process::id());
        let mut command = Command::new("sh");
        command
            .args(["-c", "(echo; read line); exit", &mark])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut shell = command.spawn().unwrap();
        shell.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let found = super::find(|words| words.contains(&mark.as_str()));
        shell.wait().unwrap();
        assert_eq!(found, [i32::try_from(shell.id()).unwrap()]);
    }
}
