//! Packs: the groups of Nydus 3 that hold several small files, or the ends of large ones.
//!
//! The *payload*, which is compressed and hashed, joins the members without gaps. In the plain bytes each member begins
//! on a block, and zeros fill the block before.

use crate::digest::Digest;

const BLOCK: u64 = crate::v6::format::PAGE;

/// The lengths of a pack's members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pack(Box<[u32]>);

impl Pack {
    /// Returns `None` if there is no member, or an empty one.
    pub fn new(lengths: Box<[u32]>) -> Option<Self> {
        (!lengths.is_empty() && !lengths.contains(&0)).then_some(Self(lengths))
    }

    pub(crate) fn payload_len(&self) -> u64 {
        self.0.iter().copied().map(u64::from).sum()
    }

    /// Returns the number of plain bytes, which end with the last member.
    pub(crate) fn plain_len(&self) -> u64 {
        let append = |end: u64, length: &u32| end.next_multiple_of(BLOCK) + u64::from(*length);
        self.0.iter().fold(0, append)
    }

    /// Returns the digest that identifies the plain bytes. That of the payload does not, because other lengths would
    /// spread the same payload differently.
    pub(crate) fn identity(&self, payload: Digest) -> Digest {
        let mut hasher = blake3::Hasher::new_derive_key("shoal pack identity 1");
        hasher.update(&payload.0);
        hasher.update(&Vec::from_iter(self.0.iter().flat_map(|length| length.to_le_bytes())));
        Digest(*hasher.finalize().as_bytes())
    }

    /// Turns a payload of the right length into the plain bytes. The last member moves first, so that needs no copy.
    pub(crate) fn scatter(&self, mut bytes: Vec<u8>) -> Vec<u8> {
        let mut payload_end = bytes.len();
        let mut padded_end = self.plain_len().next_multiple_of(BLOCK) as usize;
        bytes.reserve_exact(padded_end - payload_end);
        bytes.resize(padded_end, 0);
        for length in self.0.iter().rev().map(|length| *length as usize) {
            let start = padded_end - length.next_multiple_of(BLOCK as usize);
            bytes.copy_within(payload_end - length..payload_end, start);
            bytes[start + length..padded_end].fill(0);
            payload_end -= length;
            padded_end = start;
        }
        bytes.truncate(self.plain_len() as usize);
        bytes
    }

    /// Returns the payload of plain bytes; `None` if they are too short, or their padding is not zeros.
    pub(crate) fn gather(&self, mut plain: &[u8]) -> Option<Vec<u8>> {
        let mut payload = Vec::with_capacity(plain.len());
        for length in self.0.iter().map(|length| *length as usize) {
            let padded = length.next_multiple_of(BLOCK as usize).min(plain.len());
            let (member, padding) = plain.split_off(..padded)?.split_at_checked(length)?;
            if padding.iter().any(|byte| *byte != 0) {
                return None;
            }
            payload.extend_from_slice(member);
        }
        Some(payload)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn members_begin_on_blocks(members in prop::collection::vec((1u32..9000, 1u8..), 1..6)) {
            let pack = Pack::new(members.iter().map(|(length, _)| *length).collect()).unwrap();
            let mut payload = Vec::new();
            let mut plain = Vec::new();
            for (length, byte) in members {
                plain.resize(plain.len().next_multiple_of(4096), 0);
                plain.extend(vec![byte; length as usize]);
                payload.extend(vec![byte; length as usize]);
            }
            prop_assert!(pack.scatter(payload.clone()) == plain);
            prop_assert!(pack.gather(&plain) == Some(payload));
            if let Some(padding) = plain.iter().position(|byte| *byte == 0) {
                plain[padding] = 1;
                prop_assert!(pack.gather(&plain).is_none());
            }
        }
    }
}
