//! Blobs that the operator deleted from the cluster, and that must not be cached again.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::context::{Context, Timer};
use crate::grid::Object;
use crate::protocol::MAX_OBJECTS;
use crate::time::Time;

/// Longer than a node is likely to be away.
pub const TOMBSTONE_LIFETIME: Duration = Duration::from_secs(24 * 3600);
const MAX_PAUSE: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(crate) struct Tombstones {
    expiry: BTreeMap<Object, Time>,
    /// When they are gossiped again, and after how long a pause.
    repeat: Option<(Time, Duration)>,
}

impl Tombstones {
    pub(crate) fn has(&self, object: Object, now: Time) -> bool {
        let covers_copy = |(deleted, until): (&Object, &Time)| *until > now && object.is_copy_of(&deleted.0);
        self.expiry.get(&object).is_some_and(|until| *until > now)
            || (object.is_scoped() && self.expiry.iter().any(covers_copy))
    }

    /// Returns whether the tombstone is new and there was room.
    pub(crate) fn insert(&mut self, object: Object, lasts: Duration, now: Time) -> bool {
        let new = !self.has(object, now) && self.expiry.len() < MAX_OBJECTS;
        self.expiry
            .extend(new.then_some((object, now + lasts.min(TOMBSTONE_LIFETIME))));
        new
    }

    /// The local operator goes before peers that have filled the table.
    pub(crate) fn make_room(&mut self) {
        let oldest = self
            .expiry
            .iter()
            .min_by_key(|(_, until)| **until)
            .map(|(object, _)| *object);
        if let Some(oldest) = oldest.filter(|_| self.expiry.len() >= MAX_OBJECTS) {
            self.expiry.remove(&oldest);
        }
    }

    /// Returns each with its remaining seconds.
    pub(crate) fn summary(&self, now: Time) -> Vec<(Object, u32)> {
        let left = |until: &Time| u32::try_from(until.since(now).as_secs()).unwrap_or(u32::MAX);
        self.expiry
            .iter()
            .map(|(object, until)| (*object, left(until)))
            .filter(|(_, left)| *left > 0)
            .collect()
    }

    /// Gossip may be lost, and a node that was offline has missed it.
    pub(crate) fn repeat_within(&mut self, cx: &mut Context, pause: Duration) {
        let at = cx.now + pause;
        if !self.expiry.is_empty() && self.repeat.is_none_or(|(due, _)| due > at) {
            self.repeat = Some((at, pause));
            cx.set_timer(at, Timer::Tombstones);
        }
    }

    /// Returns whether they are to be gossiped now; the next pause is twice as long.
    pub(crate) fn take_due(&mut self, cx: &mut Context) -> bool {
        let Some((_, pause)) = self.repeat.take_if(|(due, _)| *due <= cx.now) else {
            return false;
        };
        self.clean_up(cx.now);
        self.repeat_within(cx, (pause * 2).min(MAX_PAUSE));
        !self.expiry.is_empty()
    }

    pub(crate) fn clean_up(&mut self, now: Time) {
        self.expiry.retain(|_, until| *until > now);
    }
}
