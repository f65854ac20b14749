//! Opening the images of a dead daemon again.
//!
//! A running nydusd needs neither its CA files nor its cache directory, so a successor serves without them, too. What it could not
//! open, or only in part, is tried again for as long as it is mounted.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use nix::sys::memfd::{MFdFlags, memfd_create};
use nydus_registry::input;

use super::{Daemon, DaemonError, lock};
use crate::config::Config;
use crate::fuse::inodes::MountIndex;
use crate::fuse::namespace::saved::Image;
use crate::instance::{Instance, InstanceError};
use crate::reader::Store;

/// First and longest pause between attempts.
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// How the path of a copy in memory begins.
const COPIES: &str = "/proc/self/fd/";

/// The contents of the CA files that images were opened with, by path.
#[derive(Debug, Default)]
pub(super) struct Certificates {
    pub(super) contents: BTreeMap<String, String>,
    /// In memory, for files that are gone.
    copies: HashMap<String, File>,
}

impl Certificates {
    /// Keeps the files of an image that was opened.
    pub(super) fn remember(&mut self, config: &Config) {
        for path in ca_files(config).iter().filter(|path| !path.starts_with(COPIES)) {
            match input::read(path.as_ref(), input::MAX_LIST) {
                Ok(pem) => drop(self.contents.insert(path.clone(), String::from_utf8_lossy(&pem).into_owned())),
                Err(error) => tracing::debug!(path, %error, "cannot keep a CA file for a successor"),
            }
        }
    }

    /// Returns a path that has what the file had when it was last used.
    fn copy(&mut self, path: &str) -> io::Result<String> {
        if !self.copies.contains_key(path) {
            let pem = self.contents.get(path).ok_or(io::ErrorKind::NotFound)?;
            let mut copy = File::from(memfd_create(c"nydusd-ca", MFdFlags::MFD_CLOEXEC)?);
            copy.write_all(pem.as_bytes())?;
            self.copies.insert(path.to_owned(), copy);
        }
        Ok(format!("{COPIES}{}", self.copies[path].as_raw_fd()))
    }
}

fn ca_files(config: &Config) -> &[String] {
    match &config.backend {
        nydus_registry::Config::Registry(registry) => &registry.ca_cert_files,
        nydus_registry::Config::LocalFs(_) => &[],
    }
}

/// An inherited image, and what serves it.
pub(super) struct Reopened {
    image: Image,
    pub(super) instance: Option<Arc<Instance>>,
    /// It lacks neither its cache nor a CA.
    complete: bool,
}

impl Reopened {
    pub(super) fn mount(&self) -> MountIndex {
        self.image.mount()
    }
}

impl Daemon {
    /// Opens what was mounted, some images at a time.
    pub(super) fn reopen(&self, images: &[Image]) -> Vec<Reopened> {
        let (opened, left) = (Mutex::new(Vec::new()), Mutex::new(images.iter()));
        let open = || {
            while let Some(image) = { lock(&left).next() } {
                let (instance, complete) = match self.open_as_far_as_possible(image) {
                    Ok((instance, complete)) => (Some(instance), complete),
                    Err(error) => {
                        tracing::error!(mount = image.mount().0, %error, "cannot reopen image after failover; its reads fail until a retry succeeds");
                        (None, false)
                    }
                };
                lock(&opened).push(Reopened { image: image.clone(), instance, complete });
            }
        };
        let threads = std::thread::available_parallelism().map_or(2, usize::from).min(images.len());
        std::thread::scope(|scope| {
            for _ in 1..threads {
                scope.spawn(open);
            }
            open();
        });
        opened.into_inner().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens those in the background that are not complete.
    pub(super) fn keep_reopening(&self, mut images: Vec<Reopened>) -> io::Result<()> {
        images.retain(|image| !image.complete);
        if images.is_empty() {
            return Ok(());
        }
        let daemon = self.clone();
        let retry = move || {
            let mut pause = PAUSES.0;
            while !images.is_empty() {
                std::thread::sleep(pause);
                pause = (pause * 2).min(PAUSES.1);
                images.retain_mut(|image| {
                    let retried = daemon.retry(image);
                    retried.inspect_err(|error| tracing::debug!(%error, "cannot reopen image")).unwrap_or(true)
                });
            }
        };
        std::thread::Builder::new().name("reopen".to_owned()).spawn(retry).map(drop)
    }

    /// Returns whether the image has to be tried again.
    fn retry(&self, old: &mut Reopened) -> anyhow::Result<bool> {
        if !self.0.namespace.table().is_served_by(old.mount(), old.instance.as_ref()) {
            return Ok(false);
        }
        if old.instance.is_some() {
            // What is missing shows here, before the bootstrap is read.
            let (spec, _) = old.image.recipe()?.spec()?;
            self.store(&spec.config)?;
            for path in ca_files(&spec.config) {
                lock(&self.0.certificates).copy(path).map(drop).or_else(|_| std::fs::metadata(path).map(drop))?;
            }
        }
        let (instance, complete) = self.open_as_far_as_possible(&old.image)?;
        if old.instance.is_some() && !complete {
            return Ok(true);
        }
        self.apply_changed_values(&instance);
        if !self.0.namespace.reopened(old.mount(), old.instance.as_ref(), instance.clone()) {
            return Ok(false);
        }
        tracing::info!(mountpoint = instance.mountpoint(), complete, "image reopened");
        instance.start_prefetch(&self.0.runtime);
        old.instance.replace(instance).inspect(|replaced| replaced.stop());
        Ok(!complete)
    }

    /// Opens an image, if need be without its cache directory or its CA files; returns also whether nothing is missing.
    fn open_as_far_as_possible(&self, image: &Image) -> anyhow::Result<(Arc<Instance>, bool)> {
        let (spec, extensions) = image.recipe()?.spec()?;
        let mountpoint = &spec.mountpoint;
        let mut complete = true;
        let store = self.store(&spec.config).unwrap_or_else(|error| {
            tracing::warn!(mountpoint, %error, "serving the image without a cache until its directory is usable");
            complete = false;
            Store::without_files(!spec.config.cache.skip_verification, self.0.runtime.clone())
        });
        let error = match self.open_in(spec.clone(), &store) {
            Ok(instance) => return Ok((Arc::new(instance.with(extensions)), complete)),
            Err(DaemonError::Instance(error))
                if matches!(*error, InstanceError::Backend(_)) && !ca_files(&spec.config).is_empty() =>
            {
                error
            }
            Err(error) => return Err(error.into()),
        };
        let mut substitute = spec.clone();
        if let nydus_registry::Config::Registry(registry) = &mut substitute.config.backend {
            let copy = |path: &String| {
                let copy = lock(&self.0.certificates).copy(path).ok();
                let instead = if copy.is_some() { "using its saved copy" } else { "serving the image without it" };
                tracing::warn!(mountpoint, path, %error, "cannot use a CA file; {instead}");
                complete &= copy.is_some();
                copy
            };
            registry.ca_cert_files = registry.ca_cert_files.iter().filter_map(copy).collect();
        }
        Ok((Arc::new(self.open_in(substitute, &store)?.with(extensions).described_as(spec)), complete))
    }
}
