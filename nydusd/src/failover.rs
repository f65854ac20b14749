//! Failover: when nydusd dies, its FUSE connection and unanswered requests pass to a successor.
//!
//! A small process, the *holder*, keeps the connection's descriptor and the shared request memory. When nydusd dies,
//! the holder starts the same program with the same command line and passes both to it, so containers only see a pause.
//! nydusd in turn restarts a dead holder, so mounts are lost only if both die at once.
//!
//! nydusd starts the holder if [`VARIABLE`] is set to [`ON`]. Both are the same program, and the variable also selects
//! the role, so the command line stays unchanged. `pkill nydusd` does not match the holder.

use std::io;

use nix::sys::signal::{SigSet, Signal};
use nydusd_api::holder::{ON, VARIABLE};

mod holder;
mod link;
mod message;
mod program;
mod scanners;
pub(crate) mod supervisor;

pub use holder::run;
pub(crate) use link::Link;
pub(crate) use message::{Connection, Inheritance};

const HOLDER: &str = "holder";
const SUCCESSOR: &str = "successor";

/// The flag that makes the program print its [`layouts`] and exit.
pub const LAYOUT_FLAG: &str = "--failover-layout";

/// Returns the version of the failover state.
pub fn layout() -> String {
    format!("{:#x}", crate::fuse::requests::LAYOUT)
}

/// Returns the versions of the failover state that this program can take over.
pub fn layouts() -> String {
    format!("{} {:#x}", layout(), crate::fuse::requests::LAYOUT_3)
}

/// The role of this process.
#[derive(Debug)]
pub enum Role {
    /// A nydusd without failover.
    Alone,
    /// A nydusd that starts a holder.
    First,
    /// A nydusd that takes over from a dead one.
    Successor,
    /// A holder.
    Holder,
}

impl Role {
    /// Reads the role from the environment. Call before other threads exist.
    pub fn of_this_process() -> Self {
        match std::env::var(VARIABLE).as_deref() {
            Ok(ON) => {
                block_sighup();
                Self::First
            }
            Ok(SUCCESSOR) => {
                set_process_name(c"nydusd");
                // The signal mask is inherited from the holder, which blocks signals for its signalfd.
                if let Err(error) = SigSet::all().thread_unblock() {
                    tracing::debug!(%error, "cannot unblock signals");
                }
                block_sighup();
                Self::Successor
            }
            Ok(HOLDER) => Self::Holder,
            _ => Self::Alone,
        }
    }
}

/// The kernel sends SIGHUP to a stopped process when its parent dies. Call before other threads exist.
fn block_sighup() {
    if let Err(error) = SigSet::from(Signal::SIGHUP).thread_block() {
        tracing::debug!(%error, "cannot ignore SIGHUP");
    }
}

/// The FUSE connection and request memory of a dead nydusd.
#[derive(Debug)]
pub struct Inherited(pub(crate) Inheritance);

impl Inherited {
    /// Receives the state from the holder. Fails if this process was not started by one.
    pub fn receive() -> io::Result<Self> {
        Inheritance::receive().map(Self)
    }
}

/// The kernel takes the process name from the executed path, which is a descriptor's under `/proc`.
fn set_process_name(name: &std::ffi::CStr) {
    if let Err(error) = nix::sys::prctl::set_name(name) {
        tracing::debug!(%error, "cannot set the process name");
    }
}
