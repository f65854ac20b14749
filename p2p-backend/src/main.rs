//! The daemon `nydus-p2p`: the mirror of a node.
#![forbid(unsafe_code)]

use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::Context as _;
use clap::{CommandFactory as _, Parser};
use futures::FutureExt as _;
use nydus_backend::mirror::{DEFAULT_PATH, Mirror, Settings, reload};
use nydus_host::space::Size;
use nydus_host::text::{self, OneLine};
use nydus_registry::registry::pauses;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// How long an idle thread for disk work is kept. Such threads take the periodic jobs in turn, so with tokio's ten
/// seconds, about twenty would never end.
const THREAD_KEEP_ALIVE: Duration = Duration::from_millis(1500);

/// Caching registry mirror that shares blobs between nodes peer to peer.
#[derive(Debug, Parser)]
#[command(name = "nydus-p2p", version)]
struct Flags {
    /// TOML file with the configuration [default: /etc/nydus/nydus-p2p.toml if it exists]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Address for registry requests
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<SocketAddr>,
    /// Address for /healthy
    #[arg(long, value_name = "ADDRESS")]
    health_listen: Option<SocketAddr>,
    /// Address for /metrics
    #[arg(long, value_name = "ADDRESS")]
    metrics_listen: Option<SocketAddr>,
    /// Directory of the cache
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Maximum size of the cache, such as 20GiB; 0 caches nothing
    #[arg(long, value_name = "SIZE", value_parser = quota)]
    quota: Option<u64>,
    /// error, warn, info, debug, trace, or a filter
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,
    /// Check the configuration, and the keys and certificates that it names, and exit
    #[arg(long)]
    check_config: bool,
    /// Check the configuration of the mirror with this process ID, and restart that mirror only if it is good: what
    /// `systemctl reload` runs
    #[arg(long, value_name = "PID", exclusive = true, value_parser = clap::value_parser!(i32).range(1..))]
    reload: Option<i32>,
    /// Print the equivalent of Dragonfly's dfdaemon.yaml, with the keys that have none, and exit
    #[arg(long, value_name = "FILE", exclusive = true)]
    from_dragonfly: Option<PathBuf>,
}

fn quota(text: &str) -> Result<u64, String> {
    text.parse()
        .map(|Size(bytes)| bytes)
        .map_err(|_| "give a size such as 512MiB or 20GiB".into())
}

impl Flags {
    fn resolve(&self) -> anyhow::Result<Settings> {
        let standard = Some(Path::new(DEFAULT_PATH)).filter(|path| path.exists());
        let file = self.config.as_deref().or(standard);
        let loaded = file.map_or_else(|| Ok(Settings::default()), Settings::load);
        let mut config = loaded.context("loading the configuration")?;
        let own = |slot: &mut SocketAddr, flag: Option<SocketAddr>| *slot = flag.unwrap_or(*slot);
        own(&mut config.listen, self.listen);
        own(&mut config.health_listen, self.health_listen);
        own(&mut config.metrics_listen, self.metrics_listen);
        config.quota = self.quota.or(config.quota);
        if let Some(dir) = &self.data_dir {
            config.data_dir = std::path::absolute(dir).context("--data-dir")?;
        }
        if let Some(level) = &self.log_level {
            config.log_level.clone_from(level);
        }
        let checked = config.checked();
        let checked = checked.and_then(|config| config.check_listeners().map(|()| config));
        checked.context("checking the configuration")
    }

    /// Returns the flags of a running mirror, and enters its directory, at which their paths begin.
    fn of_process(pid: i32) -> anyhow::Result<Self> {
        let process = nydus_host::processes::Process::of(pid)?;
        let words = process.command()?;
        let is_mirror = words.first().is_some_and(|program| program.ends_with("nydus-p2p"));
        anyhow::ensure!(is_mirror, "it is no nydus-p2p");
        std::env::set_current_dir(process.path().join("cwd"))?;
        Ok(Self::try_parse_from(words)?)
    }
}

/// What follows the mirror's shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    Exit,
    Restart,
}

#[expect(clippy::print_stderr, reason = "reports why the program could not start")]
fn main() -> ExitCode {
    if let Some(exit) = nydus_package::generate_if_requested(Flags::command) {
        return exit;
    }
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("nydus-p2p: {}", text::report(&*error));
            ExitCode::FAILURE
        }
    }
}

fn run() -> anyhow::Result<()> {
    let flags = Flags::try_parse().unwrap_or_else(nydus_package::usage::exit);
    if let Some(path) = &flags.from_dragonfly {
        let text = nydus_backend::mirror::from_dragonfly(path).context("translating dfdaemon's configuration")?;
        return Ok(write!(std::io::stdout(), "{text}")?);
    }
    if let Some(pid) = flags.reload {
        return reload(pid);
    }
    let config = flags.resolve()?;
    if flags.check_config {
        check_files(&config)?;
        writeln!(std::io::stdout(), "the configuration is good")?;
        return Ok(());
    }

    let colors = std::io::IsTerminal::is_terminal(&std::io::stderr());
    tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::try_new(config.log_filter())?)
        .with_writer(move || OneLine::with_colors(std::io::stderr(), colors))
        .with_ansi(colors)
        .init();

    raise_limit();

    // Each further malloc arena would retain the memory of a piece or two.
    nydus_host::heap::limit_arenas(2);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .thread_keep_alive(THREAD_KEEP_ALIVE)
        .enable_all()
        .build()
        .context("starting the runtime")?;
    let next = runtime.block_on(serve(config)).context("could not run the mirror")?;
    drop(runtime);
    match next {
        Next::Exit => Ok(()),
        Next::Restart => {
            // By its name, because an upgrade may have replaced the program.
            let mut words = std::env::args_os();
            let program = words.next().context("this process has no name")?;
            Err(Command::new(program).args(words).exec()).context("could not restart the mirror")
        }
    }
}

fn check_files(config: &Settings) -> anyhow::Result<()> {
    Mirror::check(config).context("reading the keys, certificates and passwords of the configuration")
}

/// Restarts the mirror in process `pid`, unless it could not start again.
fn reload(pid: i32) -> anyhow::Result<()> {
    let flags = Flags::of_process(pid).with_context(|| format!("cannot reload process {pid}"))?;
    let check = || {
        let config = flags.resolve()?;
        check_files(&config)?;
        reload::check(pid, &config)?;
        anyhow::Ok(config)
    };
    let config = check().context("the mirror keeps running with its earlier configuration")?;
    Ok(reload::restart(pid, &config)?)
}

/// Connections and the files of blobs in use can outgrow the usual soft limit.
fn raise_limit() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    let raised =
        getrlimit(Resource::RLIMIT_NOFILE).and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
    if let Err(error) = raised {
        tracing::warn!(%error, "could not raise the limit of open files");
    }
}

/// Tells systemd's watchdog that the runtime still runs tasks. Returns at once without one.
async fn feed_watchdog() {
    const SIGNS_PER_TIMEOUT: u32 = 10;
    let timeout = std::env::var("WATCHDOG_USEC")
        .ok()
        .and_then(|text| text.parse().ok())
        .map(Duration::from_micros);
    let Some((address, timeout)) = std::env::var_os("NOTIFY_SOCKET").zip(timeout) else {
        return;
    };
    loop {
        if let Err(error) = nydus_host::notify::send(&address, "WATCHDOG=1") {
            tracing::warn!(%error, "cannot reach systemd's watchdog, which will restart the mirror");
        }
        tokio::time::sleep(timeout / SIGNS_PER_TIMEOUT).await;
    }
}

/// Runs the mirror until a signal arrives, and waits for its shutdown.
async fn serve(config: Settings) -> anyhow::Result<Next> {
    // This starts before the cache is opened, which may take longer than the watchdog waits.
    tokio::spawn(feed_watchdog());
    let mut term = signal(SignalKind::terminate())?;
    let mut int = signal(SignalKind::interrupt())?;
    let mut restart = signal(SignalKind::from_raw(reload::SIGNAL as i32))?;

    let registries: Vec<String> = config.registries.iter().map(|registry| registry.name.clone()).collect();
    let mirrors: Vec<String> = config.mirrors.iter().map(|mirror| mirror.url.to_string()).collect();
    let data_dir = config.data_dir.display().to_string();
    pauses::remember_in(config.data_dir.join(pauses::FILE));
    let mirror = Mirror::open(config).await?;
    let [listen, health, metrics] = mirror
        .addresses()
        .map(|address| address.map_or_else(String::new, |address| address.to_string()));
    let swarm = mirror
        .swarm_address()
        .map_or_else(String::new, |address| address.to_string());
    let pod_listen = mirror
        .pod_address()
        .map_or_else(String::new, |address| address.to_string());
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        ?listen,
        ?health,
        ?metrics,
        ?swarm,
        ?pod_listen,
        data_dir,
        registries = registries.join(","),
        mirrors = mirrors.join(","),
        "nydus-p2p is ready"
    );

    let quit = CancellationToken::new();
    let mut running = tokio::spawn(mirror.run(quit.clone()));
    let (name, next) = tokio::select! {
        _ = term.recv() => ("SIGTERM", Next::Exit),
        _ = int.recv() => ("SIGINT", Next::Exit),
        _ = restart.recv() => (reload::SIGNAL.as_str(), Next::Restart),
        ended = &mut running => {
            ended?;
            anyhow::bail!("data_dir was deleted; start nydus-p2p again");
        }
    };
    tracing::info!(signal = name, "stopping");
    quit.cancel();
    running.await?;
    // A stop during the shutdown must not be lost in a restart.
    let is_stopped = term.recv().now_or_never().is_some() || int.recv().now_or_never().is_some();
    Ok(if is_stopped { Next::Exit } else { next })
}
