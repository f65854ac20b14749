//! A map of limited size, for values that can be looked up again after they were dropped.
//! Its keys may come from clients or peers, which could make a map without a limit grow forever.

use std::hash::{Hash, RandomState};

use hashlink::LruCache;

/// This map keeps the `CAPACITY` most recently used entries, and drops the least recently used one to make room.
#[derive(Debug, derive_more::Deref, derive_more::DerefMut)]
pub struct Lru<K, V, const CAPACITY: usize>(LruCache<K, V, RandomState>);

impl<K: Eq + Hash, V, const CAPACITY: usize> Default for Lru<K, V, CAPACITY> {
    fn default() -> Self {
        Self(LruCache::with_hasher(CAPACITY, RandomState::new()))
    }
}
