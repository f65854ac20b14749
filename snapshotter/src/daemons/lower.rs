//! Selects the directory of nydusd's mount that becomes a container's lower directory.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use nydus_control::timeouts::RUNTIME_REQUEST;
use nydus_node::labels::IdMap;
use nydusd_api::mount::{EMPTY_DIRECTORY, fits_xino};
use nydusd_api::mount::{NOXATTR_DIRECTORY, NOXATTR_LINK};
use nydusd_api::owners;

use super::{Daemons, Mode, Owner, ServeError};
use crate::blocking;
use crate::status::SnapshotError;

/// The lower directory of a mounted image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Lower {
    pub(crate) directory: PathBuf,
    /// Whether its inode numbers are small enough for `xino=on`.
    pub(crate) xino: bool,
    /// Stacked above local layers, so that copied-up files keep their inode numbers
    /// ([`nydusd_api::mount::EMPTY_DIRECTORY`]).
    pub(crate) empty: Option<PathBuf>,
}

impl Daemons {
    /// Returns the lower directory for a mounted image. `covered` means that local layers are stacked on the image.
    pub(crate) async fn lower(&self, image: u64, map: Option<&IdMap>, covered: bool) -> Result<Lower, SnapshotError> {
        let mut lower = self.directory(image, map).await?;
        if self.inner.mode() == Mode::Dedicated {
            return Ok(lower);
        }

        // nydusd's second connection has an image only if it has no extended attributes, and is never asked for any.
        let mut root = self.inner.layout.mounts();
        let within = lower.directory.strip_prefix(&root).expect("an image is in the mount");
        match stat(root.join(NOXATTR_DIRECTORY).join(within)).await {
            Ok(_) => {
                root = root.join(NOXATTR_LINK);
                lower.directory = root.join(within);
            }
            Err(error) => {
                tracing::debug!(image, %error, "the image has extended attributes, or nydusd has one connection");
            }
        }

        if covered && lower.xino {
            let empty = root.join(EMPTY_DIRECTORY);
            match stat(empty.clone()).await {
                Ok(_) => lower.empty = Some(empty),
                Err(error) => {
                    tracing::debug!(image, %error, "no empty directory; copied-up files may change their numbers");
                }
            }
        }
        Ok(lower)
    }

    /// Returns the mapping under which [`Self::lower`] has small inode numbers. A dedicated daemon has no views.
    pub(crate) fn small_numbers_map(&self) -> Option<IdMap> {
        (self.inner.mode() == Mode::Shared).then(|| IdMap {
            users: owners::UNCHANGED.to_owned(),
            groups: owners::UNCHANGED.to_owned(),
            root_user: 0,
            root_group: 0,
        })
    }

    /// Returns the directory of a mounted image, ID-mapped if there is a user namespace.
    async fn directory(&self, image: u64, map: Option<&IdMap>) -> Result<Lower, SnapshotError> {
        let layout = &self.inner.layout;
        let mut directory = layout.rafs(image);
        if let Some(map) = map {
            self.ensure_id_mapped(image, map).await?;
            directory = layout.mapped(image, map).unwrap_or(directory);
        }
        let root = stat(directory.clone()).await.map_err(|error| error.status(image))?;
        Ok(Lower {
            directory,
            // overlayfs's `xino` option needs inode numbers whose high bits are free.
            xino: fits_xino(root.ino()),
            empty: None,
        })
    }

    /// Checks that a mounted image is available with the ID mapping of a user namespace.
    async fn ensure_id_mapped(&self, image: u64, map: &IdMap) -> Result<(), SnapshotError> {
        let other =
            "remove \"remap-ids\" from the capabilities of containerd's proxy plugin, so that containerd maps the IDs";
        if self.inner.mode() == Mode::Dedicated {
            return Err(SnapshotError::Unimplemented(format!(
                "a dedicated nydusd cannot map IDs into a user namespace: set daemon_mode to \"shared\", or {other}"
            )));
        }
        let Some(place) = self.inner.layout.mapped(image, map) else {
            return Err(SnapshotError::Unimplemented(format!(
                "the user namespace has too many ID ranges: {other}"
            )));
        };
        root_owner(place).await.map(drop).map_err(|error| match error {
            ServeError::Dead { path, why } => SnapshotError::Unavailable(format!(
                "ID mapping failed at {} ({why}): see the log of nydusd, or {other}",
                path.display()
            )),
            error => error.status(image),
        })
    }
}

/// Returns the owner of a mount's root directory.
pub(super) async fn root_owner(path: PathBuf) -> Result<Owner, ServeError> {
    stat(path).await.map(|found| (found.uid(), found.gid()))
}

/// Stats the root of a mount, with a timeout.
async fn stat(path: PathBuf) -> Result<std::fs::Metadata, ServeError> {
    let owned = path.clone();
    let task = blocking::spawn(move || std::fs::metadata(&owned));
    let dead = |why: String| ServeError::Dead {
        path: path.clone(),
        why,
    };
    match tokio::time::timeout(RUNTIME_REQUEST, task).await {
        Ok(Ok(Ok(found))) => Ok(found),
        Ok(Ok(Err(error))) => Err(dead(error.to_string())),
        Ok(Err(error)) => Err(dead(error.to_string())),
        Err(_) => Err(dead(format!("timed out after {} s", RUNTIME_REQUEST.as_secs()))),
    }
}
