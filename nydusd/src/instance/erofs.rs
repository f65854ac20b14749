//! Mounts a complete image as EROFS, on its bootstrap and its cache files.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nydus_host::sync::lock;
use nydus_host::text;
use nydus_rafs::{FormatError, Kind};
use nydusd_api::erofs::ErofsState;

use super::{Instance, Loaded};
use crate::cache::CachedBlob;
use crate::fetch::{Cause, FetchPriority, blocking};
use crate::sys::{erofs, mount};

/// A container waits this long for the checks and the mount, which then go on without it.
const PATIENCE: Duration = Duration::from_millis(300);

impl Instance {
    /// Mounts the image at `target` unless it is there already, on the same cache files.
    pub(crate) async fn mount_erofs(self: Arc<Self>, target: PathBuf) -> ErofsState {
        // Without the key, the snapshotter mounts the overlay on EROFS with `xino=on`.
        if self.summary.has_32_bit_program && !self.spec.config.extensions.small_inode_numbers {
            return ErofsState::Refused("it has a 32-bit program".to_owned());
        }
        let instance = self.clone();
        let loaded = match blocking(move || instance.load()).await {
            Some(Ok(loaded)) if loaded.is_complete() => loaded,
            _ => return ErofsState::Incomplete,
        };
        let context = self.store.context.clone();
        let work = self.stop.clone().run_until_cancelled_owned(async move {
            let _alone = self.erofs_lock.lock().await;
            // Hashes the chunks that an unclean stop has left unverified.
            for (blob, cached) in loaded.fetchers().filter_map(|blob| Some((blob, blob.try_cached()?))) {
                let verified = blob
                    .prefetch(cached.all(), 1 << 20, FetchPriority::Completion, Cause::Whole)
                    .await;
                verified.map_err(|error| io::Error::other(text::report(&error)))?;
            }
            let instance = self.clone();
            blocking(move || instance.attach(&loaded, &target))
                .await
                .ok_or(io::ErrorKind::Interrupted)?
        });

        // A container waits only briefly. The work goes on after the timeout, for the next one.
        match tokio::time::timeout(PATIENCE, context.spawn(work)).await {
            Ok(Ok(Some(Ok(())))) => ErofsState::Mounted,
            Ok(Ok(Some(Err(error)))) if error.kind() == io::ErrorKind::WouldBlock => ErofsState::Incomplete,
            Ok(Ok(Some(Err(error)))) => ErofsState::Refused(error.to_string()),
            Ok(Err(panic)) => ErofsState::Refused(panic.to_string()),
            Ok(Ok(None)) | Err(_) => ErofsState::Verifying,
        }
    }

    /// Mounts the image as EROFS at `target`. Its cache files are exported: the kernel reads them directly, so nothing
    /// can be evicted from them, and their share of the cache is limited.
    fn attach(&self, loaded: &Loaded, target: &Path) -> io::Result<()> {
        /// The share of exported files is measured with those of one mount at a time.
        static EXPORTING: Mutex<()> = Mutex::new(());
        let image = self.summary.fingerprint.number();
        let dir = &self.store.context.dir;
        let blobs: Vec<&CachedBlob> = loaded.fetchers().filter_map(|blob| blob.try_cached()).collect();
        if mount::mounted(target)?.is_some() && blobs.iter().all(|blob| blob.is_exported_for(image)) {
            // The limits may have fallen. The mount then ends with its containers.
            return dir.check_exported_share();
        }

        let bootstrap = self.residency.bootstrap_file().map_err(io::Error::other)?;
        if loaded.bootstrap.version() == 5 || bootstrap.metadata()?.len() != loaded.bootstrap.bytes().len() as u64 {
            return Err(io::Error::other(
                "it needs a separate RAFS v6 bootstrap: convert the image again",
            ));
        }

        // The kernel checks no digests, so every byte must have been verified before.
        if !dir.verifies() {
            return Err(io::Error::other("`skip_verification` is set"));
        }
        if !has_only_verified_chunks(loaded, &blobs).map_err(io::Error::other)? {
            return Err(io::Error::other(
                "a file has bytes without a chunk digest: convert the image again",
            ));
        }

        // Sealing syncs the files, so that the next nydusd need not verify them again.
        for blob in blobs.iter() {
            blob.seal();
        }
        let _alone = lock(&EXPORTING);
        let files = blobs
            .iter()
            .map(|blob| blob.export(image))
            .collect::<io::Result<Vec<_>>>()?;
        dir.check_exported_share()?;
        erofs::attach(&bootstrap, &files, target)?;
        tracing::info!(mountpoint = self.mountpoint(), target = %target.display(), "mounted as EROFS");
        Ok(())
    }
}

/// Returns whether every byte of every file lies in a chunk with a digest. EROFS would serve other bytes unchecked.
fn has_only_verified_chunks(loaded: &Loaded, blobs: &[&CachedBlob]) -> Result<bool, FormatError> {
    let bootstrap = &loaded.bootstrap;
    let mut todo = vec![bootstrap.root()];
    let mut seen = HashSet::from([bootstrap.root()]);
    while let Some(ino) = todo.pop() {
        let attr = bootstrap.attr(ino)?;
        if attr.kind == Kind::Directory {
            for entry in bootstrap.entries(ino, 0)? {
                todo.extend(Some(entry?.ino).filter(|child| seen.insert(*child)));
            }
        } else if attr.kind == Kind::Regular {
            for extent in bootstrap.extents(ino, 0..attr.size)? {
                let extent = extent?;
                let is_verified = |CachedBlob { layout, .. }: &&CachedBlob| {
                    layout.outside(&extent.plain).is_none()
                        && layout
                            .covering(&extent.plain)
                            .all(|at| layout.chunk(at).digest.is_some())
                };
                if !blobs.get(usize::from(extent.blob)).is_some_and(is_verified) {
                    return Ok(false);
                }
            }
        }
    }
    Ok(true)
}
