//! The nydusd processes and the images that they mount.
//!
//! By default one shared daemon runs from the start and mounts each image as soon as it is pulled. In dedicated mode,
//! an image's daemon starts when the first snapshot on the image is prepared. An image stays mounted until its
//! bootstrap snapshot is removed, with or without containers. If a daemon dies, a successor takes over its mount
//! (`daemon`).
//!
//! Concurrent requests for an image share one mount attempt. Each waits at most two minutes; the attempt continues, so
//! a retry finds it further along. A daemon mounts images concurrently, and only its start and stop are exclusive.
//!
//! The intent to mount an image is recorded first, then nydusd mounts, then the image is recorded as live. After a kill
//! at any point, the database therefore lists every mount that nydusd may have. At startup, running daemons are adopted
//! and dead ones restarted.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::{BoxFuture, Shared};
use futures::{FutureExt as _, StreamExt as _};
use nydus_control::timeouts::RUNTIME_REQUEST;
use nydus_host::input::if_exists;
use nydus_host::mounts::is_mounted;
use nydus_host::sync::lock;
use nydus_node::auth::keychain::Keychain;
use nydus_node::config::{Mode, Recovery};
use nydus_node::jobs;
use nydus_node::labels::IdMap;
use nydus_node::layout::Layout;
use nydus_node::template;
use nydus_registry::BackendKind;
use nydus_registry::registry::{Reference, lending};
use nydusd_api::cache::CacheReport;
use nydusd_api::client::{Client, ClientError};
use nydusd_api::config::Template;
use nydusd_api::holder::HolderClient;
use nydusd_api::types::{DaemonState, MountRequest};
use tokio::sync::{OwnedRwLockWriteGuard, RwLockReadGuard};
use tokio_util::sync::CancellationToken;

use crate::blocking;
use crate::meta::{Instance, Meta, Record, Stage};
use crate::repositories::Repositories;
use crate::status::SnapshotError;

pub mod bootstrap;
pub(crate) mod cache;
mod credentials;
mod daemon;
mod equivalents;
mod erofs;
mod error;
pub(crate) mod failures;
mod local_blobs;
mod locations;
mod lower;
mod process;
mod routes;
pub(crate) mod schedule;
pub(crate) mod tls_probe;
mod version;

use cache::CacheReports;
use credentials::Credentials;
use daemon::{Daemon, Scope};
use erofs::ErofsMounts;
pub(crate) use error::ServeError;
use locations::Locations;
pub(crate) use lower::Lower;
use lower::root_owner;
pub use process::Process;
pub(crate) use routes::Routes;
use schedule::Schedule;
use template::ConfigureError;
use tls_probe::TlsProbe;
use version::{Version, version};

/// Limits remounts after a start, because each briefly costs as much as a process.
const MAX_CONCURRENT_REMOUNTS: usize = 16;

/// How often a daemon's process is checked. Including its start, a dead daemon is replaced well within five seconds.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The longest delay between attempts to restart a daemon.
const MAX_RESTART_DELAY: Duration = Duration::from_secs(5);

/// Name of the daemon that serves all images.
const SHARED: &str = "shared";

/// The settings of all daemons.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    /// The program.
    pub nydusd: PathBuf,
    /// How images are assigned to daemons.
    pub mode: Mode,
    /// The policy for a daemon that dies.
    pub recovery: Recovery,
    /// The number of FUSE threads; `None` uses nydusd's default.
    pub threads: Option<u32>,
    /// nydusd's log level.
    pub log_level: String,
    /// The size at which nydusd rotates its log, in MB; 0 disables rotation.
    pub log_rotation: u64,
    /// Whether daemons stop with the snapshotter.
    pub end_on_close: bool,
    /// The blob cache directory.
    pub work_dir: PathBuf,
    /// Whether to skip the verification of registry certificates.
    pub skip_verify: bool,
    /// kubelet's pull secrets.
    pub keychain: Keychain,
}

/// UID and GID of an image's root directory.
type Owner = (u32, u32);

type MountAttempt = Shared<BoxFuture<'static, Result<Owner, Arc<ServeError>>>>;

/// All daemons of one root. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Daemons {
    inner: Arc<Inner>,
}

#[derive(derive_more::Debug)]
// The template may hold credentials.
#[debug("Daemons(settings: {settings:?})")]
struct Inner {
    layout: Layout,
    settings: Settings,
    template: Template,
    meta: Arc<Meta>,
    /// Differs from the settings if images of the other mode were still mounted at startup.
    mode: Mutex<Mode>,
    /// The program of the settings, or that of the last upgrade.
    program: Mutex<PathBuf>,
    daemons: Mutex<HashMap<String, Arc<Daemon>>>,
    attempts: Mutex<HashMap<u64, MountAttempt>>,
    repositories: Arc<Repositories>,
    locations: Arc<Locations>,
    credentials: Arc<Credentials>,
    routes: Arc<Routes>,
    caches: Arc<CacheReports>,
    schedule: Arc<Schedule>,
    erofs: Arc<ErofsMounts>,
    tls_probe: TlsProbe,
    closing: CancellationToken,
}

/// The status of a daemon, for the system API and metrics.
#[derive(Debug, Clone)]
pub(crate) struct Report {
    /// The daemon's name.
    pub name: String,
    /// Its process ID, if it is running.
    pub pid: Option<i32>,
    /// Its API socket.
    pub socket: PathBuf,
    /// Its mountpoint.
    pub mountpoint: PathBuf,
    /// The bootstrap snapshots that it serves.
    pub images: Vec<u64>,
}

/// An image that is ready to be mounted.
struct Prepared {
    instance: Instance,
    bootstrap: PathBuf,
    config: String,
}

impl Daemons {
    /// Starts nothing; [`Daemons::begin_recovery`] finds the daemons of the previous run.
    pub(crate) fn new(layout: Layout, settings: Settings, template: Template, meta: Arc<Meta>) -> Self {
        let keychain = &settings.keychain;
        let repositories = Arc::new(Repositories::new(meta.clone(), keychain.clone()));
        let locations = Arc::new(Locations::new(
            layout.clone(),
            template.clone(),
            settings.skip_verify,
            meta.clone(),
            repositories.clone(),
        ));
        let credentials = Arc::new(Credentials::new(
            layout.clone(),
            meta.clone(),
            keychain.clone(),
            locations.clone(),
        ));
        let routes = Routes {
            layout: layout.clone(),
            settings: settings.clone(),
            template: template.clone(),
            meta: meta.clone(),
            locations: locations.clone(),
            credentials: credentials.clone(),
        };
        let complete_after = template.extensions().complete_after;
        let schedule = Arc::new(Schedule::new(layout.clone(), meta.clone(), complete_after));
        let inner = Inner {
            mode: Mutex::new(settings.mode),
            program: Mutex::new(settings.nydusd.clone()),
            daemons: Mutex::default(),
            attempts: Mutex::default(),
            routes: Arc::new(routes),
            caches: Arc::new(CacheReports::new(
                meta.clone(),
                repositories.clone(),
                schedule.clone(),
                &template,
            )),
            schedule,
            erofs: Arc::new(ErofsMounts::new(layout.clone(), meta.clone(), &template)),
            tls_probe: TlsProbe::new(&template, settings.skip_verify),
            closing: CancellationToken::new(),
            layout,
            settings,
            template,
            meta,
            repositories,
            locations,
            credentials,
        };
        Self { inner: Arc::new(inner) }
    }

    pub(crate) fn repositories(&self) -> &Arc<Repositories> {
        &self.inner.repositories
    }

    pub(crate) fn locations(&self) -> &Arc<Locations> {
        &self.inner.locations
    }

    pub(crate) fn credentials(&self) -> &Arc<Credentials> {
        &self.inner.credentials
    }

    pub(crate) fn routes(&self) -> &Arc<Routes> {
        &self.inner.routes
    }

    pub(crate) fn caches(&self) -> &Arc<CacheReports> {
        &self.inner.caches
    }

    pub(crate) fn schedule(&self) -> &Schedule {
        &self.inner.schedule
    }

    pub(crate) fn is_mounted(&self, image: u64) -> bool {
        let daemon = self.inner.daemon_of(image);
        daemon.is_some_and(|daemon| daemon.lock().mounted.contains_key(&image))
    }

    /// Returns whether nydusd has fetched an image whole since it has mounted it.
    pub(crate) async fn has_completed(&self, image: u64) -> Result<bool, ClientError> {
        let Some(daemon) = self.inner.daemon_serving(image) else {
            return Ok(false);
        };
        match daemon.client().get::<CacheReport>(cache::COUNTERS).await {
            // Upstream's nydusd completes no image, and a successor knows what a dead one has done.
            Err(error) if error.is_not_found() || error.is_lost() => Ok(false),
            report => Ok(report?.completed.contains(&daemon.path_of(image))),
        }
    }

    /// Returns the blobs of all images, mounted or not; `None` if those of an image are unknown.
    pub(crate) async fn listed_blobs(&self) -> Result<Option<HashSet<String>>, SnapshotError> {
        blocking::on(&self.inner.meta, Meta::used_blobs).await
    }

    /// Locks the daemons of the previous run. The returned future adopts or restarts them, and mounts every recorded
    /// image.
    ///
    /// Requests may be served as soon as this returns: each waits until its daemon is recovered, and then only for its
    /// own image.
    pub(crate) async fn begin_recovery(&self) -> BoxFuture<'static, ()> {
        let inner = &self.inner;
        let instances = match inner.meta.instances() {
            Ok(instances) => instances,
            Err(error) => {
                tracing::error!(
                    error = error.full_text(),
                    "recovery failed: cannot list the images of the previous run"
                );
                return std::future::ready(()).boxed();
            }
        };

        inner.remove_unrecorded_configs(&instances);
        tokio::spawn(inner.erofs.clone().keep_sweeping(inner.closing.clone()));

        let mut names: BTreeSet<String> = instances.into_iter().map(|instance| instance.daemon).collect();
        // The mountpoints of shared and dedicated daemons overlap, so the previous mode stays while it has images.
        inner.select_mode(&names);

        // The shared daemon may run without any image.
        if inner.layout.api_socket(SHARED).exists() {
            names.insert(SHARED.to_owned());
        }

        let mut daemons = Vec::new();
        for name in names {
            let daemon = inner.daemon(&name);
            let op_lock = daemon.op_lock.clone().write_owned().await;
            daemons.push(inner.clone().recover_one(daemon, op_lock));
        }
        let daemons = futures::future::join_all(daemons);
        let all = self.clone();
        async move {
            daemons.await;
            // The shared nydusd starts before an image needs it, and images whose snapshot is gone are unmounted.
            all.start_ahead();
            all.release_orphans().await;
        }
        .boxed()
    }

    /// Mounts the image of the bootstrap snapshot `record` if necessary, and returns the owner of its root.
    ///
    /// # Errors
    /// `Unavailable` if nydusd does not start or the mount takes more than two minutes; otherwise the image's error.
    pub(crate) async fn serve(&self, record: &Record) -> Result<Owner, SnapshotError> {
        let image = record.id;
        // A registry without TLS would give the container only I/O errors, so it is probed during the mount. That
        // refuses the image unless it has another source.
        let refused = self.inner.tls_probe.refuses(&record.labels);
        let served = async {
            if let Some(owner) = self.inner.daemon_of(image).and_then(|daemon| daemon.serving(image)) {
                return Ok(Ok(owner));
            }
            tokio::time::timeout(RUNTIME_REQUEST, self.inner.attempt(record)).await
        };
        let (refused, served) = tokio::join!(refused, served);
        if let Some(reason) = refused
            && self.inner.locations.alternatives(record.clone()).await?.is_empty()
        {
            return Err(SnapshotError::Image(format!("image of snapshot {image}: {reason}")));
        }
        match served {
            Ok(Ok(owner)) => Ok(owner),
            Ok(Err(error)) => Err(error.status(image)),
            Err(_) => Err(SnapshotError::Unavailable(format!(
                "mount of snapshot {image} timed out after {} s and continues in the background: retry, or check \
                 nydusd's log",
                RUNTIME_REQUEST.as_secs()
            ))),
        }
    }

    /// Returns the EROFS mount of the image `record`, and the owner of its root; `None` if a container is to use FUSE.
    pub(crate) async fn erofs_lower(
        &self,
        record: &Record,
        map: Option<&IdMap>,
    ) -> Result<Option<(Owner, Lower)>, SnapshotError> {
        self.inner.erofs.lower(self, record, map).await
    }

    /// Starts the shared nydusd in the background, unless it is running.
    pub(crate) fn start_ahead(&self) {
        if self.inner.premounts() && !self.inner.daemon(SHARED).alive() {
            let inner = self.inner.clone();
            jobs::spawn(async move {
                if let Err(error) = inner.start_if_dead(&inner.daemon(SHARED)).await {
                    tracing::warn!(%error, "cannot start nydusd; lazy images will not run");
                }
            });
        }
    }

    /// Mounts the image of a bootstrap snapshot in the background. A failure is retried, and returned, when a container
    /// needs the image.
    pub(crate) fn mount_ahead(&self, record: &Record) {
        if self.inner.premounts() {
            let image = record.id;
            let attempt = self.inner.attempt(record);
            jobs::spawn(async move {
                if let Err(error) = attempt.await {
                    tracing::info!(image, %error, "cannot mount the pulled image; retrying when a container needs it");
                }
            });
        }
    }

    /// Tells the nydusd of an image that its blobs have arrived on the node. A later mount finds them by itself.
    pub(crate) async fn prefer_local(&self, image: u64) {
        let attempt = lock(&self.inner.attempts).get(&image).cloned();
        // The caller that has started the mount reports its failure.
        if let Some(attempt) = attempt
            && attempt.await.is_err()
        {
            return;
        }
        let Some(daemon) = self.inner.daemon_serving(image) else {
            return;
        };
        let setting = [("local_first".to_owned(), "true".to_owned())].into();
        if let Err(error) = daemon.client().set_config(Some(&daemon.path_of(image)), &setting).await {
            tracing::warn!(
                image,
                %error,
                "nydusd will read the downloaded blobs of an image only when its registry fails"
            );
        }
    }

    /// Starts the TLS probe for an image that is being pulled, so that no container waits for it.
    pub(crate) fn expect(&self, image: &str) {
        self.inner.tls_probe.ask(image);
    }

    /// Unmounts the image of a removed bootstrap snapshot. [`Daemons::release_orphans`] retries after a failure.
    pub(crate) async fn release(&self, image: u64) {
        self.inner.locations.forget(image);
        self.inner.erofs.sweep().await;
        if let Err(error) = self.inner.unmount(image).await {
            tracing::warn!(image, %error, "cannot unmount unused image");
        }
    }

    /// Unmounts images whose bootstrap snapshot is gone.
    pub(crate) async fn release_orphans(&self) {
        let found = blocking::on(&self.inner.meta, |meta| {
            let mut orphans = Vec::new();
            for instance in meta.instances()? {
                if meta.by_id(instance.id)?.is_none() {
                    orphans.push(instance.id);
                }
            }
            Ok(orphans)
        })
        .await;
        match found {
            Ok(orphans) => {
                for image in orphans {
                    self.release(image).await;
                }
            }
            Err(error) => tracing::warn!(error = error.full_text(), "cannot list unused images"),
        }
    }

    /// Returns the status of all daemons, sorted by name.
    pub(crate) fn report(&self) -> Vec<Report> {
        let daemons = lock(&self.inner.daemons);
        let mut reports: Vec<Report> = daemons
            .values()
            .map(|daemon| {
                let state = daemon.lock();
                let mut images: Vec<u64> = state.mounted.keys().copied().collect();
                images.sort_unstable();
                Report {
                    name: daemon.name.clone(),
                    pid: state.process.filter(Process::alive).map(|process| process.pid()),
                    socket: daemon.socket.clone(),
                    mountpoint: daemon.mountpoint.clone(),
                    images,
                }
            })
            .collect();
        reports.sort_by(|one, other| one.name.cmp(&other.name));
        reports
    }

    /// Replaces every running nydusd with `program`, and uses it for new daemons.
    ///
    /// # Errors
    /// Stops at the first daemon whose upgrade fails.
    pub(crate) async fn upgrade(&self, program: &Path) -> Result<(), String> {
        let program = program
            .canonicalize()
            .map_err(|error| format!("{}: {error}", program.display()))?;
        version(&program).await?;
        // The program is set first, so that a daemon that starts meanwhile runs it.
        let previous = self.inner.set_program(program.clone());
        let all: Vec<_> = lock(&self.inner.daemons).values().cloned().collect();
        for daemon in all {
            // A dead daemon has a holder, too; one that is being started has none yet.
            if daemon.query_holder(HolderClient::status).await.is_none() {
                let _guard = daemon.op_lock.read().await;
                if !daemon.alive() && !daemon.adopt_successor().await {
                    continue;
                }
            }
            if let Err(error) = daemon.replace(&program).await {
                self.inner.set_program(previous);
                return Err(format!("daemon {}: {error}", daemon.name));
            }
            tracing::info!(daemon = daemon.name, to = %program.display(), "nydusd upgraded under running containers");
        }
        Ok(())
    }

    /// Stops monitoring. Daemons keep running, unless they have no image or `end_on_close` is set.
    pub(crate) async fn close(&self) {
        self.inner.closing.cancel();
        if self.inner.settings.end_on_close
            && let Err(error) = blocking::on(&self.inner.erofs, |erofs| erofs.unmount_unused(|_| Ok(None))).await
        {
            tracing::warn!(error = error.full_text(), "cannot unmount EROFS mounts");
        }
        let daemons: Vec<_> = lock(&self.inner.daemons).values().cloned().collect();
        for daemon in daemons {
            let ends = || self.inner.settings.end_on_close || !self.inner.is_used(&daemon);
            if ends() {
                let _guard = daemon.op_lock.write().await;
                if ends() {
                    daemon.stop().await;
                }
            }
        }
    }
}

impl Inner {
    /// Starts to mount an image, or joins the running attempt.
    fn attempt(self: &Arc<Self>, record: &Record) -> MountAttempt {
        let image = record.id;
        let mut attempts = lock(&self.attempts);
        if let Some(running) = attempts.get(&image) {
            return running.clone();
        }
        let inner = self.clone();
        let record = record.clone();
        // The mount runs in its own task, so that it outlives the call that started it.
        let task = jobs::spawn(async move {
            let result = inner.mount(&record).await.map_err(Arc::new);
            lock(&inner.attempts).remove(&record.id);
            result
        });
        let joined =
            task.map(|ended| ended.unwrap_or_else(|error| Err(Arc::new(ServeError::Records(error.to_string())))));
        let attempt = joined.boxed().shared();
        attempts.insert(image, attempt.clone());
        attempt
    }

    /// Whether an image is recorded for the daemon; true if the database cannot be read.
    fn is_used(&self, daemon: &Daemon) -> bool {
        match self.images_of(daemon) {
            Ok(images) => !images.is_empty(),
            Err(error) => {
                tracing::warn!(error = error.full_text(), "cannot check whether nydusd is in use");
                true
            }
        }
    }

    /// Lists the images that are recorded for a daemon.
    fn images_of(&self, daemon: &Daemon) -> Result<Vec<u64>, SnapshotError> {
        let mut instances = self.meta.instances()?;
        instances.retain(|instance| instance.daemon == daemon.name);
        Ok(instances.iter().map(|instance| instance.id).collect())
    }

    fn mode(&self) -> Mode {
        *lock(&self.mode)
    }

    fn name_for(&self, image: u64) -> String {
        match self.mode() {
            Mode::Shared => SHARED.to_owned(),
            Mode::Dedicated => format!("image-{image}"),
        }
    }

    fn daemon_of(&self, image: u64) -> Option<Arc<Daemon>> {
        let name = self.name_for(image);
        lock(&self.daemons).get(&name).cloned()
    }

    fn daemon_serving(&self, image: u64) -> Option<Arc<Daemon>> {
        self.daemon_of(image).filter(|daemon| daemon.serving(image).is_some())
    }

    /// Returns the daemon with this name, and registers it if it is new.
    fn daemon(&self, name: &str) -> Arc<Daemon> {
        let mut daemons = lock(&self.daemons);
        let new = || Arc::new(Daemon::new(name, &self.layout, self.caches.unreported.clone()));
        daemons.entry(name.to_owned()).or_insert_with(new).clone()
    }

    /// Only shared mode starts and mounts ahead, because a process for every image that may never run costs too much.
    fn premounts(self: &Arc<Self>) -> bool {
        self.mode() == Mode::Shared && !self.closing.is_cancelled()
    }

    /// Mounts one image, and starts its daemon if necessary.
    async fn mount(self: &Arc<Self>, record: &Record) -> Result<Owner, ServeError> {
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
    async fn start_if_dead<'d>(
        self: &Arc<Self>,
        daemon: &'d Arc<Daemon>,
    ) -> Result<RwLockReadGuard<'d, ()>, ServeError> {
        let exclusive = daemon.op_lock.write().await;
        if !daemon.alive() {
            self.start(daemon).await?;
            if daemon.serves == Scope::All {
                jobs::spawn(self.clone().mount_recorded(daemon.clone()));
            }
        }
        Ok(exclusive.downgrade())
    }

    /// Starts a daemon whose process is gone, unless it has a successor. The caller holds its `op_lock`.
    async fn start(self: &Arc<Self>, daemon: &Arc<Daemon>) -> Result<(), ServeError> {
        if !daemon.adopt_successor().await {
            self.log_lost_containers(daemon);
            daemon.spawn(&self.program(), &self.layout, &self.settings).await?;
        }
        self.watch(daemon);
        Ok(())
    }

    /// Logs the containers whose mount has lost its server.
    fn log_lost_containers(&self, daemon: &Daemon) {
        if !is_mounted(&daemon.mountpoint).unwrap_or(false) {
            return;
        }
        let found = self
            .users_of(daemon)
            .unwrap_or_else(|error| vec![format!("unknown ({})", error.full_text())]);
        if !found.is_empty() {
            tracing::error!(
                daemon = daemon.name,
                containers = found.join(" "),
                "nydusd and its holder died: these containers lost their files and must be restarted"
            );
        }
    }

    /// Returns the snapshot keys of the containers on a daemon's images.
    fn users_of(&self, daemon: &Daemon) -> Result<Vec<String>, SnapshotError> {
        Ok(self.meta.containers(&self.images_of(daemon)?)?.concat())
    }

    /// Writes the configuration of an image and records the intent to mount it.
    async fn prepare(&self, daemon: &Daemon, record: &Record, stage: Stage) -> Result<Prepared, ServeError> {
        match self.prepare_as_recorded(daemon, record, stage).await {
            // A slow containerd may have yet to tell the image's source.
            Err(ServeError::Configure(ConfigureError::NoReference)) => {
                self.repositories.refresh_patiently().await;
                self.prepare_as_recorded(daemon, record, stage).await
            }
            prepared => prepared,
        }
    }

    /// As [`Self::prepare`], but waits only briefly for containerd.
    async fn prepare_as_recorded(
        &self,
        daemon: &Daemon,
        record: &Record,
        stage: Stage,
    ) -> Result<Prepared, ServeError> {
        let image = record.id;
        let layout = self.layout.clone();
        let labels = record.labels.clone();
        let template = self.template.clone();
        let settings = self.settings.clone();

        // An image that was loaded from an archive names no repository, so containerd's records must tell its source.
        let no_reference = local_blobs::lacks_reference(&template, &labels);
        if no_reference {
            self.repositories.refresh().await;
        }
        let file = self.layout.image_config(&daemon.name, image);
        let meta = self.meta.clone();
        let record = record.clone();
        let daemon = daemon.name.clone();

        let work = blocking::spawn(move || -> Result<Prepared, ServeError> {
            let found = bootstrap::find(&layout.upper(image))?;
            let (mut template, labels) = if no_reference {
                local_blobs::resolve_source(template, &meta, &layout, image, found.blobs.as_deref())?
            } else if let Some(blobs) = &found.blobs {
                let template = local_blobs::prefer_downloaded(template, &meta, &layout, &record, blobs)?;
                (template, labels)
            } else {
                (template, labels)
            };

            // Blobs that containerd's content store has are read there before the registry is asked.
            if template.backend_type().is_some_and(BackendKind::is_remote)
                && local_blobs::is_any_stored(&meta, &layout, image, found.blobs.as_deref().unwrap_or_default())?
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

            let instance = Instance {
                id: image,
                daemon,
                image: filled.image,
                blobs: found.blobs,
                stage,
            };
            meta.set_instance(&instance)?;
            Ok(Prepared {
                instance,
                bootstrap: found.path,
                config: filled.text,
            })
        });
        work.await.map_err(|error| ServeError::Records(error.to_string()))?
    }

    /// Mounts a prepared image in a running daemon, and records it as live.
    async fn finish(&self, daemon: &Daemon, prepared: Prepared) -> Result<Owner, ServeError> {
        let mut instance = prepared.instance;
        let image = instance.id;

        // A dedicated daemon got its image on its command line.
        if daemon.serves == Scope::All {
            let reference = instance.image.as_ref().and_then(|name| name.parse::<Reference>().ok());
            let request = MountRequest {
                tokens: reference.map_or_else(Vec::new, |it| lending::recent(it.repository())),
                ..MountRequest::rafs(prepared.bootstrap.to_string_lossy(), prepared.config)
            };
            request_mount(daemon, image, request).await?;
        }
        let owner = root_owner(self.layout.rafs(image)).await?;

        instance.stage = Stage::Live;
        let reference = instance.image.clone();
        let blobs = instance.blobs.as_ref().map_or(0, Vec::len);
        if let Err(error) = blocking::on(&self.meta, move |meta| meta.set_instance(&instance)).await {
            // The snapshot was removed meanwhile, so nothing else would unmount the image.
            if daemon.serves == Scope::All
                && let Err(error) = daemon.client().umount(&format!("/{image}")).await
            {
                tracing::warn!(image, %error, "cannot unmount unrecorded image");
            }
            return Err(error.into());
        }
        daemon.set_mounted(image, owner);
        tracing::info!(image, reference, blobs, daemon = daemon.name, "image mounted");
        Ok(owner)
    }

    /// Mounts the recorded images that a running daemon lacks.
    async fn mount_recorded(self: Arc<Self>, daemon: Arc<Daemon>) {
        let present = match daemon.client().info().await {
            Ok(info) if info.state == DaemonState::Running => info.backend_collection.unwrap_or_default(),
            _ => Default::default(),
        };
        let images = match self.images_of(&daemon) {
            Ok(images) => images,
            Err(error) => {
                tracing::error!(error = error.full_text(), "cannot remount images");
                return;
            }
        };
        let inner = &self;
        let daemon = &daemon;
        let present = &present;
        futures::stream::iter(images)
            .for_each_concurrent(MAX_CONCURRENT_REMOUNTS, async |image| {
                let is_present = present.contains_key(&format!("/{image}"));
                match inner.remount(daemon, image, is_present).await {
                    Ok(true) => {}
                    Ok(false) => tracing::debug!(image, "bootstrap missing; image not remounted"),
                    // The next request for the image retries and returns the error.
                    Err(error) => tracing::warn!(image, %error, "cannot remount image"),
                }
            })
            .await;
    }

    /// Mounts a recorded image, unless it is `present` in nydusd and readable. Returns false if its snapshot is gone.
    async fn remount(self: &Arc<Self>, daemon: &Daemon, image: u64, present: bool) -> Result<bool, Arc<ServeError>> {
        let record = self.meta.by_id(image).map_err(|error| Arc::new(error.into()))?;
        let Some(record) = record else { return Ok(false) };
        if present && let Ok(owner) = root_owner(self.layout.rafs(image)).await {
            daemon.set_mounted(image, owner);
            return Ok(true);
        }
        self.attempt(&record).await?;
        Ok(true)
    }

    /// Unmounts an image, and deletes its record and configuration. A dedicated daemon stops with its image.
    async fn unmount(&self, image: u64) -> Result<(), ServeError> {
        let Some(instance) = self.meta.instance(image)? else {
            return Ok(());
        };
        let daemon = self.daemon(&instance.daemon);
        match daemon.serves {
            Scope::All => {
                let _guard = daemon.op_lock.read().await;
                let unmount = |client: Client| async move { client.umount(&format!("/{image}")).await };
                match daemon.call(unmount).await {
                    Ok(()) => {}
                    Err(error) if error.not_mounted() || error.is_unreachable() => {}
                    Err(error) => return Err(error.into()),
                }
            }
            Scope::One(_) => {
                let _guard = daemon.op_lock.write().await;
                daemon.stop().await;
            }
        }

        daemon.lock().mounted.remove(&image);
        self.credentials.forget(image);
        self.schedule.forget(image);

        // This also marks the image's cached blobs as candidates for deletion.
        blocking::on(&self.meta, move |meta| meta.forget_instance(image)).await?;

        let config = self.layout.image_config(&daemon.name, image);
        if let Some(directory) = config.parent() {
            log_removal_error(std::fs::remove_dir_all(directory), directory);
        }
        if daemon.serves == Scope::One(image) {
            lock(&self.daemons).remove(&daemon.name);
            for directory in [
                self.layout.daemon_config(&daemon.name),
                self.layout.logs().join(&daemon.name),
                self.layout.sockets_of(&daemon.name),
            ] {
                log_removal_error(std::fs::remove_dir_all(&directory), &directory);
            }
            log_removal_error(std::fs::remove_dir(&daemon.mountpoint), &daemon.mountpoint);
        }
        tracing::info!(image, daemon = daemon.name, "image unmounted");
        self.stop_if_outdated(&daemon).await;
        Ok(())
    }

    /// Removes the configurations of unrecorded images, which a kill just before or after the record's lifetime leaves.
    fn remove_unrecorded_configs(&self, instances: &[Instance]) {
        // The snapshotter creates only numeric names.
        let unused = |image: &str, daemon: &str| {
            let recorded = |id| instances.iter().any(|it| it.daemon == daemon && it.id == id);
            image.parse().is_ok_and(|id: u64| !recorded(id))
        };
        for daemon in directories_in(&self.layout.configurations()) {
            let directory = self.layout.daemon_config(&daemon);
            for image in directories_in(&directory) {
                if !unused(&image, &daemon) {
                    continue;
                }
                let path = directory.join(image);
                if let Err(error) = std::fs::remove_dir_all(&path) {
                    tracing::warn!(path = %path.display(), %error, "cannot delete unused nydusd configuration");
                }
                if daemon != SHARED {
                    // A dedicated daemon's directory is now empty. If it is not, it stays.
                    let _ = std::fs::remove_dir(&directory);
                }
            }
        }
    }

    /// The mountpoints of the two modes overlap, so the mode changes only when no image of the old one is left.
    fn select_mode(&self, names: &BTreeSet<String>) {
        let used = match names.iter().next().map(String::as_str) {
            None => return,
            Some(SHARED) => Mode::Shared,
            Some(_) => Mode::Dedicated,
        };
        if used != self.settings.mode {
            tracing::warn!(
                wanted = ?self.settings.mode,
                ?used,
                "daemon_mode change postponed until all images of the old mode are removed"
            );
            *lock(&self.mode) = used;
        }
    }

    /// Adopts a daemon of the previous run, or restarts it if it has died. An outdated one is upgraded.
    async fn recover_one(self: Arc<Self>, daemon: Arc<Daemon>, op_lock: OwnedRwLockWriteGuard<()>) {
        match daemon.adopt().await {
            Some(process) => {
                tracing::info!(daemon = daemon.name, pid = process.pid(), "adopted running nydusd");
                daemon.lock().process = Some(process);
                if daemon.serves == Scope::All && self.mode() == Mode::Dedicated {
                    // It has no image, and its mount covers the mountpoints of dedicated daemons.
                    daemon.stop().await;
                    return;
                }
                if self.settings.recovery == Recovery::None {
                    // The holder keeps the mount open and restarts nydusd. One may be left from a run under another
                    // policy.
                    daemon.query_holder(HolderClient::close).await;
                }
                drop(op_lock);
                self.watch(&daemon);
                self.clone().mount_recorded(daemon.clone()).await;
                self.upgrade_if_outdated(&daemon).await;
                self.stop_if_outdated(&daemon).await;
            }
            None => {
                // Its holder may be restarting a broken program, which the installed one may fix.
                if daemon.query_holder(HolderClient::status).await.is_some() {
                    self.upgrade_if_outdated(&daemon).await;
                }
                if let Err(error) = self.restart(&daemon, op_lock).await {
                    // Unconverted images must still work. A request for one of this daemon's images retries the start and
                    // returns the error.
                    tracing::error!(daemon = daemon.name, %error, "cannot restart nydusd");
                    self.watch(&daemon);
                }
            }
        }
    }

    /// Restarts a dead daemon with all its images. `op_lock` holds the daemon's `op_lock`.
    async fn restart(
        self: &Arc<Self>,
        daemon: &Arc<Daemon>,
        op_lock: OwnedRwLockWriteGuard<()>,
    ) -> Result<(), ServeError> {
        if let Scope::One(image) = daemon.serves {
            let Some(record) = self.meta.by_id(image)? else {
                daemon.stop().await;
                return Ok(());
            };
            let prepared = self.prepare(daemon, &record, Stage::Live).await?;
            self.start(daemon).await?;
            self.finish(daemon, prepared).await?;
            return Ok(());
        }

        // The shared daemon is restarted only if it has an image.
        if self.images_of(daemon)?.is_empty() {
            daemon.stop().await;
            return Ok(());
        }
        self.start(daemon).await?;

        // Only the start is exclusive. Mounts share the lock.
        drop(op_lock);
        self.clone().mount_recorded(daemon.clone()).await;
        Ok(())
    }

    /// Starts to monitor a daemon, unless it is monitored already, and reports to its new process.
    fn watch(self: &Arc<Self>, daemon: &Arc<Daemon>) {
        daemon.report_all();
        if std::mem::replace(&mut daemon.lock().watched, true) {
            return;
        }
        let inner = self.clone();
        let daemon = daemon.clone();
        let reporter = inner.clone();
        let reported = daemon.clone();
        let reporting = jobs::JOBS.track(async move { reporter.caches.keep_reporting(&reported).await });
        tokio::spawn(async move {
            let closing = inner.closing.clone();
            tokio::select! {
                () = closing.cancelled() => {}
                () = inner.supervise(&daemon) => {}
                () = reporting => {}
            }
            daemon.lock().watched = false;
        });
    }

    /// Polls a daemon. When it dies, adopts its successor or restarts it with backoff. Returns if it is to stay dead.
    async fn supervise(self: &Arc<Self>, daemon: &Arc<Daemon>) {
        let mut delay = POLL_INTERVAL;
        loop {
            tokio::time::sleep(delay).await;
            if daemon.alive() {
                delay = POLL_INTERVAL;
                continue;
            }

            // A caller that waits for the snapshotter to settle also waits for this recovery.
            let _job = jobs::JOBS.begin();
            let op_lock = daemon.op_lock.clone().write_owned().await;
            // A dedicated daemon is stopped after its snapshot is removed, but before its image is forgotten.
            let removed = matches!(daemon.serves, Scope::One(image) if matches!(self.meta.by_id(image), Ok(None)));
            let wanted = !removed && self.is_used(daemon);
            if daemon.alive() {
                continue;
            }
            if !wanted {
                // It has no image; the next image starts it.
                return;
            }
            if self.settings.recovery == Recovery::None {
                tracing::error!(
                    daemon = daemon.name,
                    "nydusd died; recover_policy is none, so it restarts only on demand"
                );
                return;
            }

            // The holder, a process that keeps the mount open, starts a successor by itself, under which containers go
            // on.
            if daemon.adopt_successor().await {
                delay = POLL_INTERVAL;
                continue;
            }
            if delay == POLL_INTERVAL {
                tracing::warn!(daemon = daemon.name, "nydusd died; restarting it");
            }
            match self.restart(daemon, op_lock).await {
                Ok(()) => delay = POLL_INTERVAL,
                Err(error) => {
                    delay = (delay * 2).min(MAX_RESTART_DELAY);
                    tracing::error!(daemon = daemon.name, %error, again_in = ?delay, "cannot restart nydusd");
                }
            }
        }
    }

    /// Returns the program for new daemons.
    fn program(&self) -> PathBuf {
        lock(&self.program).clone()
    }

    fn set_program(&self, program: PathBuf) -> PathBuf {
        std::mem::replace(&mut lock(&self.program), program)
    }

    /// Replaces an adopted daemon if the installed program differs or the daemon does not respond.
    async fn upgrade_if_outdated(&self, daemon: &Daemon) {
        let program = self.program();
        let installed = match version(&program).await {
            Ok(installed) => installed,
            Err(error) => {
                return tracing::warn!(%error, "upgrade skipped: cannot get the version of the installed nydusd");
            }
        };
        let running = daemon.client().info().await.map(|info| Version::of(&info.version));
        if running.as_ref().is_ok_and(|running| *running == installed) && !daemon.is_another_build(&program).await {
            return;
        }

        let from = running.map_or_else(|error| format!("unknown ({error})"), |running| running.to_string());
        let to = installed.to_string();

        // Only a holder process can keep the mount open while nydusd is replaced.
        if daemon.query_holder(HolderClient::status).await.is_none() {
            tracing::info!(
                daemon = daemon.name,
                from,
                to,
                "upgrade postponed: nydusd has no holder, and runs until its last image is removed"
            );
            daemon.lock().outdated = true;
            return;
        }
        match daemon.replace(&program).await {
            Ok(()) => tracing::info!(
                daemon = daemon.name,
                from,
                to,
                "nydusd upgraded under running containers"
            ),
            Err(error) => tracing::warn!(daemon = daemon.name, from, to, error, "nydusd upgrade failed"),
        }
    }

    /// Stops an outdated daemon once it has no image. The next image starts the installed program.
    async fn stop_if_outdated(&self, daemon: &Daemon) {
        if !daemon.lock().outdated {
            return;
        }
        let _guard = daemon.op_lock.write().await;
        if !self.is_used(daemon) && std::mem::take(&mut daemon.lock().outdated) {
            tracing::info!(
                daemon = daemon.name,
                "stopping outdated nydusd: its last image was removed"
            );
            daemon.stop().await;
        }
    }
}

/// Asks the shared daemon to mount an image.
async fn request_mount(daemon: &Daemon, image: u64, request: MountRequest) -> Result<(), ServeError> {
    let request = Arc::new(request);
    let mount = |client: Client| {
        let request = request.clone();
        async move { client.mount(&format!("/{image}"), &request).await }
    };
    match daemon.call(mount).await {
        // An earlier request has mounted it, possibly in the previous run.
        Err(error) if error.already_mounted() => Ok(()),
        result => Ok(result?),
    }
}

fn log_removal_error(result: std::io::Result<()>, path: &Path) {
    if let Err(error) = if_exists(result) {
        tracing::debug!(path = %path.display(), %error, "cannot delete unused file");
    }
}

/// Returns the names of the subdirectories; none if the directory cannot be read.
fn directories_in(directory: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let directories = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    directories
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect()
}
