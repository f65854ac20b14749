//! Each [`Rule`] is a switch that disables one rule, to show that a simulated cluster fails without that rule
//! (`tests/swarm/broken.sh`).
//!
//! The switches work only with the feature `rule-switches`, which no program of a node enables. Without it, every rule
//! always holds.

/// A rule that the simulator can disable.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Rule {
    /// A piece's hash is compared before it is cached.
    Hash,
    /// A reader gets no byte before it is authorized.
    Grant,
    /// A request to a silent peer times out.
    Silence,
    /// A request to a home node that only sends keepalives has a deadline.
    Promises,
    /// A slow peer is passed over: its requests are canceled, and it is not asked for a while.
    Clock,
    /// A lease expires.
    Lease,
    /// Before a node evicts a blob, it tells the home nodes to stop referring peers to it.
    Withdraw,
    /// A peer is quarantined only for misbehavior that this node has seen itself, so that a liar cannot get an honest
    /// peer banned.
    Evidence,
    /// A home node that answers `Busy` is not replaced by the next in rank, because both would then read the registry.
    Busy,
    /// A node waits only for peers of a smaller depth (closer to the registry), so that nodes cannot wait for each
    /// other in a cycle.
    Depth,
    /// Prefetch reads of the registry are limited by a budget, so that they do not slow down the reads for which a
    /// caller waits.
    Budget,
    /// A read starts in the middle of a piece only if that very piece was interrupted. Any other piece is read from its
    /// first byte.
    Offset,
    /// A piece that several nodes want is read from the registry by its home node, and not by each of them as if it
    /// were the sole reader.
    Company,
    /// If a peer introduces (sends the addresses of) new peers that prove unreachable, its further introductions are
    /// ignored.
    Introductions,
    /// A peer that pauses again and again is passed over.
    Stutter,
    /// A peer that is itself waiting for a piece is judged by how fast it answers pings, because its late bytes may be
    /// the registry's fault.
    Pings,
    /// When this node's own link has slowed down, the old samples of the pace are discarded, so that healthy peers do
    /// not seem slow.
    PaceRestart,
    /// A late peer is raced with a second read of the registry.
    Racing,
    /// A peer whose registry has paused within a response is not raced, because a second read would meet the same
    /// pause.
    Pauses,
    /// A piece does not fall back to the registry while that registry holds up another piece of the blob at a peer.
    HeldUp,
    /// A first holder (the only peer that had the whole blob) is raced even while other peers are late, because they
    /// all depend on its link.
    FirstHolder,
    /// The first holder of a large blob may be late for longer than other peers, so that a pause of its disk costs the
    /// registry nothing.
    Grace,
    /// A peer whose read of the registry has lost a race to a second read stops reading, and leases its pieces to other
    /// nodes for a while.
    Yielding,
    /// In a cluster of up to 16 nodes, a node may exceed the window of a blob with a request to a peer that has no
    /// other request from it.
    Spreading,
    /// A node that gets errors or a rate limit from the registry leases a piece to a peer, to test whether the registry
    /// still serves that peer.
    TrialLeases,
    /// The requests of a bulk transfer take no room in the windows while they wait for the registry.
    Widening,
    /// A bulk transfer asks the home nodes for pieces that no peer is known to hold, even while its window is full.
    Frontier,
    /// On fast links, a node uploads a piece of a bulk transfer only once it has all of it, so that a slow read does
    /// not hold up other uploads.
    WholePieces,
    /// On very fast links, the window of a bulk transfer's blob is doubled, because a piece takes hardly longer than
    /// its request.
    DoubleWindow,
    /// A request that has brought no bytes for about a second gets a second source.
    StallHedge,
    /// The piece that a reader needs next gets a second source when it has long waited for a peer that itself waits for
    /// another peer.
    ChainHedge,
    /// The piece that a local reader needs next may be requested even if the node's window is full, so that other blobs
    /// cannot starve that reader.
    Overtaking,
    /// Timeouts follow the average of the latest piece times, and not the pace. The pace is a median, which reacts too
    /// late to a slowdown.
    PieceTime,
    /// A first holder is compared with the best recent pace. All pieces come from that holder, so the usual pace only
    /// reflects its own speed.
    BestPace,
    /// A request that waits for a free connection does not count against its peer.
    Connections,
}

impl Rule {
    #[cfg(not(feature = "rule-switches"))]
    pub(crate) const fn holds(self) -> bool {
        true
    }

    /// Whether the rule is enabled. Only the rule that the environment variable `SHOAL_BROKEN` names is not.
    #[cfg(feature = "rule-switches")]
    pub(crate) fn holds(self) -> bool {
        static BROKEN: std::sync::OnceLock<String> = std::sync::OnceLock::new();
        let broken = BROKEN.get_or_init(|| std::env::var("SHOAL_BROKEN").unwrap_or_default());
        broken.is_empty() || !format!("{self:?}").eq_ignore_ascii_case(broken)
    }

    /// Returns `limit`, the timeout that enforces this rule, or an hour if the rule is disabled.
    pub(crate) fn limit(self, limit: std::time::Duration) -> std::time::Duration {
        if self.holds() {
            limit
        } else {
            std::time::Duration::from_secs(3600)
        }
    }
}
