//! Files, directories and sockets that only their owner can use, whatever the umask and the parent directory.
//!
//! A directory that the configuration names may be shared (`/tmp`, `/var/cache`), so an existing one keeps its mode and
//! each entry in it is private by itself. The umask is left alone: helper programs and output files inherit it.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::os::unix::net::UnixListener;
use std::path::Path;

use nix::sys::socket::{self, AddressFamily, Backlog, SockFlag, SockType, UnixAddr};
use nix::sys::stat::{Mode, fchmod};

const DIRECTORY_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;
const GROUP_AND_OTHERS: u32 = 0o077;

/// Creates a directory that the configuration names, and its parents. An existing one keeps its mode.
pub fn create_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(path)
}

/// Creates a directory whose name the program chose, or tightens it.
pub fn own_dir(path: &Path) -> io::Result<()> {
    create_dir(path)?;
    tighten(path);
    Ok(())
}

/// Warns if another user could change what is in a directory that the configuration names. It is used all the same.
pub fn check_dir(path: &Path) {
    if let Some(flaw) = flaw(path) {
        tracing::warn!(
            path = %path.display(),
            "state directory {flaw}, so another user can alter its files; use one that only this \
             program's user can write to"
        );
    }
}

fn flaw(path: &Path) -> Option<&'static str> {
    let is_foreign = |found: &fs::Metadata| ![0, nix::unistd::geteuid().as_raw()].contains(&found.uid());
    // Without a trailing slash, which would follow a link.
    let named = path.components().as_path().symlink_metadata().ok()?;
    let found = path.metadata().ok()?;
    match () {
        () if named.is_symlink() && is_foreign(&named) => Some("is a link of another user"),
        () if is_foreign(&found) => Some("belongs to another user"),
        () if found.mode() & 0o022 != 0 => Some("is writable by its group or by others"),
        () => None,
    }
}

/// Returns the permissions for a temporary directory.
pub fn directory_permissions() -> Permissions {
    Permissions::from_mode(DIRECTORY_MODE)
}

/// Returns options that create a private file.
pub fn options() -> OpenOptions {
    let mut options = File::options();
    options.mode(FILE_MODE);
    options
}

/// Replaces the content of a file, which is private before it holds the first byte.
pub fn write(path: &Path, bytes: impl AsRef<[u8]>) -> io::Result<()> {
    tighten(path);
    options()
        .write(true)
        .create(true)
        .truncate(true)
        .open(path)?
        .write_all(bytes.as_ref())
}

/// Does the same in one step, so that a kill or a reader finds the old content or the new. One writer at a time.
pub fn replace(path: &Path, bytes: impl AsRef<[u8]>) -> io::Result<()> {
    let draft = path.with_extension("new");
    write(&draft, bytes)?;
    fs::rename(draft, path)
}

/// Like [`replace`], and a power cut too leaves one of the two.
pub fn replace_synced(path: &Path, bytes: impl AsRef<[u8]>) -> io::Result<()> {
    let draft = path.with_extension("new");
    write(&draft, bytes)?;
    File::open(&draft)?.sync_all()?;
    fs::rename(draft, path)
}

/// Whether an error means that the disk, or the user's quota on it, is full.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Removes the permissions of group and others from a regular file or directory, if it exists.
///
/// Links and devices are left alone: a log may be `/dev/stderr`, and a link may lead to a shared directory. A failure
/// is logged and not returned, because state on a file system without modes is still usable.
pub fn tighten(path: &Path) {
    let tightened = fs::symlink_metadata(path).and_then(|found| {
        let mode = found.permissions().mode();
        if mode & GROUP_AND_OTHERS == 0 || !(found.is_file() || found.is_dir()) {
            return Ok(());
        }
        // Through a descriptor, so that a link that takes the name meanwhile is not followed.
        let file = File::options()
            .read(true)
            .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
            .open(path)?;
        file.set_permissions(Permissions::from_mode(mode & !GROUP_AND_OTHERS))
    });
    if let Err(error) = tightened
        && !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
    {
        tracing::warn!(path = %path.display(), %error, "cannot restrict permissions; other users may have access");
    }
}

/// Listens on a Unix socket that is private from its first moment. The listener does not block.
pub fn listen(path: &Path) -> io::Result<UnixListener> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let listener = socket::socket(AddressFamily::Unix, SockType::Stream, flags, None)?;
    // Linux gives the file the mode of the unbound socket; a chmod after bind would leave time to connect.
    fchmod(&listener, Mode::from_bits_truncate(FILE_MODE))?;
    socket::bind(listener.as_raw_fd(), &UnixAddr::new(path)?)?;
    socket::listen(&listener, Backlog::MAXALLOWABLE)?;
    Ok(listener.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        path.metadata().unwrap().permissions().mode() & 0o7777
    }

    #[test]
    fn shared_directories_are_found() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("dir");
        let link = parent.path().join("link");
        create_dir(&dir).unwrap();
        std::os::unix::fs::symlink(&dir, &link).unwrap();
        for (mode, is_shared) in [(0o1777, true), (0o770, true), (0o755, false)] {
            fs::set_permissions(&dir, Permissions::from_mode(mode)).unwrap();
            assert_eq!(
                [&dir, &link].map(|path| flaw(path).is_some()),
                [is_shared; 2],
                "{mode:o}"
            );
        }
        if nix::unistd::geteuid().is_root() {
            std::os::unix::fs::lchown(&link, Some(4711), None).unwrap();
            assert_eq!(
                [flaw(&dir), flaw(&link.join(""))],
                [None, Some("is a link of another user")]
            );
            std::os::unix::fs::chown(&dir, Some(4711), None).unwrap();
            assert_eq!(flaw(&dir), Some("belongs to another user"));
        }
    }

    #[test]
    fn only_own_entries_are_tightened() {
        let shared = tempfile::tempdir().unwrap();
        let path = |name| shared.path().join(name);
        fs::create_dir(path("old")).unwrap();
        fs::write(path("file"), "").unwrap();
        std::os::unix::fs::symlink(shared.path(), path("link")).unwrap();
        for (name, mode) in [("", 0o1777), ("old", 0o755), ("file", 0o644)] {
            fs::set_permissions(path(name), Permissions::from_mode(mode)).unwrap();
        }

        create_dir(shared.path()).unwrap();
        for name in ["old", "new", "link"] {
            own_dir(&path(name)).unwrap();
        }
        for name in ["file", "fresh"] {
            write(&path(name), "secret").unwrap();
        }
        let _listener = listen(&path("socket")).unwrap();
        let modes = ["", "old", "new", "file", "fresh", "socket"].map(|name| mode(&path(name)));
        assert_eq!(modes, [0o1777, 0o700, 0o700, 0o600, 0o600, 0o600]);
    }
}
