//! The response body of a piece request: frames, piece data and attestations.
//!
//! ```text
//!     1  length u32  message                                    a scheduler `Frame`
//!     2  piece u32  offset u32  length u32  bytes[length]       a piece from `offset` to its end
//!     3  piece u32  by[32] sum[32] signature[64]                the attestation, after the piece's bytes
//!     4  length u32  list of members                            new peers that the next message names
//! ```
//!
//! Numbers are little endian. The parser accepts the body in parts of any size, never buffers piece data, and buffers
//! at most one message otherwise.

use bytes::{Buf as _, Bytes, BytesMut};

use super::attestation::SignedAttestation;
use super::peer::{Peer, Signature};

// The first byte of a record states its kind.
const MESSAGE: u8 = 1;
const PIECE: u8 = 2;
const ATTESTATION: u8 = 3;
const INTRODUCTION: u8 = 4;

/// Maximum message size; the longest is a have-map of the largest object.
const MAX_MESSAGE: usize = 1 << 20;
const PIECE_BYTES: u32 = 1 << 20;
/// Maximum size of an introduction, which covers the few members that one message names.
const MAX_INTRODUCTION: usize = 2048;

/// An element of a response body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    /// An encoded scheduler frame.
    Message(Bytes),
    /// A piece begins.
    Piece {
        /// The piece index.
        piece: u32,
        /// The start offset within the piece.
        offset: u32,
        /// The number of bytes that follow.
        length: u32,
    },
    /// The next bytes of the current piece.
    Bytes(Bytes),
    /// The signed hash of a piece.
    Attestation {
        /// The piece index.
        piece: u32,
        /// Not verified yet.
        signed: SignedAttestation,
    },
    /// Addresses of peers that the next message names, for [`Node::introduce`](super::Node::introduce).
    Introduction(Bytes),
}

/// Why a body is malformed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RecordError {
    /// Unknown record kind.
    #[error("unknown record kind {0}")]
    Kind(u8),
    /// Length out of range.
    #[error("invalid record length of {0} bytes")]
    Length(u32),
}

impl Record {
    /// Encodes the record; piece data follows its header unframed.
    pub fn encode(&self) -> Bytes {
        let mut to = BytesMut::new();
        match self {
            Self::Message(text) | Self::Introduction(text) => {
                let is_message = matches!(self, Self::Message(_));
                to.extend([if is_message { MESSAGE } else { INTRODUCTION }]);
                to.extend(u32::try_from(text.len()).unwrap_or(u32::MAX).to_le_bytes());
                to.extend(text);
            }
            Self::Piece { piece, offset, length } => {
                to.extend([PIECE]);
                to.extend([piece, offset, length].iter().flat_map(|number| number.to_le_bytes()));
            }
            Self::Bytes(bytes) => return bytes.clone(),
            Self::Attestation { piece, signed } => {
                to.extend([ATTESTATION]);
                to.extend(piece.to_le_bytes());
                to.extend(signed.by.0);
                to.extend(signed.sum);
                to.extend(signed.signature.0);
            }
        }
        to.freeze()
    }
}

/// Reads records from the parts of a body.
#[derive(Debug, Default)]
pub(crate) struct Records {
    buffer: BytesMut,
    part: Bytes,
    /// Remaining bytes of the current piece.
    left: u32,
}

impl Records {
    /// Adds the next part of the body. The previous part must have been [read](Self::read) to its end.
    pub(crate) fn push(&mut self, part: Bytes) {
        debug_assert!(self.part.is_empty(), "a part is read before the next one is pushed");
        self.part = part;
    }

    /// Whether the body may end here.
    pub(crate) fn is_between(&self) -> bool {
        self.left == 0 && self.buffer.is_empty() && self.part.is_empty()
    }

    /// Returns the next record, or `None` until the next part of the response body has arrived.
    pub(crate) fn read(&mut self) -> Result<Option<Record>, RecordError> {
        // The data of a piece follows its header unframed, and is passed on without a copy.
        if self.left > 0 {
            let take = self.part.len().min(self.left as usize);
            if take == 0 {
                return Ok(None);
            }
            self.left -= take as u32;
            return Ok(Some(Record::Bytes(self.part.split_to(take))));
        }

        let Some(kind) = self.buffer.first().or(self.part.first()).copied() else {
            return Ok(None);
        };

        // A header is the kind byte and one or three `u32`. An attestation adds its signer, hash and signature.
        let head = match kind {
            MESSAGE | INTRODUCTION => 5,
            PIECE => 13,
            ATTESTATION => 5 + 128,
            other => return Err(RecordError::Kind(other)),
        };
        if !self.gather(head) {
            return Ok(None);
        }

        let number = |at: usize| {
            let bytes = self.buffer[at..at + 4].try_into().expect("a head was gathered");
            u32::from_le_bytes(bytes)
        };
        let record = match kind {
            MESSAGE | INTRODUCTION => {
                let length = number(1);
                let limit = if kind == MESSAGE { MAX_MESSAGE } else { MAX_INTRODUCTION };
                if length as usize > limit {
                    return Err(RecordError::Length(length));
                }
                if !self.gather(head + length as usize) {
                    return Ok(None);
                }
                let text = self.buffer.split().freeze().slice(head..);
                if kind == MESSAGE {
                    Record::Message(text)
                } else {
                    Record::Introduction(text)
                }
            }
            PIECE => {
                let piece = number(1);
                let offset = number(5);
                let length = number(9);
                if offset > PIECE_BYTES || length > PIECE_BYTES - offset {
                    return Err(RecordError::Length(length));
                }
                self.left = length;
                Record::Piece { piece, offset, length }
            }
            _ => {
                let part = |from: usize, to: usize| &self.buffer[from..to];
                let by = Peer(part(5, 37).try_into().expect("32 bytes"));
                let sum = part(37, 69).try_into().expect("32 bytes");
                let signature = Signature(part(69, 133).try_into().expect("64 bytes"));
                Record::Attestation {
                    piece: number(1),
                    signed: SignedAttestation { by, sum, signature },
                }
            }
        };
        self.buffer.clear();
        Ok(Some(record))
    }

    /// Buffers up to `length` bytes; returns whether all are there.
    fn gather(&mut self, length: usize) -> bool {
        let take = length.saturating_sub(self.buffer.len()).min(self.part.len());
        self.buffer.extend_from_slice(&self.part[..take]);
        self.part.advance(take);
        self.buffer.len() >= length
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn record() -> impl Strategy<Value = Vec<Record>> {
        let bytes = |most| prop::collection::vec(any::<u8>(), 0..most).prop_map(Bytes::from);
        let signed = (any::<[u8; 32]>(), any::<[u8; 32]>(), any::<[u8; 32]>())
            .prop_map(|(by, sum, half)| [by, sum, half])
            .prop_map(|[by, sum, half]| {
                let signature = Signature([half, half].concat().try_into().unwrap());
                SignedAttestation {
                    by: Peer(by),
                    sum,
                    signature,
                }
            });
        prop_oneof![
            bytes(300).prop_map(|message| vec![Record::Message(message)]),
            bytes(300).prop_map(|list| vec![Record::Introduction(list)]),
            (any::<u32>(), 0..1000_u32, bytes(2000)).prop_map(|(piece, offset, bytes)| {
                let head = Record::Piece {
                    piece,
                    offset,
                    length: bytes.len() as u32,
                };
                if bytes.is_empty() {
                    vec![head]
                } else {
                    vec![head, Record::Bytes(bytes)]
                }
            }),
            (any::<u32>(), signed).prop_map(|(piece, signed)| vec![Record::Attestation { piece, signed }]),
        ]
    }

    /// Merges adjacent data records, whose boundaries are arbitrary.
    fn joined(records: Vec<Record>) -> Vec<Record> {
        let mut all: Vec<Record> = Vec::new();
        for record in records {
            match (all.last_mut(), record) {
                (Some(Record::Bytes(before)), Record::Bytes(bytes)) => *before = [&before[..], &bytes].concat().into(),
                (_, record) => all.push(record),
            }
        }
        all
    }

    proptest! {
        #[test]
        fn body_parses_in_any_split(records in prop::collection::vec(record(), 0..8), cuts in prop::collection::vec(1..700_usize, 1..9)) {
            let records = records.concat();
            let mut body: Bytes = records.iter().flat_map(Record::encode).collect::<Vec<u8>>().into();
            let mut reader = Records::default();
            let mut read = Vec::new();
            let mut cuts = cuts.iter().cycle();
            while !body.is_empty() {
                reader.push(body.split_to((*cuts.next().unwrap()).min(body.len())));
                while let Some(record) = reader.read().unwrap() {
                    read.push(record);
                }
            }
            prop_assert!(reader.is_between());
            prop_assert_eq!(joined(read), joined(records));
        }

        #[test]
        fn arbitrary_bytes_keep_buffer_bounded(parts in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..50), 0..9)) {
            let mut reader = Records::default();
            for part in parts {
                reader.push(part.into());
                while let Ok(Some(_)) = reader.read() {}
                reader.part.clear();
                prop_assert!(reader.buffer.len() <= 500);
            }
        }
    }

    #[test]
    fn oversized_record_is_rejected_by_header() {
        let refused = |head: &[u8]| {
            let mut reader = Records::default();
            reader.push(head.to_vec().into());
            reader.read()
        };
        assert_eq!(refused(&[1, 0, 0, 0x20, 0]), Err(RecordError::Length(0x20_0000)));
        assert_eq!(
            refused(&[2, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0x10, 0]),
            Err(RecordError::Length(0x10_0000))
        );
        assert_eq!(refused(&[4, 1, 8, 0, 0]), Err(RecordError::Length(0x801)));
        assert_eq!(refused(&[5]), Err(RecordError::Kind(5)));
    }
}
