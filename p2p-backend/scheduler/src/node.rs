//! What this node knows of peers, blobs and registries, and the questions that several of those answer together.
//!
//! It knows nothing of what is in flight, which is the part of `traffic`.

use std::time::Duration;

use crate::announcements::Announcements;
use crate::bulk::BulkBlobs;
use crate::catalog::Catalog;
use crate::context::Context;
use crate::directory::Directory;
use crate::grid::{GROUP, Object};
use crate::peers::Peers;
use crate::place::{Place, Scope};
use crate::registries::{Registries, Registry, RegistryHealth};
use crate::rules::Rule;
use crate::sole_reader::{RECENT, SoleReaderTracker};
use crate::time::Time;
use crate::tombstones::Tombstones;
use crate::view::{Homes, Peer};

/// After its disk was full or hung, a node leases pieces to peers for this long rather than read them, because it could
/// not keep them.
const UNFIT: Duration = Duration::from_secs(5);
/// If a piece is uploaded in less than this time (2 Gbit/s), a bulk transfer sends pieces only when they are complete,
/// and does not stream them to peers while they arrive from the registry.
const FAST_PIECE: Duration = Duration::from_millis(4);

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) cx: Context,
    pub(crate) peers: Peers,
    pub(crate) catalog: Catalog,
    pub(crate) directory: Directory,
    pub(crate) registries: Registries,
    pub(crate) announcements: Announcements,
    pub(crate) tombstones: Tombstones,
    pub(crate) sole_reader: SoleReaderTracker,
    pub(crate) bulk: BulkBlobs,
    /// Whether so many pieces wait to be written to disk that no more are fetched for local readers.
    pub(crate) is_disk_behind: bool,
    /// The time until which this node, as a home node, prefers leasing pieces to reading them for peers, because its
    /// disk was full or hung.
    unfit_until: Time,
}

impl Node {
    pub(crate) fn new(me: Peer, generation: u64, cx: Context) -> Self {
        Self {
            peers: Peers::new(me, cx.now),
            catalog: Catalog::default(),
            directory: Directory::default(),
            registries: Registries::default(),
            announcements: Announcements::new(generation),
            tombstones: Tombstones::default(),
            sole_reader: SoleReaderTracker::default(),
            bulk: BulkBlobs::default(),
            is_disk_behind: false,
            unfit_until: cx.now,
            cx,
        }
    }

    pub(crate) fn usable(&self, peer: &Peer) -> bool {
        self.peers.usable(peer, self.cx.now)
    }

    pub(crate) fn has_usable_holder(&self, at: Place) -> bool {
        self.directory.holders(at).any(|peer| self.usable(peer))
    }

    /// Whether no peer has recently requested a blob for its own local readers, as far as this node knows.
    pub(crate) fn is_sole_reader(&self, object: Object) -> bool {
        let since = self.cx.now - RECENT;
        let mut neighbours = self.directory.neighbours(object).iter();
        neighbours.all(|(peer, other)| *peer == self.peers.me || other.read_at <= Some(since))
    }

    pub(crate) fn may_refer(&self, holder: &Peer, scope: Scope) -> bool {
        *holder != scope.peer && self.usable(holder) && self.peers.may_name(holder, &scope.peer)
    }

    pub(crate) fn passes_peers_over(&self) -> bool {
        self.peers.lateness.passed_over(self.cx.now) > 0
    }

    pub(crate) fn homes(&mut self, object: Object, group: u32) -> Homes {
        self.directory.homes(&self.peers, object, group)
    }

    /// Returns the node that ranks first for a piece in this node's zone, whether or not it is usable.
    pub(crate) fn zone_home(&mut self, at: Place) -> Option<Peer> {
        self.homes(at.object, at.group()).zone.first().copied()
    }

    pub(crate) fn is_first_home(&mut self, at: Place) -> bool {
        self.homes(at.object, at.group()).all.first() == Some(&self.peers.me)
    }

    /// Whether this node is the first home node of a piece, and all holders have had time to report to it.
    pub(crate) fn is_settled_home(&mut self, at: Place) -> bool {
        self.is_first_home(at) && !self.peers.is_newcomer(&self.cx)
    }

    /// Whether this node is the home node of its zone for a piece, because no usable node of the zone ranks before it.
    /// Only that node may ask holders in other zones.
    pub(crate) fn is_zone_home(&mut self, at: Place) -> bool {
        let homes = self.homes(at.object, at.group());
        self.peers.first_usable(&homes.zone, self.cx.now).is_none()
    }

    /// Whether this node has passed over the home node of a piece as too slow.
    pub(crate) fn passes_home_over(&mut self, at: Place) -> bool {
        self.zone_home(at)
            .is_some_and(|home| self.peers.lateness.is_passed_over(&home, self.cx.now))
    }

    /// Returns how many home nodes may be prefetching a blob.
    pub(crate) fn prefetching_homes(&self, object: Object) -> usize {
        let pieces = self.catalog.size(object).pieces();
        let groups = pieces.map_or(usize::MAX, |all| all.div_ceil(GROUP) as usize);
        self.peers.view().home_count().min(groups).max(1)
    }

    /// Returns the state of the registry from which a blob is read.
    pub(crate) fn registry(&self, object: Object) -> &Registry {
        self.registries.get(self.catalog.origin(object))
    }

    /// Whether a backoff from the registry of a blob is in force, be it this node's own or one that a peer has
    /// reported.
    pub(crate) fn is_in_backoff(&self, object: Object) -> bool {
        self.registry(object).any_backoff(self.cx.now).is_some()
    }

    pub(crate) fn cannot_store(&mut self, now: Time) {
        self.unfit_until = now + UNFIT;
    }

    pub(crate) fn is_unfit(&self, object: Object) -> bool {
        let now = self.cx.now;
        let registry = self.registry(object);
        self.unfit_until > now || registry.has_bad_route(now) || registry.backoff(now).is_some()
    }

    /// Whether this node or a peer reads a blob in bulk.
    pub(crate) fn is_bulk(&self, object: Object) -> bool {
        self.bulk.contains(object, self.cx.now)
    }

    /// Whether peers get the pieces of a blob only when they are complete.
    ///
    /// A piece that is streamed while it is read goes out only as fast as one connection to the registry delivers it.
    /// On a fast link, dozens of complete pieces could be uploaded in that time.
    pub(crate) fn sends_only_complete(&self, object: Object) -> bool {
        Rule::WholePieces.holds() && self.is_bulk(object) && self.peers.health.piece_time() < FAST_PIECE
    }

    /// Whether the registry of a blob has recently ignored a range. One that states no size mostly relays another
    /// registry, and counts too until the size is known.
    pub(crate) fn is_unranged(&self, object: Object) -> bool {
        let blob = self.catalog.get(object);
        blob.registry.unranged_until > self.cx.now
            || self.registry(object).ignores_ranges(self.cx.now)
            || (blob.registry.states_no_size && blob.size.known().is_none())
    }

    /// Whether pieces are late only because the blob comes in order. A failing registry may fail only the keeper.
    pub(crate) fn awaits_unranged_read(&self, object: Object) -> bool {
        self.is_unranged(object) && self.registry(object).health(self.cx.now) == RegistryHealth::None
    }

    /// Returns the node that reads a blob whose registry ignores ranges, or `None` if it is this node.
    pub(crate) fn keeper(&self, object: Object) -> Option<Peer> {
        // Not through the directory's cache, which tells when a home node has moved.
        self.peers
            .first_usable(&self.peers.view().homes(&self.peers.me, &object, 0).all, self.cx.now)
    }

    /// Whether a peer has an unranged blob or is receiving it, which begins with the first piece.
    pub(crate) fn is_held(&self, object: Object) -> bool {
        self.has_usable_holder(object.at(0))
    }

    /// Returns how long a download may be without progress before it falls back to the registry.
    pub(crate) fn fallback_after(&self) -> Duration {
        self.cx.config.registry_fallback_after + self.cx.timing.message_slack(self.cx.now)
    }
}
