//! Contents of any size in little memory.

use std::ops::Range;
use std::sync::Arc;

use ring::digest::{Algorithm, Context, SHA256};

/// A prime, so that no two pieces of a file are equal.
const BLOCK: u64 = 1_000_003;

/// A block of bytes, repeated up to a size.
#[derive(Debug, Clone)]
pub struct Content {
    block: Arc<[u8]>,
    /// Its length.
    pub size: u64,
}

impl Content {
    /// Returns random bytes that depend only on the arguments.
    pub fn noise(seed: u64, size: u64) -> Self {
        let mut block = vec![0; size.min(BLOCK) as usize];
        fastrand::Rng::with_seed(seed).fill(&mut block);
        Self {
            block: block.into(),
            size,
        }
    }

    /// Returns `bytes`, once.
    pub fn of(bytes: impl AsRef<[u8]>) -> Self {
        Self {
            block: bytes.as_ref().into(),
            size: bytes.as_ref().len() as u64,
        }
    }

    /// Returns `bytes`, repeated up to `size`.
    pub fn repeated(bytes: &str, size: u64) -> Self {
        Self {
            size,
            ..Self::of(bytes)
        }
    }

    /// Returns the bytes of a range, in parts.
    pub fn parts(&self, mut range: Range<u64>) -> impl Iterator<Item = &[u8]> {
        std::iter::from_fn(move || {
            let left = range.end.checked_sub(range.start).filter(|left| *left > 0)?;
            let rest = &self.block[(range.start % self.block.len() as u64) as usize..];
            let part = &rest[..rest.len().min(left as usize)];
            range.start += part.len() as u64;
            Some(part)
        })
    }

    /// Returns all bytes.
    pub fn bytes(&self) -> Vec<u8> {
        self.parts(0..self.size).collect::<Vec<_>>().concat()
    }

    /// Returns the sha256 in hex.
    pub fn sha256(&self) -> String {
        self.hash(&SHA256, "")
    }

    pub(super) fn hash(&self, algorithm: &'static Algorithm, prefix: &str) -> String {
        let mut context = Context::new(algorithm);
        context.update(prefix.as_bytes());
        self.parts(0..self.size).for_each(|part| context.update(part));
        hex::encode(context.finish())
    }
}
