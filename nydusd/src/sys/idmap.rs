//! ID-mapped mounts (Linux 5.12).

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use libc::{c_long, mount_attr, syscall};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;

/// Creates a read-only ID-mapped mount of `source` at `at`. `users` and `groups` have the format of
/// `/proc/PID/uid_map`.
pub(crate) fn attach(source: &Path, at: &Path, users: &str, groups: &str) -> io::Result<()> {
    let namespace = namespace(users, groups)?;
    let source = c_path(source)?;
    let at = c_path(at)?;

    // SAFETY: the call reads the path, which outlives it, and returns a new descriptor.
    let tree = unsafe {
        let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC;
        let tree = check(syscall(libc::SYS_open_tree, libc::AT_FDCWD, source.as_ptr(), flags))?;
        OwnedFd::from_raw_fd(i32::try_from(tree).map_err(io::Error::other)?)
    };

    // The clone gets its ID mapping while it is detached, and is then moved into place.
    let attributes = mount_attr {
        attr_set: libc::MOUNT_ATTR_IDMAP | libc::MOUNT_ATTR_RDONLY,
        attr_clr: 0,
        propagation: 0,
        userns_fd: u64::try_from(namespace.as_raw_fd()).map_err(io::Error::other)?,
    };
    let empty: &CStr = c"";
    // SAFETY: the calls read the paths and the structure, whose size is passed; all outlive the calls.
    unsafe {
        let from = tree.as_raw_fd();
        let size = size_of::<mount_attr>();
        check(syscall(
            libc::SYS_mount_setattr,
            from,
            empty.as_ptr(),
            libc::AT_EMPTY_PATH,
            &raw const attributes,
            size,
        ))?;
        let flags = libc::MOVE_MOUNT_F_EMPTY_PATH;
        check(syscall(
            libc::SYS_move_mount,
            from,
            empty.as_ptr(),
            libc::AT_FDCWD,
            at.as_ptr(),
            flags,
        ))?;
    }
    Ok(())
}

/// Returns a user namespace with these mappings and no processes.
fn namespace(users: &str, groups: &str) -> io::Result<File> {
    let child = NamespaceProcess::new()?;
    let proc_file = |name: &str| format!("/proc/{}/{name}", child.0);
    std::fs::write(proc_file("uid_map"), users)?;
    std::fs::write(proc_file("gid_map"), groups)?;
    File::open(proc_file("ns/user"))
}

/// An idle process in a new user namespace, which only a process can create. Killed when dropped.
struct NamespaceProcess(Pid);

impl NamespaceProcess {
    fn new() -> io::Result<Self> {
        let none: c_long = 0;
        let flags = c_long::from(libc::CLONE_NEWUSER | libc::SIGCHLD);
        // SAFETY: without a new stack, `clone` behaves like `fork` and copies only this thread. Locks of other threads
        // stay locked in the child, so it makes only system calls.
        unsafe {
            let pid = check(syscall(libc::SYS_clone, flags, none, none, none, none))?;
            if pid == 0 {
                syscall(
                    libc::SYS_prctl,
                    c_long::from(libc::PR_SET_PDEATHSIG),
                    c_long::from(libc::SIGKILL),
                    none,
                    none,
                    none,
                );
                loop {
                    syscall(libc::SYS_ppoll, none, none, none, none, none);
                }
            }
            Ok(Self(Pid::from_raw(i32::try_from(pid).map_err(io::Error::other)?)))
        }
    }
}

impl Drop for NamespaceProcess {
    fn drop(&mut self) {
        if let Err(error) = kill(self.0, Signal::SIGKILL).and_then(|()| waitpid(self.0, None)) {
            tracing::warn!(%error, pid = self.0.as_raw(), "cannot reap the ID mapping process");
        }
    }
}

fn check(returned: c_long) -> io::Result<c_long> {
    if returned < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(returned)
    }
}

fn c_path(path: &Path) -> io::Result<CString> {
    CString::new(path.as_os_str().as_bytes()).map_err(io::Error::other)
}
