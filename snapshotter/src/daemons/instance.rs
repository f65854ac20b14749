//! Mounts and unmounts one image.
//!
//! The intent is recorded first, then nydusd mounts, then the image is recorded as live. After a kill at any point, the database therefore
//! lists every mount that nydusd may have.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use nydus_registry::BackendKind;
use nydusd::api::client::Client;
use nydusd::api::types::{DaemonState, MountRequest};
use tokio::sync::RwLockReadGuard;

use super::{Daemon, Inner, Owner, Scope, ServeError, sources, spawn};
use crate::blocking;
use crate::daemons::bootstrap;
use crate::daemons::template;
use crate::meta::{Instance, Record, Stage};

/// The limit for a `stat` of a mount's root.
const STAT_TIMEOUT: Duration = Duration::from_secs(5);

/// Limits remounts after a start, because each briefly costs as much as a process.
const MAX_CONCURRENT_REMOUNTS: usize = 16;

impl Inner {
    /// Mounts one image, and starts its daemon if necessary.
    pub(super) async fn mount(self: &Arc<Self>, record: &Record) -> Result<Owner, ServeError> {
        let image = record.id;
        let daemon = self.daemon(&self.name_for(image));
        let mut op_lock = daemon.op_lock.read().await;
        if let Some(owner) = daemon.serving(image) {
            return Ok(owner);
        }
        let prepared = self.prepare(&daemon, record, Stage::Intended).await?;
        if !daemon.alive() {
            drop(op_lock);
            op_lock = self.start_if_dead(&daemon).await?;
        }
        let owner = self.finish(&daemon, prepared).await;
        drop(op_lock);
        owner
    }

    /// Starts a daemon with all its recorded images, unless it is running. Returns a shared guard of its `op_lock`.
    pub(super) async fn start_if_dead<'d>(
        self: &Arc<Self>,
        daemon: &'d Arc<Daemon>,
    ) -> Result<RwLockReadGuard<'d, ()>, ServeError> {
        let exclusive = daemon.op_lock.write().await;
        if !daemon.alive() {
            self.start(daemon).await?;
            if daemon.serves == Scope::All {
                tokio::spawn(self.clone().mount_recorded(daemon.clone()));
            }
        }
        Ok(exclusive.downgrade())
    }

    /// Writes the configuration of an image and records the intent to mount it.
    pub(super) async fn prepare(&self, daemon: &Daemon, record: &Record, stage: Stage) -> Result<Prepared, ServeError> {
        let image = record.id;
        let (layout, labels) = (self.layout.clone(), record.labels.clone());
        let (template, settings) = (self.template.clone(), self.settings.clone());
        let no_reference = sources::lacks_reference(&template, &labels);
        if no_reference {
            self.repositories.refresh_for_loaded().await;
        }
        let file = self.layout.image_config(&daemon.name, image);
        let meta = self.meta.clone();
        let record = record.clone();
        let daemon = daemon.name.clone();
        let work = blocking::spawn(move || -> Result<Prepared, ServeError> {
            let found = bootstrap::find(&layout.upper(image))?;
            let (mut template, labels) = if no_reference {
                sources::resolve_source(template, &meta, &layout, image, found.blobs.as_deref())?
            } else if let Some(blobs) = &found.blobs {
                (sources::prefer_downloaded(template, &meta, &layout, &record, blobs)?, labels)
            } else {
                (template, labels)
            };
            if template.backend_type().is_some_and(BackendKind::is_remote)
                && sources::is_any_stored(&meta, &layout, image, found.blobs.as_deref().unwrap_or_default())?
            {
                template.set_local_first();
            }
            let filled = template::fill(
                template,
                image,
                &labels,
                &settings.work_dir,
                settings.skip_verify,
                &settings.keychain,
                Some(&file),
            )?;
            template::write(&file, &filled.text)?;
            let instance = Instance { id: image, daemon, image: filled.image, blobs: found.blobs, stage };
            meta.set_instance(&instance)?;
            Ok(Prepared { instance, bootstrap: found.path, config: filled.text })
        });
        work.await.map_err(|error| ServeError::Records(error.to_string()))?
    }

    /// Mounts a prepared image in a running daemon, and records it as live.
    pub(super) async fn finish(&self, daemon: &Daemon, prepared: Prepared) -> Result<Owner, ServeError> {
        let Prepared { mut instance, bootstrap, config } = prepared;
        let image = instance.id;
        if daemon.serves == Scope::All {
            let request = Arc::new(MountRequest::rafs(bootstrap.to_string_lossy(), config));
            let mount = |client: Client| {
                let request = request.clone();
                async move { client.mount(&format!("/{image}"), &request).await }
            };
            match self.call(daemon, mount).await {
                Ok(()) => {}
                // Mounted by an earlier request, possibly of the previous run.
                Err(error) if error.already_mounted() => {}
                Err(error) => return Err(error.into()),
            }
        }
        let owner = root_owner(self.layout.rafs(image)).await?;
        instance.stage = Stage::Live;
        let meta = self.meta.clone();
        let (reference, blobs) = (instance.image.clone(), instance.blobs.as_ref().map_or(0, Vec::len));
        let recorded = blocking::spawn(move || meta.set_instance(&instance)).await;
        if let Err(error) = recorded.map_err(|error| ServeError::Records(error.to_string())).and_then(|done| Ok(done?))
        {
            // The snapshot was removed meanwhile, so nothing else would unmount the image.
            if daemon.serves == Scope::All
                && let Err(error) = daemon.client().umount(&format!("/{image}")).await
            {
                tracing::warn!(image, %error, "cannot unmount unrecorded image");
            }
            return Err(error);
        }
        self.set_mounted(daemon, image, owner);
        tracing::info!(image, reference, blobs, daemon = daemon.name, "image mounted");
        Ok(owner)
    }

    /// Mounts the recorded images that a running daemon lacks.
    pub(super) async fn mount_recorded(self: Arc<Self>, daemon: Arc<Daemon>) {
        let present = match daemon.client().info().await {
            Ok(info) if info.state == DaemonState::Running => info.backend_collection.unwrap_or_default(),
            _ => Default::default(),
        };
        let instances = match self.meta.instances() {
            Ok(instances) => instances,
            Err(error) => {
                tracing::error!(error = error.full_text(), "cannot remount images");
                return;
            }
        };
        let images = instances.into_iter().filter(|found| found.daemon == daemon.name).map(|found| found.id);
        let (inner, daemon, present) = (&self, &daemon, &present);
        futures::stream::iter(images)
            .for_each_concurrent(MAX_CONCURRENT_REMOUNTS, async |image| {
                match inner.remount(daemon, image, present.contains_key(&format!("/{image}"))).await {
                    Ok(true) => {}
                    Ok(false) => tracing::debug!(image, "bootstrap missing; image not remounted"),
                    // The next request for the image retries and returns the error.
                    Err(error) => tracing::warn!(image, %error, "cannot remount image"),
                }
            })
            .await;
    }

    async fn remount(self: &Arc<Self>, daemon: &Daemon, image: u64, present: bool) -> Result<bool, Arc<ServeError>> {
        let record = self.meta.by_id(image).map_err(|error| Arc::new(error.into()))?;
        let Some(record) = record else { return Ok(false) };
        if present && let Ok(owner) = root_owner(self.layout.rafs(image)).await {
            self.set_mounted(daemon, image, owner);
            return Ok(true);
        }
        self.attempt(&record).await?;
        Ok(true)
    }

    pub(super) async fn unmount(&self, image: u64) -> Result<(), ServeError> {
        let Some(instance) = self.meta.instance(image)? else { return Ok(()) };
        let daemon = self.daemon(&instance.daemon);
        match daemon.serves {
            Scope::All => {
                let _guard = daemon.op_lock.read().await;
                let unmount = |client: Client| async move { client.umount(&format!("/{image}")).await };
                match self.call(&daemon, unmount).await {
                    Ok(()) => {}
                    Err(error) if error.not_mounted() || error.is_unreachable() => {}
                    Err(error) => return Err(error.into()),
                }
            }
            Scope::One(_) => {
                let _guard = daemon.op_lock.write().await;
                spawn::stop(&daemon).await;
            }
        }
        daemon.lock().mounted.remove(&image);
        self.rejected_credentials.lock().expect("not poisoned").remove(&image);
        self.tried_credentials.forget(image);
        let meta = self.meta.clone();
        let forgotten = blocking::spawn(move || meta.forget_instance(image)).await;
        forgotten.map_err(|error| ServeError::Records(error.to_string()))??;
        let config = self.layout.image_config(&daemon.name, image);
        if let Some(directory) = config.parent() {
            log_removal_error(std::fs::remove_dir_all(directory), directory);
        }
        if daemon.serves == Scope::One(image) {
            self.daemons.lock().expect("not poisoned").remove(&daemon.name);
            let directory = self.layout.daemon_config(&daemon.name);
            log_removal_error(std::fs::remove_dir_all(&directory), &directory);
            log_removal_error(std::fs::remove_dir(&daemon.mountpoint), &daemon.mountpoint);
        }
        tracing::info!(image, daemon = daemon.name, "image unmounted");
        self.stop_if_outdated(&daemon).await;
        Ok(())
    }
}

/// An image that is ready to be mounted.
pub(super) struct Prepared {
    instance: Instance,
    bootstrap: PathBuf,
    config: String,
}

fn log_removal_error(result: std::io::Result<()>, path: &Path) {
    if let Err(error) = result
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::debug!(path = %path.display(), %error, "cannot delete unused file");
    }
}

/// Returns the owner of a mount's root directory.
pub(super) async fn root_owner(path: PathBuf) -> Result<Owner, ServeError> {
    stat(path).await.map(|found| (found.uid(), found.gid()))
}

/// Stats the root of a mount, with a timeout.
pub(super) async fn stat(path: PathBuf) -> Result<std::fs::Metadata, ServeError> {
    let owned = path.clone();
    let task = blocking::spawn(move || std::fs::metadata(&owned));
    let dead = |why: String| ServeError::Dead { path: path.clone(), why };
    match tokio::time::timeout(STAT_TIMEOUT, task).await {
        Ok(Ok(Ok(found))) => Ok(found),
        Ok(Ok(Err(error))) => Err(dead(error.to_string())),
        Ok(Err(error)) => Err(dead(error.to_string())),
        Err(_) => Err(dead(format!("timed out after {} s", STAT_TIMEOUT.as_secs()))),
    }
}
