//! Cost limits per scenario: those of the fault-free crowd, raised where a fault costs more.
//!
//! Most lie just above the worst of twenty runs, so up to one new run in twenty exceeds them by chance. They hold for
//! every seed that `crowds.rs` runs. The soak allows each scenario one [outlier](Limits::for_outlier).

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

/// An outlier may cost this multiple of the usual limits.
const OUTLIER_FACTOR: f64 = 4.0 / 3.0;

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
            "same instant" => Self {
                seconds: by_size(2.2, 3.0),
                messages: 4.0,
                stall: by_size(1.5, 1.7),
                ..CROWD
            },
            // A chain of waiting peers can have several dead ones, which time out one after the other.
            "kill homes" | "kill homes early" if scenario.nodes >= 1000 => Self {
                egress: 1.10,
                seconds: 9.0,
                messages: 8.0,
                stall: 3.5,
                ..CROWD
            },
            // A silent node costs each reader half a second, and the next home node half of that.
            "kill" => Self {
                egress: 1.10,
                seconds: 3.5,
                stall: 1.5,
                ..CROWD
            },
            "kill homes" | "kill homes early" => Self {
                egress: 1.10,
                seconds: by_size(3.5, 4.9),
                messages: by_size(3.0, 4.5),
                stall: by_size(1.7, 2.4),
                ..CROWD
            },
            // A stall lasts a second; some nodes stall twice.
            "naps" => Self {
                egress: 1.10,
                seconds: by_size(3.0, 3.6),
                messages: by_size(3.0, 4.6),
                stall: 2.0,
                ..CROWD
            },
            // Each node has to discover which of its sources are on the other side.
            "partition" => Self {
                egress: 1.10,
                seconds: by_size(3.5, 6.3),
                messages: by_size(4.0, 5.4),
                stall: by_size(3.0, 5.0),
                ..CROWD
            },
            // For the first five seconds only the settled nodes are homes.
            "join storm" => Self {
                egress: 1.01,
                seconds: by_size(2.6, 3.0),
                ..CROWD
            },
            // The slow node itself needs 17 s for 100 MiB, and is the home of some of it. Those groups may be read
            // twice.
            "slow nodes" => Self {
                egress: by_size(1.05, 1.10),
                seconds: by_size(23.5, 21.5),
                messages: by_size(10.0, 6.0),
                stall: by_size(7.5, 6.0),
                ..CROWD
            },
            // A third of a second for each round trip.
            "long distances" => Self {
                egress: 1.05,
                seconds: by_size(25.0, 35.0),
                messages: 12.0,
                stall: MAX_PAUSE,
                ..CROWD
            },
            // Keepalives flow all the time.
            "late registry" | "late registry, tokens" => Self {
                egress: 1.25,
                seconds: 65.0,
                messages: 200.0,
                stall: 35.0,
                ..CROWD
            },
            // The rest takes 13.4 s to leave the registry, and the quarter that may be read twice another 5 s.
            "registry slows down" => Self {
                egress: 1.25,
                seconds: by_size(16.0, 18.4),
                messages: 45.0,
                stall: 5.0,
                ..CROWD
            },
            "slow registry" => Self {
                seconds: 5.0,
                messages: by_size(4.0, 4.5),
                stall: 1.5,
                ..CROWD
            },
            "429" => Self {
                egress: 1.02,
                seconds: 5.5,
                messages: by_size(5.0, 4.8),
                stall: 3.5,
                ..CROWD
            },
            // The outage lasts two seconds, and bytes in flight are lost.
            "registry down" => Self {
                egress: 1.15,
                seconds: 6.0,
                messages: by_size(5.0, 5.8),
                stall: 4.0,
                ..CROWD
            },
            // Most pieces are leased, and their readers are referred to the lease holders.
            "tokens" | "strangers" => Self {
                egress: 1.05,
                seconds: 3.0,
                messages: 3.5,
                ..CROWD
            },
            // A fifth of the nodes dies; half in a cluster of ten.
            "tokens, kill" => Self {
                egress: 1.10,
                seconds: by_size(5.0, 5.3),
                messages: by_size(6.0, 7.0),
                stall: by_size(2.0, 2.6),
                ..CROWD
            },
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
            "split views" => Self { egress: 1.25, ..CROWD },
            "full disks" => Self { egress: 1.10, ..CROWD },
            "eviction" => Self { egress: 1.15, ..CROWD },
            "late eviction" => Self { egress: 1.10, ..CROWD },
            "busy homes" => Self {
                egress: 1.02,
                seconds: 4.0,
                messages: 12.0,
                stall: 2.0,
                ..CROWD
            },
            // Homes take turns, and no reader waits.
            "prefetch" => Self {
                seconds: 4.0,
                messages: 4.5,
                stall: 1.5,
                ..CROWD
            },
            // All of it needs 3.2 s, the demand reads a third of that.
            "demand beside prefetch" => Self {
                egress: 1.10,
                seconds: 8.0,
                messages: 8.0,
                stall: 2.0,
                urgent: by_size(2.2, 4.0),
                ..CROWD
            },
            // A third of the nodes dies, nearly all in a cluster of ten, and each needs 2 s for its reads.
            "weak links" => Self {
                egress: by_size(1.20, 1.10),
                seconds: by_size(7.0, 13.0),
                messages: 22.0,
                stall: by_size(6.0, 9.0),
                ..CROWD
            },
            _ => match scenario.attack {
                Some(Attack::WrongBytes) => Self {
                    egress: by_size(1.3, 1.4),
                    seconds: by_size(2.2, 5.4),
                    messages: by_size(4.0, 9.5),
                    stall: by_size(1.0, 3.3),
                    ..CROWD
                },
                // Every reader has to detect the false signer, which costs each a few pieces.
                Some(Attack::FalseAttestation) => Self {
                    egress: (2.0 + by_size(0.02, 0.032) * scenario.nodes as f64).min(6.5),
                    seconds: by_size(3.8, 3.0),
                    messages: by_size(4.1, 3.0),
                    stall: by_size(2.3, 1.1),
                    ..CROWD
                },
                // Each invented peer costs one unanswered request, until the attacker's referrals are ignored.
                Some(Attack::MadeUp) => Self {
                    egress: 1.15,
                    seconds: by_size(3.5, 6.4),
                    messages: by_size(3.0, 3.8),
                    stall: by_size(2.0, 3.5),
                    ..CROWD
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
                Some(Attack::Busy) => Self {
                    egress: 1.3,
                    seconds: 9.0,
                    messages: 8.0,
                    stall: 6.0,
                    ..CROWD
                },
                // A flooding home node fills its own link, and then sends only keepalives for the pieces it lacks.
                Some(Attack::Floods) => Self {
                    egress: 1.15,
                    seconds: by_size(5.0, 8.0),
                    messages: 5.0,
                    stall: by_size(1.5, 4.0),
                    ..CROWD
                },
                Some(_) => Self {
                    egress: 1.3,
                    seconds: by_size(2.2, 2.3),
                    messages: 4.0,
                    ..CROWD
                },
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

    /// Returns the limits of the rare run that may exceed these. Of the egress, only the repeated reads may grow.
    #[must_use]
    pub fn for_outlier(&self) -> Self {
        Self {
            egress: 1.0 + (self.egress - 1.0) * OUTLIER_FACTOR,
            seconds: self.seconds * OUTLIER_FACTOR,
            messages: self.messages * OUTLIER_FACTOR,
            stall: self.stall * OUTLIER_FACTOR,
            ..*self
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
