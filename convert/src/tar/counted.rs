//! A reader that tracks its offset, for error messages.

use std::io::{self, Read};

use super::TarError;

#[derive(Debug)]
pub(super) struct CountingReader<R> {
    pub(super) inner: R,
    pub(super) at: u64,
}

impl<R: Read> CountingReader<R> {
    pub(super) fn new(inner: R) -> Self {
        Self { inner, at: 0 }
    }

    /// Returns the error for an archive that ends here, inside `what`.
    pub(super) fn truncated(&self, what: &'static str) -> TarError {
        TarError::Truncated { at: self.at, what }
    }

    pub(super) fn read(&mut self, into: &mut [u8]) -> Result<usize, TarError> {
        loop {
            match self.inner.read(into) {
                Ok(len) => {
                    self.at += len as u64;
                    return Ok(len);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(source) => return Err(TarError::Read { at: self.at, source }),
            }
        }
    }

    /// Fills `into`. Returns false if the input was already at its end.
    pub(super) fn read_block(&mut self, into: &mut [u8], what: &'static str) -> Result<bool, TarError> {
        let mut filled = 0;
        while filled < into.len() {
            match self.read(&mut into[filled..])? {
                0 if filled == 0 => return Ok(false),
                0 => return Err(self.truncated(what)),
                len => filled += len,
            }
        }
        Ok(true)
    }

    pub(super) fn read_exact(&mut self, into: &mut [u8], what: &'static str) -> Result<(), TarError> {
        if into.is_empty() || self.read_block(into, what)? {
            Ok(())
        } else {
            Err(self.truncated(what))
        }
    }

    pub(super) fn skip(&mut self, mut len: u64, what: &'static str) -> Result<(), TarError> {
        let mut sink = [0; 16 * 1024];
        while len > 0 {
            let want = usize::try_from(len).unwrap_or(usize::MAX).min(sink.len());
            match self.read(&mut sink[..want])? {
                0 => return Err(self.truncated(what)),
                read => len -= read as u64,
            }
        }
        Ok(())
    }

    /// Skips padding; an archive may end before the padding of its last entry is complete.
    pub(super) fn skip_padding(&mut self, len: u64) -> Result<(), TarError> {
        match self.skip(len, "padding") {
            Err(TarError::Truncated { .. }) => Ok(()),
            other => other,
        }
    }
}
