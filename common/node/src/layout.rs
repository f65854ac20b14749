//! The paths below the snapshotter's root.
//!
//! ```text
//! root/ metadata.redb                          the snapshot database
//!       version                                of the format; see `snapshots/migrate.rs`
//!       completions-since                      the first start of a release that completes every image
//!       snapshots/<id>/{fs,work}               upper and work directories
//!       snapshots/<id>/blobs/                  a loaded image's hard links into containerd's content store
//!       snapshots/<id>/downloads/              the blobs of a lazy layer that was downloaded after all
//!       snapshots/<id>/unfinished              that download has not ended
//!       unfinished/                            a mark for each image name whose download has not ended
//!       snapshots/<id>/{layers.json,indexes/,verdict}   a skipped unconverted layer; see `snapshots/skipped/files.rs`
//!       snapshots/<id>/checked.json            whether a skipped layer matches its diff ID, once that was disputed
//!       snapshots/<id>/completed               nydusd has fetched the image whole once
//!       snapshots/<id>/signed-by               the keys on which a skipped layer rests
//!       snapshots/<id>/confirmed               containerd has confirmed the repository in its labels
//!       snapshots/<id>/streamed                Shoal has unpacked this layer
//!       snapshots/<id>/on-placeholders         this layer is being unpacked without the files of those below
//!       snapshots/<id>/replaced                the raw tars below this bootstrap were unpacked, and serve in its place
//!       mnt/ or mnt/<id>                       RAFS mounts; in mnt/.userns/ the same images, ID-mapped; mnt/.empty/
//!       mnt/.noxattr/                          the same tree, with only the images without extended attributes
//!       mnt/.lower                             a link to that for a shim, and to mnt/ for others
//!       mnt.shared/                            nydusd's lists of the files that images share
//!       snapshots/<id>/erofs                   marks a container that is on EROFS
//!       erofs/<id>, erofs/<id>~<mapping>       EROFS mounts of complete images
//!       ids/<id>/                              snapshots/, ID-mapped for the user namespace of snapshot <id>
//!       config/<daemon>/<id>/config.json       nydusd's configuration, credentials included (0600)
//!       socket/<daemon>/api.sock               nydusd's API
//!       socket/own.sock                        the API for nydusd (credentials, sources) and nydusctl (images)
//!       socket/hosts.json                      containerd's hosts of each registry, with client certificates (0600)
//!       removed                                repositories of removed layers that are not yet tidied up after
//!       logs/<daemon>/nydusd.log
//!       index/                                 temporary files: indexes, bootstraps, layers that are being unpacked
//!       cache/                                 blob caches, unless the template names another directory
//! ```
//!
//! The root may be shared, so each entry in it is private.
//!
//! `snapshots/` contains no mounts, because it is mounted as a whole in `ids/`.

use std::io;
use std::path::{Path, PathBuf};

use nydus_control::address::LIMIT as SOCKET_PATH_LIMIT;
use nydus_host::mounts::is_mounted;
use nydus_host::{input, private};
use nydusd_api::owners::{DIRECTORY, Owners};

use crate::labels::IdMap;

/// The paths below one root.
#[derive(Debug, Clone)]
pub struct Layout {
    root: PathBuf,
}

impl Layout {
    /// Creates the layout for `root`, which should be absolute.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    /// The root directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Makes the directories below the root private, also if they exist.
    pub fn make_private(&self) -> io::Result<()> {
        for directory in [self.snapshots(), self.ids(), self.root.join("socket")] {
            match private::own_dir(&directory) {
                // Only user namespaces need it, and only a running snapshotter can free space.
                Err(error) if directory == self.ids() && private::is_full(&error) => {}
                result => result?,
            }
        }
        for directory in [self.configurations(), self.logs(), self.index(), self.cache()] {
            private::tighten(&directory);
        }
        // A mount there has the mode that nydusd sets, and blocks every access while nydusd is dead.
        if !is_mounted(&self.mounts())? {
            private::tighten(&self.mounts());
        }
        Ok(())
    }

    /// The snapshot database.
    pub fn records(&self) -> PathBuf {
        self.root.join("metadata.redb")
    }

    /// The version of the root's format.
    pub fn version(&self) -> PathBuf {
        self.root.join("version")
    }

    /// Lists the repositories of removed layers, until their traces in the cache are gone.
    pub fn removed_repositories(&self) -> PathBuf {
        self.root.join("removed")
    }

    /// Has the time from which the images of an earlier release count towards their completion.
    pub fn completions_since(&self) -> PathBuf {
        self.root.join("completions-since")
    }

    /// Exists once an image was fetched whole, whatever was evicted since.
    pub fn completion_mark(&self, id: u64) -> PathBuf {
        self.snapshot(id).join("completed")
    }

    /// The directory of all snapshots.
    pub fn snapshots(&self) -> PathBuf {
        self.root.join("snapshots")
    }

    /// The directory of one snapshot.
    pub fn snapshot(&self, id: u64) -> PathBuf {
        self.snapshots().join(id.to_string())
    }

    /// The directory of a snapshot's files.
    pub fn upper(&self, id: u64) -> PathBuf {
        self.snapshot(id).join("fs")
    }

    /// A snapshot's hard links into containerd's content store.
    pub fn blobs(&self, id: u64) -> PathBuf {
        self.snapshot(id).join("blobs")
    }

    /// The blobs that were downloaded for a snapshot. Unlike [`Self::blobs`], a registry has granted each.
    pub fn downloads(&self, id: u64) -> PathBuf {
        self.snapshot(id).join("downloads")
    }

    /// The marks of the images whose download has not ended.
    pub fn unfinished(&self) -> PathBuf {
        self.root().join("unfinished")
    }

    /// Exists until the download of an image that is new on the node has ended.
    pub fn download_mark(&self, id: u64) -> PathBuf {
        self.snapshot(id).join("unfinished")
    }

    /// Exists if a layer is unpacked without the files of the layers below it, because it was announced as a bootstrap.
    pub fn placeholders_mark(&self, id: u64) -> PathBuf {
        self.snapshot(id).join("on-placeholders")
    }

    /// The overlayfs work directory of a snapshot.
    pub fn work(&self, id: u64) -> PathBuf {
        self.snapshot(id).join("work")
    }

    /// The directory of all ID-mapped mounts.
    pub fn ids(&self) -> PathBuf {
        self.root.join("ids")
    }

    /// The ID-mapped mount of all layers, for the user namespace of a snapshot.
    pub fn ids_of(&self, snapshot: u64) -> PathBuf {
        self.ids().join(snapshot.to_string())
    }

    /// The files of one layer in that mount.
    pub fn upper_for(&self, snapshot: u64, layer: u64) -> PathBuf {
        self.ids_of(snapshot).join(layer.to_string()).join("fs")
    }

    /// The directory of RAFS mounts.
    pub fn mounts(&self) -> PathBuf {
        self.root.join("mnt")
    }

    /// The mountpoint of a bootstrap snapshot's image.
    pub fn rafs(&self, id: u64) -> PathBuf {
        self.mounts().join(id.to_string())
    }

    /// The directory of EROFS mounts.
    pub fn erofs(&self) -> PathBuf {
        self.root.join("erofs")
    }

    /// The layers of the image for which an unconverted layer was skipped.
    pub fn skipped_layers(&self, id: u64) -> PathBuf {
        self.snapshot(id).join("layers.json")
    }

    /// Marks a layer that Shoal has unpacked, and not containerd.
    pub fn streamed_mark(&self, id: u64) -> PathBuf {
        self.snapshot(id).join("streamed")
    }

    /// Exists while a snapshot has had no other lower file system than EROFS.
    pub fn erofs_mark(&self, id: u64) -> PathBuf {
        self.snapshot(id).join("erofs")
    }

    /// The ID-mapped directory of a mounted image; `None` if the mapping has more ranges than fit in a file name.
    pub fn mapped(&self, id: u64, map: &IdMap) -> Option<PathBuf> {
        let name = Owners::parse(&map.users, &map.groups)?.name_of(&id.to_string())?;
        Some(self.mounts().join(DIRECTORY).join(name))
    }

    /// The parent of all daemons' configuration directories.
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

    /// The directory of a daemon's sockets.
    pub fn sockets_of(&self, daemon: &str) -> PathBuf {
        self.root.join("socket").join(daemon)
    }

    /// A daemon's API socket.
    pub fn api_socket(&self, daemon: &str) -> PathBuf {
        self.sockets_of(daemon).join("api.sock")
    }

    /// The socket on which the snapshotter serves its daemons.
    pub fn own_socket(&self) -> PathBuf {
        self.root.join("socket/own.sock")
    }

    /// The hosts of registries. nydusd finds the file beside that socket.
    pub fn hosts(&self) -> PathBuf {
        self.own_socket().with_file_name(nydus_registry::hosts::FILE)
    }

    /// A daemon's log.
    pub fn daemon_log(&self, daemon: &str) -> PathBuf {
        self.logs().join(daemon).join("nydusd.log")
    }

    /// The directory of all logs.
    pub fn logs(&self) -> PathBuf {
        self.root.join("logs")
    }

    /// The directory in which eStargz layers are indexed.
    pub fn index(&self) -> PathBuf {
        self.root.join("index")
    }

    /// The default blob cache directory.
    pub fn cache(&self) -> PathBuf {
        self.root.join("cache")
    }

    /// Returns the maximum length of a root, in bytes. The snapshotter's socket below it has clients that support only
    /// short paths; those of daemons may be longer ([`nydus_control::address`]).
    pub(crate) fn longest_root() -> usize {
        SOCKET_PATH_LIMIT - Layout::new(Path::new("/")).own_socket().as_os_str().len()
    }
}

/// Whether a unix socket can be bound at `path`.
pub(crate) fn fits_socket(path: &Path) -> bool {
    path.as_os_str().len() <= SOCKET_PATH_LIMIT
}

/// Gives a JSON file this text in one step. Only its owner can read it.
pub(crate) fn replace_file(path: &Path, text: &str) -> io::Result<()> {
    // A remount needs no disk space then.
    if input::read_text(path, input::MAX_CONFIG).is_ok_and(|present| present == text) {
        return Ok(());
    }
    let directory = path.parent().expect("the path has a parent");
    private::create_dir(directory)?;
    // After a reboot, an image's configuration may have the only copy of its credential.
    private::replace_synced(path, text)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn open_directories_become_private() {
        let root = tempfile::tempdir().expect("a directory");
        let names = [
            "snapshots",
            "ids",
            "socket",
            "config",
            "logs",
            "index",
            "cache",
            "mnt",
            "foreign",
        ];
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
