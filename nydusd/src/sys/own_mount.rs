//! System calls that may wait for this daemon's own answers, made in a child process.
//!
//! No signal ends such a wait. If nydusd were killed meanwhile, the waiting thread would keep it from exiting for ever: the connection
//! would stay open, and the holder would start no successor.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use nix::errno::Errno;
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork, write};

/// Has the kernel ask for the attributes of `path`. Also for the birth time: the kernel has to learn that there is none.
pub(crate) fn stat(path: &Path) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    apart(None, || {
        let (mask, mut found) = (libc::STATX_BASIC_STATS | libc::STATX_BTIME, std::mem::MaybeUninit::uninit());
        // SAFETY: `path` ends with a zero, and `found` has room for the answer.
        let result =
            unsafe { libc::statx(libc::AT_FDCWD, path.as_ptr(), libc::AT_SYMLINK_NOFOLLOW, mask, found.as_mut_ptr()) };
        Errno::result(result).map(drop)
    })
}

/// Writes all notifications to a FUSE device, and returns the first error. They wait for the lookups in their directories, and
/// not every kernel lets a kill end that wait.
pub(crate) fn notify(device: &File, messages: &[Vec<u8>]) -> io::Result<()> {
    if messages.is_empty() {
        return Ok(());
    }
    apart(Some(device.as_raw_fd()), || {
        let mut outcome = Ok(());
        for message in messages {
            outcome = outcome.and(write(device, message).map(drop));
        }
        outcome
    })
}

/// Runs `calls` in a child that has only the descriptor `keep`; on this thread if that fails. They must neither allocate nor lock.
fn apart(keep: Option<RawFd>, calls: impl Fn() -> nix::Result<()>) -> io::Result<()> {
    match in_child(keep, &calls) {
        Ok(WaitStatus::Exited(_, 0)) => Ok(()),
        Ok(WaitStatus::Exited(_, errno)) => Err(io::Error::from_raw_os_error(errno)),
        outcome => {
            tracing::debug!(?outcome, "no child process for a call on the mount");
            Ok(calls()?)
        }
    }
}

fn in_child(keep: Option<RawFd>, calls: impl Fn() -> nix::Result<()>) -> io::Result<WaitStatus> {
    let open = std::fs::read_dir("/proc/self/fd")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let others: Vec<RawFd> = open.filter(|descriptor| Some(*descriptor) != keep).collect();
    // SAFETY: the child makes only async-signal-safe calls: `prctl`, `close`, `_exit`, and `statx` or `write` on prepared arguments.
    let ForkResult::Parent { child } = (unsafe { fork() })? else {
        let dies_with_parent = set_pdeathsig(Signal::SIGKILL);
        for descriptor in &others {
            // SAFETY: its owner does not run in this process.
            unsafe { libc::close(*descriptor) };
        }
        let errno = calls().and(dies_with_parent).map_or_else(|errno| errno as i32, |()| 0);
        // SAFETY: it runs no destructor and no exit handler.
        unsafe { libc::_exit(errno) }
    };
    loop {
        match waitpid(child, None) {
            Err(Errno::EINTR) => {}
            status => return Ok(status?),
        }
    }
}
