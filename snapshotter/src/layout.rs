//! Where everything lies below the snapshotter's root.
//!
//! ```text
//! root/ metadata.redb                          the records
//!       snapshots/<id>/{fs,work}               upper and work directories
//!       snapshots/<id>/blobs/                  a loaded image's hard links into containerd's content store
//!       mnt/ or mnt/<id>                       RAFS mounts; in mnt/.userns/ the same images with other owners; mnt/.empty/
//!       ids/<id>/                              snapshots/ as the user namespace of snapshot <id> sees it
//!       config/<daemon>/<id>/config.json       what nydusd is told, credentials included (0600)
//!       socket/<daemon>/api.sock               nydusd's API
//!       socket/own.sock                        ours, on which nydusd asks for current credentials
//!       logs/<daemon>/nydusd.log
//!       index/                                 tables of contents while bootstraps are made of them
//!       cache/                                 blob caches, unless the template names another place
//! ```
//!
//! The root may be shared, so each entry in it is private by itself.
//!
//! No mount lies in `snapshots/`: it is shown again as a whole in `ids/`.

use std::io;
use std::path::{Path, PathBuf};

use nydus_registry::private;
use nydusd::api::address::LIMIT as SOCKET_PATH_LIMIT;
use nydusd::fuse::owners::{DIRECTORY, Owners};

use crate::daemons::is_mounted;
use crate::labels::IdMap;

/// The places below one root.
#[derive(Debug, Clone)]
pub struct Layout {
    root: PathBuf,
}

impl Layout {
    /// Places below `root`, which should be absolute.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    /// The root itself.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Makes the directories below the root private, also those that an earlier release left open.
    pub(crate) fn make_private(&self) -> io::Result<()> {
        for directory in [self.snapshots(), self.ids(), self.root.join("socket")] {
            private::own_dir(&directory)?;
        }
        for directory in [self.configurations(), self.logs(), self.index(), self.cache()] {
            private::tighten(&directory);
        }
        // A mount there has the mode that nydusd gives it, and blocks every access while nydusd is dead.
        if !is_mounted(&self.mounts())? {
            private::tighten(&self.mounts());
        }
        Ok(())
    }

    /// The records.
    pub fn records(&self) -> PathBuf {
        self.root.join("metadata.redb")
    }

    /// The directory of all snapshots.
    pub fn snapshots(&self) -> PathBuf {
        self.root.join("snapshots")
    }

    /// The directory of one snapshot.
    pub fn snapshot(&self, id: u64) -> PathBuf {
        self.snapshots().join(id.to_string())
    }

    /// Where a snapshot's files are.
    pub fn upper(&self, id: u64) -> PathBuf {
        self.snapshot(id).join("fs")
    }

    /// Overlayfs's own directory of a snapshot.
    pub fn work(&self, id: u64) -> PathBuf {
        self.snapshot(id).join("work")
    }

    /// Where layers have the owners of user namespaces.
    pub fn ids(&self) -> PathBuf {
        self.root.join("ids")
    }

    /// Where all layers have the owners that the user namespace of a snapshot sees.
    pub fn ids_of(&self, snapshot: u64) -> PathBuf {
        self.ids().join(snapshot.to_string())
    }

    /// Where a layer has the owners that the user namespace of a snapshot sees.
    pub fn upper_for(&self, snapshot: u64, layer: u64) -> PathBuf {
        self.ids_of(snapshot).join(layer.to_string()).join("fs")
    }

    /// Where RAFS mounts are.
    pub fn mounts(&self) -> PathBuf {
        self.root.join("mnt")
    }

    /// Where the image of a bootstrap snapshot is mounted.
    pub fn rafs(&self, id: u64) -> PathBuf {
        self.mounts().join(id.to_string())
    }

    /// Where a mounted image has the owners of a user namespace; none if that has more ranges than a name can tell.
    pub fn mapped(&self, id: u64, map: &IdMap) -> Option<PathBuf> {
        let name = Owners::parse(&map.users, &map.groups)?.name_of(&id.to_string())?;
        Some(self.mounts().join(DIRECTORY).join(name))
    }

    /// Where each daemon has its configuration directory.
    pub fn configurations(&self) -> PathBuf {
        self.root.join("config")
    }

    /// The configuration directory of a daemon.
    pub fn daemon_config(&self, daemon: &str) -> PathBuf {
        self.configurations().join(daemon)
    }

    /// The configuration of one image.
    pub fn image_config(&self, daemon: &str, id: u64) -> PathBuf {
        self.daemon_config(daemon).join(id.to_string()).join("config.json")
    }

    /// A daemon's API socket.
    pub fn api_socket(&self, daemon: &str) -> PathBuf {
        self.root.join("socket").join(daemon).join("api.sock")
    }

    /// The socket on which daemons ask us.
    pub fn own_socket(&self) -> PathBuf {
        self.root.join("socket/own.sock")
    }

    /// A daemon's log.
    pub fn daemon_log(&self, daemon: &str) -> PathBuf {
        self.logs().join(daemon).join("nydusd.log")
    }

    /// All logs.
    pub fn logs(&self) -> PathBuf {
        self.root.join("logs")
    }

    /// Where bootstraps are made.
    pub fn index(&self) -> PathBuf {
        self.root.join("index")
    }

    /// Where blobs are cached by default.
    pub fn cache(&self) -> PathBuf {
        self.root.join("cache")
    }

    /// Returns how many bytes a root may have: our own socket below it is asked by programs that know only short paths. Those of
    /// daemons may be longer ([`nydusd::api::address`]).
    pub fn longest_root() -> usize {
        SOCKET_PATH_LIMIT - Layout::new(Path::new("/")).own_socket().as_os_str().len()
    }
}

/// Whether a unix socket can be bound at `path`.
pub fn fits_socket(path: &Path) -> bool {
    path.as_os_str().len() <= SOCKET_PATH_LIMIT
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn directories_that_were_left_open_are_tightened() {
        let root = tempfile::tempdir().expect("a directory");
        let names = ["snapshots", "ids", "socket", "config", "logs", "index", "cache", "mnt", "foreign"];
        let paths = names.map(|name| root.path().join(name));
        for path in &paths {
            fs::create_dir(path).expect("made");
            fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("set");
        }
        Layout::new(root.path()).make_private().expect("tightened");
        let [own @ .., foreign] = paths.map(|path| path.metadata().expect("there").permissions().mode() & 0o777);
        assert_eq!((own, foreign), ([0o700; 8], 0o755));
    }
}
