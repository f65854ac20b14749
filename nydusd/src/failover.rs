//! Survival of a dead nydusd: the kernel's connection and its unanswered requests pass to a successor.
//!
//! A small process, the *holder*, keeps the descriptor of the connection and the memory in which requests stand ([`requests`]). It watches
//! nydusd, and when nydusd dies it starts the same program with the same command line, which gets both. For containers the death of
//! nydusd is a pause. nydusd watches its holder in turn and starts another one when it is gone, so mounts are lost only if both die at
//! once.
//!
//! The holder is started by nydusd itself, and only if the variable [`VARIABLE`] asks for it. Both are the same program; what a process is
//! to be is told by the variable as well, and not by the command line, which stays as its owner wrote it. `pkill nydusd` finds no holder.
//!
//! [`requests`]: crate::fuse

use std::io;
use std::path::{Path, PathBuf};

use nix::sys::signal::{SigSet, Signal};

use crate::daemon::{Daemon, DaemonError};

mod client;
mod holder;
mod link;
mod message;
mod program;
pub(crate) mod supervisor;

pub use client::{HolderClient, HolderStatus, Takeover};
pub use holder::run;
pub(crate) use link::Link;
pub(crate) use message::Inheritance;
pub use program::runs;

/// The environment variable that says what a process is: [`ON`], or one of two values that processes of ours give each other.
pub const VARIABLE: &str = "NYDUSD_FAILOVER";

/// The value of [`VARIABLE`] with which nydusd has a holder.
pub const ON: &str = "on";

/// The name of a holder's process. Its command line is this name behind an `@`, and where it [listens](holder_socket).
pub const HOLDER_NAME: &str = "nydus-holder";

const HOLDER: &str = "holder";
const SUCCESSOR: &str = "successor";

/// The argument with which the program says what it can take over, and ends: see [`layouts`].
pub const LAYOUT_FLAG: &str = "--failover-layout";

/// Returns the version of all that a dead nydusd leaves to its successor.
pub fn layout() -> String {
    format!("{:#x}", crate::fuse::requests::LAYOUT)
}

/// Returns what the program prints for [`LAYOUT_FLAG`]. Holders of layout 1 add no argument, and expect their own layout alone; later
/// ones ask for `all`.
pub fn layouts(all: bool) -> String {
    let first = format!("{:#x}", crate::fuse::requests::LAYOUT_1);
    if all { format!("{first} {}", layout()) } else { first }
}

/// What this process is.
#[derive(Debug)]
#[non_exhaustive]
pub enum Role {
    /// A nydusd that is not succeeded when it dies.
    Alone,
    /// A nydusd that has a holder.
    First,
    /// A nydusd that takes over from a dead one.
    Successor,
    /// A holder.
    Holder,
}

impl Role {
    /// Reads the environment. To be called before there are other threads.
    pub fn of_this_process() -> Self {
        match std::env::var(VARIABLE).as_deref() {
            Ok(ON) => {
                outlive_the_holder();
                Self::First
            }
            Ok(SUCCESSOR) => {
                be_named(c"nydusd");
                // A holder takes signals in another way, and blocks them for that.
                if let Err(error) = SigSet::all().thread_unblock() {
                    tracing::debug!(%error, "cannot unblock signals");
                }
                outlive_the_holder();
                Self::Successor
            }
            Ok(HOLDER) => Self::Holder,
            _ => Self::Alone,
        }
    }
}

/// The kernel hangs up on a process that is stopped when its parent dies. To be called before there are other threads.
fn outlive_the_holder() {
    if let Err(error) = SigSet::from(Signal::SIGHUP).thread_block() {
        tracing::debug!(%error, "cannot ignore SIGHUP");
    }
}

/// What a dead nydusd left.
#[derive(Debug)]
pub struct Inherited(Inheritance);

impl Inherited {
    /// Takes it from the holder that started this process.
    ///
    /// # Errors
    /// When this process was not started by a holder.
    pub fn receive() -> io::Result<Self> {
        Inheritance::receive().map(Self)
    }

    /// Has a daemon serve it. Blocks until it does.
    ///
    /// # Errors
    /// When what was left cannot be read.
    pub fn take_over(self, daemon: &Daemon, apisock: Option<&Path>) -> Result<(), DaemonError> {
        daemon.succeed(self.0, apisock.map(holder_socket))
    }
}

/// Returns where the holder of the nydusd with this API socket listens.
pub fn holder_socket(apisock: &Path) -> PathBuf {
    let mut name = apisock.as_os_str().to_owned();
    name.push(".holder");
    name.into()
}

/// Gives this process the name by which people look for it: the kernel takes it from the path that was executed, which is that of a
/// descriptor.
fn be_named(name: &std::ffi::CStr) {
    if let Err(error) = nix::sys::prctl::set_name(name) {
        tracing::debug!(%error, "cannot set the process name");
    }
}

/// Makes the directory of a socket or a log again, after an operator has removed it.
pub fn restore_directory(file: &Path) -> io::Result<()> {
    nydus_registry::private::create_dir(file.parent().unwrap_or(Path::new("")))
}

fn broken(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}
