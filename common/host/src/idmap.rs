//! ID-mapped mounts (Linux 5.12).
#![expect(unsafe_code, reason = "no library has these system calls")]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use libc::{c_long, mount_attr, syscall};
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;
use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};

/// Creates a read-only ID-mapped mount of `source` at `at`. `users` and `groups` have the format of
/// `/proc/PID/uid_map`.
pub fn attach(source: &Path, at: &Path, users: &str, groups: &str) -> io::Result<()> {
    let namespace = namespace(users, groups)?;
    let attributes = libc::MOUNT_ATTR_IDMAP | libc::MOUNT_ATTR_RDONLY;
    let tree = detached_mount(source, attributes, Some(&namespace))?;
    Ok(move_mount(
        &tree,
        c"",
        CWD,
        at,
        MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
    )?)
}

/// Returns a mount of `source` that is attached nowhere, with these attributes and the ID mapping of `namespace`.
pub(crate) fn detached_mount(source: &Path, attributes: u64, namespace: Option<&File>) -> io::Result<OwnedFd> {
    let tree = open_tree(
        CWD,
        source,
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC,
    )?;
    let attributes = mount_attr {
        attr_set: attributes,
        attr_clr: 0,
        propagation: 0,
        userns_fd: u64::try_from(namespace.map_or(0, File::as_raw_fd)).map_err(io::Error::other)?,
    };
    // SAFETY: the call reads the path and the structure, whose size is passed; both outlive it.
    Errno::result(unsafe {
        syscall(
            libc::SYS_mount_setattr,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            &raw const attributes,
            size_of::<mount_attr>(),
        )
    })?;
    Ok(tree)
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
            let pid = Errno::result(syscall(libc::SYS_clone, flags, none, none, none, none))?;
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
