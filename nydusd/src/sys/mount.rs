//! Mounting and unmounting FUSE, and reading the mount table.

use std::collections::HashSet;
use std::ffi::{CStr, CString};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use nix::NixPath;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::unistd::{SysconfVar, getgid, getuid, sysconf};
use nydus_host::mounts::{self, Mount};

use super::own_mount;

/// The maximum pages of a request or reply, which the FUSE library announces in its INIT reply.
const PAGES: usize = 256;

/// The `max_read` mount option for any page size: 1 MiB and, as upstream, one page for the header.
const MAX_READ: usize = (1 << 20) + 4096;

/// Returns the buffer size for requests and replies with their headers. The kernel rejects reads into a smaller buffer.
pub(crate) fn buffer() -> usize {
    let page = sysconf(SysconfVar::PAGE_SIZE).ok().flatten();
    buffer_for(page.and_then(|size| usize::try_from(size).ok()).unwrap_or(4096))
}

fn buffer_for(page: usize) -> usize {
    (PAGES + 1) * page
}

/// Mounts a FUSE filesystem at `mountpoint` and returns the device.
pub(crate) fn attach(mountpoint: &Path) -> io::Result<File> {
    let (device, options) = open_device()?;
    mount_device(mountpoint, &options)?;
    Ok(device)
}

/// The same on a directory that this process serves.
pub(crate) fn attach_within_own(mountpoint: &Path) -> io::Result<File> {
    let (device, options) = open_device()?;
    let mountpoint = CString::new(mountpoint.as_os_str().as_bytes())?;
    own_mount::run_isolated(&[device.as_raw_fd()], || mount_device(&*mountpoint, &options))?;
    Ok(device)
}

/// Returns a new connection, and the options with which it is mounted.
fn open_device() -> io::Result<(File, CString)> {
    let device = OpenOptions::new().read(true).write(true).open("/dev/fuse")?;
    let options = format!(
        "default_permissions,fd={},rootmode=40000,user_id={},group_id={},max_read={MAX_READ},allow_other",
        device.as_raw_fd(),
        getuid(),
        getgid(),
    );
    Ok((device, CString::new(options)?))
}

/// Does not allocate for a `CStr`.
fn mount_device(mountpoint: &(impl NixPath + ?Sized), options: &CStr) -> nix::Result<()> {
    let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOATIME;
    mount(Some(c"rafs"), mountpoint, Some(c"fuse"), flags, Some(options))
}

/// Unmounts lazily: the filesystem lives until its last user is gone.
pub(crate) fn detach(mountpoint: &Path) -> io::Result<()> {
    Ok(umount2(mountpoint, MntFlags::MNT_DETACH)?)
}

/// Looks `mountpoint` up in the mount table without accessing the mount, which fails if its server is dead.
pub(crate) fn mounted(mountpoint: &Path) -> io::Result<Option<Mount>> {
    Ok(find(mounts::list()?, &resolved(mountpoint)))
}

/// Resolves symbolic links, as the mount table does, without accessing the mount itself.
pub(crate) fn resolved(mountpoint: &Path) -> PathBuf {
    let path = std::fs::read_link(mountpoint).map_or_else(
        |_| mountpoint.to_owned(),
        |target| {
            mountpoint
                .parent()
                .map_or_else(|| target.clone(), |parent| parent.join(&target))
        },
    );
    match (
        path.parent().and_then(|parent| parent.canonicalize().ok()),
        path.file_name(),
    ) {
        (Some(parent), Some(name)) => parent.join(name),
        _ => path,
    }
}

/// Returns the topmost mount at a path.
pub(crate) fn find(table: Vec<Mount>, mountpoint: &Path) -> Option<Mount> {
    table.into_iter().rfind(|mount| mount.path == mountpoint)
}

/// Returns whether an overlay has a lower directory at or below `mountpoint`. An overlay does not keep a mount busy, so
/// the mount tables must be read.
pub(crate) fn is_used_by_overlay(mountpoint: &Path) -> io::Result<bool> {
    Ok(has_any_below(&lower_directories()?, &resolved(mountpoint)))
}

/// Returns the lower directories of the overlays in all visible mount namespaces.
fn lower_directories() -> io::Result<Vec<PathBuf>> {
    let mut lowers = lowers_in(&mounts::list()?);
    let mut seen = HashSet::from([std::fs::read_link("/proc/self/ns/mnt")?]);
    // A process that has just exited has no table.
    for process in nydus_host::processes::all()? {
        if std::fs::read_link(process.path().join("ns/mnt")).is_ok_and(|namespace| seen.insert(namespace)) {
            lowers.extend(
                mounts::of_process(process.path())
                    .iter()
                    .flat_map(|table| lowers_in(table)),
            );
        }
    }
    Ok(lowers)
}

fn lowers_in(table: &[Mount]) -> Vec<PathBuf> {
    table.iter().flat_map(Mount::lowers).collect()
}

/// Returns whether one of `lowers` is at or below `path`.
fn has_any_below(lowers: &[PathBuf], path: &Path) -> bool {
    // With many layers, containerd makes their paths relative to the common parent.
    let tails: Vec<&Path> = path
        .ancestors()
        .skip(1)
        .filter_map(|above| path.strip_prefix(above).ok())
        .collect();
    lowers
        .iter()
        .any(|lower| lower.starts_with(path) || tails.iter().any(|tail| lower.starts_with(tail)))
}

/// Sets how much the kernel reads ahead on the filesystem `device` (`major:minor`), in KiB.
pub(crate) fn set_read_ahead(device: &str, kib: u32) -> io::Result<()> {
    std::fs::write(
        Path::new("/sys/class/bdi").join(device).join("read_ahead_kb"),
        kib.to_string(),
    )
}

/// Aborts the FUSE connection of `device` (`major:minor`): all current and later requests fail.
pub(crate) fn abort(device: &str) -> io::Result<()> {
    let minor = device.split(':').nth(1).unwrap_or(device);
    std::fs::write(Path::new("/sys/fs/fuse/connections").join(minor).join("abort"), "1")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mountpoint_resolves_through_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        let real = dir.path().canonicalize().unwrap();
        std::fs::create_dir_all(real.join("disk/mnt")).unwrap();
        std::os::unix::fs::symlink("disk", real.join("link")).unwrap();
        std::os::unix::fs::symlink("link/mnt", real.join("both")).unwrap();
        for path in ["disk/mnt", "link/mnt", "both"] {
            assert_eq!(resolved(&real.join(path)), real.join("disk/mnt"), "{path}");
        }
        assert_eq!(resolved(Path::new("/")), Path::new("/"));
    }

    #[test]
    fn overlay_is_found_by_lowerdir() {
        let table = [
            ("lowerdir=/r\\040s/mnt/4", true),
            ("lowerdir=/r\\040s/snapshots/6/fs:/r\\040s/mnt/.userns/4~0-5-9", true),
            ("lowerdir=snapshots/6/fs:mnt/4", true),
            ("lowerdir+=/a,lowerdir+=/r\\040s/mnt", true),
            ("lowerdir=/r\\040s/mnt2/4:/other/mnt/4:6/fs", false),
        ];
        for (lowers, found) in table {
            let line = format!("36 35 0:60 / /rootfs rw - overlay overlay rw,{lowers},upperdir=/u,xino=on\n");
            assert_eq!(
                has_any_below(&lowers_in(&mounts::parse(line.as_bytes())), Path::new("/r s/mnt")),
                found,
                "{lowers}"
            );
        }
    }

    #[test]
    fn buffer_fits_large_pages() {
        use fuse_backend_rs::abi::fuse_abi::{FUSE_MIN_READ_BUFFER, InHeader, OutHeader, WriteIn};
        assert_eq!(PAGES, usize::from(fuse_backend_rs::api::server::MAX_REQ_PAGES));
        for page in [4096, 16 << 10, 64 << 10] {
            // The kernel's minimum, given the largest write that the library announces.
            let request = size_of::<InHeader>() + size_of::<WriteIn>() + PAGES * page;
            let reply = size_of::<OutHeader>() + MAX_READ.min(PAGES * page);
            let min = request.max(reply).max(FUSE_MIN_READ_BUFFER as usize);
            assert!(buffer_for(page) >= min, "pages of {page} bytes");
        }
    }

    #[test]
    fn topmost_mount_with_escaped_path_is_found() {
        let path = Path::new("/mnt/a b\\c");
        let escaped = "/mnt/a\\040b\\134c";
        let table = format!(
            "36 35 98:0 / {escaped} rw,noatime master:1 - ext4 /dev/root rw\n\
             37 36 0:51 / {escaped} ro - fuse rafs ro,user_id=0\n\
             38 36 0:52 / /mnt/other ro - tmpfs none ro\n"
        );
        let found = find(mounts::parse(table.as_bytes()), path).expect("it is in the table");
        assert_eq!((&*found.device, &*found.fstype), ("0:51", "fuse"));
        assert_eq!(find(mounts::parse(table.as_bytes()), Path::new("/mnt")), None);
    }
}
