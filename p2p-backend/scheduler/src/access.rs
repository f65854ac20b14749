//! The authorization cache: the registries' answers about which caller may read which blob.
//!
//! A cached piece was fetched with one caller's token. Another caller gets it only if the registry lets its own token
//! read the same digest in the same repository. A grant is fresh for [`Config::grant`], and holds for all callers if it
//! needed no token. For [`Config::grace`] after that it is stale: good only while the registry cannot be asked. The
//! grace of a public grant begins after [`Config::public`]. Keys are keyed hashes, of no use elsewhere.
//!
//! The grants of one caller in one repository are neighbors, so a refusal ends them together, also after a restart.

mod pending;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::config::Config;
use crate::grid::Object;
use crate::port::Caller;
use crate::protocol::Origin;
use crate::registries::{repository, split_origin};
use crate::time::Time;
pub(crate) use pending::{LaterChecks, PendingChecks};

/// Beyond this many grants the older half is dropped, which costs a request each.
const MAX_GRANTS: usize = 65_536;
/// The bytes of a grant's slot that name its caller and repository.
const HOLDER: usize = 16;

/// A caller reading a blob or manifest of a repository.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the types say it")]
pub struct Access {
    pub caller: Caller,
    pub object: Object,
    pub origin: Origin,
}

impl Access {
    /// The same for another caller.
    #[must_use]
    pub fn by(&self, caller: Caller) -> Self {
        Self { caller, ..self.clone() }
    }

    pub(crate) fn anonymous(object: Object, origin: Origin) -> Self {
        Self {
            caller: None,
            object,
            origin,
        }
    }
}

/// The secret under which tokens and grants are hashed. The hashes are stored, so their inputs never change.
#[derive(Debug, Clone, Copy)]
pub struct AuthKeys(pub [u8; 32]);

impl AuthKeys {
    fn hash(&self, parts: &[&[u8]]) -> [u8; 32] {
        blake3::keyed_hash(&self.0, &parts.concat()).into()
    }

    /// Hashes the value of an Authorization header.
    pub fn caller(&self, authorization: &[u8]) -> [u8; 32] {
        self.hash(&[b"caller", authorization])
    }

    /// Hashes the mark of a credential, which outlives its tokens.
    pub fn mark(&self, mark: &[u8]) -> [u8; 32] {
        self.hash(&[b"mark", mark])
    }

    /// Hashes an access.
    pub fn key(&self, access: &Access) -> [u8; 32] {
        let caller = access.caller.unwrap_or_else(|| self.hash(&[b"nobody"]));
        let (host, repo) = split_origin(&access.origin);
        let length = |text: &str| (text.len() as u64).to_le_bytes();
        self.hash(&[
            b"grant",
            &caller,
            &length(host),
            host.as_bytes(),
            &length(repo),
            repo.as_bytes(),
            &access.object.0.0,
        ])
    }

    /// Returns the first slot of a caller in a repository, which holds its refusal.
    fn refusal_slot(&self, access: &Access) -> [u8; 32] {
        let caller = access.caller.unwrap_or_else(|| self.hash(&[b"nobody"]));
        let mut slot = self.hash(&[b"holder", &caller, repository(&access.origin).as_bytes()]);
        slot[HOLDER..].fill(0);
        slot
    }

    /// Returns where the grant of an access is kept. An earlier release has kept it under its key.
    fn slot(&self, access: &Access) -> [u8; 32] {
        let mut slot = self.refusal_slot(access);
        slot[HOLDER..].copy_from_slice(&self.key(access)[HOLDER..]);
        slot
    }
}

/// What the cache knows of an access, with the size of the blob if the registry confirmed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Authorization {
    /// The registry has to be asked.
    Unknown,
    /// Valid only while the registry is unreachable.
    Stale(Option<u64>),
    /// Valid.
    Fresh(Option<u64>),
}

/// A grant as it is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SavedGrant {
    /// A keyed hash of the access.
    pub key: [u8; 32],
    /// The blob's size.
    pub size: u64,
    /// The remaining lifetime.
    pub left: Duration,
}

#[derive(Debug, Clone, Copy)]
struct Grant {
    size: Option<u64>,
    fresh_until: Time,
    expiry: Time,
    /// The blob of a public grant, which may rest on a peer's claim.
    public: Option<Object>,
}

impl Grant {
    /// Returns a grant that counts only while the registry does not answer.
    fn stale(size: u64, now: Time, expiry: Time) -> Self {
        Self {
            size: Some(size),
            fresh_until: now,
            expiry,
            public: None,
        }
    }

    fn saved(&self, key: [u8; 32], now: Time) -> Option<SavedGrant> {
        Some(SavedGrant {
            key,
            size: self.size?,
            left: self.expiry.since(now),
        })
    }
}

/// The grants of one node.
#[derive(Debug)]
pub struct AuthCache {
    keys: AuthKeys,
    grants: BTreeMap<[u8; 32], Grant>,
    changed: bool,
    private: Duration,
    public: Duration,
    grace: Duration,
}

impl AuthCache {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            keys: AuthKeys([0; 32]),
            grants: BTreeMap::new(),
            changed: false,
            private: config.grant,
            public: config.public,
            grace: config.grace,
        }
    }

    /// Starts with the keys and grants of an earlier process. These are never fresh.
    pub fn restore(&mut self, keys: AuthKeys, saved: &[SavedGrant], now: Time) {
        let grant = |&SavedGrant { key, size, left }| (key, Grant::stale(size, now, now + self.grace.min(left)));
        self.keys = keys;
        self.grants = saved.iter().take(MAX_GRANTS).map(grant).collect();
    }

    /// Returns the grants to store, if they changed since the last call.
    pub fn take_changes(&mut self, now: Time) -> Option<Vec<SavedGrant>> {
        let saved = |(key, grant): (&_, &Grant)| grant.saved(*key, now);
        std::mem::take(&mut self.changed).then(|| self.grants.iter().filter_map(saved).collect())
    }

    fn find(&self, access: &Access) -> Option<&Grant> {
        // The key of an earlier release does not tell its repository, so a refusal cannot remove that grant and hides
        // it.
        let earlier = || {
            self.grants
                .get(&self.keys.key(access))
                .filter(|_| !self.is_refused(access))
        };
        self.grants.get(&self.keys.slot(access)).or_else(earlier)
    }

    /// Whether the registry's last word to this caller in this repository was a refusal.
    pub(crate) fn is_refused(&self, access: &Access) -> bool {
        self.grants.contains_key(&self.keys.refusal_slot(access))
    }

    /// Looks for the caller's own grant only.
    pub(crate) fn exact(&self, access: &Access, now: Time) -> Authorization {
        match self.find(access) {
            Some(grant) if now < grant.fresh_until => Authorization::Fresh(grant.size),
            Some(grant) if now < grant.expiry => Authorization::Stale(grant.size),
            _ => Authorization::Unknown,
        }
    }

    /// Returns the better of the caller's own grant and a public one.
    pub fn lookup(&self, access: &Access, now: Time) -> Authorization {
        let public = self.exact(&access.by(None), now);
        access.caller.map_or(public, |_| public.max(self.exact(access, now)))
    }

    pub(crate) fn is_fresh(&self, access: &Access, now: Time) -> bool {
        matches!(self.lookup(access, now), Authorization::Fresh(_))
    }

    /// Records the registry's grant.
    pub fn grant(&mut self, access: &Access, size: Option<u64>, now: Time) {
        self.grant_for(access, size, Duration::MAX, now);
    }

    /// The same, fresh for `limit` at most.
    pub(crate) fn grant_for(&mut self, access: &Access, size: Option<u64>, limit: Duration, now: Time) {
        let public = access.caller.is_none().then_some(access.object);
        let lasts = limit.min(if public.is_some() { self.public } else { self.private });
        let grant = Grant {
            size,
            fresh_until: now + lasts.min(self.private),
            expiry: now + lasts + self.grace,
            public,
        };
        self.insert(access, grant);
    }

    /// Extends a caller's grant to the mark of its credential, as a stale one: during an outage that credential gets no
    /// token.
    pub fn extend_to_mark(&mut self, access: &Access, mark: [u8; 32], now: Time) {
        if let Some(&grant) = self.find(access).filter(|grant| grant.public.is_none()) {
            let grant = Grant {
                fresh_until: now,
                ..grant
            };
            self.insert(&access.by(Some(mark)), grant);
        }
    }

    /// Does the same for a grant that the registry has not just given, and which therefore undoes no refusal of the mark.
    pub fn share_with_mark(&mut self, access: &Access, mark: [u8; 32], now: Time) {
        let marked = access.by(Some(mark));
        let worth = |access| self.find(access).map(|grant| (grant.size.is_some(), grant.expiry));
        // Most requests add nothing, and must not have the grants saved again.
        if worth(access) > worth(&marked) && !self.is_refused(&marked) {
            self.extend_to_mark(access, mark, now);
        }
    }

    fn insert(&mut self, access: &Access, grant: Grant) {
        // Any caller can cause refusals, so they never take the room of a grant.
        if self.grants.len() >= MAX_GRANTS {
            self.grants.retain(|slot, _| slot[HOLDER..] != [0; 32 - HOLDER]);
        }
        if self.grants.len() >= MAX_GRANTS {
            let mut expiries: Vec<Time> = self.grants.values().map(|grant| grant.expiry).collect();
            let median = *expiries.select_nth_unstable(MAX_GRANTS / 2).1;
            self.grants.retain(|_, grant| grant.expiry > median);
        }
        self.grants.remove(&self.keys.refusal_slot(access));
        self.grants.insert(self.keys.slot(access), grant);
        self.changed = true;
    }

    /// Adds a size that was confirmed after the grant.
    pub(crate) fn confirm_size(&mut self, access: &Access, size: u64) {
        for key in [self.keys.slot(access), self.keys.slot(&access.by(None))] {
            if let Some(grant) = self.grants.get_mut(&key).filter(|grant| grant.size.is_none()) {
                grant.size = Some(size);
                self.changed = true;
            }
        }
    }

    /// Removes the caller's own grant.
    pub fn revoke(&mut self, access: &Access) {
        for key in [self.keys.slot(access), self.keys.key(access)] {
            self.changed |= self.grants.remove(&key).is_some();
        }
    }

    /// Removes all of the caller's own grants in the repository of `access`.
    pub fn revoke_repository(&mut self, access: &Access, now: Time) {
        let first = self.keys.refusal_slot(access);
        let own = self
            .grants
            .range(first..)
            .map(|(slot, _)| *slot)
            .take_while(|slot| slot[..HOLDER] == first[..HOLDER]);
        let own = Vec::from_iter(own);
        self.changed |= own != [first];
        for slot in own.iter() {
            self.grants.remove(slot);
        }
        if self.grants.len() < MAX_GRANTS {
            self.grants.insert(first, Grant::stale(0, now, now + self.grace));
        }
    }

    /// Returns the caller's own grant, for [`Self::put_back`].
    pub fn copy(&self, access: &Access, now: Time) -> Option<SavedGrant> {
        self.find(access)?.saved(self.keys.slot(access), now)
    }

    /// Restores a grant as a stale one, if it has been removed.
    pub fn put_back(&mut self, SavedGrant { key, size, left }: SavedGrant, now: Time) {
        self.grants.entry(key).or_insert(Grant::stale(size, now, now + left));
    }

    /// Removes every grant. Their keys do not tell to which registry they belong.
    pub fn revoke_all(&mut self) {
        self.grants.clear();
        self.changed = true;
    }

    /// Removes the public grants of a blob that came with a peer's claim of its size.
    pub(crate) fn revoke_claimed(&mut self, object: Object) {
        self.grants
            .retain(|_, grant| grant.public != Some(object) || grant.size.is_some());
    }
}

#[cfg(test)]
mod tests {
    use super::Authorization::{Fresh, Stale, Unknown};
    use super::*;

    const ANN: Caller = Some([1; 32]);
    const BOB: Caller = Some([2; 32]);
    const SIZE: Option<u64> = Some(7);

    fn access(caller: Caller, origin: &str, digest: u8) -> Access {
        Access {
            caller,
            object: Object(nydus_rafs::Digest([digest; 32])),
            origin: origin.into(),
        }
    }

    fn at(seconds: u64) -> Time {
        Time(seconds * 1_000_000)
    }

    fn granted(caller: Caller) -> (AuthCache, Access) {
        let mut cache = AuthCache::new(&Config::default());
        let access = access(caller, "r/x", 1);
        cache.grant(&access, SIZE, at(0));
        (cache, access)
    }

    #[test]
    fn grant_binds_caller_repository_and_digest() {
        let (mut cache, ann) = granted(ANN);
        assert_eq!(cache.lookup(&ann, at(0)), Fresh(SIZE));
        for other in [
            ann.by(BOB),
            ann.by(None),
            access(ANN, "r/y", 1),
            access(ANN, "q/x", 1),
            access(ANN, "r/x", 2),
        ] {
            assert_eq!(cache.lookup(&other, at(0)), Unknown);
        }
        cache.revoke(&ann);
        assert_eq!(cache.lookup(&ann, at(0)), Unknown);
    }

    #[test]
    fn anonymous_grant_covers_all_callers() {
        let (cache, public) = granted(None);
        assert_eq!(cache.lookup(&public.by(BOB), at(0)), Fresh(SIZE));
        assert_eq!(cache.lookup(&access(BOB, "r/y", 1), at(0)), Unknown);
    }

    #[test]
    fn grants_go_stale_then_expire() {
        for (caller, lasts) in [(ANN, 300), (None, 3600)] {
            let (cache, access) = granted(caller);
            let found = [299, 300, lasts + 3599, lasts + 3600].map(|time| cache.lookup(&access.by(ANN), at(time)));
            assert_eq!(found, [Fresh(SIZE), Stale(SIZE), Stale(SIZE), Unknown]);
        }
    }

    #[test]
    fn restored_grants_apply_only_during_outage() {
        let (mut cache, ann) = granted(ANN);
        cache.grant(&ann.by(BOB), None, at(0));
        let saved = cache.take_changes(at(0)).unwrap();
        assert!(cache.take_changes(at(0)).is_none());
        cache.restore(cache.keys, &saved, at(0));
        assert_eq!(
            [0, 3599, 3600].map(|time| cache.lookup(&ann, at(time))),
            [Stale(SIZE), Stale(SIZE), Unknown]
        );
        assert_eq!(
            cache.lookup(&ann.by(BOB), at(0)),
            Unknown,
            "without a confirmed size it is not stored"
        );
    }

    #[test]
    fn refusal_ends_one_caller_in_one_repository() {
        let ended = [
            access(ANN, "r/x", 1),
            access(ANN, "r/x", 2),
            access(ANN, "r/x#scoped", 3),
        ];
        let others = [
            access(BOB, "r/x", 1),
            access(None, "r/x", 4),
            access(ANN, "r/y", 1),
            access(ANN, "q/x", 1),
        ];
        let restart = |cache: &mut AuthCache| {
            let saved = cache.take_changes(at(0)).unwrap();
            cache.restore(cache.keys, &saved, at(0));
        };
        for written_by in ["this process", "an earlier process", "an earlier release"] {
            let mut cache = AuthCache::new(&Config::default());
            ended
                .iter()
                .chain(&others)
                .for_each(|access| cache.grant(access, SIZE, at(0)));
            if written_by == "an earlier process" {
                restart(&mut cache);
            } else if written_by == "an earlier release" {
                let saved = |access| SavedGrant {
                    key: cache.keys.key(access),
                    size: 7,
                    left: Duration::from_secs(9),
                };
                let saved = Vec::from_iter(ended.iter().chain(&others).map(saved));
                cache.restore(cache.keys, &saved, at(0));
            }
            assert!(
                ended.iter().all(|access| cache.exact(access, at(0)) != Unknown),
                "{written_by}"
            );
            cache.revoke_repository(&ended[0], at(0));
            restart(&mut cache);
            assert_eq!(
                ended.each_ref().map(|access| cache.exact(access, at(0))),
                [Unknown; 3],
                "{written_by}"
            );
            assert_eq!(
                others.each_ref().map(|access| cache.exact(access, at(0))),
                [Stale(SIZE); 4],
                "{written_by}"
            );
        }
    }

    #[test]
    fn earlier_grant_is_shared_with_a_mark_once_and_not_after_its_refusal() {
        let (mut cache, ann) = granted(ANN);
        let mark = [9; 32];
        let marked = ann.by(Some(mark));
        cache.share_with_mark(&ann.by(BOB), mark, at(1));
        assert_eq!(cache.lookup(&marked, at(1)), Unknown);
        cache.share_with_mark(&ann, mark, at(1));
        assert_eq!(cache.lookup(&marked, at(1)), Stale(SIZE));
        assert!(cache.take_changes(at(1)).is_some());
        cache.share_with_mark(&ann, mark, at(2));
        assert!(cache.take_changes(at(2)).is_none());

        cache.revoke_repository(&marked, at(3));
        cache.share_with_mark(&ann, mark, at(4));
        assert_eq!(cache.lookup(&marked, at(4)), Unknown);
    }

    #[test]
    fn refusals_displace_no_grant() {
        let (mut cache, ann) = granted(ANN);
        for number in 0..MAX_GRANTS as u64 + 10 {
            cache.revoke_repository(&ann.by(Some(cache.keys.caller(&number.to_le_bytes()))), at(400));
        }
        assert_eq!(cache.grants.len(), MAX_GRANTS);
        cache.grant(&ann.by(BOB), SIZE, at(400));
        assert_eq!(cache.lookup(&ann, at(400)), Stale(SIZE));
    }

    #[test]
    fn memory_is_bounded() {
        let (mut cache, ann) = granted(ANN);
        for number in 0..MAX_GRANTS as u64 + 10 {
            cache.grant(
                &ann.by(Some(cache.keys.caller(&number.to_le_bytes()))),
                SIZE,
                Time(number),
            );
        }
        assert!((MAX_GRANTS / 4..=MAX_GRANTS).contains(&cache.grants.len()));
    }
}
