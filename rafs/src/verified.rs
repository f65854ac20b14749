//! Verification of chunks: the only source of bytes that may be cached or returned to a reader.
//!
//! Stored bytes from registries, mirrors, peers and disks are untrusted. Every constructor of [`Verified`] except
//! `trusting` checks the digest from the bootstrap, so a function that takes a `Verified` cannot receive unchecked
//! bytes.

use std::sync::Arc;

use crate::chunk::{Chunk, ChunkIndex, Codec, Container};
use crate::codec;
use crate::digest::Digest;
use crate::error::DecodeError;
use crate::zran;

/// An error in verifying a chunk.
#[derive(Debug, thiserror::Error)]
pub enum ChunkError {
    /// The stored length differs from the image's.
    #[error("chunk {} has {found} stored bytes, expected {wanted}", chunk.0)]
    StoredLength {
        /// The chunk.
        chunk: ChunkIndex,
        /// The expected length.
        wanted: u64,
        /// The actual length.
        found: u64,
    },
    /// The bytes cannot be decoded.
    #[error("chunk {} cannot be decoded", chunk.0)]
    Decode {
        /// The chunk.
        chunk: ChunkIndex,
        /// The cause.
        #[source]
        source: DecodeError,
    },
    /// The plain bytes do not match the digest or CRC.
    #[error("digest mismatch in chunk {}", chunk.0)]
    Mismatch {
        /// The chunk.
        chunk: ChunkIndex,
    },
    /// The image has no digest for the chunk.
    #[error("the image has no digest for chunk {}", chunk.0)]
    NoDigest {
        /// The chunk.
        chunk: ChunkIndex,
    },
}

/// The plain bytes of a chunk, known to match its digest.
#[derive(Debug)]
#[must_use]
pub struct Verified<'c, B = Vec<u8>> {
    chunk: &'c Chunk,
    bytes: B,
    is_checked: bool,
}

/// Decodes chunks in sequence, and caches the last decoded batch or gzip point for its other chunks.
///
/// The cache is keyed by container, not by the stored bytes, so use one decoder per response or file.
#[derive(Debug, Default)]
pub struct Decoder {
    opened: Option<(Arc<Container>, Vec<u8>)>,
}

impl Decoder {
    /// Like [`Verified::decode`], using the cache.
    pub fn decode<'c>(&mut self, chunk: &'c Chunk, stored: &[u8]) -> Result<Verified<'c>, ChunkError> {
        let bytes = self.decompress(chunk, stored)?;
        let Some(pack) = chunk.pack() else {
            return Verified::check(chunk, bytes);
        };
        compare(chunk, Some(pack.identity(chunk.algorithm.digest(&bytes))))?;
        Ok(Verified {
            chunk,
            bytes: pack.scatter(bytes),
            is_checked: true,
        })
    }

    /// Like [`Verified::trusting`], using the cache.
    pub fn trusting<'c>(&mut self, chunk: &'c Chunk, stored: &[u8]) -> Result<Verified<'c>, ChunkError> {
        let bytes = self.decompress(chunk, stored)?;
        if chunk.crc32.is_some_and(|crc| crc != crc32c::crc32c(&bytes)) {
            return Err(ChunkError::Mismatch { chunk: chunk.index });
        }
        let bytes = match chunk.pack() {
            Some(pack) => pack.scatter(bytes),
            None => bytes,
        };
        Ok(Verified {
            chunk,
            bytes,
            is_checked: false,
        })
    }

    /// Returns the plain bytes, or a pack's payload.
    fn decompress(&mut self, chunk: &Chunk, stored: &[u8]) -> Result<Vec<u8>, ChunkError> {
        let wanted = chunk.stored.end - chunk.stored.start;
        let found = stored.len() as u64;
        if found != wanted {
            return Err(ChunkError::StoredLength {
                chunk: chunk.index,
                wanted,
                found,
            });
        }
        self.unpack(chunk, stored).map_err(|source| ChunkError::Decode {
            chunk: chunk.index,
            source,
        })
    }

    fn unpack(&mut self, chunk: &Chunk, stored: &[u8]) -> Result<Vec<u8>, DecodeError> {
        // Chunks have at most 32 MiB; batches and points have their own limit.
        let len = chunk.plain_len() as usize;
        let (container, offset) = match (&chunk.container, chunk.codec) {
            (None, codec) => return codec::decode(codec, stored, len),
            (Some(container), codec) => match (&**container, codec) {
                (Container::Encrypted(cipher), codec) => return codec::decode(codec, &cipher.decrypt(stored)?, len),
                (Container::Pack(pack), codec) => return codec::decode(codec, stored, pack.payload_len() as usize),
                (Container::Batch { .. }, Codec::Batch { offset, .. }) => (container, offset),
                (Container::Point(_), Codec::Zran { offset, .. }) => (container, offset),
                (Container::Batch { .. } | Container::Point(_), _) => return Err(DecodeError::Member),
            },
        };
        let whole = match &mut self.opened {
            Some((opened, whole)) if Arc::ptr_eq(opened, container) => whole,
            slot => &mut slot.insert((Arc::clone(container), open(container, stored)?)).1,
        };
        let start = offset as usize;
        let part = whole.get(start..start.saturating_add(len));
        part.map(<[u8]>::to_vec)
            .ok_or(DecodeError::length(len, whole.len().saturating_sub(start)))
    }
}

/// Decodes a whole batch or gzip point.
fn open(container: &Container, stored: &[u8]) -> Result<Vec<u8>, DecodeError> {
    match container {
        Container::Batch { batch, codec, cipher } => {
            let decrypted = cipher.as_ref().map(|cipher| cipher.decrypt(stored)).transpose()?;
            codec::decode(
                *codec,
                decrypted.as_deref().unwrap_or(stored),
                batch.plain_size as usize,
            )
        }
        Container::Point(point) => zran::inflate(point, stored),
        Container::Encrypted(_) | Container::Pack(_) => Err(DecodeError::Member),
    }
}

/// Fails unless the chunk has a digest, and that is `found`.
fn compare(chunk: &Chunk, found: Option<Digest>) -> Result<(), ChunkError> {
    match chunk.digest {
        None => Err(ChunkError::NoDigest { chunk: chunk.index }),
        digest if digest == found => Ok(()),
        Some(_) => Err(ChunkError::Mismatch { chunk: chunk.index }),
    }
}

impl<'c> Verified<'c> {
    /// Decodes a chunk's stored range, and checks the length and digest of the result.
    ///
    /// For a member of a batch or gzip stream, the range is the whole container. Use a [`Decoder`] to decode that only
    /// once.
    pub fn decode(chunk: &'c Chunk, stored: &[u8]) -> Result<Self, ChunkError> {
        Decoder::default().decode(chunk, stored)
    }

    /// Checks the length and digest of bytes that are already decoded.
    pub fn check(chunk: &'c Chunk, bytes: Vec<u8>) -> Result<Self, ChunkError> {
        Self::check_in(chunk, bytes)
    }

    /// Decodes stored bytes without checking the digest.
    ///
    /// This is for images without digests and for operators who disable verification; the caller must log it. The
    /// length, and the CRC if there is one, are still checked.
    pub fn trusting(chunk: &'c Chunk, stored: &[u8]) -> Result<Self, ChunkError> {
        Decoder::default().trusting(chunk, stored)
    }
}

impl<'c, B: AsRef<[u8]>> Verified<'c, B> {
    /// Like [`Verified::check`], for bytes in any kind of buffer.
    pub fn check_in(chunk: &'c Chunk, bytes: B) -> Result<Self, ChunkError> {
        let digest = |plain: &[u8]| match chunk.pack() {
            Some(pack) => Some(pack.identity(chunk.algorithm.digest(&pack.gather(plain)?))),
            None => Some(chunk.algorithm.digest(plain)),
        };
        let plain = Some(bytes.as_ref()).filter(|plain| plain.len() as u64 == chunk.plain_len());
        compare(chunk, plain.and_then(digest))?;
        Ok(Self {
            chunk,
            bytes,
            is_checked: true,
        })
    }

    /// Moves the bytes into another kind of buffer.
    pub fn into_buffer<C: From<B>>(self) -> Verified<'c, C> {
        Verified {
            chunk: self.chunk,
            bytes: self.bytes.into(),
            is_checked: self.is_checked,
        }
    }

    /// Returns the plain bytes.
    pub fn bytes(&self) -> &[u8] {
        self.bytes.as_ref()
    }

    /// Consumes the proof and returns the plain bytes.
    pub fn into_bytes(self) -> B {
        self.bytes
    }

    /// Returns whether the bytes were compared with a digest, which [`Self::trusting`] skips.
    pub fn is_checked(&self) -> bool {
        self.is_checked
    }

    /// Returns the chunk.
    pub fn chunk(&self) -> &'c Chunk {
        self.chunk
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::Compressor;
    use crate::digest::Algorithm;

    fn chunk(plain: &[u8], algorithm: Algorithm) -> (Chunk, Vec<u8>) {
        let (codec, stored) = codec::encode(Compressor::Zstd, plain);
        let chunk = Chunk {
            index: ChunkIndex(3),
            plain: 4096..4096 + plain.len() as u64,
            stored: 100..100 + stored.len() as u64,
            codec,
            encrypted: false,
            algorithm,
            digest: Some(algorithm.digest(plain)),
            container: None,
            crc32: None,
        };
        (chunk, stored.into_owned())
    }

    #[test]
    fn bit_flips_and_truncation_are_detected() {
        for algorithm in [Algorithm::Blake3, Algorithm::Sha256] {
            let (chunk, stored) = chunk(&b"shoal ".repeat(40), algorithm);
            assert_eq!(
                Verified::decode(&chunk, &stored).expect("intact").bytes(),
                b"shoal ".repeat(40)
            );
            for at in 0..stored.len() {
                for bit in 0..8 {
                    let mut bad = stored.clone();
                    bad[at] ^= 1 << bit;
                    // The decoder may ignore the flipped bit, and then the plain bytes are still right.
                    if let Ok(verified) = Verified::decode(&chunk, &bad) {
                        assert_eq!(verified.bytes(), b"shoal ".repeat(40));
                    }
                }
                assert!(Verified::decode(&chunk, &stored[..at]).is_err());
            }
        }
    }

    #[test]
    fn batch_is_decoded_once() {
        let parts: [&[u8]; 3] = [b"first", b"second, longer", b"third"];
        let whole = parts.concat();
        let (codec, stored) = codec::encode(Compressor::Zstd, &whole);
        let batch = crate::blob::table::Batch {
            stored_size: stored.len() as u32,
            plain_size: whole.len() as u32,
        };
        let container = Arc::new(Container::Batch {
            batch,
            codec,
            cipher: None,
        });
        let mut decoder = Decoder::default();
        let mut offset = 0;
        for (number, part) in (0u64..).zip(parts) {
            let chunk = Chunk {
                index: ChunkIndex(number as u32),
                plain: 4096 * number..4096 * number + part.len() as u64,
                stored: 0..stored.len() as u64,
                codec: Codec::Batch { batch: 0, offset },
                encrypted: false,
                algorithm: Algorithm::Blake3,
                digest: Some(Algorithm::Blake3.digest(part)),
                container: Some(Arc::clone(&container)),
                crc32: None,
            };
            offset += part.len() as u32;
            // Zeros would not decode, so the later members must come from the cache.
            let bytes = if number == 0 {
                stored.to_vec()
            } else {
                vec![0; stored.len()]
            };
            assert_eq!(decoder.decode(&chunk, &bytes).expect("its bytes").bytes(), part);
        }
    }

    #[test]
    fn wrong_or_missing_digest_is_rejected() {
        let (mut chunk, stored) = chunk(b"some bytes that do not compress", Algorithm::Blake3);
        assert_eq!(chunk.codec, Codec::Plain);
        chunk.digest = Some(Digest([9; 32]));
        assert!(matches!(
            Verified::decode(&chunk, &stored),
            Err(ChunkError::Mismatch { .. })
        ));
        chunk.digest = None;
        assert!(matches!(
            Verified::decode(&chunk, &stored),
            Err(ChunkError::NoDigest { .. })
        ));
        assert!(Verified::trusting(&chunk, &stored).is_ok());
        chunk.crc32 = Some(1);
        assert!(Verified::trusting(&chunk, &stored).is_err());
    }
}
