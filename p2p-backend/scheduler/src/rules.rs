//! Switches that disable one rule each, to show that a simulated cluster fails without it (`tests/swarm/broken.sh`).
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
    /// A slow peer is passed over.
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
}

impl Rule {
    #[cfg(not(feature = "rule-switches"))]
    pub(crate) const fn holds(self) -> bool {
        true
    }

    /// False for the rule that the environment variable `SHOAL_BROKEN` names.
    #[cfg(feature = "rule-switches")]
    pub(crate) fn holds(self) -> bool {
        static BROKEN: std::sync::OnceLock<String> = std::sync::OnceLock::new();
        let broken = BROKEN.get_or_init(|| std::env::var("SHOAL_BROKEN").unwrap_or_default());
        !format!("{self:?}").eq_ignore_ascii_case(broken)
    }

    /// Returns the timeout that enforces this rule.
    pub(crate) fn limit(self, limit: std::time::Duration) -> std::time::Duration {
        if self.holds() { limit } else { std::time::Duration::from_secs(3600) }
    }
}
