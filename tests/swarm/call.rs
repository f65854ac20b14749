//! A simulated request between nodes.

use nydus_scheduler::grid::Mask;
use nydus_scheduler::port::OutgoingId;
use nydus_scheduler::protocol::PieceRequest;

/// An open request.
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
    /// Pieces that were promised and have not arrived.
    pub promised: Mask,
    /// Pieces that the serving node has turned down. Its answer may still be on the way.
    pub dismissed: Mask,
    /// The request, until it has arrived.
    pub request: Option<Box<PieceRequest>>,
    /// It is part of a bulk transfer.
    pub is_bulk: bool,
    /// The requester has cancelled it.
    pub left: bool,
    /// The serving node has written, or queued, the end of the response.
    pub closed: bool,
}
