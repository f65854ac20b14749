//! Chunk digests and blob IDs.

use std::str::FromStr;
use std::sync::Arc;

use ring::digest::{Context, SHA256};

/// The digest algorithms of chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Algorithm {
    /// BLAKE3, the default of the builder.
    Blake3,
    /// SHA-256, forced for images that refer to original OCI layers.
    Sha256,
}

impl Algorithm {
    /// Returns the algorithm with this number in blob tables.
    pub(crate) fn from_code(code: u32) -> Option<Self> {
        match code {
            0 => Some(Self::Blake3),
            1 => Some(Self::Sha256),
            _ => None,
        }
    }

    /// Returns the number of the algorithm in blob tables.
    pub fn code(self) -> u32 {
        match self {
            Self::Blake3 => 0,
            Self::Sha256 => 1,
        }
    }

    /// Returns the digest of `plain`.
    pub fn digest(self, plain: &[u8]) -> Digest {
        match self {
            Self::Blake3 => Digest(*blake3::hash(plain).as_bytes()),
            Self::Sha256 => {
                let mut hash = Sha256::default();
                hash.update(plain);
                hash.finish()
            }
        }
    }
}

/// A 32-byte digest.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, derive_more::Display, derive_more::Debug)]
#[display("{}", hex::encode(self.0))]
#[debug("{self}")]
pub struct Digest(pub [u8; 32]);

/// Text that is not a digest of 64 hexadecimal digits.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a digest of 64 hexadecimal digits")]
pub struct InvalidDigest(String);

impl FromStr for Digest {
    type Err = InvalidDigest;

    /// Parses 64 hexadecimal digits, without or with the prefix `sha256:`.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut bytes = [0; 32];
        hex::decode_to_slice(text.strip_prefix("sha256:").unwrap_or(text), &mut bytes)
            .map_err(|_| InvalidDigest(text.to_owned()))?;
        Ok(Self(bytes))
    }
}

/// The ID of a blob: its hexadecimal SHA-256, or a custom name given to the builder.
///
/// It is safe to use as a file name: 1 to 255 bytes, no `/`, no NUL, neither `.` nor `..`.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, derive_more::Display, derive_more::Debug)]
#[display("{}", self.0)]
#[debug("{}", self.0)]
pub struct BlobId(Arc<str>);

/// An invalid blob ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid blob ID `{0}`: expected 1 to 255 bytes without `/` and NUL")]
pub struct InvalidBlobId(String);

impl BlobId {
    /// Returns the ID as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the ID as a digest, if it is one.
    pub fn digest(&self) -> Option<Digest> {
        self.0.parse().ok()
    }
}

impl FromStr for BlobId {
    type Err = InvalidBlobId;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let fits = !text.is_empty() && text.len() <= 255 && !text.contains(['/', '\0']);
        if fits && text != "." && text != ".." {
            Ok(Self(text.into()))
        } else {
            Err(InvalidBlobId(text.to_owned()))
        }
    }
}

impl From<Digest> for BlobId {
    fn from(digest: Digest) -> Self {
        Self(digest.to_string().into())
    }
}

/// A SHA-256 hasher. It uses `ring`, whose assembly is twice as fast as `sha2` on CPUs without SHA instructions.
#[derive(Clone, derive_more::Debug)]
#[debug("Sha256")]
pub struct Sha256(Context);

impl Default for Sha256 {
    fn default() -> Self {
        Self(Context::new(&SHA256))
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
    fn incremental_sha256_matches_sha2() {
        let bytes: Vec<u8> = (0..100_000_u32).map(|at| (at.wrapping_mul(at) >> 7) as u8).collect();
        for step in [1, 63, 64, 4097, 100_000] {
            let mut hash = Sha256::default();
            bytes.chunks(step).for_each(|some| hash.update(some));
            assert_eq!(
                hash.finish().0[..],
                sha2::Sha256::digest(&bytes)[..],
                "{step} bytes at a time"
            );
        }
    }
}
