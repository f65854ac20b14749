//! Tracks when each registry may be read: its backoff (a pause after an error or a rate limit), this node's route to
//! it, and the prefetch budget.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::context::Context;
use crate::download::BUSY_RETRY;
use crate::grid::{GROUP, PIECE};
use crate::protocol::Origin;
use crate::rules::Rule;
use crate::time::Time;
use crate::view::Peer;

/// A registry that has ignored a `Range` header is expected to do so again for this long.
pub(crate) const UNRANGED_TTL: Duration = Duration::from_secs(600);
/// Timeouts are multiplied by this factor for a registry that ignores ranges, because it sends the whole blob from the
/// start.
pub(crate) const UNRANGED_TIMEOUT_FACTOR: u32 = 60;
/// The most registries that are tracked. A limit is needed because callers and peers can name any number of them if the
/// configuration allows `*`.
const MAX_REGISTRIES: usize = 1024;
/// A node that could not connect to a registry leases its reads of that registry to peers for this long.
const OUT_OF_REACH: Duration = Duration::from_secs(20);
/// A node whose read has timed out or lost a race avoids reading for peers for this long, even if it can connect.
const STUCK: Duration = Duration::from_secs(60);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// A registry still counts as failing for this long after a backoff, because the nodes that read it need time to catch
/// up.
const RECOVERY: Duration = Duration::from_secs(3);
/// The number of home nodes that must report a backoff before this node believes that the registry fails for everyone.
const BACKOFF_QUORUM: usize = 2;
/// A node in backoff may grant a trial lease, to test whether the registry refuses only this node. It does not if the
/// registry has sent it bytes within this time, because the node is then evidently not blocked, and a peer would fare
/// no better.
const SERVED: Duration = Duration::from_secs(1);
/// The most trial leases that a node in backoff can save up. A trial lease tests whether the registry still serves a
/// peer.
const MAX_TRIAL_LEASES: u32 = 4;
/// The assumed duration of a prefetch read until one is measured: a group at 1 Gbit/s, plus a round trip.
const FIRST_READ_TIME: Duration = Duration::from_millis(60);

/// What this node knows about whether a registry has failed or limited its rate within the last few seconds
/// (`RECOVERY`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RegistryHealth {
    None,
    /// One peer has reported a backoff, and no other node has confirmed it.
    Reported,
    Confirmed,
}

#[derive(Debug, Default)]
pub(crate) struct Registries {
    pub(crate) prefetch: PrefetchBudget,
    by_name: BTreeMap<String, Registry>,
}

#[derive(Debug, Default)]
struct Registry {
    backoff: Option<Time>,
    /// The time at which the current series of backoffs began.
    failing_since: Time,
    /// The time at which the registry last began to send a piece to this node.
    last_bytes: Time,
    /// The end of the latest backoff that other home nodes have reported.
    /// `reporters` has up to `BACKOFF_QUORUM` of those nodes, and `reported_at` is the time of the last report.
    reported: Option<Time>,
    reporters: BTreeSet<Peer>,
    reported_at: Time,
    unranged_until: Time,
    /// The time until which this node assumes that it cannot connect to the registry, although peers may.
    out_of_reach_until: Time,
    /// The time until which this node avoids reading for peers because one of its reads has timed out. Any bytes from
    /// the registry end that early.
    stuck_until: Time,
    /// The time until which this node's route counts as slow, because a peer has read the registry much faster.
    slow_until: Time,
    /// The number of leases that this node may grant to find out whether the registry refuses only this node.
    ///
    /// A backoff allows one such lease. Each leased piece that arrives shows that peers are served, and allows two
    /// more.
    trial_leases: u32,
}

impl Registry {
    /// Counts the peers that have reported a backoff within the last `RECOVERY`, up to `BACKOFF_QUORUM`.
    fn reporters(&self, now: Time) -> usize {
        if now.since(self.reported_at) < RECOVERY {
            self.reporters.len()
        } else {
            0
        }
    }
}

/// Splits an origin into registry and repository.
pub(crate) fn split_origin(origin: &str) -> (&str, &str) {
    origin.split_once('/').unwrap_or((origin, ""))
}

pub(crate) fn registry_name(origin: &str) -> &str {
    let (registry, _) = split_origin(origin);
    registry
}

/// Returns an origin without its suffix `#SHA256`, which only the origin of a scoped object (one in a separate part of
/// the cache) has.
pub(crate) fn repository(origin: &str) -> &str {
    origin.split_once('#').map_or(origin, |(repository, _)| repository)
}

impl Registries {
    fn get(&self, origin: &Origin) -> Option<&Registry> {
        self.by_name.get(registry_name(origin))
    }

    fn entry(&mut self, origin: &Origin) -> &mut Registry {
        let name = registry_name(origin);
        if self.by_name.len() >= MAX_REGISTRIES && !self.by_name.contains_key(name) {
            let end = |registry: &Registry| {
                registry
                    .backoff
                    .max(registry.reported)
                    .max(Some(registry.unranged_until))
            };
            if let Some(first) = self
                .by_name
                .iter()
                .min_by_key(|(_, registry)| end(registry))
                .map(|found| found.0.clone())
            {
                self.by_name.remove(&first);
            }
        }
        self.by_name.entry(name.to_owned()).or_default()
    }

    pub(crate) fn back_off(&mut self, origin: &Origin, wait: Duration, now: Time) {
        let registry = self.entry(origin);
        if registry.backoff.is_none_or(|until| until + RECOVERY <= now) {
            registry.failing_since = now;
        }
        if registry.backoff.is_none_or(|until| until <= now) && now.since(registry.last_bytes) >= SERVED {
            registry.trial_leases = registry.trial_leases.max(1);
        }
        registry.backoff = registry.backoff.max(Some(now + wait.min(MAX_BACKOFF)));
    }

    /// Whether this node is in backoff from a registry, or its backoff has ended within the last `RECOVERY`.
    pub(crate) fn has_failed(&self, origin: &Origin, now: Time) -> bool {
        self.backoff(origin, now - RECOVERY).is_some()
    }

    /// Whether this node or a peer is in backoff from a registry, or was within the last `RECOVERY`.
    pub(crate) fn has_failed_anywhere(&self, origin: &Origin, now: Time) -> bool {
        self.any_backoff(origin, now - RECOVERY).is_some()
    }

    /// Whether this node's reads of a registry have just begun to fail, while no peer reports a failure.
    pub(crate) fn begins_to_fail_alone(&self, origin: &Origin, now: Time) -> bool {
        self.has_trial_lease(origin, now)
            && self
                .get(origin)
                .is_some_and(|registry| now.since(registry.failing_since) < RECOVERY / 2)
    }

    /// Whether this node may lease a piece to a peer to test whether the registry refuses only this node.
    ///
    /// That requires that this node is in backoff, that no peer has reported a backoff too, and that a trial lease is
    /// left.
    pub(crate) fn has_trial_lease(&self, origin: &Origin, now: Time) -> bool {
        self.get(origin).is_some_and(|registry| {
            Rule::TrialLeases.holds()
                && registry.backoff > Some(now)
                && registry.trial_leases > 0
                && registry.reporters(now) == 0
        })
    }

    pub(crate) fn take_trial_lease(&mut self, origin: &Origin) {
        let left = &mut self.entry(origin).trial_leases;
        *left = left.saturating_sub(1);
    }

    pub(crate) fn add_trial_leases(&mut self, origin: &Origin, count: u32) {
        let left = &mut self.entry(origin).trial_leases;
        *left = MAX_TRIAL_LEASES.min(*left + count);
    }

    /// Records that a home node waits for a registry. `backoff` is `None` if that registry is merely late.
    pub(crate) fn backoff_reported(&mut self, origin: &Origin, by: Peer, backoff: Option<Duration>, now: Time) {
        let registry = self.entry(origin);
        if now.since(std::mem::replace(&mut registry.reported_at, now)) >= RECOVERY {
            registry.reporters.clear();
        }
        registry
            .reporters
            .extend((registry.reporters.len() < BACKOFF_QUORUM).then_some(by));
        let end = backoff.map(|wait| now + wait.min(MAX_BACKOFF));
        registry.reported = registry.reported.max(end);
    }

    /// Returns the end of the current backoff if one of this node's own reads has caused it. Backoffs that peers report
    /// do not count.
    pub(crate) fn backoff(&self, origin: &Origin, now: Time) -> Option<Time> {
        self.get(origin)?.backoff.filter(|until| *until > now)
    }

    /// Returns the end of the latest backoff that this node has met or that peers have reported.
    pub(crate) fn any_backoff(&self, origin: &Origin, now: Time) -> Option<Time> {
        self.get(origin)?
            .reported
            .filter(|until| *until > now)
            .max(self.backoff(origin, now))
    }

    pub(crate) fn registry_health(&self, origin: &Origin, now: Time) -> RegistryHealth {
        let Some(registry) = self.get(origin) else {
            return RegistryHealth::None;
        };
        let recent = |at| now.since(at) < RECOVERY;
        match registry.reporters(now) {
            reporters if reporters >= BACKOFF_QUORUM || registry.backoff.is_some_and(recent) => {
                RegistryHealth::Confirmed
            }
            0 => RegistryHealth::None,
            _ => RegistryHealth::Reported,
        }
    }

    pub(crate) fn mark_slow_route(&mut self, origin: &Origin, now: Time) {
        self.entry(origin).slow_until = now + STUCK;
    }

    pub(crate) fn has_slow_route(&self, origin: &Origin, now: Time) -> bool {
        self.get(origin).is_some_and(|registry| registry.slow_until > now)
    }

    pub(crate) fn has_any_slow_route(&self, now: Time) -> bool {
        self.by_name.values().any(|registry| registry.slow_until > now)
    }

    pub(crate) fn mark_in_reach(&mut self, origin: &Origin) {
        self.entry(origin).out_of_reach_until = Time::default();
    }

    pub(crate) fn mark_out_of_reach(&mut self, origin: &Origin, now: Time) {
        self.entry(origin).out_of_reach_until = now + OUT_OF_REACH;
    }

    pub(crate) fn is_out_of_reach(&self, origin: &Origin, now: Time) -> bool {
        self.get(origin)
            .is_some_and(|registry| registry.out_of_reach_until > now)
    }

    pub(crate) fn timed_out(&mut self, origin: &Origin, now: Time) {
        self.mark_out_of_reach(origin, now);
        self.entry(origin).stuck_until = now + STUCK;
    }

    pub(crate) fn last_bytes(&self, origin: &Origin) -> Time {
        self.get(origin).map(|registry| registry.last_bytes).unwrap_or_default()
    }

    pub(crate) fn has_sent_bytes(&mut self, origin: &Origin, now: Time) {
        let registry = self.entry(origin);
        registry.stuck_until = Time::default();
        registry.last_bytes = now;
        registry.trial_leases = 0;
    }

    /// Whether this node's route to a registry is unreachable, stuck or slow.
    pub(crate) fn has_bad_route(&self, origin: &Origin, now: Time) -> bool {
        self.get(origin).is_some_and(|registry| {
            registry
                .stuck_until
                .max(registry.out_of_reach_until)
                .max(registry.slow_until)
                > now
        })
    }

    pub(crate) fn ignored_range(&mut self, origin: &Origin, now: Time) {
        self.entry(origin).unranged_until = now + UNRANGED_TTL;
    }

    pub(crate) fn ignores_ranges(&self, origin: &Origin, now: Time) -> bool {
        self.get(origin).is_some_and(|registry| registry.unranged_until > now)
    }
}

/// Limits prefetch to `prefetch_rate` bytes per second on this node, and to about `prefetch_reads` concurrent reads in
/// the whole cluster.
///
/// Home nodes do not see each other's reads. So after each read, a home node pauses for as long as the others need to
/// take their turns.
#[derive(Debug, Default)]
pub(crate) struct PrefetchBudget {
    next_byte: Time,
    next_turn: Time,
    /// The moving average of the duration of a prefetch read.
    read_time: Duration,
}

impl PrefetchBudget {
    /// Returns when to try again, or `None` if a prefetch read may begin now.
    ///
    /// `homes` is the number of nodes that may be prefetching, and `running` the number of this node's prefetch reads.
    pub(crate) fn acquire(&mut self, cx: &mut Context, homes: usize, running: usize) -> Option<Time> {
        let now = cx.now;
        let most = cx.config.prefetch_reads;
        let pause = pause(cx, homes);
        if running >= (most / homes).max(1) {
            return Some(now + BUSY_RETRY);
        }
        if homes > most && self.read_time.is_zero() {
            self.read_time = FIRST_READ_TIME;
            self.next_turn = now + FIRST_READ_TIME.mul_f64(pause);
        }
        if homes > most && self.next_turn > now {
            return Some(self.next_turn);
        }
        self.rate_limited_until(now)
    }

    /// Returns when `prefetch_rate` allows the next read, or `None` if it does now.
    pub(crate) fn rate_limited_until(&self, now: Time) -> Option<Time> {
        Some(self.next_byte).filter(|next| *next > now)
    }

    /// Charges a read of `pieces` pieces against `prefetch_rate`.
    pub(crate) fn charge(&mut self, cx: &Context, pieces: u32) {
        let Some(cost) = (PIECE * 1_000_000)
            .checked_div(cx.config.prefetch_rate)
            .map(Duration::from_micros)
        else {
            return;
        };
        // A node that has been idle may catch up on the rate that it has not used, but only by the bytes of one group.
        self.next_byte = self.next_byte.max(cx.now - cost * GROUP) + cost * pieces;
    }

    pub(crate) fn read_ended(&mut self, cx: &mut Context, homes: usize, started: Time) {
        let took = cx.now.since(started);
        self.read_time = if self.read_time.is_zero() {
            took
        } else {
            (self.read_time * 3 + took) / 4
        };
        self.next_turn = cx.now + self.read_time.mul_f64(pause(cx, homes));
    }
}

/// Returns the pause between two prefetch reads of this node, as a multiple of the duration of a read.
///
/// If all `homes` pause this long, about `prefetch_reads` of them read at any time. The random factor keeps them from
/// reading in step.
fn pause(cx: &mut Context, homes: usize) -> f64 {
    (homes as f64 / cx.config.prefetch_reads as f64 - 1.0).max(0.0) * (0.5 + cx.rng.f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_that_ends_first_makes_room() {
        let mut registries = Registries::default();
        let long = Origin::from("a.example/r");
        registries.back_off(&long, MAX_BACKOFF, Time(0));
        for number in 0..2 * MAX_REGISTRIES {
            registries.back_off(&format!("r{number}.example/r").into(), RECOVERY, Time(0));
        }
        assert_eq!(registries.by_name.len(), MAX_REGISTRIES);
        assert!(registries.backoff(&long, Time(0)).is_some());
    }
}
