//! Recovery at startup from stale mounts, stale sockets and removed directories.

use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use nix::errno::Errno;

use crate::sys::mount;
use nydus_control::address::Address;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns whether something is mounted at a resolved path, without touching it.
pub fn is_mountpoint(path: &Path) -> bool {
    matches!(mount::mounted(path), Ok(Some(_)))
}

/// Returns whether a killed daemon left a FUSE mount at `mountpoint`: its socket has no listener, or the mount is
/// disconnected.
pub fn detect(mountpoint: &Path, apisock: Option<&Path>) -> bool {
    let fuse = matches!(mount::mounted(mountpoint), Ok(Some(mounted)) if mounted.fstype.starts_with("fuse"));
    if !fuse {
        return false;
    }
    let stale = apisock.is_some_and(|socket| socket.exists() && !is_listening(socket));
    stale || is_disconnected(mountpoint)
}

fn is_listening(socket: &Path) -> bool {
    Address::of(socket)
        .and_then(|address| UnixStream::connect(address.path()))
        .is_ok()
}

/// Returns whether the mount fails with ENOTCONN. It uses `statvfs`, which the kernel never answers from its cache. A
/// server that hangs counts as alive, and the probing thread is left waiting.
fn is_disconnected(mountpoint: &Path) -> bool {
    let mountpoint = mountpoint.to_owned();
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || sender.send(nix::sys::statvfs::statvfs(&mountpoint).err()));
    matches!(receiver.recv_timeout(PROBE_TIMEOUT), Ok(Some(Errno::ENOTCONN)))
}

/// Detaches stale mounts, so that the new one is not stacked on them.
pub fn clear(mountpoint: &Path) {
    // There is one for each killed daemon.
    for _ in 0..64 {
        if !is_disconnected(mountpoint) {
            return;
        }
        if let Err(error) = mount::detach(mountpoint) {
            tracing::warn!(mountpoint = %mountpoint.display(), %error, "cannot detach stale mount");
            return;
        }
    }
}

/// Recreates the directory of a socket or a log file, which an operator may have removed.
pub fn restore_parent_dir(file: &Path) -> std::io::Result<()> {
    nydus_host::private::create_dir(file.parent().unwrap_or(Path::new("")))
}
