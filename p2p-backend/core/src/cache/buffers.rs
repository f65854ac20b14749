//! The bytes that the cache hands to callers.

use std::ops::Range;

use bytes::Bytes;
use nydus_host::buffer::Buffer;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::pieces::PIECE;

/// Parts that may share the buffer of their piece. Each keeps all of that in memory for as long as its caller takes.
static SHARED_PARTS: Semaphore = Semaphore::const_new(16);

struct SharedPart {
    bytes: Bytes,
    _permit: SemaphorePermit<'static>,
}

/// Returns `length` bytes, all of which `fill` must write: they may be those of an earlier read.
pub(super) fn filled<E>(length: usize, fill: impl FnOnce(&mut [u8]) -> Result<(), E>) -> Result<Bytes, E> {
    let mut buffer = Buffer::with_capacity(length);
    fill(buffer.grow(length)).map(|()| Bytes::from_owner(buffer))
}

/// Returns a piece in one buffer. Its segments are copied, because each would keep the whole receive buffer of its
/// connection in memory.
pub(crate) fn joined(segments: &[Bytes]) -> Bytes {
    if let [whole] = segments
        && whole.len() as u64 == PIECE
    {
        return whole.clone();
    }
    let mut buffer = Buffer::with_capacity(segments.iter().map(Bytes::len).sum());
    for segment in segments {
        buffer.extend_from_slice(segment);
    }
    Bytes::from_owner(buffer)
}

/// Returns a part of a piece, without a copy unless many callers are slow.
pub(crate) fn part(piece: &Bytes, within: Range<usize>) -> Bytes {
    match SHARED_PARTS.try_acquire() {
        Ok(permit) => Bytes::from_owner(SharedPart {
            bytes: piece.slice(within),
            _permit: permit,
        }),
        Err(_) => Bytes::copy_from_slice(&piece[within]),
    }
}

impl AsRef<[u8]> for SharedPart {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
