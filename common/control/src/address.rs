//! Unix socket addresses for paths that exceed the length limit.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

/// Maximum length of a unix socket address, without the terminating NUL.
pub const LIMIT: usize = 107;

/// A socket's path or, if that is too long, a path through `/proc/self/fd` and its open directory.
#[derive(Debug)]
pub struct Address {
    path: PathBuf,
    /// Keeps the path valid.
    _directory: Option<File>,
}

impl Address {
    /// Returns the address of the socket at `path`. Fails if the path is too long and its directory cannot be opened.
    pub fn of(path: &Path) -> io::Result<Self> {
        let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "the socket path has no file name",
            ));
        };
        if path.as_os_str().len() <= LIMIT {
            return Ok(Self {
                path: path.to_owned(),
                _directory: None,
            });
        }
        let directory = File::open(directory)?;
        let path = Path::new("/proc/self/fd")
            .join(directory.as_raw_fd().to_string())
            .join(name);
        Ok(Self {
            path,
            _directory: Some(directory),
        })
    }

    /// Returns the path for `bind` or `connect`.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    #[test]
    fn long_socket_path_binds_and_connects() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("x".repeat(120));
        std::fs::create_dir(&deep).unwrap();
        for path in [dir.path().join("s"), deep.join("s")] {
            let _listener = UnixListener::bind(Address::of(&path).unwrap().path()).unwrap();
            assert!(path.exists(), "{}", path.display());
            UnixStream::connect(Address::of(&path).unwrap().path()).unwrap();
        }
        assert!(
            Address::of(&dir.path().join("y".repeat(120)).join("s")).is_err(),
            "there is no such directory"
        );
    }
}
