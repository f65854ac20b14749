//! Persists tombstones across restarts.
//!
//! ```text
//!     DATA_DIR/forgotten      <64 hex digits> <seconds since 1970 at which it ends>     one object a line
//! ```
//!
//! The file is replaced whole. If it is lost, gossip restores the tombstones.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use nydus_host::sync::lock;
use nydus_host::{input, private};
use nydus_rafs::Digest;
use nydus_registry::overview::Delivery;
use nydus_scheduler::Object;
use nydus_scheduler::port::Event;

use super::Driver;
use crate::cache::document::unix_seconds;
use crate::cluster::Audience;

/// How often the removal of a blob in use is retried.
const UNLINK_RETRY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Tombstones {
    path: PathBuf,
    /// Each with its lifetime in seconds from when it was recorded.
    kept: Mutex<Vec<(Object, u32)>>,
    /// Serializes writers, so that the last write has the latest state.
    writing: Mutex<()>,
    /// The tombstones last reported.
    active: Mutex<HashSet<Digest>>,
    /// Tombstones that the operator created on this node.
    own: Mutex<HashSet<Digest>>,
}

impl Tombstones {
    pub(crate) fn new(dir: &Path) -> Self {
        Self {
            path: dir.join("forgotten"),
            ..Self::default()
        }
    }

    fn kept(&self) -> MutexGuard<'_, Vec<(Object, u32)>> {
        lock(&self.kept)
    }

    fn active(&self) -> MutexGuard<'_, HashSet<Digest>> {
        lock(&self.active)
    }

    fn own(&self) -> MutexGuard<'_, HashSet<Digest>> {
        lock(&self.own)
    }

    /// Returns the audience for these tombstones: the originating node announces each to all members, and other nodes
    /// repeat it to nearby ones.
    pub(super) fn audience(&self, forgotten: &[(Object, u32)]) -> Audience {
        let own = self.own();
        if forgotten.iter().any(|(object, _)| own.contains(&object.0)) {
            Audience::All
        } else {
            Audience::Near
        }
    }

    /// Returns the unexpired tombstones and their remaining lifetimes. Blocks.
    pub(crate) fn read(&self, now: SystemTime) -> Vec<(Object, Duration)> {
        let text = input::read_text(&self.path, input::MAX_STATE).unwrap_or_default();
        let tomb = |line: &str| {
            let (digest, end) = line.split_once(' ')?;
            let left = end
                .parse::<u64>()
                .ok()?
                .checked_sub(unix_seconds(now))
                .filter(|left| *left > 0)?;
            Some((Object(digest.parse().ok()?), Duration::from_secs(left)))
        };
        text.lines().filter_map(tomb).collect()
    }

    /// Saves the tombstones. Blocks.
    pub(crate) fn write(&self, now: SystemTime) {
        let _alone = lock(&self.writing);
        let forgotten = self.kept().clone();
        let line = |(object, left): &(Object, u32)| format!("{} {}\n", object.0, unix_seconds(now) + u64::from(*left));
        let text: String = forgotten.iter().map(line).collect();
        if let Err(error) = private::replace(&self.path, text) {
            tracing::warn!(
                path = %self.path.display(),
                %error,
                "could not save the tombstones; peers restore them after a restart"
            );
        }
    }
}

/// Deletes blobs, and keeps those with a tombstone out of the cache.
#[derive(Debug, Clone)]
pub struct Eraser {
    pub driver: Arc<Driver>,
}

impl Eraser {
    /// Deletes a blob on all nodes, with a tombstone of the maximum lifetime.
    pub fn forget(&self, digest: Digest) -> Delivery {
        tracing::warn!(
            digest = %format_args!("sha256:{digest}"),
            "tombstone set by the operator: all members delete the blob and do not cache it for 24 h"
        );
        self.driver.tombstones.own().insert(digest);
        self.add_tombstone(Object(digest), nydus_scheduler::TOMBSTONE_LIFETIME);
        let (reachable, members) = self
            .driver
            .peers
            .node()
            .map_or((1, 1), |node| (node.gossip_reach(), node.table().len()));
        Delivery {
            reachable: reachable as u64,
            members: members as u64,
        }
    }

    pub fn is_tombstoned(&self, digest: &Digest) -> bool {
        self.driver.tombstones.active().contains(digest)
    }

    /// Sets a tombstone.
    pub(super) fn add_tombstone(&self, object: Object, lasts: Duration) {
        self.driver.tombstones.active().insert(object.0);
        self.driver.feed(Event::Forget { object, lasts });
    }

    /// Applies tombstones from peers.
    pub(super) fn note_tombstones(&self, forgotten: &[(Object, u32)]) {
        self.driver
            .tombstones
            .active()
            .extend(forgotten.iter().map(|(object, _)| object.0));
    }

    /// Removes a blob's files; a tombstoned blob is removed as soon as it has no local reader.
    pub(super) fn unlink(&self, digest: Digest) {
        self.driver.store.unlink(&digest);
        if !self.driver.tombstones.active().contains(&digest) {
            return;
        }
        let own = self.clone();
        self.driver.tasks.spawn(async move {
            let store = own.driver.store.clone();
            let mut names = own.driver.tasks.blocking(move || store.copies(&digest)).await;
            names.push(digest);
            while names.iter().any(|name| own.driver.store.has(name)) {
                for name in names.iter() {
                    own.driver.store.unlink(name);
                }
                tokio::time::sleep(UNLINK_RETRY).await;
            }
        });
    }

    /// Saves the tombstones if they changed.
    pub(super) fn save_tombstones(&self, forgotten: &[(Object, u32)]) {
        let digests: HashSet<Digest> = forgotten.iter().map(|(object, _)| object.0).collect();
        let mut kept = self.driver.tombstones.kept();
        if kept.len() == digests.len() && kept.iter().all(|(object, _)| digests.contains(&object.0)) {
            return;
        }
        *kept = forgotten.to_vec();
        drop(kept);
        self.driver
            .tombstones
            .active()
            .retain(|digest| digests.contains(digest));
        let own = self.clone();
        self.driver
            .tasks
            .spawn_blocking(move || own.driver.tombstones.write(SystemTime::now()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tombstones_survive_restart_until_expiry() {
        let dir = tempfile::tempdir().unwrap();
        let begin = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
        let one = Object(Digest([1; 32]));
        let other = Object(Digest([2; 32]));
        let tombstones = Tombstones::new(dir.path());
        assert_eq!(tombstones.read(begin), []);
        *tombstones.kept() = vec![(one, 100), (other, 5)];
        tombstones.write(begin);
        let later = begin + Duration::from_secs(10);
        assert_eq!(
            Tombstones::new(dir.path()).read(later),
            [(one, Duration::from_secs(90))]
        );
        std::fs::write(dir.path().join("forgotten"), "nonsense\n\u{0} 7\n").unwrap();
        assert_eq!(tombstones.read(begin), []);
    }
}
