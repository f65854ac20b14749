//! Limits per scenario.
//!
//! Those on bytes follow from the protocol, and hold for every seed. Times and messages vary from seed to seed, so
//! `compare.py` judges their medians against the last release. A scenario limits them only if a promise, a regression
//! test or `broken.sh` needs that.

use crate::attack::Attack;
use crate::{Outcome, Scenario};

/// The cost limits of a run.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Registry egress as a multiple of the requested bytes, excluding re-reads of bytes that no reachable node held.
    pub egress: f64,
    /// Seconds of the slowest node, from its own start.
    pub seconds: f64,
    /// Control messages per piece and node.
    pub messages: f64,
    /// Seconds that a reader waits for its next piece.
    pub stall: f64,
    /// Seconds until the slowest node has its demand reads, if other objects are prefetched.
    pub urgent: f64,
    /// Bytes between zones as a multiple of the requested bytes.
    pub crossings: f64,
}

/// The limits without faults.
pub const CROWD: Limits = Limits {
    egress: 1.01,
    seconds: 2.2,
    messages: 3.0,
    stall: 1.0,
    urgent: f64::MAX,
    crossings: f64::MAX,
};

/// Seconds without a byte on the slowest links, where later pieces overtake the next one.
const MAX_PAUSE: f64 = 15.0;

/// Has only the limit on bytes of a fault-free crowd.
const BYTES: Limits = Limits {
    seconds: f64::MAX,
    messages: f64::MAX,
    stall: f64::MAX,
    ..CROWD
};

impl Limits {
    /// Returns the limits of a scenario.
    pub fn of(scenario: &Scenario) -> Self {
        let by_size = |few: f64, many: f64| if scenario.nodes < 100 { few } else { many };
        match scenario.name.as_str() {
            // Zones under eight nodes are pooled, and each part of one over 256 fetches for itself.
            "zones" if scenario.nodes >= 24 => Self {
                crossings: 1.25 * 2.0 * (scenario.nodes / 3).div_ceil(256) as f64,
                ..CROWD
            },
            name if name.starts_with("bench") => Self::of_bench(scenario),
            // The real benchmark allows sixteen nodes this time.
            name if name.starts_with("uneven") => Self {
                seconds: 6.95,
                ..Self::of_bench(scenario)
            },
            // Larger clusters need more steps until every node has a source.
            _ if scenario.nodes > 1000 && scenario.name.starts_with("crowd") => Self { seconds: 3.0, ..CROWD },
            // The window takes about a second to grow.
            "cloud" => Self {
                egress: 1.05,
                seconds: 2.0 + f64::from(scenario.pieces) / 2000.0,
                ..CROWD
            },
            "same instant" | "slow registry" | "prefetch" => BYTES,
            "kill" | "kill homes" | "kill homes early" | "tokens, kill" | "partition" | "full disks"
            | "late eviction" => Self { egress: 1.10, ..BYTES },
            // A stall lasts a second; some nodes stall twice.
            "naps" => Self {
                egress: 1.10,
                seconds: by_size(3.0, 3.6),
                messages: by_size(3.0, 4.6),
                stall: 2.0,
                ..CROWD
            },
            // For the first five seconds only the settled nodes are homes.
            "join storm" => Self {
                egress: 1.01,
                seconds: by_size(2.6, 3.0),
                ..CROWD
            },
            // The groups whose home is the slow node may be read twice.
            "slow nodes" => Self {
                egress: by_size(1.05, 1.10),
                ..BYTES
            },
            "long distances" => Self { egress: 1.05, ..BYTES },
            "late registry" | "late registry, tokens" => Self { egress: 1.25, ..BYTES },
            // The rest takes 13.4 s to leave the registry, and the quarter that may be read twice another 5 s.
            "registry slows down" => Self {
                egress: 1.25,
                seconds: by_size(16.0, 18.4),
                messages: 45.0,
                stall: 5.0,
                ..CROWD
            },
            "429" => Self { egress: 1.02, ..BYTES },
            // The bytes in flight are lost.
            "registry down" => Self { egress: 1.15, ..BYTES },
            "tokens" | "strangers" => Self { egress: 1.05, ..BYTES },
            "a thousand objects" => Self {
                seconds: 12.0,
                messages: 6.0,
                stall: 12.0,
                ..CROWD
            },
            // Each lease of the attacker has to expire, and it may get the next one.
            "unused leases" => Self {
                egress: by_size(1.3, 1.10),
                seconds: 7.0,
                messages: 14.0,
                stall: 5.0,
                ..CROWD
            },
            "split views" => Self { egress: 1.25, ..BYTES },
            "eviction" => Self { egress: 1.15, ..BYTES },
            "busy homes" => Self { egress: 1.02, ..BYTES },
            // All of it needs 3.2 s, the demand reads a third of that.
            "demand beside prefetch" => Self {
                egress: 1.10,
                seconds: 8.0,
                messages: 8.0,
                stall: 2.0,
                urgent: by_size(2.2, 4.0),
                ..CROWD
            },
            // A third of the nodes dies, and nearly all in a cluster of ten.
            "weak links" => Self {
                egress: by_size(1.20, 1.10),
                ..BYTES
            },
            _ => match scenario.attack {
                Some(Attack::WrongBytes) => Self {
                    egress: by_size(1.3, 1.4),
                    ..BYTES
                },
                // Every reader has to detect the false signer, which costs each a few pieces.
                Some(Attack::FalseAttestation) => Self {
                    egress: (2.0 + by_size(0.02, 0.032) * scenario.nodes as f64).min(6.5),
                    ..BYTES
                },
                Some(Attack::Stalls) => Self {
                    egress: 1.15,
                    seconds: by_size(2.6, 3.8),
                    messages: by_size(3.0, 3.6),
                    stall: by_size(1.5, 1.9),
                    ..CROWD
                },
                // A reader can hit the attacker in two consecutive windows.
                Some(Attack::Promises) => Self {
                    egress: 1.15,
                    seconds: by_size(9.0, 26.5),
                    messages: by_size(6.5, 10.0),
                    stall: by_size(6.6, 12.0),
                    ..CROWD
                },
                Some(Attack::Drips) => Self {
                    egress: 1.15,
                    seconds: by_size(4.0, 15.0),
                    messages: by_size(5.0, 6.5),
                    stall: by_size(6.0, 10.0),
                    ..CROWD
                },
                Some(Attack::MadeUp | Attack::Floods) => Self { egress: 1.15, ..BYTES },
                Some(_) => Self { egress: 1.3, ..BYTES },
                None => CROWD,
            },
        }
    }

    /// Egress has the limits of the real benchmark. Times are multiples of the minimum that links or CPUs allow.
    fn of_bench(scenario: &Scenario) -> Self {
        let busy = scenario.host.map_or(0, |host| host.busy);
        let egress = match (busy, scenario.faults.is_empty() && scenario.nodes <= 32) {
            (0, true) => 1.05,
            (0, false) => 1.10,
            _ => 1.15,
        };
        let link = f64::from(scenario.pieces << 20) / scenario.rate as f64;
        let seconds =
            (if scenario.faults.is_empty() { 2.5 } else { 4.0 } * link).max(0.2 * (scenario.nodes + 2 * busy) as f64);
        let crossings = if scenario.nodes >= 16 { 1.25 } else { f64::MAX };
        Self {
            egress,
            seconds,
            messages: 15.0,
            stall: MAX_PAUSE,
            crossings,
            ..CROWD
        }
    }

    /// Returns only those on bytes.
    #[must_use]
    pub fn on_bytes(self) -> Self {
        Self {
            egress: self.egress,
            crossings: self.crossings,
            ..BYTES
        }
    }

    /// Describes the limits that a run exceeded.
    pub fn exceeded(&self, outcome: &Outcome) -> Vec<String> {
        [
            (
                "times the bytes from the registry",
                1.0 + outcome.egress_ratio() - outcome.least_egress(),
                self.egress,
            ),
            ("s until the slowest was done", outcome.slowest_seconds(), self.seconds),
            ("messages per piece", outcome.messages_per_piece(), self.messages),
            ("s without a byte", outcome.longest_stall as f64 / 1e6, self.stall),
            (
                "s until the slowest had its demand reads",
                outcome.urgent as f64 / 1e6,
                self.urgent,
            ),
            ("times the bytes between zones", outcome.crossings(), self.crossings),
        ]
        .into_iter()
        .filter(|(_, value, max)| value > max)
        .map(|(what, value, max)| format!("{value:.3} {what}, at most {max}"))
        .collect()
    }
}
