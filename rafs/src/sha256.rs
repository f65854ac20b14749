//! Incremental SHA-256.

use std::fmt;

use ring::digest::{Context, SHA256};

use crate::digest::Digest;

/// A SHA-256 hasher. It uses `ring`, whose assembly is twice as fast as `sha2` on CPUs without SHA instructions.
#[derive(Clone)]
pub struct Sha256(Context);

impl Default for Sha256 {
    fn default() -> Self {
        Self(Context::new(&SHA256))
    }
}

impl fmt::Debug for Sha256 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sha256")
    }
}

impl Sha256 {
    /// Hashes more bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the digest of all bytes.
    pub fn finish(self) -> Digest {
        Digest(self.0.finish().as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }
}

#[cfg(test)]
mod tests {
    use sha2::Digest as _;

    use super::*;

    #[test]
    fn it_is_what_others_take_for_it_however_the_bytes_come() {
        let bytes: Vec<u8> = (0..100_000_u32).map(|at| (at.wrapping_mul(at) >> 7) as u8).collect();
        for step in [1, 63, 64, 4097, 100_000] {
            let mut hash = Sha256::default();
            bytes.chunks(step).for_each(|some| hash.update(some));
            assert_eq!(hash.finish().0[..], sha2::Sha256::digest(&bytes)[..], "{step} bytes at a time");
        }
    }
}
