//! The newest answer of an origin about each name that can move, such as a tag or a branch.
//!
//! A name has one answer for all callers: an answer per caller would give one of them what this node knows to be
//! replaced.

use std::time::Instant;

use nydus_host::lru::Lru;

/// Beyond this many names, the one with the oldest answer is dropped.
const MAX_NAMES: usize = 4096;

pub trait Answer {
    /// Returns when the origin was asked.
    fn asked(&self) -> Instant;

    fn agrees_with(&self, other: &Self) -> bool;
}

/// Answers by the hash of their name.
#[derive(Debug)]
pub struct Newest<A>(Lru<[u8; 32], A, MAX_NAMES>);

impl<A> Default for Newest<A> {
    fn default() -> Self {
        Self(Lru::default())
    }
}

impl<A: Answer> Newest<A> {
    pub fn get(&self, key: &[u8; 32]) -> Option<&A> {
        self.0.peek(key)
    }

    /// Keeps the newer of two answers. Returns false if that contradicts this one.
    pub fn note(&mut self, key: [u8; 32], answer: A) -> bool {
        if let Some(newer) = self.0.peek(&key).filter(|known| known.asked() > answer.asked()) {
            return newer.agrees_with(&answer);
        }
        self.0.insert(key, answer);
        true
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    impl Answer for (u8, Instant) {
        fn asked(&self) -> Instant {
            self.1
        }

        fn agrees_with(&self, other: &Self) -> bool {
            self.0 == other.0
        }
    }

    #[test]
    fn late_answer_replaces_nothing() {
        let mut names = Newest::default();
        let early = Instant::now();
        let late = early + Duration::from_secs(1);
        assert!(names.note([1; 32], (2, late)));
        assert!(!names.note([1; 32], (1, early)) && names.note([1; 32], (2, early)));
        assert_eq!(names.get(&[1; 32]), Some(&(2, late)));
    }

    #[test]
    fn oldest_name_is_evicted() {
        let mut names = Newest::default();
        let begin = Instant::now();
        let key = |number: usize| blake3::hash(&number.to_le_bytes()).into();
        for number in 0..=MAX_NAMES {
            names.note(key(number), (1, begin + Duration::from_secs(number as u64)));
        }
        assert!(names.get(&key(0)).is_none() && names.0.len() == MAX_NAMES);
    }
}
