//! Reopens the previous daemon's images after a takeover.
//!
//! A running nydusd keeps working when its CA files or its cache directory are removed, so a successor must work
//! without them too. An image that is opened only in part, or not at all, is retried for as long as it is mounted.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::sys::memfd::{MFdFlags, memfd_create};
use nydus_host::backoff::doubling;
use nydus_host::input;
use nydus_host::sync::{ignore_poison, lock};
use nydusd_api::config::Config;

use super::{Daemon, DaemonError};
use crate::fuse::inodes::MountIndex;
use crate::fuse::namespace::saved::Image;
use crate::instance::{Instance, InstanceError};
use crate::reader::Store;

/// The first and the longest delay between attempts.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// The path prefix of in-memory copies.
const COPY_PREFIX: &str = "/proc/self/fd/";

/// The contents of the images' CA files, by path.
#[derive(Debug, Default)]
pub(super) struct Certificates {
    pub(super) contents: BTreeMap<String, String>,
    /// In-memory copies of files that were removed.
    copies: HashMap<String, File>,
}

impl Certificates {
    /// Saves the CA files of an opened image.
    pub(super) fn save(&mut self, config: &Config) {
        for path in config
            .backend
            .ca_cert_files()
            .iter()
            .filter(|path| !path.starts_with(COPY_PREFIX))
        {
            match input::read(path.as_ref(), input::MAX_LIST) {
                Ok(pem) => drop(
                    self.contents
                        .insert(path.clone(), String::from_utf8_lossy(&pem).into_owned()),
                ),
                Err(error) => tracing::debug!(path, %error, "cannot keep a CA file for a successor"),
            }
        }
    }

    /// Returns the path of an in-memory copy of a saved file.
    fn copy(&mut self, path: &str) -> io::Result<String> {
        if !self.copies.contains_key(path) {
            let pem = self.contents.get(path).ok_or(io::ErrorKind::NotFound)?;
            let mut copy = File::from(memfd_create(c"nydusd-ca", MFdFlags::MFD_CLOEXEC)?);
            copy.write_all(pem.as_bytes())?;
            self.copies.insert(path.to_owned(), copy);
        }
        Ok(format!("{COPY_PREFIX}{}", self.copies[path].as_raw_fd()))
    }
}

/// An inherited image and its current instance.
pub(super) struct Reopened {
    image: Image,
    pub(super) instance: Option<Arc<Instance>>,
    /// The instance has its cache and all CA files.
    complete: bool,
}

impl Reopened {
    pub(super) fn mount(&self) -> MountIndex {
        self.image.mount()
    }
}

impl Daemon {
    /// Opens the inherited images in parallel.
    pub(super) fn reopen(&self, images: &[Image]) -> Vec<Reopened> {
        let opened = Mutex::new(Vec::new());
        let left = Mutex::new(images.iter());
        let open = || {
            while let Some(image) = { lock(&left).next() } {
                let (instance, complete) = match self.open_best_effort(image) {
                    Ok((instance, complete)) => (Some(instance), complete),
                    Err(error) => {
                        tracing::error!(
                            mount = image.mount().0,
                            %error,
                            "cannot reopen image after failover; its reads fail until a retry succeeds"
                        );
                        (None, false)
                    }
                };
                lock(&opened).push(Reopened {
                    image: image.clone(),
                    instance,
                    complete,
                });
            }
        };
        let threads = std::thread::available_parallelism()
            .map_or(2, usize::from)
            .min(images.len());
        std::thread::scope(|scope| {
            for _ in 1..threads {
                scope.spawn(open);
            }
            open();
        });
        ignore_poison(opened.into_inner())
    }

    /// Retries the incomplete images in the background.
    pub(super) fn retry_in_background(&self, mut images: Vec<Reopened>) -> io::Result<()> {
        images.retain(|image| !image.complete);
        if images.is_empty() {
            return Ok(());
        }
        let daemon = self.clone();
        let retry = move || {
            let mut backoff = doubling(BACKOFF);
            while !images.is_empty() {
                std::thread::sleep(backoff.delay());
                images.retain_mut(|image| {
                    let retried = daemon.retry(image);
                    retried
                        .inspect_err(|error| tracing::debug!(%error, "cannot reopen image"))
                        .unwrap_or(true)
                });
            }
        };
        std::thread::Builder::new()
            .name("reopen".to_owned())
            .spawn(self.0.jobs.track_blocking(retry))
            .map(drop)
    }

    /// Tries again to open an image that a takeover left lost or degraded. Returns whether it needs another attempt.
    fn retry(&self, old: &mut Reopened) -> anyhow::Result<bool> {
        // An image that was unmounted or replaced meanwhile needs nothing more.
        if !self
            .0
            .namespace
            .table()
            .is_served_by(old.mount(), old.instance.as_ref())
        {
            return Ok(false);
        }

        if old.instance.is_some() {
            // Fails early, without reading the bootstrap, if something is still missing.
            let spec = old.image.saved_spec()?.spec()?;
            self.store(&spec.config)?;
            for path in spec.config.backend.ca_cert_files() {
                lock(&self.0.certificates)
                    .copy(path)
                    .map(drop)
                    .or_else(|_| std::fs::metadata(path).map(drop))?;
            }
        }

        let (instance, complete) = self.open_best_effort(&old.image)?;
        // A degraded instance is only replaced by a complete one.
        if old.instance.is_some() && !complete {
            return Ok(true);
        }
        self.apply_runtime_settings(&instance);
        if !self
            .0
            .namespace
            .install_reopened(old.mount(), old.instance.as_ref(), instance.clone())
        {
            return Ok(false);
        }

        self.enforce_cache_limits();
        self.serve_mirror();
        tracing::info!(mountpoint = instance.mountpoint(), complete, "image reopened");
        // This continues the prefetch that the previous daemon has left unfinished.
        instance.resume(&self.0.runtime);
        if let Some(replaced) = old.instance.replace(instance) {
            replaced.stop();
        }
        Ok(!complete)
    }

    /// Opens an image, without its cache directory or CA files if necessary. Also returns whether it is complete.
    fn open_best_effort(&self, image: &Image) -> anyhow::Result<(Arc<Instance>, bool)> {
        let mut saved = image.saved_spec()?;
        let summary = saved.summary.take();
        let spec = saved.spec()?;
        let inherited = |instance: Instance| {
            instance.inherit(image.progress);
            Arc::new(instance)
        };

        let mountpoint = &spec.mountpoint;
        let mut complete = true;
        let store = self.store(&spec.config).unwrap_or_else(|error| {
            tracing::warn!(mountpoint, %error, "serving the image without a cache until its directory is usable");
            complete = false;
            Store::in_memory(
                !spec.config.cache.skip_verification,
                self.0.runtime.clone(),
                self.0.jobs.clone(),
            )
        });

        // Only a backend error with CA files configured gets a second attempt, which uses their saved copies.
        let error = match self.open_in(spec.clone(), summary.clone(), &store) {
            Ok(instance) => return Ok((inherited(instance), complete)),
            Err(DaemonError::Instance(error))
                if matches!(*error, InstanceError::Backend(_)) && !spec.config.backend.ca_cert_files().is_empty() =>
            {
                error
            }
            Err(error) => return Err(error.into()),
        };
        let mut substitute = spec.clone();
        let copy = |path: &String| {
            let copy = lock(&self.0.certificates).copy(path).ok();
            let instead = if copy.is_some() {
                "using its saved copy"
            } else {
                "serving the image without it"
            };
            tracing::warn!(mountpoint, path, %error, "cannot use a CA file; {instead}");
            complete &= copy.is_some();
            copy
        };
        substitute
            .config
            .backend
            .set_ca_cert_files(spec.config.backend.ca_cert_files().iter().filter_map(copy).collect());
        // The instance keeps the original spec as its description, and not the paths of the copies.
        Ok((
            inherited(self.open_in(substitute, summary, &store)?.described_as(spec)),
            complete,
        ))
    }
}
