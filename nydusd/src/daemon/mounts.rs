//! Mount, remount and unmount, serialized per mountpoint.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use nydus_host::sync::{ignore_poison, lock};
use nydus_registry::CredentialSource;
use nydusd_api::config::{self, CacheKind, Config};
use nydusd_api::erofs::{ErofsRequest, ErofsState};
use nydusd_api::types::MountRequest;
use serde_json::Value;

use super::{Daemon, DaemonError, MOUNTPOINT_LOCK_TIMEOUT};
use crate::backend_source::BackendSource;
use crate::fuse::namespace::{TreeError, components};
use crate::instance::{Instance, InstanceError, Spec, Summary};
use crate::reader::Store;

impl Daemon {
    /// Mounts the image of an API request. Blocks.
    pub(crate) fn mount_request(&self, mountpoint: &str, request: &MountRequest) -> Result<(), DaemonError> {
        let _guard = self.lock_mountpoint(mountpoint)?;
        if self.0.namespace.get(mountpoint).is_some() {
            return Err(TreeError::Exists.into());
        }
        let instance = self.open(spec(mountpoint, request)?)?;
        instance.route().borrow_tokens(&request.tokens);
        self.serve_image(&instance)
    }

    /// Mounts an image. Blocks.
    pub fn mount(&self, spec: Spec) -> Result<(), DaemonError> {
        self.serve_image(&self.open(spec)?)
    }

    fn serve_image(&self, instance: &Arc<Instance>) -> Result<(), DaemonError> {
        let borrowed = self.borrow_files(instance).map(Arc::new);
        let mounted = self.0.namespace.mount(instance.clone(), borrowed.clone());
        match borrowed {
            // No table has taken the list.
            Some(borrowed) if Arc::strong_count(&borrowed) == 1 => borrowed.delete(),
            Some(_) => {
                instance.misses_reads();
                self.save_names_soon();
            }
            None => {}
        }
        let changed = mounted?;
        self.enforce_cache_limits();
        self.serve_mirror();
        instance.announce();
        instance.record_profile(&self.0.runtime);
        instance.start_prefetch(&self.0.runtime);
        self.invalidate(&changed);
        Ok(())
    }

    /// Replaces a mounted image. Blocks.
    pub(crate) fn remount_request(&self, mountpoint: &str, request: &MountRequest) -> Result<(), DaemonError> {
        let _guard = self.lock_mountpoint(mountpoint)?;
        if self.0.namespace.get(mountpoint).is_none() {
            return Err(TreeError::Missing.into());
        }
        let instance = self.open(spec(mountpoint, request)?)?;
        let old = self.0.namespace.replace(instance.clone())?;
        old.stop();
        self.enforce_cache_limits();
        self.serve_mirror();
        instance.announce();
        instance.record_profile(&self.0.runtime);
        instance.start_prefetch(&self.0.runtime);
        Ok(())
    }

    /// Unmounts an image. Blocks while other images copy its shared files, and the kernel invalidates its names.
    pub(crate) fn umount(&self, mountpoint: &str) -> Result<(), DaemonError> {
        let _guard = self.lock_mountpoint(mountpoint)?;
        if let Some(leaving) = self.0.namespace.get(mountpoint) {
            self.hand_over(&leaving);
        }
        let (instance, changed) = self.0.namespace.remove(mountpoint)?;
        if let Some(instance) = instance.as_deref() {
            instance.stop();
        }
        let mounted_as = instance.as_deref().map_or(mountpoint, Instance::mountpoint);
        lock(&self.0.dynamic).remove(mounted_as);
        lock(&self.0.responses).remove(mounted_as);
        self.0.events.forget(mounted_as);
        self.invalidate(&changed);
        self.forget_names()?;
        // Its data is no longer in use, which leaves room for prefetch.
        for dir in self.directories().values() {
            dir.note_use();
        }
        tracing::info!(mountpoint, "unmounted");
        Ok(())
    }

    pub(crate) async fn mount_erofs(&self, request: ErofsRequest) -> Result<ErofsState, DaemonError> {
        let instance = self.0.namespace.get(&request.mountpoint).ok_or(TreeError::Missing)?;
        Ok(instance.mount_erofs(request.target).await)
    }

    pub(super) fn open(&self, spec: Spec) -> Result<Arc<Instance>, DaemonError> {
        spec.config.ready_to_mount().map_err(InstanceError::from)?;
        let store = self.store(&spec.config)?;
        if let Some(limits) = spec.config.extensions.cache_limits {
            self.set_cache_limits(limits, Some(&store));
        }
        Ok(Arc::new(self.open_in(spec, None, &store)?))
    }

    pub(super) fn open_in(&self, spec: Spec, summary: Option<Summary>, store: &Store) -> Result<Instance, DaemonError> {
        let renewal = self
            .0
            .settings
            .backend_source
            .as_ref()
            .map(|source| self.renewal(source, &spec.mountpoint));
        let events = self.0.events.clone();
        let pools = self.0.pools.clone();
        let instance =
            Instance::open(self.offering_cache(&spec), summary, store, events, pools, renewal)?.described_as(spec);
        lock(&self.0.certificates).save(&instance.description().config);
        Ok(instance)
    }

    /// Returns an image's source of credentials and alternatives. Its responses are saved for a successor.
    fn renewal(&self, source: &BackendSource, mountpoint: &str) -> CredentialSource {
        let inherited = lock(&self.0.responses).get(mountpoint).cloned().unwrap_or_default();
        let daemon = Arc::downgrade(&self.0);
        let image = mountpoint.to_owned();
        let on_response = move |key: &str, response: &Value| {
            let Some(daemon) = daemon.upgrade().filter(|daemon| daemon.namespace.get(&image).is_some()) else {
                return;
            };
            let before = lock(&daemon.responses)
                .entry(image.clone())
                .or_default()
                .insert(key.to_owned(), response.clone());
            if before.as_ref() != Some(response) {
                daemon.namespace.save();
            }
        };
        source.of_mount(mountpoint, inherited, Box::new(on_response))
    }

    /// Returns the store of a cache directory, shared by all images that use it.
    pub(super) fn store(&self, config: &Config) -> Result<Store, DaemonError> {
        let dir = &config.cache.work_dir;
        let verify = !config.cache.skip_verification;
        if config.cache.kind == CacheKind::None {
            return Ok(Store::in_memory(verify, self.0.runtime.clone(), self.0.jobs.clone()));
        }
        let mut stores = self.stores();
        if let Some(store) = canonical(dir).and_then(|dir| stores.get(&dir)) {
            if store.verifies() != verify {
                return Err(DaemonError::Verification {
                    dir: dir.clone(),
                    verified: !verify,
                });
            }
            return Ok(store.clone());
        }
        let store = Store::on_disk(dir.clone(), verify, self.0.runtime.clone(), self.0.jobs.clone())
            .map_err(InstanceError::from)?;
        let key = canonical(dir).unwrap_or_else(|| dir.clone());
        self.limit_new_store(&key, &store);
        stores.insert(key, store.clone());
        Ok(store)
    }

    /// Locks a mountpoint for one operation.
    fn lock_mountpoint(&self, mountpoint: &str) -> Result<MountpointGuard<'_>, DaemonError> {
        let key = components(mountpoint)?
            .join(std::ffi::OsStr::new("/"))
            .to_string_lossy()
            .into_owned();
        let busy = lock(&self.0.busy_mountpoints);
        // A retried call waits for the first one, and then sees its result.
        let free = self
            .0
            .changed
            .wait_timeout_while(busy, MOUNTPOINT_LOCK_TIMEOUT, |busy| busy.contains(&key));
        let (mut busy, waited) = ignore_poison(free);
        if waited.timed_out() {
            return Err(DaemonError::Busy(mountpoint.to_owned()));
        }
        busy.insert(key.clone());
        Ok(MountpointGuard { daemon: self, key })
    }
}

/// Resolves the part of `dir` that exists: the directory may have been deleted, or the disk may be too full to create
/// it.
fn canonical(dir: &Path) -> Option<PathBuf> {
    let dir = std::path::absolute(dir).ok()?;
    dir.ancestors().find_map(|parent| {
        Some(
            parent
                .canonicalize()
                .ok()?
                .join(dir.strip_prefix(parent).ok()?)
                .components()
                .collect(),
        )
    })
}

/// Unlocks a mountpoint when dropped.
struct MountpointGuard<'a> {
    daemon: &'a Daemon,
    key: String,
}

impl Drop for MountpointGuard<'_> {
    fn drop(&mut self) {
        lock(&self.daemon.0.busy_mountpoints).remove(&self.key);
        self.daemon.0.changed.notify_all();
    }
}

/// Parses a mount request.
fn spec(mountpoint: &str, request: &MountRequest) -> Result<Spec, DaemonError> {
    match request.fs_type.as_str() {
        "rafs" => {}
        "passthrough" | "passthroughfs" | "passthrough_fs" => return Err(DaemonError::Passthrough),
        other => return Err(DaemonError::FsType(other.to_owned())),
    }
    let parsed = config::parse(&request.config).map_err(InstanceError::from)?;
    parsed.warn();
    Ok(Spec {
        mountpoint: mountpoint.to_owned(),
        source: Path::new(&request.source).to_owned(),
        config: parsed.config,
        prefetch_files: request.prefetch_files.clone(),
    })
}
