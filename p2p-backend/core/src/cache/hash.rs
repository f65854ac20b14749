//! The hash of a whole object, which its name states.

use nydus_rafs::Digest;
use nydus_scheduler::Object;
use nydus_scheduler::grid::Check;
use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};

/// Hashes an object from its first byte on.
#[derive(Clone, derive_more::Debug)]
#[debug("WholeHash(digest: {digest:?}, left: {left:?})")]
pub struct WholeHash {
    context: Context,
    digest: Digest,
    left: u64,
}

impl WholeHash {
    /// None for an object without a check.
    pub fn new(digest: Digest, size: u64) -> Option<Self> {
        let context = match Object(digest).check() {
            Check::Sha256 | Check::Put => Context::new(&SHA256),
            Check::Git => {
                let mut context = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
                context.update(format!("blob {size}\0").as_bytes());
                context
            }
            Check::None if Object(digest).is_scoped() => Context::new(&SHA256),
            Check::None => return None,
        };
        Some(Self {
            context,
            digest,
            left: size,
        })
    }

    /// Hashes the next bytes. Returns false if they are the last ones, and the object is not the named one.
    pub fn update(&mut self, bytes: &[u8]) -> bool {
        self.context.update(bytes);
        self.left = self.left.saturating_sub(bytes.len() as u64);
        if Object(self.digest).is_scoped() {
            return self.left > 0
                || self
                    .so_far()
                    .try_into()
                    .is_ok_and(|hash| Object(self.digest).is_copy_of(&Digest(hash)));
        }
        // Every other kind of name ends with the hash, or with as much of it as fits.
        let room = if Object(self.digest).check() == Check::Sha256 {
            32
        } else {
            20
        };
        self.left > 0 || self.digest.0.ends_with(&self.so_far()[..room])
    }

    /// Returns the hash of the bytes up to here.
    pub fn so_far(&self) -> Vec<u8> {
        self.context.clone().finish().as_ref().to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_selects_hash() {
        // From `printf hello | git hash-object --stdin`.
        let git = Object::git(
            hex::decode("b6fc4c620b67d95f953a5c1c1230aaab5db5a1b0")
                .unwrap()
                .try_into()
                .unwrap(),
        );
        let sha256 = nydus_rafs::Algorithm::Sha256.digest(b"hello");
        for digest in [git.0, sha256, Object::put(*sha256.0.first_chunk().unwrap()).0] {
            for (end, matches) in [(b"llo", true), (b"lla", false)] {
                let mut hash = WholeHash::new(digest, 5).unwrap();
                assert!(hash.update(b"he"));
                assert_eq!(hash.update(end), matches);
            }
        }
        assert!(WholeHash::new(Object::unchecked(b"a URL and its ETag").0, 5).is_none());
    }
}
