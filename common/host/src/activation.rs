//! Socket activation: the service manager listens before the program starts, so clients wait instead of being refused.

use std::io;
use std::os::fd::{FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::net::UnixListener;
use std::path::Path;

use nix::fcntl::{FcntlArg, FdFlag, fcntl};

/// The environment variables of socket activation. Child processes must not inherit them.
pub const VARIABLES: [&str; 3] = ["LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES"];

/// Takes the sockets that were passed to this process. Call once, before any file is opened.
pub fn sockets() -> io::Result<Vec<UnixListener>> {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u32>().ok());
    let count = match (number(VARIABLES[0]), number(VARIABLES[1])) {
        (Some(pid), Some(count)) if pid == std::process::id() => i32::try_from(count).unwrap_or(0),
        _ => return Ok(Vec::new()),
    };
    // Passed descriptors follow stdin, stdout and stderr.
    let numbers: Vec<i32> = (3..3_i32.saturating_add(count))
        .filter(|number| is_open(*number))
        .collect();
    let close = |descriptor: OwnedFd| {
        fcntl(&descriptor, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))?;
        Ok(UnixListener::from(descriptor))
    };
    received(&numbers).into_iter().map(close).collect()
}

/// Takes ownership of descriptors that were just passed to this process.
#[expect(unsafe_code, reason = "the descriptors are known only by their numbers")]
pub fn received(descriptors: &[RawFd]) -> Vec<OwnedFd> {
    // SAFETY: they were passed to this process, and have no other owner in it.
    descriptors
        .iter()
        .map(|descriptor| unsafe { OwnedFd::from_raw_fd(*descriptor) })
        .collect()
}

fn is_open(descriptor: i32) -> bool {
    Path::new("/proc/self/fd")
        .join(descriptor.to_string())
        .symlink_metadata()
        .is_ok()
}
