//! The mirror of a node: registry requests answered from a cache of pieces, each fetched once.
//!
//! This is the daemon's life cycle. Callers are nydusd (`X-Dragonfly-Registry`), containerd (`?ns=`) and other mirrors.

mod control;
mod fallback_dns;
mod features;
mod front;
mod health;
mod heap;
mod hosts;
mod listeners;
mod own_pods;
mod ports;
pub mod reload;
mod upkeep;

use std::io::Read as _;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::extract::RawQuery;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use http::StatusCode;
use http::header::CONTENT_TYPE;
use nydus_backend_core::cache::auth_file::AuthCacheFile;
use nydus_backend_core::cache::store::Store;
pub(crate) use nydus_backend_core::cache::store::StoreError;
use nydus_backend_core::cluster::{Bound, Node, NodeError};
use nydus_backend_core::counters::Metrics;
use nydus_backend_core::orders::Order;
use nydus_backend_core::origin::Listener;
use nydus_backend_core::proxy::Proxy;
use nydus_backend_core::proxy::listener::StallGuard;
use nydus_backend_core::proxy::request::RequestParser;
use nydus_backend_core::serve::range;
use nydus_backend_core::services::Facilities;
use nydus_backend_core::services::Services;
pub use nydus_backend_core::settings::dragonfly::from_dragonfly;
use nydus_backend_core::settings::warnings::warnings;
pub use nydus_backend_core::settings::{DEFAULT_PATH, Settings};
use nydus_backend_core::settings::{PrepareError, Timeouts, dragonfly};
use nydus_backend_core::status;
use nydus_backend_core::status::overview::Overview;
use nydus_backend_core::transfer::context::CLUSTER_HOP;
use nydus_backend_core::upstream::OtherOrigin;
use nydus_backend_core::upstream::links::Links;
use nydus_control::jobs;
use nydus_control::listener::HttpServer;
use nydus_host::space;
use nydus_rafs::Digest;
use nydus_scheduler::AuthKeys;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::ports::{PortList, listen, listen_for_pods};
use crate::collections;
use crate::handoffs::Handoffs;
use crate::migrate;
use crate::sources::Sources;
use crate::sources::hub::deliveries;
use crate::sources::source::Source;
use crate::sources::source::client::Account;
use crate::sources::source::reading::AsOrigin;
use control::Control;
use features::Features;
use front::{Front, Password};
use health::Health;
use own_pods::OwnPods;
use upkeep::Upkeep;

/// How often the authorization cache is saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the documents of a migration wait for this node to join its cluster.
const JOIN_LIMIT: Duration = Duration::from_secs(600);

/// Why the mirror cannot run; completes "could not start the mirror".
#[derive(Debug, thiserror::Error)]
pub enum MirrorError {
    /// An address cannot be listened on.
    #[error("cannot listen on {address} ({key}): {source}; is another nydus-p2p running?")]
    Listen {
        /// The key of the configuration.
        key: &'static str,
        /// The address.
        address: SocketAddr,
        /// The OS error.
        source: std::io::Error,
    },
    /// The cache cannot be opened.
    #[error("cannot open the cache: {0}")]
    Store(#[from] StoreError),
    /// A mirror or registry of the configuration cannot be used.
    #[error("cannot prepare the upstreams: {0}")]
    Upstream(#[from] PrepareError),
    /// The node cannot join the cluster.
    #[error("cannot start the swarm: {0}")]
    Node(#[from] NodeError),
    /// The control socket cannot be opened.
    #[error(
        "cannot listen on the operator's socket control.sock in data_dir: {0}; check the directory's owner, its \
         disk, and that its path is shorter than 90 bytes"
    )]
    Control(std::io::Error),
    /// The random source cannot be read.
    #[error("cannot read /dev/urandom: {0}")]
    Random(std::io::Error),
}

/// A mirror with bound listeners; [`Mirror::run`] serves them.
#[derive(Debug)]
pub struct Mirror {
    front: Arc<Front>,
    features: Arc<Features>,
    shows_private_names: bool,
    warnings: Vec<String>,
    health: Health,
    listeners: [TcpListener; 3],
    pod_listener: Option<TcpListener>,
    port_list: PortList,
    /// Those of `listeners`, then that of `pod_listener`.
    servers: [HttpServer; 4],
    services: Services,
    drain: Duration,
    stall: Duration,
    auth_file: AuthCacheFile,
    swarm: Option<Bound>,
    control: Control,
    /// The keys of the documents that this start has made for the cluster.
    inferred: Vec<Digest>,
}

impl Mirror {
    /// Reads every key, password and certificate that [`Mirror::open`] would; opens no connection and changes nothing.
    /// Blocks.
    pub fn check(settings: &Settings) -> Result<(), MirrorError> {
        Links::new(settings, String::new(), &Metrics::new())?;
        settings
            .sources
            .iter()
            .try_for_each(|source| Account::of(source).map(drop))?;
        Password::read(&settings.proxy)?;
        settings
            .handoff
            .iter()
            .try_for_each(|handoff| handoff.token().map(drop))?;
        if let Some(section) = &settings.swarm {
            Bound::check(section, &settings.data_dir)?;
        }
        Ok(())
    }

    /// Opens the cache, restores the saved state and binds all listeners, without serving them yet. `settings` must
    /// have been [checked](Settings::checked).
    pub async fn open(settings: Settings) -> Result<Self, MirrorError> {
        fallback_dns::enable();
        let metrics = Arc::new(Metrics::new());
        let store = open_store(&settings, &metrics).await?;

        let secret = random_bytes::<32>()?;
        let id = random_bytes::<8>()?;

        // Forwarded requests carry this ID, which reveals loops. Its suffix marks a node of a cluster.
        let id = hex::encode(id) + if settings.swarm.is_some() { CLUSTER_HOP } else { "" };
        let links = Links::new(&settings, id.clone(), &metrics)?;
        let swarm = match settings.swarm.clone() {
            Some(section) => Some(Bound::bind(section, &settings.data_dir).await?),
            None => None,
        };
        let control = Control::bind(&settings.data_dir, swarm.is_some()).map_err(MirrorError::Control)?;

        let identity = swarm.as_ref().map(|bound| bound.identity().clone());

        let parser = request_parser(&settings, id);

        let auth_file = AuthCacheFile::new(&settings.data_dir);
        let saved = auth_file.clone();
        let dir = settings.data_dir.clone();
        let read = move || {
            saved
                .read(SystemTime::now())
                .or_else(|| Some((migrate::unscoped_key(&dir)?, Vec::new())))
        };
        let saved = tokio::task::spawn_blocking(read).await.unwrap_or_default();

        // Saved grants identify callers by keyed hashes, so they are valid only with the saved secret.
        let (secret, grants) = saved.unwrap_or((secret, Vec::new()));
        let mut sources = Vec::new();
        let open_sources = |links: &Links, shared: &Facilities| {
            for entry in &settings.sources {
                sources.push(Source::new(entry, &settings, links, shared)?);
            }
            let as_origin = |source: &Arc<Source>| Arc::new(AsOrigin(source.clone())) as Arc<dyn OtherOrigin>;
            Ok(sources.iter().map(as_origin).collect())
        };
        let services = Services::open(
            &settings,
            store,
            links,
            identity,
            metrics,
            AuthKeys(secret),
            open_sources,
        )
        .await?;
        let sources = Arc::<[Arc<Source>]>::from(sources);

        // Data of an earlier release is migrated before any request could lay claim to it.
        let own = services.clone();
        let dir = settings.data_dir.clone();
        let known = sources.clone();
        let inferred = services.tasks.blocking(move || migrate::run(&own, &known, &dir)).await;
        services
            .driver
            .auth_cache(|cache, now| cache.restore(services.keys, &grants, now));

        let listeners = bind_listeners(&settings)?;
        let pod_listener = settings.pod_listen.map(listen_for_pods).transpose()?;
        // Only now, so that a port of another program is never held against it.
        let port_list = PortList::new(&settings);
        port_list.save();
        let health = Health {
            listen: listeners[0].local_addr().unwrap_or(settings.listen),
            data_dir: settings.data_dir.clone(),
        };

        let features = Features::open(&services, sources, &settings, parser, health.listen).await;
        let Timeouts { drain, stall, .. } = settings.timeouts;
        let front = new_front(&services, &settings, &features)?;
        Ok(Self {
            features,
            front,
            shows_private_names: settings.show_private_names,
            warnings: warnings(&settings),
            health,
            listeners,
            pod_listener,
            port_list,
            servers: listeners::servers(&settings),
            services,
            drain,
            stall,
            auth_file,
            swarm,
            control,
            inferred,
        })
    }

    /// Returns the bound addresses for requests, `/healthy` and `/metrics`, including ports chosen by the OS.
    pub fn addresses(&self) -> [Option<SocketAddr>; 3] {
        self.listeners.each_ref().map(|listener| listener.local_addr().ok())
    }

    /// Returns the bound address of `pod_listen`, if there is one.
    pub fn pod_address(&self) -> Option<SocketAddr> {
        self.pod_listener.as_ref()?.local_addr().ok()
    }

    /// Returns the address for peers, if this node is in a cluster.
    pub fn swarm_address(&self) -> Option<SocketAddr> {
        self.swarm.as_ref().map(|bound| bound.address())
    }

    /// Serves requests until `quit`, then drains them for a limited time. Also ends if systemd has to make `data_dir`
    /// again.
    pub async fn run(self, quit: CancellationToken) {
        let services = &self.services;
        let driver = &services.driver;
        let in_cluster = self.swarm.is_some();
        let quit = quit.child_token();
        for warning in self.warnings.iter() {
            tracing::warn!("{warning}");
        }
        // This only warns if another user can write to the directory.
        nydus_host::private::check_dir(&self.health.data_dir);

        let node = self.swarm.and_then(|bound| start_node(bound, services, &self.features));
        driver.start(node).await;

        // The records that the migration has made at this start can go to peers only after this node has joined.
        let Services { peers, documents, .. } = services.clone();
        services.tasks.spawn(async move {
            jobs::idle(peers.await_joining(JOIN_LIMIT)).await;
            deliveries::offer(&documents, self.inferred).await;
        });
        let upkeep = Upkeep::new(services);
        upkeep.start();
        services.tasks.spawn_service(heap::trim_periodically());
        services.tasks.spawn_service(self.port_list.keep_saved());
        let front = self.front;
        self.features.start(&services.tasks);
        let control = tokio::spawn(self.control.run(services.clone(), self.features.clone()));

        let [mirror, healthy, numbers] = self.listeners;
        let proxy = front.proxy.clone();
        let answers = front.routes(Listener::Node);
        let pods = self
            .pod_listener
            .map(|listener| (listener, front.routes(Listener::Pods)));
        let health = health_routes(self.health.clone());
        let metrics =
            metrics_routes(services, proxy).merge(status_routes(&self.features, self.shows_private_names, in_cluster));

        let mut serving = JoinSet::new();
        let listeners = [(mirror, answers), (healthy, health), (numbers, metrics)]
            .into_iter()
            .chain(pods);
        for ((listener, router), server) in listeners.zip(self.servers) {
            let quit = quit.clone();
            let guard = move |stream| StallGuard::new(stream, self.stall);
            serving.spawn(async move {
                if let Err(error) = server.serve(listener, guard, router, quit).await {
                    tracing::error!(%error, "listener failed; restart nydus-p2p");
                }
            });
        }

        wait_for_end(services, &self.auth_file, &upkeep, &self.health.data_dir, &quit).await;

        control.abort();
        // Its socket must be gone before another mirror can take the directory.
        drop(control.await);
        // The whole shutdown has one deadline, because the service manager has one too.
        let end = tokio::time::Instant::now() + self.drain;
        driver.leave(end).await;
        drain_requests(&mut serving, end, self.drain).await;
        services.close(end).await;
        save_grants(services, self.auth_file.clone()).await;
    }
}

async fn open_store(settings: &Settings, metrics: &Arc<Metrics>) -> Result<Arc<Store>, StoreError> {
    let limits = space::Limits {
        quota: settings.quota,
        ..settings.limits
    };
    let dir = settings.data_dir.clone();
    let for_store = metrics.clone();
    let store = tokio::task::spawn_blocking(move || Store::open(&dir, limits, for_store)).await;
    store.map_err(|join| StoreError::Io {
        path: settings.data_dir.clone(),
        source: std::io::Error::other(join),
    })?
}

fn random_bytes<const N: usize>() -> Result<[u8; N], MirrorError> {
    let mut bytes = [0; N];
    let mut random = std::fs::File::open("/dev/urandom").map_err(MirrorError::Random)?;
    random.read_exact(&mut bytes).map_err(MirrorError::Random)?;
    Ok(bytes)
}

/// Binds the addresses for requests, `/healthy` and `/metrics`.
fn bind_listeners(settings: &Settings) -> Result<[TcpListener; 3], MirrorError> {
    Ok([
        listen("listen", settings.listen)?,
        listen("health_listen", settings.health_listen)?,
        listen("metrics_listen", settings.metrics_listen)?,
    ])
}

fn new_front(services: &Services, settings: &Settings, features: &Features) -> Result<Arc<Front>, PrepareError> {
    let rules = settings.proxy.rules.clone();
    let password = Password::read(&settings.proxy)?;
    Ok(Arc::new(Front {
        proxy: features.proxy.clone(),
        sources: Sources::new(services, &features.catalog),
        handoffs: Handoffs::new(services, settings, &features.collections, &features.puts),
        catalog: features.catalog.clone(),
        metrics: services.metrics.clone(),
        models: features.registry.clone(),
        logins: features.logins.clone(),
        rules,
        password,
        relays_challenges: settings.relay_challenges,
        has_pod_registries: settings.pod_registries,
        own_pods: OwnPods::new(settings.pod_networks.clone()),
    }))
}

/// Joins the cluster. A failure is logged, and leaves this node without peers.
fn start_node(bound: Bound, services: &Services, features: &Features) -> Option<Node> {
    let failed = |error| tracing::error!(%error, "could not start the swarm; this node runs without peers");
    let routes = features.peer_routes(services);
    bound
        .start_with(Arc::new(services.driver.uploader()), routes)
        .map_err(failed)
        .ok()
}

/// Saves the grants at intervals, until `quit` or until systemd has to make `data_dir` again.
async fn wait_for_end(
    services: &Services,
    auth_file: &AuthCacheFile,
    upkeep: &Upkeep,
    data_dir: &Path,
    quit: &CancellationToken,
) {
    let keeping = async {
        loop {
            tokio::time::sleep(SAVE_INTERVAL).await;
            save_grants(services, auth_file.clone()).await;
        }
    };
    tokio::select! {
        () = quit.cancelled() => {}
        () = keeping => {}
        () = upkeep.data_dir_lost(), if is_state_directory(data_dir) => {
            tracing::warn!("data_dir was deleted; stopping, so that systemd makes it again");
            quit.cancel();
        }
    }
}

/// Lets the open requests finish until `end`, and aborts the rest. `limit` is the timeout that the log names.
async fn drain_requests(serving: &mut JoinSet<()>, end: tokio::time::Instant, limit: Duration) {
    let drained = async { while serving.join_next().await.is_some() {} };
    if tokio::time::timeout_at(end, drained).await.is_err() {
        tracing::warn!(
            after = ?limit,
            "drain timeout: aborting the open requests; raise timeouts.drain to let them finish"
        );
        serving.shutdown().await;
    }
}

/// Serves the status page, and in a cluster the overview.
fn status_routes(features: &Features, shows_private_names: bool, in_cluster: bool) -> Router {
    let page = status::page::routes(features.status.clone(), shows_private_names);
    if in_cluster {
        page.merge(overview(&features.status.overview))
    } else {
        page
    }
}

fn health_routes(health: Health) -> Router {
    Router::new().route(
        "/healthy",
        get(move |RawQuery(query)| {
            let health = health.clone();
            async move { health.answer(query.as_deref()).await }
        }),
    )
}

/// Serves the metrics and the report of background jobs.
fn metrics_routes(services: &Services, proxy: Arc<Proxy>) -> Router {
    let measured = services.clone();
    let metrics = Router::new().route(
        "/metrics",
        get(move || async move {
            proxy.count_bypasses();
            measured.driver.update_metrics();
            let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
            ([(CONTENT_TYPE, kind)], measured.metrics.text())
        }),
    );
    let tracker = services.tasks.jobs().clone();
    metrics.route(jobs::ROUTE, get(async move || Json(tracker.report())))
}

fn request_parser(settings: &Settings, id: String) -> RequestParser {
    RequestParser {
        registries: settings
            .registries
            .iter()
            .map(|registry| registry.name.clone())
            .collect(),
        default_registry: Some(settings.default_registry.clone()).filter(|name| !name.is_empty()),
        id,
    }
}

/// Whether systemd makes this directory at each start. A confined service cannot make it itself.
fn is_state_directory(dir: &Path) -> bool {
    std::env::var_os("STATE_DIRECTORY")
        .is_some_and(|dirs| std::env::split_paths(&dirs).any(|state| dir.starts_with(state)))
}

/// Writes the authorization cache to its file if it has changed.
async fn save_grants(services: &Services, file: AuthCacheFile) {
    let Some(grants) = services.driver.auth_cache(|cache, now| cache.take_changes(now)) else {
        return;
    };
    let secret = services.keys.0;
    let write = move || file.write(&secret, &grants, SystemTime::now());
    // A stop waits for this write before its own, which would otherwise be skipped or overwritten.
    if let Err(error) = services.tasks.blocking(write).await {
        // Only costs checks after a restart, and disk errors are logged elsewhere.
        tracing::debug!(%error, "could not save the authorization cache");
    }
}

/// Parses arbitrary bytes as a request head. For fuzzing only.
pub fn read_head(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let mut lines = text.split("\r\n");
    let Some((method, uri)) = lines.next().and_then(|line| line.split_once(' ')) else {
        return;
    };
    let (Ok(method), Ok(uri)) = (method.parse(), uri.parse()) else {
        return;
    };
    let header = |line: &str| -> Option<(http::HeaderName, http::HeaderValue)> {
        let (name, value) = line.split_once(':')?;
        Some((name.parse().ok()?, value.trim().parse().ok()?))
    };
    let headers = lines.filter_map(header).collect();
    let parser = RequestParser {
        registries: vec!["docker.io".into()],
        default_registry: Some("docker.io".into()),
        id: "me".into(),
    };
    if let Ok(parsed) = parser.read(&method, &uri, &headers) {
        assert!(
            parsed.registry.is_none_or(|registry| registry == "docker.io"),
            "a registry that is not configured"
        );
    }
    let range = headers.get(http::header::RANGE).and_then(|range| range.to_str().ok());
    for size in [0, 1, 1 << 20, u64::MAX] {
        if let range::Wanted::Part(part) = range::Wanted::of(range, size) {
            assert!(part.start < part.end && part.end <= size, "range out of bounds");
        }
    }
}

/// Parses arbitrary bytes as a path, a tree, a page, a document, a peer's summary or order, and dfdaemon's
/// configuration. For fuzzing only.
pub fn read_source_documents(bytes: &[u8]) {
    crate::sources::read_documents(bytes);
    collections::read_names(bytes);
    status::read_summary(bytes);
    drop(Order::decode(bytes));
    drop(dragonfly::translate(
        &String::from_utf8_lossy(bytes),
        "dfdaemon.yaml".as_ref(),
    ));
}

/// The cluster status routes.
fn overview(overview: &Arc<Overview>) -> Router {
    let handler = |render: fn(&Overview) -> Response| {
        let overview = overview.clone();
        get(move || async move {
            // Blocks: it visits every cached blob.
            tokio::task::spawn_blocking(move || render(&overview))
                .await
                .map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
        })
    };
    Router::new()
        .route(
            "/swarm/status",
            handler(|overview| Json(overview.status()).into_response()),
        )
        .route(
            "/swarm/peers",
            handler(|overview| Json(overview.peers()).into_response()),
        )
        .route(
            "/swarm/blobs",
            handler(|overview| Json(overview.public_blobs()).into_response()),
        )
}

#[cfg(test)]
mod tests;
