//! Hashes a stream on another thread, for a reader whose own thread is the limit.

use std::io::{self, Read};
use std::sync::mpsc::{self, SyncSender};
use std::thread::{self, JoinHandle};

use nydus_rafs::{Digest, Sha256};

/// Bytes that are handed to the thread at once, and how many such blocks may wait for it.
const BLOCK: usize = 256 << 10;
const QUEUE: usize = 8;

/// A reader that yields the SHA-256 of its data. Its thread ends when it is finished or dropped.
#[derive(Debug)]
pub(crate) struct HashingBeside<R> {
    inner: R,
    len: u64,
    hash: Hash,
}

#[derive(Debug)]
enum Hash {
    Known(Digest),
    Running {
        block: Vec<u8>,
        blocks: SyncSender<Vec<u8>>,
        thread: JoinHandle<Digest>,
    },
}

impl<R> HashingBeside<R> {
    /// Wraps `inner`. Nothing is hashed if its digest is `known`, because its source checks that.
    pub(crate) fn new(inner: R, known: Option<Digest>) -> io::Result<Self> {
        let hash = match known {
            Some(digest) => Hash::Known(digest),
            None => Hash::start()?,
        };
        Ok(Self { inner, len: 0, hash })
    }

    /// Returns the inner reader. Bytes that bypass the wrapper are not hashed.
    pub(crate) fn inner_mut(&mut self) -> &mut R {
        &mut self.inner
    }

    /// Returns the number of bytes read.
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Returns the inner reader and the digest.
    pub(crate) fn finish(self) -> (R, Digest) {
        (self.inner, self.hash.finish())
    }
}

impl<R: Read> Read for HashingBeside<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let len = self.inner.read(into)?;
        self.hash.update(&into[..len]);
        self.len += len as u64;
        Ok(len)
    }
}

impl Hash {
    fn start() -> io::Result<Self> {
        let (blocks, queued) = mpsc::sync_channel::<Vec<u8>>(QUEUE);
        let hash_all = move || {
            let mut hash = Sha256::default();
            for block in queued {
                hash.update(&block);
            }
            hash.finish()
        };
        Ok(Self::Running {
            block: Vec::with_capacity(BLOCK),
            blocks,
            thread: thread::Builder::new().name("hash".into()).spawn(hash_all)?,
        })
    }

    fn update(&mut self, mut bytes: &[u8]) {
        let Self::Running { block, blocks, .. } = self else {
            return;
        };
        while block.len() + bytes.len() >= BLOCK {
            let (part, rest) = bytes.split_at(BLOCK - block.len());
            block.extend_from_slice(part);
            // It fails only if the thread has panicked, which `finish` reports.
            drop(blocks.send(std::mem::replace(block, Vec::with_capacity(BLOCK))));
            bytes = rest;
        }
        block.extend_from_slice(bytes);
    }

    fn finish(self) -> Digest {
        match self {
            Self::Known(digest) => digest,
            Self::Running { block, blocks, thread } => {
                // It fails only if the thread has panicked.
                drop(blocks.send(block));
                drop(blocks);
                thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use nydus_rafs::Algorithm;

    use super::*;

    #[test]
    fn digest_does_not_depend_on_reads() {
        let bytes = Vec::from_iter((0..3 * BLOCK).map(|at| (at % 251) as u8));
        for length in [0, 1, BLOCK, 2 * BLOCK + 7] {
            for step in [511, BLOCK, 3 * BLOCK] {
                let mut reader = HashingBeside::new(&bytes[..length], None).unwrap();
                let mut buffer = vec![0; step];
                while reader.read(&mut buffer).unwrap() > 0 {}
                assert_eq!(reader.len(), length as u64);
                assert_eq!(reader.finish().1, Algorithm::Sha256.digest(&bytes[..length]));
            }
        }
    }
}
