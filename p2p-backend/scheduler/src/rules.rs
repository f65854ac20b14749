//! Each of these switches disables one rule, to show that a simulated cluster fails without that rule (`tests/swarm/broken.sh`).
//!
//! They exist only with the feature `rule-switches`, which no program of a node enables.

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
    /// A blob is withdrawn from its home nodes before it is evicted.
    Withdraw,
    /// Quarantine needs this node's own evidence.
    Evidence,
    /// A busy home node remains the home node.
    Busy,
    /// A node waits only for peers that are closer to the registry.
    Depth,
    /// Prefetch has a budget.
    Budget,
    /// A read resumes only the piece that was interrupted.
    Offset,
    /// A piece with several readers in the cluster is left to its home node.
    Company,
    /// A peer that introduces unreachable peers is ignored.
    Introductions,
    /// A peer that pauses again and again is passed over.
    Stutter,
    /// A peer that waits for its own source is timed by pings.
    Pings,
    /// The pace starts anew when the link of this node has slowed down.
    PaceRestart,
    /// A late peer is raced with a second read of the registry.
    Racing,
    /// A peer whose registry has paused in the middle of a piece is not raced.
    Pauses,
    /// The only holder of a blob is raced even while other peers are late.
    FirstHolder,
    /// A peer whose registry read was beaten by a second read leaves the registry to other nodes.
    Yielding,
    /// In a cluster of up to 16 nodes, a node may exceed the window of a blob with a request to a peer that has no other request from it.
    Spreading,
    /// A node that the registry refuses leases a piece to a peer, to test whether that peer is served.
    TrialLeases,
    /// The requests of a bulk transfer take no room in the windows while they wait for the registry.
    Widening,
    /// A bulk transfer asks the home nodes for pieces that no peer is known to hold, even while its window is full.
    Frontier,
    /// On fast links a bulk transfer sends only complete pieces.
    WholePieces,
    /// On very fast links a bulk transfer has twice the window.
    DoubleWindow,
    /// A request that has brought no bytes for about a second gets a second source.
    StallHedge,
    /// The next piece of a reader may exceed the window of the node.
    Overtaking,
    /// Timeouts follow the latest piece times, and not the pace, which changes only when most of its samples have.
    PieceTime,
    /// A first holder is compared with the best recent pace, because that holder sets the usual one.
    BestPace,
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
        !format!("{self:?}").eq_ignore_ascii_case(broken)
    }

    /// Returns `limit`, the timeout that enforces this rule, or an hour if the rule is disabled.
    pub(crate) fn limit(self, limit: std::time::Duration) -> std::time::Duration {
        if self.holds() { limit } else { std::time::Duration::from_secs(3600) }
    }
}
