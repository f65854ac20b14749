//! Starts all components and serves until a signal arrives.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nydus_control::offload::Name;
use nydus_host::input::if_exists;
use nydus_host::private::is_full;
use nydus_node::auth::keychain::Keychain;
use nydus_node::auth::providers::Providers;
use nydus_node::config::{self, Config};
use nydus_node::estargz::Indexer;
use nydus_node::hosts::{self, Watcher};
use nydus_node::jobs;
use nydus_node::layout::Layout;
use nydus_node::log_link;
use nydus_node::mirror::MirrorClient;
use nydus_node::programs;
use nydus_node::registries;
use nydus_node::template;
use nydus_registry::BackendKind;
use nydus_registry::registry::lending;
use nydusd_api::config::Template;
use tokio::signal::unix::{SignalKind, signal};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::UnixListenerStream;

use crate::api::authority::Connection;
use crate::api::events;
use crate::api::grpc::Service;
use crate::api::image_service::{self, ImageService, Versioned};
use crate::api::image_sizes::ImageSizes;
use crate::api::metrics::Metrics;
use crate::api::pulls::Pulls;
use crate::api::refusals::Refusals;
use crate::api::server::{self, BindError, SocketOwner};
use crate::api::system_api::{self, Sources};
use crate::daemons::{self, Daemons};
use crate::meta::Meta;
use crate::repositories::Address;
use crate::snapshots::cache::Cache;
use crate::snapshots::sharing::Sharing;
use crate::snapshots::skipped::SkippedLayers;
use crate::snapshots::{self, Snapshots, overlay};
use crate::status::full_text;

/// In seconds, as in the sample template.
const COMPLETE_AFTER: u32 = 300;
const TRIM_INTERVAL: Duration = Duration::from_secs(10);
/// How long running calls may take after a stop signal. systemd kills after 90 s.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(25);

/// Serves until SIGTERM or SIGINT.
///
/// # Errors
/// If a file is missing or an address is unavailable. No daemon has been started then.
pub async fn serve(config: Config) -> Result<()> {
    let sockets = nydus_host::activation::sockets().context("receiving sockets from systemd")?;
    let mut terminate = signal(SignalKind::terminate()).context("catching SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("catching SIGINT")?;

    let components = start_components(config).await?;
    let config = &components.config;
    let daemons = &components.daemons;
    let snapshots = &components.snapshots;

    let activated = server::activated_listener(&config.address, sockets).context("using the socket from systemd")?;
    let owned = activated.is_none();
    let owner = SocketOwner {
        user: config.uid,
        group: config.gid,
    };
    let listener = match activated {
        Some(listener) => listener,
        None => server::bind(&config.address, owner).await?,
    };
    // Recovery continues in the background: containerd drops images from CRI's list if the snapshotter is unreachable,
    // and unconverted images need no nydusd.
    start_recovery(daemons, snapshots).await;
    let service = containerd_snapshots::server(Arc::new(Service::new(snapshots.clone(), components.metrics.clone())));
    link_logs(config);
    tracing::info!(address = %config.address.display(), root = %config.root.display(), "snapshotter is ready");
    notify_ready();

    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let v1 = components.image_service.clone().map(Versioned::<false>);
    let alpha = components.image_service.clone().map(Versioned::<true>);
    let router = tonic::transport::Server::builder().add_service(service);
    let connections = UnixListenerStream::new(listener).map(|accepted| {
        if let Ok(stream) = &accepted {
            // If the caller is containerd, its process ID is kept to find the socket at which its images are listed.
            daemons.repositories().record_caller(stream);
        }
        accepted.map(Connection::new)
    });
    let shutdown = async {
        // A dropped sender also means stop.
        drop(stopped.await);
    };
    let server = router
        .add_optional_service(v1)
        .add_optional_service(alpha)
        .serve_with_incoming_shutdown(connections, shutdown);
    tokio::pin!(server);
    tokio::select! {
        ended = &mut server => {
            ended.context("serving containerd")?;
            bail!("the gRPC server stopped unexpectedly");
        }
        _ = terminate.recv() => tracing::info!("stopping: SIGTERM"),
        _ = interrupt.recv() => tracing::info!("stopping: SIGINT"),
    }

    drop(stop);
    // containerd keeps its connection open, so wait only for running calls.
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, server).await.is_err() {
        tracing::warn!("shutdown timed out with calls in progress");
    }

    // Each nydusd keeps running, unless it has no image or `end_on_close` is set.
    daemons.close().await;
    if config.cleanup_on_close {
        // This unmounts the ID-mapped layers of user namespaces.
        snapshots.hide_all().await;
    }
    if owned && let Err(error) = fs::remove_file(&config.address) {
        tracing::debug!(%error, "cannot delete socket");
    }
    tracing::info!("stopped");
    Ok(())
}

/// The running components that serve containerd's calls.
struct Components {
    config: Config,
    daemons: Daemons,
    snapshots: Snapshots,
    image_service: Option<ImageService>,
    metrics: Arc<Metrics>,
}

/// Opens the root, and starts the background tasks and every API but containerd's.
async fn start_components(mut config: Config) -> Result<Components> {
    let layout = prepare_root(&mut config)?;
    let template = load_template(&config)?;
    let nydusd = nydusd(&config)?;
    let meta = Arc::new(Meta::open(&layout.records()).context("opening the snapshot database")?);
    snapshots::migrate::run(&meta, &layout, &config.unconverted);

    let (work_dir, exclusive) = work_dir(&config, &template, &layout);
    // The mirror gets credentials from the providers alone, and never a pod's pull secret from the keychain.
    let lent = config.credential_providers().map(Arc::new);
    let keychain = Keychain::with_providers(config.credential_providers());
    let settings = daemon_settings(&config, nydusd, &work_dir, &keychain);
    let indexer = indexer(&config, &template, &layout, &work_dir, &keychain)?;
    let daemons = Daemons::new(layout.clone(), settings, template, meta.clone());

    // Bind these first, so that a conflict is reported before any nydusd is started or adopted.
    let metrics_listener = bind_metrics(&config).await?;
    let system_listener = bind_system(&config).await?;

    let mirror = &config.mirror.data_dir;
    let options = hosts::Options {
        directories: config.remote.mirrors_config.dir.clone(),
        lends: config.mirror.lend_hosts,
        // A snapshotter at another address may belong to another containerd.
        containerd: (config.address == Path::new(config::ADDRESS)).then(|| config::sections::CONTAINERD.into()),
    };
    lending::keep_tokens();
    let hosts = Watcher::start(options, layout.hosts(), mirror.clone(), daemons.repositories().caller());
    tokio::spawn(trim_heap_periodically());
    lend_providers(lent, mirror.clone());

    let skipped = start_skipped_layers(&config, &indexer, &layout, &meta, &daemons);
    let containerd = config.containerd.address.as_deref();
    jobs::spawn(daemons.repositories().clone().follow(Address {
        configured: containerd.map(|address| address.trim_start_matches("unix://").into()),
        fallback: config.image_service().map(Path::to_owned),
    }));

    let event_target = start_kubernetes_tasks(&config, &keychain, &daemons, &meta);

    let cache = Arc::new(Cache::new(work_dir, exclusive));
    let metrics = Arc::new(Metrics::default());
    let snapshots = Snapshots::new(
        meta.clone(),
        layout.clone(),
        overlay::probe(),
        config.snapshot.enable_overlayfs_volatile,
        daemons.clone(),
        cache.clone(),
        snapshots::Options {
            indexer,
            skipped: skipped.clone(),
            watcher: hosts,
            helper: config.mount_helper().map(str::to_owned),
            lazy_docker_pulls: config.image.lazy_docker_pulls,
            sync_remove: config.snapshot.sync_remove,
            unpacks: config.snapshot.unpack_while_downloading,
        },
    );

    start_layer_fetches(&snapshots);

    let sources = Sources {
        daemons: daemons.clone(),
        meta,
        layout,
        metrics: metrics.clone(),
        cache,
        snapshots: snapshots.clone(),
    };
    let pulls = Arc::new(Pulls {
        sources: sources.clone(),
        min_size: config.kubernetes.min_size.0,
        events: event_target.clone(),
    });
    let image_service = config.image_service().map(|socket| ImageService {
        containerd: image_service::connect(socket.to_owned()),
        keychain,
        snapshots: snapshots.clone(),
        sizes: Arc::new(ImageSizes::new(sources.clone(), snapshots.clone())),
        refusals: Arc::new(Refusals::new(sources.clone())),
        pulls,
    });
    let reporting = crate::api::reports::keep_sending(sources.clone(), skipped, mirror.clone());
    tokio::spawn(reporting);
    tokio::spawn(crate::api::refuted::watch(sources.clone(), event_target));
    serve_http_apis(&config, sources, metrics_listener, system_listener).await?;
    Ok(Components {
        config,
        daemons,
        snapshots,
        image_service,
        metrics,
    })
}

/// Starts the lazy loading of unconverted images, and the tasks that tell the mirror of this node's registries and content.
fn start_skipped_layers(
    config: &Config,
    indexer: &Indexer,
    layout: &Layout,
    meta: &Arc<Meta>,
    daemons: &Daemons,
) -> Arc<SkippedLayers> {
    let repositories = daemons.repositories();
    let mirror = MirrorClient::at(&config.mirror.data_dir);
    let skipped = SkippedLayers::start(
        config.unconverted.clone(),
        indexer,
        mirror.clone(),
        layout.clone(),
        meta.clone(),
        daemons.clone(),
    );
    jobs::spawn(registries::keep_reporting(mirror.clone(), repositories.changes()));
    if config.mirror.share_content || config.experimental.enable_cluster_index {
        // The mirror reads blobs from this process under that name. Without one, they are only indexed.
        let name = config.mirror.share_content.then(|| Name::of(layout.root()));
        let sharing = Sharing {
            mirror,
            meta: meta.clone(),
            indexing: skipped.indexing.clone(),
            name,
        };
        jobs::spawn(sharing.run(repositories.changes()));
    }
    skipped
}

/// Starts to watch secrets and to report events, where enabled. Returns the kubeconfig and the node for events.
fn start_kubernetes_tasks(
    config: &Config,
    keychain: &Keychain,
    daemons: &Daemons,
    meta: &Arc<Meta>,
) -> Option<(PathBuf, String)> {
    let kubeconfig = &config.remote.auth.kubeconfig_path;
    if config.remote.auth.enable_kubeconfig_keychain {
        tokio::spawn(keychain.secrets().clone().watch(kubeconfig.clone()));
    }
    let node = config.kubernetes.node_name.clone();
    let event_target = config.kubernetes.events.then(|| (kubeconfig.clone(), node));
    if let Some((kubeconfig, node)) = event_target.clone() {
        tokio::spawn(events::report(daemons.clone(), meta.clone(), kubeconfig, node));
    }
    event_target
}

/// Serves the snapshotter's own socket, the metrics and the system API in the background.
async fn serve_http_apis(
    config: &Config,
    sources: Sources,
    metrics_listener: Option<tokio::net::TcpListener>,
    system_listener: Option<tokio::net::UnixListener>,
) -> Result<()> {
    // This socket opens before any nydusd starts, because its first read may need a new credential.
    serve_own_socket(sources.clone()).await?;
    if let Some((listener, address)) = metrics_listener.zip(config.metrics.address.clone()) {
        let router = system_api::metrics(sources.clone());
        tokio::spawn(server::serve_metrics(listener, address, router));
    }
    if let Some(listener) = system_listener {
        tokio::spawn(axum::serve(listener, system_api::system(sources)).into_future());
    }
    Ok(())
}

/// A second snapshotter on the machine has another socket or fails to start, and so leaves the link to the node's.
fn link_logs(config: &Config) {
    if config.address == Path::new(config::ADDRESS)
        && let Err(error) = log_link::create(Path::new(log_link::DIRECTORY), &Layout::new(&config.root).logs())
    {
        tracing::warn!(directory = log_link::DIRECTORY, %error, "cannot link to the logs");
    }
}

fn notify_ready() {
    if let Some(address) = std::env::var_os("NOTIFY_SOCKET").filter(|address| !address.is_empty())
        && let Err(error) = nydus_host::notify::send(&address, "READY=1")
    {
        // Keep serving containers; systemd reports the missing notification.
        tracing::warn!(%error, "cannot notify systemd of readiness");
    }
}

/// Starts to recover the daemons of the previous run, and then to remove what that run has left behind.
async fn start_recovery(daemons: &Daemons, snapshots: &Snapshots) {
    let recovering = daemons.begin_recovery().await;
    let cleaner = snapshots.clone();
    jobs::spawn(async move {
        recovering.await;
        if let Err(error) = cleaner.cleanup().await {
            tracing::warn!(error = error.full_text(), "cleanup after the previous run failed");
        }
    });
}

/// Starts the tasks that fetch skipped layers for the images and runtime handlers that need them whole.
fn start_layer_fetches(snapshots: &Snapshots) {
    jobs::spawn(snapshots.placeholders().clone().keep_filling());
    jobs::spawn(snapshots.bases().clone().keep_fetching());
    jobs::spawn(snapshots.completions().clone().keep_completing());
    jobs::spawn(snapshots.removals().clone().keep_tidying());
    jobs::spawn(snapshots.backfill().clone().run(snapshots.repositories().changes()));
}

/// Answers the mirror's requests for credentials with kubelet's credential providers. Silence would leave open whether
/// the node has any.
fn lend_providers(providers: Option<Arc<Providers>>, mirror: PathBuf) {
    tokio::spawn(nydus_node::auth::lending::serve(mirror, move |image| {
        let providers = providers.clone();
        async move { crate::blocking::spawn(move || providers.map_or(Ok(None), |all| all.issue(&image))).await? }
    }));
}

async fn bind_system(config: &Config) -> Result<Option<tokio::net::UnixListener>> {
    let system = &config.system;
    if !system.enable {
        return Ok(None);
    }
    let owner = SocketOwner {
        user: system.uid,
        group: system.gid,
    };
    let listener = server::bind(&system.address, owner).await;
    listener.map(Some).context("serving system.address")
}

async fn bind_metrics(config: &Config) -> Result<Option<tokio::net::TcpListener>> {
    let Some(address) = &config.metrics.address else {
        return Ok(None);
    };
    let listener = server::bind_tcp(address)
        .await
        .with_context(|| format!("listening on {address:?}, the value of metrics.address (host:port)"))?;
    Ok(Some(listener))
}

fn daemon_settings(config: &Config, nydusd: PathBuf, work_dir: &Path, keychain: &Keychain) -> daemons::Settings {
    daemons::Settings {
        nydusd,
        mode: config.daemon_mode,
        recovery: config.daemon.recover_policy,
        threads: config.daemon.threads_number,
        log_level: tracing::Level::from(config.log.level).to_string().to_lowercase(),
        log_rotation: config.daemon.log_rotation_size,
        end_on_close: config.cleanup_on_close,
        work_dir: work_dir.to_owned(),
        skip_verify: config.remote.skip_ssl_verify,
        keychain: keychain.clone(),
    }
}

/// Loads nydusd's configuration template, and warns of its likely mistakes.
fn load_template(config: &Config) -> Result<Template> {
    let path = &config.daemon.nydusd_config;
    let mut template = Template::load(path).with_context(|| {
        format!(
            "loading the nydusd template {} (set by --nydusd-config)",
            path.display()
        )
    })?;
    if template::has_unscoped_credential(&template) {
        tracing::warn!(
            file = %path.display(),
            "the nydusd template has a credential but no `host`, so it may be sent to every registry: add its `host`"
        );
    }
    for key in template.resolve().context("reading the nydusd template")?.ignored {
        tracing::warn!(key, file = %path.display(), "unknown key in the nydusd template");
    }
    // Upstream's templates lack the key, and their images would depend on the registry for ever.
    if template.backend_type().is_some_and(BackendKind::is_remote) {
        template.default_complete_after(COMPLETE_AFTER);
    }
    Ok(template)
}

/// Creates the root's directories, and replaces its path in `config` with the canonical one.
fn prepare_root(config: &mut Config) -> Result<Layout> {
    // A root that was moved to this directory needs logs of its own.
    if config.root == Path::new(log_link::DIRECTORY) {
        log_link::remove(&config.root).with_context(|| format!("emptying {}", log_link::DIRECTORY))?;
    }
    refuse_foreign_root(&config.root)?;
    let root = config.root.display();
    nydus_host::private::create_dir(&config.root).with_context(|| format!("creating {root}"))?;
    nydus_host::private::check_dir(&config.root);
    // The mount table has resolved paths, and a symlink may be changed later.
    let resolved = config.root.canonicalize();
    config.root = resolved.with_context(|| format!("resolving {root}"))?;
    config::check_root(&config.root).context("the root is a symbolic link to an unusable path")?;
    let layout = Layout::new(&config.root);
    layout
        .make_private()
        .with_context(|| format!("creating the directories in {}", config.root.display()))?;
    Ok(layout)
}

/// Serves nydusd and nydusctl. On a full disk it keeps trying in the background, because only a running snapshotter can
/// free space.
async fn serve_own_socket(sources: Sources) -> Result<()> {
    let path = sources.layout.own_socket();
    let mut bound = server::bind(&path, SocketOwner::default()).await;
    match &bound {
        Err(BindError::Io { source, .. }) if is_full(source) => {
            tracing::warn!(
                path = %path.display(),
                "disk is full: nydusd cannot renew credentials until this socket can be created"
            );
        }
        _ => bound = Ok(bound?),
    }
    tokio::spawn(async move {
        loop {
            match bound {
                Ok(listener) => return axum::serve(listener, system_api::own(sources)).await,
                Err(error) => tracing::debug!(error = full_text(&error), "retrying"),
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
            bound = server::bind(&path, SocketOwner::default()).await;
        }
    });
    Ok(())
}

/// Resident memory would otherwise stay at the peak of the largest pull.
async fn trim_heap_periodically() {
    loop {
        tokio::time::sleep(TRIM_INTERVAL).await;
        nydus_host::heap::trim();
    }
}

/// The upstream snapshotter has another database format, but the same snapshot directories.
fn refuse_foreign_root(root: &Path) -> Result<()> {
    for file in ["metadata.db", "nydus.db"] {
        let path = root.join(file);
        if path.exists() {
            bail!(
                "{} belongs to the Go nydus-snapshotter, whose state cannot be imported: choose an empty \
                 directory with --root, or remove the images of that snapshotter, stop it and move {} away",
                path.display(),
                root.display()
            );
        }
    }
    Ok(())
}

fn nydusd(config: &Config) -> Result<PathBuf> {
    let name = &config.daemon.nydusd_path;
    programs::companion(name).with_context(|| {
        format!(
            "{} not found next to the snapshotter or on PATH: set --nydusd",
            name.display()
        )
    })
}

/// Returns the indexer of eStargz layers, whose settings also serve for other skipped layers.
fn indexer(
    config: &Config,
    template: &Template,
    layout: &Layout,
    work_dir: &Path,
    keychain: &Keychain,
) -> Result<Indexer> {
    let scratch = layout.index();
    if_exists(fs::remove_dir_all(&scratch)).with_context(|| format!("clearing {}", scratch.display()))?;
    let name = &config.daemon.nydusimage_path;
    let builder = programs::companion(name);
    if builder.is_none() && *name != Config::default().daemon.nydusimage_path {
        tracing::warn!(program = %name.display(), "nydus-image not found: eStargz layers will be unpacked");
    }
    Ok(Indexer {
        builder,
        template: template.clone(),
        work_dir: work_dir.to_owned(),
        skip_verify: config.remote.skip_ssl_verify,
        keychain: keychain.clone(),
        scratch,
    })
}

/// Returns the blob cache directory, and whether it is private to this snapshotter.
fn work_dir(config: &Config, template: &Template, layout: &Layout) -> (PathBuf, bool) {
    let named = config.cache_manager.cache_dir.clone().or_else(|| {
        let named = template.work_dir().filter(|dir| !dir.is_empty() && *dir != ".");
        named.map(PathBuf::from)
    });
    let directory = named.unwrap_or_else(|| layout.cache());
    let directory = directory.canonicalize().unwrap_or(directory);
    let exclusive = directory.starts_with(layout.root());
    (directory, exclusive)
}
