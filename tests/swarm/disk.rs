//! The speed of a node's disk. Pieces wait in memory until they are written, and can be served from there.

use nydus_scheduler::Event;
use nydus_scheduler::grid::PIECE;

use crate::scenario::SECOND;
use crate::world::World;

/// The mirror tells its scheduler that the disk is behind when this many pieces wait.
pub const FULL: u64 = 128;

impl World<'_> {
    /// Returns the microseconds that a disk needs for a piece, or `None` if writes take no time.
    fn write_time(&self) -> Option<u64> {
        self.scenario.disk_rate.map(|rate| PIECE * SECOND / rate)
    }

    /// Returns how many pieces wait for the disk of a node.
    fn unwritten(&self, node: usize) -> u64 {
        self.write_time().map_or(0, |each| {
            self.nodes[node].written_at.saturating_sub(self.now).div_ceil(each)
        })
    }

    pub(crate) fn is_disk_behind(&self, node: usize) -> bool {
        self.unwritten(node) >= FULL
    }

    pub(crate) fn queue_write(&mut self, node: usize) {
        let Some(each) = self.write_time() else { return };
        let written_at = self.nodes[node].written_at.max(self.now) + each;
        self.nodes[node].written_at = written_at;
        self.outcome.most_unwritten = self.outcome.most_unwritten.max(self.unwritten(node));
        if self.is_disk_behind(node) {
            // The mirror's scheduler gets an event after each write, and thereby learns that the disk has caught up.
            self.notify(written_at - (FULL - 1) * each, node, Event::Tick);
        }
    }
}
