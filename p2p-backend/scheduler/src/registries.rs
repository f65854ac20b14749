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
    /// The default for every untracked registry.
    unknown: Registry,
}

#[derive(Debug, Default)]
pub(crate) struct Registry {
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

    pub(crate) fn back_off(&mut self, wait: Duration, now: Time) {
        if self.backoff.is_none_or(|until| until + RECOVERY <= now) {
            self.failing_since = now;
        }
        if self.backoff.is_none_or(|until| until <= now) && now.since(self.last_bytes) >= SERVED {
            self.trial_leases = self.trial_leases.max(1);
        }
        self.backoff = self.backoff.max(Some(now + wait.min(MAX_BACKOFF)));
    }

    /// Whether this node is in backoff from a registry, or its backoff has ended within the last `RECOVERY`.
    pub(crate) fn has_failed(&self, now: Time) -> bool {
        self.backoff(now - RECOVERY).is_some()
    }

    /// Whether this node or a peer is in backoff from a registry, or was within the last `RECOVERY`.
    pub(crate) fn has_failed_anywhere(&self, now: Time) -> bool {
        self.any_backoff(now - RECOVERY).is_some()
    }

    /// Whether this node's reads of a registry have just begun to fail, while no peer reports a failure.
    pub(crate) fn begins_to_fail_alone(&self, now: Time) -> bool {
        self.has_trial_lease(now) && now.since(self.failing_since) < RECOVERY / 2
    }

    /// Whether this node may lease a piece to a peer to test whether the registry refuses only this node.
    ///
    /// That requires that this node is in backoff, that no peer has reported a backoff too, and that a trial lease is
    /// left.
    pub(crate) fn has_trial_lease(&self, now: Time) -> bool {
        Rule::TrialLeases.holds() && self.backoff > Some(now) && self.trial_leases > 0 && self.reporters(now) == 0
    }

    pub(crate) fn take_trial_lease(&mut self) {
        self.trial_leases = self.trial_leases.saturating_sub(1);
    }

    pub(crate) fn add_trial_leases(&mut self, count: u32) {
        self.trial_leases = MAX_TRIAL_LEASES.min(self.trial_leases + count);
    }

    /// Records that a home node waits for a registry. `backoff` is `None` if that registry is merely late.
    pub(crate) fn backoff_reported(&mut self, by: Peer, backoff: Option<Duration>, now: Time) {
        if now.since(std::mem::replace(&mut self.reported_at, now)) >= RECOVERY {
            self.reporters.clear();
        }
        self.reporters
            .extend((self.reporters.len() < BACKOFF_QUORUM).then_some(by));
        let end = backoff.map(|wait| now + wait.min(MAX_BACKOFF));
        self.reported = self.reported.max(end);
    }

    /// Returns the end of the current backoff if one of this node's own reads has caused it. Backoffs that peers report
    /// do not count.
    pub(crate) fn backoff(&self, now: Time) -> Option<Time> {
        self.backoff.filter(|until| *until > now)
    }

    /// Returns the end of the latest backoff that this node has met or that peers have reported.
    pub(crate) fn any_backoff(&self, now: Time) -> Option<Time> {
        self.reported.filter(|until| *until > now).max(self.backoff(now))
    }

    pub(crate) fn health(&self, now: Time) -> RegistryHealth {
        let recent = |at| now.since(at) < RECOVERY;
        match self.reporters(now) {
            reporters if reporters >= BACKOFF_QUORUM || self.backoff.is_some_and(recent) => RegistryHealth::Confirmed,
            0 => RegistryHealth::None,
            _ => RegistryHealth::Reported,
        }
    }

    pub(crate) fn mark_slow_route(&mut self, now: Time) {
        self.slow_until = now + STUCK;
    }

    pub(crate) fn has_slow_route(&self, now: Time) -> bool {
        self.slow_until > now
    }

    pub(crate) fn mark_in_reach(&mut self) {
        self.out_of_reach_until = Time::default();
    }

    pub(crate) fn mark_out_of_reach(&mut self, now: Time) {
        self.out_of_reach_until = now + OUT_OF_REACH;
    }

    pub(crate) fn is_out_of_reach(&self, now: Time) -> bool {
        self.out_of_reach_until > now
    }

    pub(crate) fn timed_out(&mut self, now: Time) {
        self.mark_out_of_reach(now);
        self.stuck_until = now + STUCK;
    }

    pub(crate) fn last_bytes(&self) -> Time {
        self.last_bytes
    }

    pub(crate) fn has_sent_bytes(&mut self, now: Time) {
        self.stuck_until = Time::default();
        self.last_bytes = now;
        self.trial_leases = 0;
    }

    /// Whether this node's route to a registry is unreachable, stuck or slow.
    pub(crate) fn has_bad_route(&self, now: Time) -> bool {
        self.stuck_until.max(self.out_of_reach_until).max(self.slow_until) > now
    }

    pub(crate) fn ignored_range(&mut self, now: Time) {
        self.unranged_until = now + UNRANGED_TTL;
    }

    pub(crate) fn ignores_ranges(&self, now: Time) -> bool {
        self.unranged_until > now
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
    pub(crate) fn get(&self, origin: &Origin) -> &Registry {
        self.by_name.get(registry_name(origin)).unwrap_or(&self.unknown)
    }

    pub(crate) fn entry(&mut self, origin: &Origin) -> &mut Registry {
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

    pub(crate) fn has_any_slow_route(&self, now: Time) -> bool {
        self.by_name.values().any(|registry| registry.slow_until > now)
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
        registries.entry(&long).back_off(MAX_BACKOFF, Time(0));
        for number in 0..2 * MAX_REGISTRIES {
            registries
                .entry(&format!("r{number}.example/r").into())
                .back_off(RECOVERY, Time(0));
        }
        assert_eq!(registries.by_name.len(), MAX_REGISTRIES);
        assert!(registries.get(&long).backoff(Time(0)).is_some());
    }
}
