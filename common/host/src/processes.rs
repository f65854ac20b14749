//! What `/proc` says about the node's processes.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use procfs::process::FDTarget;
pub use procfs::process::Status;
use procfs::{FromRead as _, ProcError};
use rustix::fs::OFlags;

/// An open directory in `/proc`. It never comes to mean a later process with the same ID.
#[derive(Debug)]
pub struct Process {
    inner: procfs::process::Process,
    path: PathBuf,
}

/// Lists all processes, those of containers too. One that ends meanwhile is left out.
pub fn all() -> io::Result<impl Iterator<Item = Process>> {
    all_in(Path::new("/proc"))
}

pub(crate) fn all_in(proc: &Path) -> io::Result<impl Iterator<Item = Process> + use<>> {
    let entries = fs::read_dir(proc)?.flatten();
    let numbered = entries.filter(|entry| entry.file_name().as_encoded_bytes()[0].is_ascii_digit());
    Ok(numbered.filter_map(|entry| Process::at(entry.path()).ok()))
}

/// Lists the processes with one of these names, without those of containers.
pub fn named(names: &[&str]) -> io::Result<Vec<Process>> {
    let has_name = |process: &Process| process.name().is_ok_and(|name| names.contains(&name.as_str()));
    Ok(all()?.filter(has_name).filter(Process::is_on_host).collect())
}

impl Process {
    /// Opens a process or a thread.
    pub fn of(pid: i32) -> io::Result<Self> {
        Self::at(format!("/proc/{pid}").into())
    }

    /// Opens this process.
    pub fn own() -> io::Result<Self> {
        Self::at("/proc/self".into())
    }

    pub(crate) fn at(path: PathBuf) -> io::Result<Self> {
        let inner = procfs::process::Process::new_with_root(path.clone()).map_err(io_error)?;
        Ok(Self { inner, path })
    }

    /// Returns its ID in the PID namespace of `/proc`.
    pub fn pid(&self) -> i32 {
        self.inner.pid
    }

    /// Returns its directory in `/proc`, whose links `exe`, `cwd` and `root` work across mount namespaces.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads one of its files. A process chooses its name and arguments, so they need not be UTF-8.
    pub fn read(&self, file: &str) -> io::Result<String> {
        let mut bytes = Vec::new();
        self.inner
            .open_relative(file)
            .map_err(io_error)?
            .read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Returns the first 15 characters of its name.
    pub fn name(&self) -> io::Result<String> {
        Ok(self.read("comm")?.trim().to_owned())
    }

    /// Returns its users, signals and memory.
    pub fn status(&self) -> io::Result<Status> {
        Status::from_read(self.read("status")?.as_bytes()).map_err(io_error)
    }

    /// Returns the clock ticks from the boot to its start; `None` if it has exited, also as a zombie.
    pub fn started(&self) -> Option<u64> {
        let stat = self.inner.stat().ok()?;
        (!matches!(stat.state, 'Z' | 'X' | 'x')).then_some(stat.starttime)
    }

    /// Returns its command line, beginning with the program.
    pub fn command(&self) -> io::Result<Vec<String>> {
        let line = self.read("cmdline")?;
        // It has its name already, or still, and would pass for a daemon without flags.
        if line.is_empty() {
            return Err(io::Error::other("the process is just starting or ending"));
        }
        Ok(line.split_terminator('\0').map(str::to_owned).collect())
    }

    /// Returns its command line without the program.
    pub fn arguments(&self) -> io::Result<Vec<String>> {
        Ok(self.command()?.split_off(1))
    }

    /// Returns the environment with which it started.
    pub fn environment(&self) -> io::Result<HashMap<OsString, OsString>> {
        self.inner.environ().map_err(io_error)
    }

    /// Returns the part of that environment that is text.
    pub fn variables(&self) -> io::Result<BTreeMap<String, String>> {
        let as_text = |(name, value): (OsString, OsString)| name.into_string().ok().zip(value.into_string().ok());
        Ok(self.environment()?.into_iter().filter_map(as_text).collect())
    }

    /// Returns the systemd units of a kind, such as `.scope`, in which it runs, the innermost last.
    pub fn units(&self, kind: &str) -> io::Result<Vec<String>> {
        let groups = self.read("cgroup")?;
        let units = groups.split(['/', '\n']).filter(|name| name.ends_with(kind));
        Ok(units.map(str::to_owned).collect())
    }

    /// Counts its open descriptors.
    pub fn descriptors(&self) -> io::Result<usize> {
        self.inner.fd_count().map_err(io_error)
    }

    /// Returns the inodes of its sockets.
    pub fn sockets(&self) -> io::Result<HashSet<u64>> {
        // A descriptor may be closed while they are listed.
        let descriptors = self.inner.fd().map_err(io_error)?.flatten();
        let sockets = descriptors.filter_map(|descriptor| match descriptor.target {
            FDTarget::Socket(inode) => Some(inode),
            _ => None,
        });
        Ok(sockets.collect())
    }

    /// Whether it runs outside of the containers that have their own process IDs, such as a node of kind.
    pub fn is_on_host(&self) -> bool {
        self.status()
            .is_ok_and(|status| status.nspid.is_none_or(|ids| ids.len() == 1))
    }

    /// Whether root has chosen its arguments and environment. Any user can start a set-user-ID program.
    pub fn is_started_by_root(&self) -> io::Result<bool> {
        Ok(self.status()?.ruid == 0 && self.metadata("exe")?.mode() & libc::S_ISUID == 0)
    }

    /// Whether it has this process's root directory. That of a pod with `hostPID` does not.
    pub fn has_same_root(&self) -> io::Result<bool> {
        let identity = |found: Metadata| (found.dev(), found.ino());
        Ok(identity(self.metadata("root")?) == identity(fs::metadata("/")?))
    }

    fn metadata(&self, link: &str) -> io::Result<Metadata> {
        let target = self.inner.open_relative_flags(link, OFlags::PATH | OFlags::CLOEXEC);
        target.map_err(io_error)?.metadata()
    }
}

/// Whether this process is in a user namespace that lacks some of the machine's users.
pub fn in_user_namespace() -> bool {
    // A kernel without user namespaces lacks the file.
    fs::read_to_string("/proc/self/uid_map").is_ok_and(|map| map.split_whitespace().ne(["0", "0", "4294967295"]))
}

/// Returns each value of the flags with one of these names, as Go programs read them: after one dash or two, and with
/// `=` or as the next word. kubelet takes underscores for dashes.
pub fn flag_values<'a>(args: &'a [String], names: &[&str]) -> Vec<&'a str> {
    let value_at = |(index, arg): (usize, &'a String)| {
        let flag = arg.strip_prefix('-')?.trim_start_matches('-');
        let with_next = || Some((flag, args.get(index + 1)?.as_str()));
        let (name, value) = flag.split_once('=').or_else(with_next)?;
        names.contains(&name.replace('_', "-").as_str()).then_some(value)
    };
    args.iter().enumerate().filter_map(value_at).collect()
}

pub(crate) fn io_error(error: ProcError) -> io::Error {
    match error {
        ProcError::Io(error, _) => error,
        ProcError::NotFound(_) => io::Error::new(io::ErrorKind::NotFound, error),
        ProcError::PermissionDenied(_) => io::Error::new(io::ErrorKind::PermissionDenied, error),
        _ => io::Error::other(error),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt as _;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn odd_names_and_empty_arguments_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join(std::ffi::OsStr::from_bytes(b"a) Z \xe9"));
        std::os::unix::fs::symlink("/bin/sh", &program).unwrap();
        let args = ["-c", "echo; read line", "--config", "", "--root_dir=/a=b"];
        let mut command = Command::new(program);
        let mut child = command
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();

        let process = Process::of(child.id().cast_signed()).unwrap();
        assert_eq!(process.name().unwrap(), "a) Z \u{fffd}");
        assert_eq!(process.status().unwrap().ppid, std::process::id().cast_signed());
        assert!(process.started().is_some() && process.is_on_host() && process.has_same_root().unwrap());
        let arguments = process.arguments().unwrap();
        assert_eq!(flag_values(&arguments, &["config", "root-dir"]), ["", "/a=b"]);

        // A zombie has no command line, which is not one without arguments.
        child.kill().unwrap();
        nydus_test_support::wait::until("its end", || process.started().is_none()).unwrap();
        assert!(process.arguments().is_err());
        child.wait().unwrap();
    }
}
