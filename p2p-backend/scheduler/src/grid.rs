//! All nodes divide an object, as it is stored, in the same way: into pieces of 1 MiB, and groups of four pieces.
//!
//! Each group has one home node, and a piece request covers one group. Smaller groups would spread the start of a mass
//! pull over more nodes, and larger ones would need fewer registry requests. Four pieces balance both
//! (docs/dev/protocol.md).

use std::fmt;
use std::ops::Range;

use nydus_rafs::Digest;

/// The size of a piece in bytes. The last piece of an object may be shorter.
pub const PIECE: u64 = 1 << 20;
/// The number of pieces in a group. The last group of an object may have fewer.
pub const GROUP: u32 = 4;
/// The most pieces that an object can have, which amounts to 1 TiB.
pub const MAX_PIECES: u32 = 1 << 20;

/// The name of a blob or file that nodes share. It is the digest or, for a file without one, a hash of its URL and
/// validator (such as an `ETag`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Object(pub Digest);

/// The way in which the whole content of an object is verified.
///
/// The kind is encoded in the object's 32-byte name, so that every node and cache can tell it from the name alone. The
/// names of all kinds but `Sha256` begin with a marker such as `shoal:gitsha`. A real sha256 that begins with a marker
/// is refused, lest it pass for that kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Check {
    /// The name is the sha256 of the content.
    Sha256,
    /// The name ends with git's id of the content.
    Git,
    /// The name ends with the first 20 bytes of the content's sha256.
    /// The object is a file that a caller has stored in the cluster, not a registry's blob.
    Put,
    /// The name is a hash of the content's location and validator, or the name is [scoped](Object::scoped).
    ///
    /// In both cases the origin may give each node different bytes, so no peer is blamed for them.
    None,
}

impl Object {
    const GIT: &[u8; 12] = b"shoal:gitsha";
    const PUT: &[u8; 12] = b"shoal:putsha";
    const UNCHECKED: &[u8; 12] = b"shoal:nohash";
    const SCOPED: &[u8; 6] = b"shoal/";
    /// A scoped name consists of the marker `SCOPED`, a tag and a hash (see [`Object::scoped`]). The tag ends, and the
    /// hash begins, at this offset.
    const TAG_END: usize = 18;

    /// Names a file by its git blob id.
    pub fn git(id: [u8; 20]) -> Self {
        Self::marked(Self::GIT, &id)
    }

    /// Names a file that a caller has uploaded, using the first 20 bytes of its sha256.
    pub fn put(sha256: [u8; 20]) -> Self {
        Self::marked(Self::PUT, &sha256)
    }

    /// Names a file whose hash is unknown. `description`, such as the file's URL and validator, must change whenever
    /// the content does.
    pub fn unchecked(description: &[u8]) -> Self {
        Self::marked(Self::UNCHECKED, blake3::hash(description).as_bytes())
    }

    /// Names the content with this `sha256` within one `scope`, a part of the cache that keeps an untrusted origin's
    /// data apart from other data.
    ///
    /// The name consists of a marker, a 12-byte tag that hashes the scope and the sha256, and 14 bytes that hash the
    /// tag and the sha256. With those last bytes, any node can verify the whole content without knowing the scope. An
    /// attacker needs 2^96 tries to find another scope with the same name, and 2^112 to find other content. The tag
    /// salts the last bytes, so searching for a collision is no easier.
    pub fn scoped(scope: &str, sha256: &Digest) -> Self {
        let tag = blake3::Hasher::new_derive_key("shoal objects: a scope")
            .update(&sha256.0)
            .update(scope.as_bytes())
            .finalize();
        let mut name = *tag.as_bytes();
        name[..Self::SCOPED.len()].copy_from_slice(Self::SCOPED);
        Self(Digest(name)).ending_for(sha256)
    }

    fn ending_for(mut self, sha256: &Digest) -> Self {
        let (tagged, end) = self.0.0.split_at_mut(Self::TAG_END);
        end.copy_from_slice(&blake3::keyed_hash(&sha256.0, tagged).as_bytes()[Self::TAG_END..]);
        self
    }

    /// Whether [`Object::scoped`] has made the name.
    pub fn is_scoped(&self) -> bool {
        self.0.0.starts_with(Self::SCOPED)
    }

    /// Whether this is a scoped name of the content with the given sha256.
    pub fn is_copy_of(&self, sha256: &Digest) -> bool {
        self.is_scoped() && self.ending_for(sha256) == *self
    }

    /// Whether the name contains a hash against which the whole content can be verified.
    pub fn has_hash(&self) -> bool {
        self.check() != Check::None || self.is_scoped()
    }

    fn marked(mark: &[u8; 12], id: &[u8]) -> Self {
        Self(Digest(std::array::from_fn(|at| {
            if at < mark.len() { mark[at] } else { id[at - mark.len()] }
        })))
    }

    /// Returns how the whole content of the object is verified.
    pub fn check(&self) -> Check {
        match self.0.0.first_chunk() {
            Some(Self::GIT) => Check::Git,
            Some(Self::PUT) => Check::Put,
            Some(Self::UNCHECKED) => Check::None,
            _ if self.is_scoped() => Check::None,
            _ => Check::Sha256,
        }
    }
}

/// Returns the group of a piece.
pub fn group_of(piece: u32) -> u32 {
    piece / GROUP
}

/// A set of pieces within one group: bit `n` is its `n`th piece.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, derive_more::Debug)]
#[debug("{:04b}", self.0)]
pub struct Mask(u8);

impl Mask {
    /// No piece.
    pub const NONE: Self = Self(0);
    /// All pieces that a group can have.
    pub const ALL: Self = Self((1 << GROUP) - 1);

    /// Returns the mask with these bits, or `None` if a bit lies beyond the pieces of a group.
    pub(crate) fn from_bits(bits: u8) -> Option<Self> {
        (bits & !Self::ALL.0 == 0).then_some(Self(bits))
    }

    /// Returns the mask as a byte, in which bit `n` stands for the `n`th piece of the group.
    pub(crate) fn bits(self) -> u8 {
        self.0
    }

    /// Returns the mask that contains only `piece`, which is an index within the whole object.
    pub fn of(piece: u32) -> Self {
        Self(1 << (piece % GROUP))
    }

    /// Whether the mask contains no piece.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns the number of pieces in the mask.
    pub fn len(self) -> u32 {
        self.0.count_ones()
    }

    /// Whether the mask contains `piece`, which must belong to the mask's group.
    pub fn has(self, piece: u32) -> bool {
        !self.and(Self::of(piece)).is_empty()
    }

    /// Returns the pieces that are in either mask.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns the pieces that are in both masks.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// Returns the pieces that are not in `other`.
    #[must_use]
    pub fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Returns the object-wide piece indices that the mask selects in `group`.
    pub fn pieces(self, group: u32) -> impl Iterator<Item = u32> {
        (0..GROUP)
            .filter(move |bit| self.0 & (1 << bit) != 0)
            .map(move |bit| group.saturating_mul(GROUP) + bit)
    }
}

/// A bitmap of an object's pieces.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Pieces {
    words: Vec<u64>,
}

impl Pieces {
    /// Returns the empty set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the pieces whose bits are set; pieces beyond [`MAX_PIECES`] are left out.
    pub(crate) fn from_words(mut words: Vec<u64>) -> Self {
        words.truncate(MAX_PIECES as usize / 64);
        let mut pieces = Self { words };
        pieces.trim();
        pieces
    }

    /// Returns the bitmap as words of 64 pieces each. The last word is never zero.
    pub(crate) fn words(&self) -> &[u64] {
        &self.words
    }

    fn trim(&mut self) {
        while self.words.last() == Some(&0) {
            self.words.pop();
        }
    }

    /// Whether the set contains `piece`.
    pub fn has(&self, piece: u32) -> bool {
        self.words
            .get(piece as usize / 64)
            .is_some_and(|word| word & (1 << (piece % 64)) != 0)
    }

    /// Adds a piece; returns whether it was absent.
    pub fn insert(&mut self, piece: u32) -> bool {
        if piece >= MAX_PIECES {
            return false;
        }
        let at = piece as usize / 64;
        if self.words.len() <= at {
            self.words.resize(at + 1, 0);
        }
        let new = !self.has(piece);
        self.words[at] |= 1 << (piece % 64);
        new
    }

    /// Removes a piece; returns whether it was present.
    pub fn remove(&mut self, piece: u32) -> bool {
        let had = self.has(piece);
        if had {
            self.words[piece as usize / 64] &= !(1 << (piece % 64));
            self.trim();
        }
        had
    }

    /// Adds all pieces of `other` to the set.
    pub fn extend(&mut self, other: &Self) {
        if self.words.len() < other.words.len() {
            self.words.resize(other.words.len(), 0);
        }
        for (mine, more) in self.words.iter_mut().zip(&other.words) {
            *mine |= more;
        }
    }

    /// Returns the set without the pieces from index `end` on.
    #[must_use]
    pub fn below(mut self, end: u32) -> Self {
        self.words.truncate(end.div_ceil(64) as usize);
        if !end.is_multiple_of(64)
            && let Some(last) = self.words.get_mut(end as usize / 64)
        {
            *last &= (1 << (end % 64)) - 1;
        }
        self.trim();
        self
    }

    /// Returns the pieces of the set that belong to `group`.
    pub(crate) fn in_group(&self, group: u32) -> Mask {
        let Some(first) = group.checked_mul(GROUP) else {
            return Mask::NONE;
        };
        let word = self.words.get(first as usize / 64).copied().unwrap_or(0);
        Mask((word >> (first % 64)) as u8 & Mask::ALL.0)
    }

    /// Returns the number of pieces in the set.
    pub fn len(&self) -> u32 {
        self.words.iter().map(|word| word.count_ones()).sum()
    }

    /// Whether the set contains no piece.
    pub fn is_empty(&self) -> bool {
        self.words.is_empty()
    }

    /// Returns the pieces in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u32> {
        self.words
            .iter()
            .enumerate()
            .filter(|(_, word)| **word != 0)
            .flat_map(|(at, word)| {
                (0..64)
                    .filter(move |bit| word & (1 << bit) != 0)
                    .map(move |bit| at as u32 * 64 + bit)
            })
    }

    /// Returns the groups that contain a piece of the set, in ascending order.
    pub(crate) fn groups(&self) -> impl Iterator<Item = u32> {
        let groups = self.words.len() as u32 * (64 / GROUP);
        (0..groups).filter(|group| !self.in_group(*group).is_empty())
    }
}

impl FromIterator<u32> for Pieces {
    fn from_iter<I: IntoIterator<Item = u32>>(pieces: I) -> Self {
        let mut all = Self::new();
        for piece in pieces {
            all.insert(piece);
        }
        all
    }
}

impl From<Range<u32>> for Pieces {
    fn from(range: Range<u32>) -> Self {
        range.collect()
    }
}

impl fmt::Debug for Pieces {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_set;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn pieces_behave_as_set(mut model in btree_set(0..300_u32, 0..40), changes in prop::collection::vec((0..300_u32, any::<bool>()), 0..40)) {
            let mut pieces: Pieces = model.iter().copied().collect();
            for (piece, add) in changes {
                if add {
                    prop_assert_eq!(pieces.insert(piece), model.insert(piece));
                } else {
                    prop_assert_eq!(pieces.remove(piece), model.remove(&piece));
                }
            }
            prop_assert_eq!(pieces.iter().collect::<Vec<_>>(), model.iter().copied().collect::<Vec<_>>());
            prop_assert_eq!(pieces.len() as usize, model.len());
            prop_assert_eq!(&Pieces::from_words(pieces.words().to_vec()), &pieces);
            for end in [0, 1, 63, 64, 65, 150, 299, 1000] {
                let below = pieces.clone().below(end);
                prop_assert_eq!(below.iter().collect::<Vec<_>>(), model.range(..end).copied().collect::<Vec<_>>());
                prop_assert_eq!(&Pieces::from_words(below.words().to_vec()), &below);
            }
            let by_group: Vec<u32> = pieces.groups().flat_map(|group| pieces.in_group(group).pieces(group).collect::<Vec<_>>()).collect();
            prop_assert_eq!(by_group, model.into_iter().collect::<Vec<_>>());
        }
    }

    #[test]
    fn pieces_beyond_limit_are_rejected() {
        let mut pieces = Pieces::new();
        assert!(!pieces.insert(MAX_PIECES));
        assert!(pieces.insert(MAX_PIECES - 1));
        assert_eq!(
            Pieces::from_words(vec![1; MAX_PIECES as usize / 64 + 1]).len(),
            MAX_PIECES / 64
        );
    }
}
