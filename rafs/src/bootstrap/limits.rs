//! Checks that run before a bootstrap is read into memory.

use std::io::{self, Read};

use super::Bootstrap;
use crate::error::{FormatError, invalid};

/// The size limit of a bootstrap. A million entries take about 300 MB.
pub const MAX_SIZE: u64 = 2 << 30;

/// The size of the head, which is validated before the rest is read. A multiple of every block size.
pub const HEAD_SIZE: u64 = 1 << 20;

/// Reads a bootstrap of `size` bytes for [`Bootstrap::open`]. Fails early if its size or first [`HEAD_SIZE`] bytes are
/// invalid.
///
/// # Errors
///
/// Those of `input`, and a [`FormatError`] as [`io::ErrorKind::InvalidData`].
pub fn read(input: impl Read, size: u64) -> io::Result<Vec<u8>> {
    let refused = |error| io::Error::new(io::ErrorKind::InvalidData, error);
    check_size(size).map_err(refused)?;
    let mut input = input.take(size);
    let mut bytes = Vec::new();
    input.by_ref().take(HEAD_SIZE).read_to_end(&mut bytes)?;
    if size > HEAD_SIZE {
        check_head(&bytes).map_err(refused)?;
        bytes.try_reserve_exact((size - HEAD_SIZE) as usize)?;
        input.read_to_end(&mut bytes)?;
    }
    if bytes.len() as u64 == size {
        Ok(bytes)
    } else {
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

pub(crate) fn check_size(size: u64) -> Result<(), FormatError> {
    if size > MAX_SIZE {
        let why = format!("it has {size} bytes, and the limit is {MAX_SIZE}");
        return Err(invalid("bootstrap", 0, why));
    }
    Ok(())
}

/// Validates the structures within the head of a bootstrap.
pub(crate) fn check_head(head: &[u8]) -> Result<(), FormatError> {
    match Bootstrap::without_metas(head) {
        Ok(_) | Err(FormatError::Truncated { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}
