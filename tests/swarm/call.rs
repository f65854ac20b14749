//! A simulated request between nodes.

use nydus_scheduler::grid::Mask;
use nydus_scheduler::port::OutgoingId;

/// A request that is open.
#[derive(Debug)]
pub struct Call {
    /// The requesting node.
    pub from: usize,
    /// The serving node.
    pub to: usize,
    /// The requester's ID for it.
    pub outgoing: OutgoingId,
    /// The object, by number.
    pub object: u32,
    /// The group.
    pub group: u32,
    /// Pieces that were promised and have not come.
    pub promised: Mask,
    /// The flow that is on it.
    pub flow: Option<usize>,
    /// The requester has stopped listening.
    pub left: bool,
    /// The response is complete.
    pub closed: bool,
}
