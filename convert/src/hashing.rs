//! SHA-256 of the data that passes through a reader or writer.

mod beside;

use std::io::{self, Read, Write};

use nydus_rafs::Sha256;

pub(crate) use beside::HashingBeside;

/// A reader or writer that computes the SHA-256 of its data.
#[derive(Debug)]
pub(crate) struct Hashing<T> {
    inner: T,
    hash: Sha256,
    len: u64,
}

impl<T> Hashing<T> {
    /// Wraps `inner`.
    pub(crate) fn new(inner: T) -> Self {
        Self {
            inner,
            hash: Sha256::default(),
            len: 0,
        }
    }

    /// Returns the number of bytes hashed.
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Returns the inner value and the digest.
    pub(crate) fn finish(self) -> (T, nydus_rafs::Digest) {
        (self.inner, self.hash.finish())
    }

    /// Returns the digest so far.
    pub(crate) fn digest(&self) -> nydus_rafs::Digest {
        self.hash.clone().finish()
    }
}

impl<R: Read> Read for Hashing<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let len = self.inner.read(into)?;
        self.hash.update(&into[..len]);
        self.len += len as u64;
        Ok(len)
    }
}

impl<W: Write> Write for Hashing<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = self.inner.write(bytes)?;
        self.hash.update(&bytes[..len]);
        self.len += len as u64;
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}
