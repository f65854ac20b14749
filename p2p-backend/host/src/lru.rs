//! A bounded map for what can be found out again, and whose keys others choose.

use std::hash::{Hash, RandomState};
use std::ops::{Deref, DerefMut};

use hashlink::LruCache;

/// Keeps the `CAPACITY` entries that were used last.
#[derive(Debug)]
pub struct Lru<K, V, const CAPACITY: usize>(LruCache<K, V, RandomState>);

impl<K: Eq + Hash, V, const CAPACITY: usize> Default for Lru<K, V, CAPACITY> {
    fn default() -> Self {
        Self(LruCache::with_hasher(CAPACITY, RandomState::new()))
    }
}

impl<K, V, const CAPACITY: usize> Deref for Lru<K, V, CAPACITY> {
    type Target = LruCache<K, V, RandomState>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<K, V, const CAPACITY: usize> DerefMut for Lru<K, V, CAPACITY> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}
