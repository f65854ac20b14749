//! `nydusd`: parses the command line and runs a daemon.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail};
use nydus_host::input::if_exists;
use nydus_host::{input, text};
use nydus_registry::BackendKind;
use nydusd::backend_source::BackendSource;
use nydusd::cli::{self, Action, Invocation};
use nydusd::daemon::{Daemon, Ending, Settings, Termination};
use nydusd::failover::{self, Inherited, Role};
use nydusd::fuse::filesystem::Mode;
use nydusd::fuse::session;
use nydusd::instance::Spec;
use nydusd::{crashed, limits, log, server};
use nydusd_api::backend_source::BACKEND_SOURCE;
use nydusd_api::config;
use tokio::signal::unix::{SignalKind, signal};

/// Runs the role that this process was started for: the holder of a FUSE connection, or the daemon.
fn main() -> ExitCode {
    if let Some(exit) = nydus_package::generate_if_requested(cli::command) {
        return exit;
    }
    let role = Role::of_this_process();
    if let Role::Holder = role {
        return failover::run();
    }

    // Before an upgrade, the holder asks the new program which versions of the failover state it can read.
    if std::env::args_os()
        .nth(1)
        .is_some_and(|argument| argument == failover::LAYOUT_FLAG)
    {
        print(&failover::layouts());
        return ExitCode::SUCCESS;
    }

    let invocation = match cli::parse(std::env::args_os()) {
        Ok(Action::Fuse(invocation)) => invocation,
        Ok(Action::Unsupported(name)) => {
            print_error(&format!(
                "Error: `nydusd {name}` is not supported: this daemon serves images over FUSE (`nydusd fuse`)"
            ));
            return ExitCode::FAILURE;
        }
        Err(error) => nydus_package::usage::exit(error),
    };

    match start(&invocation, &role) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            if invocation.global.log_file.is_some() {
                tracing::error!("could not start: {}", text::report(&*error));
            }
            print_error(&format!("Error: {}", text::report(&*error)));
            ExitCode::FAILURE
        }
    }
}

#[expect(clippy::print_stderr, reason = "reports the final error")]
fn print_error(text: &str) {
    eprintln!("{text}");
}

#[expect(clippy::print_stdout, reason = "the holder reads it")]
fn print(text: &str) {
    println!("{text}");
}

fn start(invocation: &Invocation, role: &Role) -> anyhow::Result<()> {
    limits::limit_malloc_arenas();
    let global = &invocation.global;
    let log = open_log(global, role)?;
    limits::raise_open_files(global.rlimit_nofile);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .thread_name("nydusd")
        .enable_all()
        .build()
        .context("could not start the async runtime")?;
    let result = runtime.block_on(serve(invocation, role, log));
    // FUSE threads may still block on the runtime. Shutting it down would make them panic, and joining them could take
    // until their deadline.
    std::mem::forget(runtime);
    result
}

/// Opens the log. A successor falls back to stderr, because it must serve in any case.
fn open_log(global: &cli::Global, role: &Role) -> anyhow::Result<log::LevelControl> {
    let open = |file| log::init(&global.log_level, file, global.log_rotation_size);
    let opened = match (global.log_file.as_deref(), role) {
        (Some(file), Role::Successor) => crashed::restore_parent_dir(file)
            .and_then(|()| open(Some(file)))
            .or_else(|error| {
                let control = open(None)?;
                tracing::warn!(file = %file.display(), %error, "cannot open the log file; logging to stderr");
                Ok(control)
            }),
        (file, _) => open(file),
    };
    opened.with_context(|| {
        let file = global.log_file.as_deref().unwrap_or(Path::new("stderr"));
        format!("could not open log file {}", log::with_extension(file).display())
    })
}

/// Mounts or takes over, opens the API, and serves until the daemon ends.
async fn serve(invocation: &Invocation, role: &Role, log: log::LevelControl) -> anyhow::Result<()> {
    let global = &invocation.global;
    let fuse = &invocation.fuse;
    check_unsupported(invocation)?;

    let inherited = match role {
        Role::Successor => Some(Inherited::receive().context("could not take over from the previous nydusd")?),
        _ => None,
    };
    // A successor must not probe the mount: the request would wait for this very process.
    let crashed = inherited.is_none() && crashed::detect(&invocation.mountpoint, global.apisock.as_deref());
    if crashed && global.supervisor.is_none() && !global.upgrade {
        tracing::warn!(mountpoint = %invocation.mountpoint.display(), "detaching stale mount");
        crashed::clear(&invocation.mountpoint);
    }
    let wait_for_takeover = global.upgrade || (crashed && global.supervisor.is_some());
    let mountpoint = if wait_for_takeover || inherited.is_some() {
        invocation.mountpoint.clone()
    } else {
        resolve_mountpoint(invocation)?
    };

    let single = fuse.bootstrap.is_some() && fuse.virtual_mountpoint == "/";
    let backend_source = backend_source(global)?;
    // Only a snapshotter's images are apart in their containers, and never replaced by others.
    // The lists lie beside the mountpoint, because a successor must do without the directories of sockets and caches.
    let shared_files = backend_source.as_ref().map(|_| mountpoint.with_extension("shared"));
    if let Some(leftovers) = shared_files
        .as_ref()
        .filter(|_| inherited.is_none() && !wait_for_takeover)
        && let Err(error) = if_exists(std::fs::remove_dir_all(leftovers))
    {
        tracing::warn!(path = %leftovers.display(), %error, "cannot delete the lists of an earlier nydusd");
    }
    let daemon = Daemon::new(
        Settings {
            id: global.id.clone(),
            supervisor: global.supervisor.clone(),
            backend_source,
            shared_files,
            session: session::Options {
                mountpoint,
                threads: fuse.fuse_threads as usize,
                mode: if single { Mode::Single } else { Mode::Shared },
            },
            log,
        },
        tokio::runtime::Handle::current(),
    );
    let mut terminate = signal(SignalKind::terminate()).context("could not watch for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("could not watch for SIGINT")?;
    if let Some(inherited) = inherited {
        let daemon = daemon.clone();
        let apisock = global.apisock.clone();
        tokio::task::spawn_blocking(move || inherited.take_over(&daemon, apisock.as_deref())).await??;
    } else if !wait_for_takeover {
        mount_afresh(&daemon, invocation, role).await?;
    }

    // A successor has containers to serve, so it goes on without the API. Any other nydusd fails, and tells its holder
    // not to restart it.
    let api = match &global.apisock {
        Some(path) if matches!(role, Role::Successor) => {
            let api = crashed::restore_parent_dir(path)
                .map_err(Into::into)
                .and_then(|()| server::serve(path, daemon.clone()));
            api.inspect_err(|error| tracing::error!("serving containers without the API: {}", text::report(&**error)))
                .ok()
        }
        Some(path) => Some(server::serve(path, daemon.clone()).inspect_err(|_| daemon.close_link())?),
        None => None,
    };
    if let Role::Successor = role {
        daemon.confirm_takeover();
    }
    tracing::info!(state = %daemon.info(false).state, mountpoint = %invocation.mountpoint.display(), "nydusd is ready");

    let watched = daemon.clone();
    let signals = tokio::spawn(async move {
        loop {
            let signal = tokio::select! {
                _ = terminate.recv() => "SIGTERM",
                _ = interrupt.recv() => "SIGINT",
            };
            let daemon = watched.clone();
            tokio::task::spawn_blocking(move || terminate_on(signal, &daemon));
        }
    });
    daemon.ended().await;
    signals.abort();
    // A client may delete the directory once the socket has closed, and a later line would recreate it.
    tracing::info!("nydusd stopped");
    if let Some(api) = api {
        api.close().await;
    }
    Ok(())
}

/// Refuses the options of upstream's nydusd that this one cannot honour, and warns of one that it ignores.
fn check_unsupported(invocation: &Invocation) -> anyhow::Result<()> {
    let fuse = &invocation.fuse;
    if fuse.shared_dir.is_some() {
        bail!("--shared-dir is not supported: this daemon serves images (use --bootstrap)");
    }
    if fuse.writable {
        bail!("--writable is not supported: images are read-only (put overlayfs above the mount)");
    }
    if fuse.dedup_db.is_some() {
        tracing::warn!("--dedup-db is ignored: blobs are shared by their digests in the cache directory");
    }
    Ok(())
}

fn resolve_mountpoint(invocation: &Invocation) -> anyhow::Result<PathBuf> {
    let mountpoint = invocation.mountpoint.canonicalize();
    let mountpoint =
        mountpoint.with_context(|| format!("could not use mountpoint {}", invocation.mountpoint.display()))?;
    if !mountpoint.is_dir() {
        bail!(
            "could not use mountpoint {}: it is not a directory",
            mountpoint.display()
        );
    }
    Ok(mountpoint)
}

/// Starts a new FUSE session, with the command line's image if there is one, and the holder for its failover.
async fn mount_afresh(daemon: &Daemon, invocation: &Invocation, role: &Role) -> anyhow::Result<()> {
    let global = &invocation.global;
    if let Some(spec) = initial_image(invocation)? {
        let daemon = daemon.clone();
        let mounted = tokio::task::spawn_blocking(move || daemon.mount(spec)).await?;
        mounted.with_context(|| match &global.config {
            Some(path) => format!("could not mount the image with configuration {}", path.display()),
            None => "could not mount the image".to_owned(),
        })?;
    }
    // This mounts the FUSE file system and returns, while its own threads serve it.
    if invocation.fuse.bootstrap.is_none() && std::env::var_os(nydusd_api::mount::NOXATTR_VARIABLE).is_some() {
        daemon.run_with_noxattr()?;
    } else {
        daemon.run()?;
    }

    if matches!(role, Role::First) || global.supervisor.is_some() {
        let daemon = daemon.clone();
        let apisock = global.apisock.clone();
        let started = tokio::task::spawn_blocking(move || daemon.start_holder(apisock.as_deref())).await?;
        if let Err(error) = started {
            tracing::warn!(%error, "cannot start nydus-holder; failover is disabled");
        }
    }

    let tuned = daemon.clone();
    // Tuning sets the kernel's read-ahead, and has the root's attributes cached by a `stat`. It comes before the API
    // reports the mount, which cannot be unmounted during that `stat`.
    tokio::task::spawn_blocking(move || tuned.tune()).await?;
    Ok(())
}

fn terminate_on(signal: &str, daemon: &Daemon) {
    match daemon.on_termination() {
        Termination::Stop => {
            tracing::info!("{signal}: stopping");
            daemon.end(Ending::Stop);
        }
        Termination::Pause => {
            tracing::warn!("{signal}: containers use the images, so a successor takes over; remove them to end nydusd");
            std::process::exit(0);
        }
        _ => tracing::error!("{signal} ignored: containers use the images, and there is no nydus-holder"),
    }
}

/// Returns `--backend-source` or its environment variable. A snapshotter uses the variable, which daemons without the
/// flag ignore.
fn backend_source(global: &cli::Global) -> anyhow::Result<Option<BackendSource>> {
    match std::env::var(BACKEND_SOURCE) {
        Ok(text) if global.backend_source.is_none() && !text.is_empty() => text
            .parse()
            .map(Some)
            .with_context(|| format!("could not use the environment variable {BACKEND_SOURCE}")),
        _ => Ok(global.backend_source.clone()),
    }
}

/// Returns the image that the command line mounts.
fn initial_image(invocation: &Invocation) -> anyhow::Result<Option<Spec>> {
    let global = &invocation.global;
    let fuse = &invocation.fuse;
    let Some(bootstrap) = &fuse.bootstrap else {
        return Ok(None);
    };

    let parsed = match (&global.config, &fuse.localfs_dir) {
        (Some(path), _) => {
            let mut template =
                config::Template::load(path).with_context(|| format!("could not use {}", path.display()))?;
            // Keeps the pull secret out of the configuration file.
            if let Ok(auth) = std::env::var("IMAGE_PULL_AUTH")
                && template.backend_type() == Some(BackendKind::Registry)
            {
                template.set_backend("auth", auth);
            }
            template
                .resolve()
                .with_context(|| format!("could not use {}", path.display()))?
        }
        (None, Some(dir)) => config::Parsed {
            config: config::Config::localfs(dir)?,
            ignored: Vec::new(),
        },
        (None, None) => bail!("both --config and --localfs-dir are missing"),
    };
    parsed.warn();

    let prefetch_files = match &fuse.prefetch_files {
        None => None,
        Some(path) => {
            let text = input::read_text(path, input::MAX_LIST)
                .with_context(|| format!("could not read --prefetch-files {}", path.display()))?;
            Some(
                text.lines()
                    .map(str::trim)
                    .filter(|line| !line.is_empty())
                    .map(str::to_owned)
                    .collect(),
            )
        }
    };

    let mountpoint = fuse.virtual_mountpoint.clone();
    Ok(Some(Spec {
        mountpoint,
        source: bootstrap.clone(),
        config: parsed.config,
        prefetch_files,
    }))
}
