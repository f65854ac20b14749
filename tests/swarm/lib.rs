//! Simulates a cluster in one process: the daemon's scheduler, and models of everything else.
//!
//! Each node is a [`Scheduler`](nydus_scheduler::Scheduler), the same code as in `nydus-p2p`, driven by a [`world`]
//! that has a clock of integer microseconds, links with queues ([`net`]), TCP connections with buffers and handshakes,
//! processes that wait for a processor ([`host`]), the daemon's [`reader`], and a registry with an uplink, a latency
//! and failure modes. Bodies carry a corruption marker instead of bytes. Control messages are really encoded and
//! decoded. A [`scenario`] sets start times and faults; the same seed gives the same run, event for event, so that a
//! seed that fails is a test.

pub mod attack;
pub mod call;
mod calls;
mod check;
pub mod disk;
mod event;
mod faults;
pub mod host;
pub mod limits;
mod livelock;
pub mod net;
pub mod node;
pub mod outcome;
pub mod plot;
pub mod pool;
pub mod reader;
mod reads;
pub mod registry;
pub mod scenario;
pub mod sickness;
mod stream;
mod streams;
pub mod world;

pub use check::find_cycle;
pub use limits::Limits;
pub use livelock::LivelockDetector;
pub use outcome::Outcome;
pub use scenario::{Fault, Scenario};
