//! The wire format: little endian and length-prefixed, with every length checked before allocation.
//!
//! A message starts with its version, and an unknown version is an error. New fields are appended, and older nodes skip
//! them.

use nydus_rafs::Digest;

use super::grid::{MAX_PIECES, Mask, Object, PIECE, Pieces};
use super::protocol::{
    Frame, HaveMap, Holder, HolderUpdate, MAX_HOLDERS, MAX_OBJECTS, MAX_UPDATES, Origin, Other, PieceRequest, Report,
    RequestMode, Size, Summary, Urgency,
};
use super::view::Peer;

/// The protocol version.
pub const VERSION: u8 = 1;
/// Maximum length of an origin, in bytes.
pub const MAX_ORIGIN: usize = 512;
/// That of a scoped object ends with `#` and a sha256 in hex.
const MAX_SCOPED_ORIGIN: usize = MAX_ORIGIN + 65;
/// Stands in for the origin of a scoped object, which follows at the end of the request. 0.2.0 decodes both fields.
const NO_SOURCE: &str = "@";
/// Maximum message size: a have-map of four nodes for the largest object, plus headroom.
const MAX_MESSAGE_SIZE: usize = 5 * (MAX_PIECES as usize / 8) + 4096;

/// Ends a [`Frame::Public`]. 0.2.0 ignores the frame without it.
const FINAL_ANSWER: u8 = 1;

/// Why a message cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The input ends inside a field.
    #[error("message truncated after {0} bytes")]
    Short(usize),
    /// The input exceeds the size limit.
    #[error("message of {0} bytes exceeds the limit of {MAX_MESSAGE_SIZE}")]
    Long(usize),
    /// Unknown version.
    #[error("message version mismatch: the peer uses {0}, this node {VERSION}; update the older node")]
    Version(u8),
    /// A field is out of range.
    #[error("invalid value in field `{0}`")]
    Field(&'static str),
}

/// A message with a wire encoding.
pub trait Message: Sized {
    /// Encodes the fields after the version.
    fn put(&self, to: &mut Vec<u8>);
    /// Decodes the fields after the version.
    fn take(from: &mut Bytes<'_>) -> Result<Self, WireError>;

    /// Returns the message as bytes.
    fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![VERSION];
        self.put(&mut bytes);
        bytes
    }

    /// Decodes untrusted bytes.
    fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        if bytes.len() > MAX_MESSAGE_SIZE {
            return Err(WireError::Long(bytes.len()));
        }
        let mut from = Bytes { bytes, at: 0 };
        match from.u8()? {
            VERSION => Self::take(&mut from),
            other => Err(WireError::Version(other)),
        }
    }
}

/// A read cursor.
#[derive(Debug)]
pub struct Bytes<'b> {
    bytes: &'b [u8],
    at: usize,
}

impl<'b> Bytes<'b> {
    fn array<const N: usize>(&mut self) -> Result<[u8; N], WireError> {
        let rest = &self.bytes[self.at..];
        let (array, _) = rest
            .split_first_chunk::<N>()
            .ok_or(WireError::Short(self.bytes.len()))?;
        self.at += N;
        Ok(*array)
    }

    fn slice(&mut self, length: usize) -> Result<&'b [u8], WireError> {
        let slice = self.bytes[self.at..]
            .get(..length)
            .ok_or(WireError::Short(self.bytes.len()))?;
        self.at += length;
        Ok(slice)
    }

    fn u8(&mut self) -> Result<u8, WireError> {
        Ok(self.array::<1>()?[0])
    }

    fn u16(&mut self) -> Result<u16, WireError> {
        self.array().map(u16::from_le_bytes)
    }

    fn u32(&mut self) -> Result<u32, WireError> {
        self.array().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Result<u64, WireError> {
        self.array().map(u64::from_le_bytes)
    }

    fn peer(&mut self) -> Result<Peer, WireError> {
        self.array().map(Peer)
    }

    fn object(&mut self) -> Result<Object, WireError> {
        self.array().map(|bytes| Object(Digest(bytes)))
    }

    fn mask(&mut self) -> Result<Mask, WireError> {
        Mask::from_bits(self.u8()?).ok_or(WireError::Field("mask"))
    }

    fn flag(&mut self, name: &'static str) -> Result<bool, WireError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(WireError::Field(name)),
        }
    }

    fn group(&mut self) -> Result<u32, WireError> {
        let group = self.u32()?;
        if group < MAX_PIECES / super::grid::GROUP {
            Ok(group)
        } else {
            Err(WireError::Field("group"))
        }
    }

    fn count(&mut self, most: usize, name: &'static str) -> Result<usize, WireError> {
        let count = usize::from(self.u16()?);
        if count <= most {
            Ok(count)
        } else {
            Err(WireError::Field(name))
        }
    }

    /// Reads an object size; `u64::MAX` means unknown.
    fn size(&mut self) -> Result<Option<u64>, WireError> {
        match self.u64()? {
            u64::MAX => Ok(None),
            size if size <= u64::from(MAX_PIECES) * PIECE => Ok(Some(size)),
            _ => Err(WireError::Field("size")),
        }
    }

    fn origin(&mut self, most: usize) -> Result<Origin, WireError> {
        let length = self.count(most, "origin")?;
        Ok(std::str::from_utf8(self.slice(length)?)
            .map_err(|_| WireError::Field("origin"))?
            .into())
    }

    fn pieces(&mut self) -> Result<Pieces, WireError> {
        let words = self.count(MAX_PIECES as usize / 64, "pieces")?;
        let bytes = self.slice(words * 8)?;
        let (words, _) = bytes.as_chunks::<8>();
        Ok(Pieces::from_words(
            words.iter().map(|word| u64::from_le_bytes(*word)).collect(),
        ))
    }
}

fn put_origin(origin: &str, to: &mut Vec<u8>) {
    put_count(origin.len(), to);
    to.extend(origin.as_bytes());
}

fn put_pieces(pieces: &Pieces, to: &mut Vec<u8>) {
    let words = pieces.words();
    put_count(words.len(), to);
    to.extend(words.iter().flat_map(|word| word.to_le_bytes()));
}

/// The code that builds a message enforces the length limits.
fn put_count(count: usize, to: &mut Vec<u8>) {
    to.extend(u16::try_from(count).unwrap_or(u16::MAX).to_le_bytes());
}

/// In the byte of flags that may follow a piece request.
const BULK: u8 = 1;

impl PieceRequest {
    /// Encodes it as part of a bulk transfer. Earlier releases skip the mark.
    pub fn encode_as_bulk(&self) -> Vec<u8> {
        let mut message = self.encode();
        message.push(BULK);
        message
    }

    /// Whether the message from which it was decoded has that mark.
    pub fn is_bulk_in(&self, message: &[u8]) -> bool {
        message.get(self.encode().len()).is_some_and(|flags| flags & BULK != 0)
    }
}

impl Message for PieceRequest {
    /// Encodes a piece request. New fields come last, where older nodes ignore them.
    fn put(&self, to: &mut Vec<u8>) {
        to.extend(self.object.0.0);
        to.extend(self.size.unwrap_or(u64::MAX).to_le_bytes());
        to.extend(self.group.to_le_bytes());
        to.push(self.mask.bits());
        to.extend(self.offset.to_le_bytes());
        to.push(match self.mode {
            RequestMode::Holder => 0,
            RequestMode::Home => 1,
            RequestMode::NoReferral => 2,
            RequestMode::CachedOnly => 3,
        });
        to.push(self.below);
        to.push(u8::from(self.urgency == Urgency::Demand));
        to.push(u8::from(self.can_read));

        put_origin(
            if self.object.is_scoped() {
                NO_SOURCE
            } else {
                &self.origin
            },
            to,
        );
        put_pieces(&self.have, to);
        to.extend([self.backlog, u8::from(self.unauthorized)]);
        if self.object.is_scoped() {
            put_origin(&self.origin, to);
        }
    }

    /// Decodes and validates a piece request.
    fn take(from: &mut Bytes<'_>) -> Result<Self, WireError> {
        let object = from.object()?;
        let size = Some(from.u64()?).filter(|size| *size != u64::MAX);
        let group = from.group()?;
        let mask = from.mask()?;
        let offset = from.u32()?;
        if mask.is_empty() {
            return Err(WireError::Field("mask"));
        }

        // An offset resumes one interrupted piece, and must lie within it.
        if offset > 0 && (mask.len() > 1 || u64::from(offset) >= PIECE) {
            return Err(WireError::Field("offset"));
        }

        let mode = match from.u8()? {
            0 => RequestMode::Holder,
            1 => RequestMode::Home,
            2 => RequestMode::NoReferral,
            3 => RequestMode::CachedOnly,
            _ => return Err(WireError::Field("mode")),
        };
        let below = from.u8()?;
        let urgency = if from.flag("urgency")? {
            Urgency::Demand
        } else {
            Urgency::Prefetch
        };
        let can_read = from.flag("can_read")?;
        let origin = from.origin(MAX_ORIGIN)?;
        let have = from.pieces()?;
        let backlog = from.u8()?;
        let unauthorized = from.flag("unauthorized")?;
        let origin = if object.is_scoped() {
            from.origin(MAX_SCOPED_ORIGIN)?
        } else {
            origin
        };
        Ok(Self {
            object,
            size,
            origin,
            group,
            mask,
            offset,
            mode,
            below,
            urgency,
            can_read,
            unauthorized,
            have,
            backlog,
        })
    }
}

impl Message for Frame {
    /// Encodes a frame as its kind, a mask of pieces, and the fields of that kind.
    fn put(&self, to: &mut Vec<u8>) {
        let mut simple = |kind, mask: &Mask| to.extend([kind, mask.bits()]);
        match self {
            Self::Pending {
                mask,
                depth,
                retry_after,
            } => {
                simple(0, mask);
                // Zero stands for no depth, so a depth is sent plus one.
                to.push(depth.map_or(0, |depth| depth.saturating_add(1)));
                to.extend(retry_after.to_le_bytes());
            }
            Self::Refer { mask, holders } | Self::Busy { mask, holders } => {
                simple(if matches!(self, Self::Refer { .. }) { 1 } else { 2 }, mask);
                put_count(holders.len(), to);
                for holder in holders {
                    to.extend(holder.peer.0);
                    to.extend([holder.have.bits(), holder.coming.bits(), holder.backlog]);
                }
            }
            Self::Gone { mask } => simple(3, mask),
            Self::Lease { mask } => simple(4, mask),
            Self::Denied { mask } => simple(5, mask),
            Self::Map(map) => {
                simple(6, &Mask::NONE);
                put_pieces(&map.have, to);
                put_pieces(&map.coming, to);
                to.push(map.backlog);
                put_count(map.others.len(), to);
                for other in &map.others {
                    to.extend(other.peer.0);
                    put_pieces(&other.have, to);
                    to.push(other.backlog);
                }
                to.extend(map.size.map_or(u64::MAX, |size| size.bytes).to_le_bytes());
                to.push(u8::from(map.size.is_some_and(|size| size.sure)));
            }
            Self::Public { size, lasts } => {
                simple(7, &Mask::NONE);
                to.extend(size.to_le_bytes());
                to.extend(lasts.to_le_bytes());
                to.push(FINAL_ANSWER);
            }
        }
    }

    /// Decodes a frame from its kind, a mask of pieces, and the fields of that kind.
    fn take(from: &mut Bytes<'_>) -> Result<Self, WireError> {
        let kind = from.u8()?;
        let mask = from.mask()?;
        Ok(match kind {
            0 => {
                // Zero stands for no depth, so a depth is sent plus one.
                let depth = from.u8()?.checked_sub(1);
                let retry_after = from.u32()?;
                Self::Pending {
                    mask,
                    depth,
                    retry_after,
                }
            }
            1 | 2 => {
                let count = from.count(MAX_HOLDERS, "holders")?;
                let holder = |from: &mut Bytes<'_>| {
                    let peer = from.peer()?;
                    let have = from.mask()?;
                    let coming = from.mask()?;
                    Ok(Holder {
                        peer,
                        have,
                        coming,
                        backlog: from.u8()?,
                    })
                };
                let holders = (0..count).map(|_| holder(from)).collect::<Result<_, _>>()?;
                if kind == 1 {
                    Self::Refer { mask, holders }
                } else {
                    Self::Busy { mask, holders }
                }
            }
            3 => Self::Gone { mask },
            4 => Self::Lease { mask },
            5 => Self::Denied { mask },
            6 => {
                let have = from.pieces()?;
                let coming = from.pieces()?;
                let backlog = from.u8()?;
                let count = from.count(MAX_HOLDERS, "others")?;
                let other = |from: &mut Bytes<'_>| {
                    Ok(Other {
                        peer: from.peer()?,
                        have: from.pieces()?,
                        backlog: from.u8()?,
                    })
                };
                let others = (0..count).map(|_| other(from)).collect::<Result<_, _>>()?;
                let bytes = from.size()?;
                let sure = from.flag("sure")?;
                let size = bytes.map(|bytes| Size { bytes, sure });
                Self::Map(HaveMap {
                    have,
                    coming,
                    backlog,
                    others,
                    size,
                })
            }
            7 => {
                let size = from.size()?.ok_or(WireError::Field("size"))?;
                let lasts = from.u32()?;
                from.flag("final")?;
                Self::Public { size, lasts }
            }
            _ => return Err(WireError::Field("kind")),
        })
    }
}

impl Message for Report {
    fn put(&self, to: &mut Vec<u8>) {
        to.push(self.backlog);
        put_count(self.updates.len(), to);
        for updates in &self.updates {
            to.extend(updates.object.0.0);
            to.extend(updates.group.to_le_bytes());
            to.extend([updates.have.bits(), updates.reading.bits(), u8::from(updates.all)]);
        }
    }

    fn take(from: &mut Bytes<'_>) -> Result<Self, WireError> {
        let backlog = from.u8()?;
        let count = from.count(MAX_UPDATES, "updates")?;
        let updates = |from: &mut Bytes<'_>| {
            let object = from.object()?;
            let group = from.group()?;
            let have = from.mask()?;
            let reading = from.mask()?;
            Ok(HolderUpdate {
                object,
                group,
                have,
                reading,
                all: from.flag("all")?,
            })
        };
        let updates = (0..count).map(|_| updates(from)).collect::<Result<_, _>>()?;
        Ok(Self { backlog, updates })
    }
}

impl Message for Summary {
    fn put(&self, to: &mut Vec<u8>) {
        to.extend(self.generation.to_le_bytes());
        put_count(self.objects.len(), to);
        for (object, tenths) in &self.objects {
            to.extend(object.0.0);
            to.push(*tenths);
        }
        put_count(self.forgotten.len(), to);
        for (object, seconds) in &self.forgotten {
            to.extend(object.0.0);
            to.extend(seconds.to_le_bytes());
        }
    }

    fn take(from: &mut Bytes<'_>) -> Result<Self, WireError> {
        let generation = from.u64()?;
        let count = from.count(MAX_OBJECTS, "objects")?;
        let objects = (0..count)
            .map(|_| Ok((from.object()?, from.u8()?)))
            .collect::<Result<_, _>>()?;
        let count = from.count(MAX_OBJECTS, "forgotten")?;
        let forgotten = (0..count)
            .map(|_| Ok((from.object()?, from.u32()?)))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            generation,
            objects,
            forgotten,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::option;
    use proptest::prelude::*;

    use super::*;

    fn mask() -> impl Strategy<Value = Mask> {
        (0..16_u8).prop_map(|bits| Mask::from_bits(bits).unwrap())
    }

    fn peer() -> impl Strategy<Value = Peer> {
        any::<[u8; 32]>().prop_map(Peer)
    }

    fn object() -> impl Strategy<Value = Object> {
        any::<[u8; 32]>().prop_map(|bytes| Object(Digest(bytes)))
    }

    fn pieces() -> impl Strategy<Value = Pieces> {
        vec(0..500_u32, 0..20).prop_map(|pieces| pieces.into_iter().collect())
    }

    fn request() -> impl Strategy<Value = PieceRequest> {
        let mode = prop::sample::select(vec![
            RequestMode::Holder,
            RequestMode::Home,
            RequestMode::NoReferral,
            RequestMode::CachedOnly,
        ]);
        let urgency = prop::sample::select(vec![Urgency::Prefetch, Urgency::Demand]);
        let what = (
            object(),
            option::of(0..u64::MAX),
            "[a-z./]{0,40}",
            0..1000_u32,
            (1..16_u8, 0..1_u32 << 20),
        );
        let how = (
            mode,
            any::<u8>(),
            urgency,
            (any::<bool>(), any::<bool>()),
            pieces(),
            any::<u8>(),
        );
        (what, how).prop_map(|((object, size, origin, group, (bits, offset)), how)| {
            let (mode, below, urgency, (can_read, unauthorized), have, backlog) = how;
            let mask = Mask::from_bits(bits).unwrap();
            let offset = if mask.len() == 1 { offset } else { 0 };
            let origin = origin.into();
            PieceRequest {
                object,
                size,
                origin,
                group,
                mask,
                offset,
                mode,
                below,
                urgency,
                can_read,
                unauthorized,
                have,
                backlog,
            }
        })
    }

    fn frame() -> impl Strategy<Value = Frame> {
        let holders = || {
            let holder = (peer(), mask(), mask(), any::<u8>());
            vec(
                holder.prop_map(|(peer, have, coming, backlog)| Holder {
                    peer,
                    have,
                    coming,
                    backlog,
                }),
                0..=3,
            )
        };
        let other = (peer(), pieces(), any::<u8>()).prop_map(|(peer, have, backlog)| Other { peer, have, backlog });
        let size = (0..1_u64 << 40, any::<bool>()).prop_map(|(bytes, sure)| Size { bytes, sure });
        let map = (pieces(), pieces(), any::<u8>(), vec(other, 0..=3), option::of(size)).prop_map(
            |(have, coming, backlog, others, size)| {
                Frame::Map(HaveMap {
                    have,
                    coming,
                    backlog,
                    others,
                    size,
                })
            },
        );
        prop_oneof![
            (mask(), option::of(0..255_u8), any::<u32>()).prop_map(|(mask, depth, retry_after)| Frame::Pending {
                mask,
                depth,
                retry_after
            }),
            (mask(), holders()).prop_map(|(mask, holders)| Frame::Refer { mask, holders }),
            (mask(), holders()).prop_map(|(mask, holders)| Frame::Busy { mask, holders }),
            mask().prop_map(|mask| Frame::Gone { mask }),
            mask().prop_map(|mask| Frame::Lease { mask }),
            mask().prop_map(|mask| Frame::Denied { mask }),
            (0..1_u64 << 40, any::<u32>()).prop_map(|(size, lasts)| Frame::Public { size, lasts }),
            map,
        ]
    }

    fn report() -> impl Strategy<Value = Report> {
        let updates =
            (object(), 0..1000_u32, mask(), mask(), any::<bool>()).prop_map(|(object, group, have, reading, all)| {
                HolderUpdate {
                    object,
                    group,
                    have,
                    reading,
                    all,
                }
            });
        (any::<u8>(), vec(updates, 0..9)).prop_map(|(backlog, updates)| Report { backlog, updates })
    }

    fn summary() -> impl Strategy<Value = Summary> {
        (
            any::<u64>(),
            vec((object(), 0..=10_u8), 0..9),
            vec((object(), any::<u32>()), 0..9),
        )
            .prop_map(|(generation, objects, forgotten)| Summary {
                generation,
                objects,
                forgotten,
            })
    }

    fn survives<M: Message + PartialEq + std::fmt::Debug>(message: &M) {
        let bytes = message.encode();
        assert_eq!(M::decode(&bytes).as_ref(), Ok(message));
        // Trailing fields of a later version are skipped; truncation is an error, not a panic.
        assert_eq!(M::decode(&[&bytes[..], b"later"].concat()).as_ref(), Ok(message));
        for end in 0..bytes.len() {
            assert_eq!(M::decode(&bytes[..end]), Err(WireError::Short(end)), "cut at {end}");
        }
    }

    proptest! {
        #[test]
        fn messages_round_trip(request in request(), frame in frame(), report in report(), summary in summary()) {
            survives(&request);
            survives(&frame);
            survives(&report);
            survives(&summary);
        }

        #[test]
        fn arbitrary_bytes_never_panic(mut bytes in vec(any::<u8>(), 0..200)) {
            if let Some(first) = bytes.first_mut() {
                *first = VERSION;
            }
            let _ = (PieceRequest::decode(&bytes), Frame::decode(&bytes), Report::decode(&bytes), Summary::decode(&bytes));
        }
    }

    #[test]
    fn oversized_input_is_rejected_early() {
        assert_eq!(
            Frame::decode(&vec![VERSION; MAX_MESSAGE_SIZE + 1]),
            Err(WireError::Long(MAX_MESSAGE_SIZE + 1))
        );
        assert_eq!(
            Frame::decode(&[VERSION, 1, 1, 255, 255]),
            Err(WireError::Field("holders"))
        );
        assert_eq!(
            Frame::decode(&[VERSION, 6, 0, 255, 255]),
            Err(WireError::Field("pieces"))
        );
        assert_eq!(
            Frame::decode(&[&[VERSION, 7, 0][..], &[255; 12]].concat()),
            Err(WireError::Field("size"))
        );
        assert_eq!(Frame::decode(&[VERSION + 1]), Err(WireError::Version(VERSION + 1)));
    }
}
