//! Restarts a running mirror in its process, if it can start again with a new configuration.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::{AccessFlags, Pid, access};
use nydus_backend_core::settings::Settings;
use nydus_host::ports::{self, Listener};

/// Not SIGHUP, which has to end a mirror whose terminal has closed.
pub const SIGNAL: Signal = Signal::SIGUSR2;
/// A large cache takes longer to open, but systemd waits only 90 s for a reload.
const MAX_WAIT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);

#[derive(Debug, thiserror::Error)]
pub enum ReloadError {
    #[error("`{key}`: cannot listen on {address}: {source}; give an address of this machine, with a free port")]
    Listen {
        key: &'static str,
        address: SocketAddr,
        source: io::Error,
    },
    #[error(
        "`data_dir`: cannot write to {}: {source}; under systemd, add it to the unit's ReadWritePaths, and restart \
         the unit",
        path.display()
    )]
    DataDir { path: PathBuf, source: io::Error },
    #[error("process {0} has ended, or is another user's: {1}; read the mirror's log")]
    Process(i32, io::Error),
}

/// Fails if this machine would keep a mirror with these settings from starting in the place of process `pid`. Blocks.
pub fn check(pid: i32, settings: &Settings) -> Result<(), ReloadError> {
    let running = listeners_of(pid)?;
    for (key, address) in settings.listeners() {
        let will_be_free = running.iter().any(|own| ports::overlap(own.local_address, address));
        let port = if will_be_free { 0 } else { address.port() };
        TcpListener::bind((address.ip(), port)).map_err(|source| ReloadError::Listen { key, address, source })?;
    }

    let existing = settings.data_dir.ancestors().find(|path| path.exists());
    access(existing.unwrap_or(Path::new("/")), AccessFlags::W_OK).map_err(|errno| ReloadError::DataDir {
        path: settings.data_dir.clone(),
        source: errno.into(),
    })
}

/// Makes process `pid` start anew, and waits until it listens again. Blocks.
pub fn restart(pid: i32, settings: &Settings) -> Result<(), ReloadError> {
    let before = Vec::from_iter(listeners_of(pid)?.iter().map(|listener| listener.inode));
    kill(Pid::from_raw(pid), SIGNAL).map_err(|errno| ReloadError::Process(pid, errno.into()))?;

    // It is the last to be bound.
    let wanted = settings.metrics_listen.port();
    let is_new =
        |listener: &Listener| !before.contains(&listener.inode) && [0, listener.local_address.port()].contains(&wanted);
    let began = Instant::now();
    while !listeners_of(pid)?.iter().any(is_new) && began.elapsed() < MAX_WAIT {
        std::thread::sleep(POLL);
    }
    Ok(())
}

fn listeners_of(pid: i32) -> Result<Vec<Listener>, ReloadError> {
    ports::of_process(pid).map_err(|error| ReloadError::Process(pid, error))
}
