//! AES-128-XTS for encrypted blobs.
//!
//! Each chunk, each batch, the chunk table and its header are encrypted separately, with the same key and tweak. XTS
//! needs at least 16 bytes, so shorter inputs are padded to 16 and followed by a 2-byte marker.

use aes::Aes128;
use aes::cipher::KeyInit;
use xts_mode::Xts128;

use crate::error::DecodeError;

/// Marks a padded input.
const PADDING_MARKER: [u8; 2] = [0x78, 0x90];

/// The key of an encrypted blob.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
// Keeps the key out of logs.
#[debug("Cipher(..)")]
pub struct Cipher {
    /// Two keys of 16 bytes each.
    pub key: [u8; 32],
    /// The tweak, which is the same for every input.
    pub iv: [u8; 16],
}

impl Cipher {
    /// Encrypts `plain`. Inputs below 16 bytes become 18 bytes.
    pub(crate) fn encrypt(&self, plain: &[u8]) -> Vec<u8> {
        let mut stored = plain.to_vec();
        if plain.len() < 16 {
            // Each padding byte holds the length of the padding.
            stored.resize(16, (16 - plain.len()) as u8);
            stored.extend_from_slice(&PADDING_MARKER);
        }
        let half =
            |range: std::ops::Range<usize>| Aes128::new_from_slice(&self.key[range]).expect("a key has 16 bytes");
        Xts128::new(half(0..16), half(16..32)).encrypt_sector(&mut stored, self.iv.into());
        stored
    }

    /// Decrypts `stored` and removes any padding.
    pub(crate) fn decrypt(&self, stored: &[u8]) -> Result<Vec<u8>, DecodeError> {
        if stored.len() < 16 {
            return Err(DecodeError::length(16, stored.len()));
        }
        let (data, tweak) = self.key.split_at(16);
        let cipher = |key: &[u8]| Aes128::new_from_slice(key).map_err(|source| DecodeError::invalid("AES-XTS", source));
        let mut plain = stored.to_vec();
        Xts128::new(cipher(data)?, cipher(tweak)?).decrypt_sector(&mut plain, self.iv.into());
        if plain.len() == 18 && plain[16..] == PADDING_MARKER {
            plain.truncate(16usize.saturating_sub(usize::from(plain[15])));
        }
        Ok(plain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_length_round_trips() {
        let cipher = Cipher {
            key: std::array::from_fn(|at| at as u8),
            iv: [7; 16],
        };
        for len in (1..70).chain([4096, 5000]) {
            let plain: Vec<u8> = (0..len).map(|at| at as u8).collect();
            assert_eq!(
                cipher.decrypt(&cipher.encrypt(&plain)).expect("long enough"),
                plain,
                "{len} bytes"
            );
        }
        assert!(cipher.decrypt(&[0; 15]).is_err());
    }
}
