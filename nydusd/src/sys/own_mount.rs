//! System calls that may wait for this daemon's own replies, made in a child process.
//!
//! No signal interrupts such a wait. If nydusd were killed meanwhile, the waiting thread would keep it from ever
//! exiting: the connection would stay open, and the holder would start no successor.

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sys::prctl::{set_name, set_pdeathsig};
use nix::sys::signal::Signal;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, send, socketpair};
use nix::sys::stat::{Mode, fstat};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid, fork, read, write};

/// Makes the kernel cache the attributes of `path`, including the absence of a birth time.
pub(crate) fn stat(path: &Path) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    run_isolated(&[], || {
        let mask = libc::STATX_BASIC_STATS | libc::STATX_BTIME;
        let mut found = std::mem::MaybeUninit::uninit();
        // SAFETY: `path` is NUL-terminated, and `found` has room for the result.
        let result = unsafe {
            libc::statx(
                libc::AT_FDCWD,
                path.as_ptr(),
                libc::AT_SYMLINK_NOFOLLOW,
                mask,
                found.as_mut_ptr(),
            )
        };
        Errno::result(result).map(drop)
    })
}

/// Writes all notifications to FUSE devices, and returns the first error. They wait for the lookups in their
/// directories, and that wait is not killable on every kernel.
pub(crate) fn notify(devices: &[&File], messages: &[Vec<u8>]) -> io::Result<()> {
    if messages.is_empty() {
        return Ok(());
    }
    run_isolated(&Vec::from_iter(devices.iter().map(|device| device.as_raw_fd())), || {
        let mut outcome = Ok(());
        for device in devices {
            for message in messages {
                outcome = outcome.and(write(device, message).map(drop));
            }
        }
        outcome
    })
}

/// Runs `calls` in a child that has only the descriptors `keep`, or on this thread if that fails. `calls` must neither
/// allocate nor lock.
pub(super) fn run_isolated(keep: &[RawFd], calls: impl Fn() -> nix::Result<()>) -> io::Result<()> {
    match in_child(keep, &calls) {
        Ok(WaitStatus::Exited(_, 0)) => Ok(()),
        Ok(WaitStatus::Exited(_, errno)) => Err(io::Error::from_raw_os_error(errno)),
        outcome => {
            tracing::debug!(?outcome, "no child process for a call on the mount");
            Ok(calls()?)
        }
    }
}

fn in_child(keep: &[RawFd], calls: impl Fn() -> nix::Result<()>) -> io::Result<WaitStatus> {
    wait(spawn(keep, || {
        let dies_with_parent = set_pdeathsig(Signal::SIGKILL);
        calls().and(dies_with_parent)
    })?)
}

/// Starts a child that has only the descriptors `keep`, and exits with the `errno` of `calls`. They must neither
/// allocate nor lock.
fn spawn(keep: &[RawFd], calls: impl FnOnce() -> nix::Result<()>) -> io::Result<Pid> {
    let open = std::fs::read_dir("/proc/self/fd")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let others: Vec<RawFd> = open.filter(|descriptor| !keep.contains(descriptor)).collect();
    // SAFETY: the child makes only async-signal-safe calls: `close`, `_exit`, and system calls on prepared arguments.
    let ForkResult::Parent { child } = (unsafe { fork() })? else {
        for descriptor in &others {
            // SAFETY: its owner does not run in this process.
            unsafe { libc::close(*descriptor) };
        }
        let errno = calls().map_or_else(|errno| errno as i32, |()| 0);
        // SAFETY: it runs no destructor and no exit handler.
        unsafe { libc::_exit(errno) }
    };
    Ok(child)
}

fn wait(child: Pid) -> io::Result<WaitStatus> {
    loop {
        match waitpid(child, None) {
            Err(Errno::EINTR) => {}
            status => return Ok(status?),
        }
    }
}

/// A child that opens paths and keeps the latest ones open. It exits after an idle second, so that the mount is not
/// busy, and is restarted on demand.
#[derive(Debug, Default)]
pub(crate) struct Opener(Option<UnixStream>);

impl Opener {
    /// Opens `path` and returns its inode number.
    pub(crate) fn open(&mut self, path: &Path, deadline: Instant) -> io::Result<u64> {
        let path = CString::new(path.as_os_str().as_bytes())?;
        let request = |mut child: UnixStream| {
            let left = deadline
                .checked_duration_since(Instant::now())
                .ok_or(io::ErrorKind::TimedOut)?;
            let mut number = [0; 8];
            child.set_read_timeout(Some(left))?;
            send(child.as_raw_fd(), path.as_bytes_with_nul(), MsgFlags::MSG_NOSIGNAL)?;
            child.read_exact(&mut number)?;
            Ok::<_, io::Error>((child, u64::from_ne_bytes(number)))
        };
        let (child, number) = match self.0.take().map(request) {
            Some(Ok(answered)) => answered,
            _ if Instant::now() >= deadline => return Err(io::ErrorKind::TimedOut.into()),
            _ => request(Self::start()?)?,
        };
        self.0 = Some(child);
        if number == 0 {
            Err(io::ErrorKind::NotFound.into())
        } else {
            Ok(number)
        }
    }

    /// Forks the child and returns a socket to it. The child opens each path that it receives, and replies with the
    /// inode number, or 0 on failure. Opening gives the file a connected dentry, without which overlayfs gets `ESTALE`
    /// for its file handle.
    fn start() -> io::Result<UnixStream> {
        let (local, remote) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?;
        let remote = UnixStream::from(remote);

        // The timeout ends an idle child, whose open files would keep the mount busy.
        remote.set_read_timeout(Some(Duration::from_secs(1)))?;
        let child = spawn(&[remote.as_raw_fd()], || {
            let mut path = [0; libc::PATH_MAX as usize];
            // The latest files stay open, so that their dentries are not evicted before the kernel uses them. The ring
            // is an array, because a forked child must not allocate.
            let mut kept = [const { None }; 512];
            set_name(c"nydus-opener")?;
            for index in (0..kept.len()).cycle() {
                let length = read(&remote, &mut path)?;
                let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW;
                let path = CStr::from_bytes_until_nul(&path[..length]).map_err(|_| Errno::EINVAL)?;
                kept[index] = open(path, flags, Mode::empty()).ok();
                let number = kept[index]
                    .as_ref()
                    .and_then(|file| fstat(file).ok())
                    .map_or(0, |found| found.st_ino);
                write(&remote, &number.to_ne_bytes())?;
            }
            Ok(())
        })?;

        // A thread reaps the child, which would otherwise stay a zombie.
        std::thread::Builder::new()
            .name("opener_wait".to_owned())
            .spawn(move || {
                let status = wait(child);
                tracing::trace!(?status, "nydus-opener has ended");
            })?;
        Ok(local.into())
    }
}
