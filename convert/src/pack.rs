//! Packs file contents into a blob: split, hash, compress, append.
//!
//! The thread that reads the tar splits bodies into chunks and submits them to a [`Pool`] that all layers share. Small
//! chunks are submitted in groups, because waking a thread costs as much as compressing a few kilobytes. Workers hash
//! and compress the chunks. The reading thread appends the results in submission order, so the blob is deterministic,
//! is written sequentially, and no lock is held while data is processed.
//!
//! The pool serves the heaviest layer first: it takes longest, and the upload of the layer that ends last is then
//! small.
//!
//! A chunk that is already in the blob or the [`Dictionary`] is not stored again. Workers skip compressing probable
//! duplicates, and the reading thread makes the final decision. It also compresses batches of small chunks.
//!
//! Once a [`Packer`] has `depth` jobs in flight it waits for the oldest, so a layer holds at most [`chunks_in_memory`]
//! bytes.

use std::borrow::Cow;
use std::collections::{HashMap, VecDeque};
use std::io::{self, Write};
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard};

use nydus_host::sync::lock;
use nydus_rafs::blob::write::{BlobWriter, Form, Options, StoredChunk};
use nydus_rafs::codec;
use nydus_rafs::tree::ChunkRef;
use nydus_rafs::{Algorithm, ChunkIndex, Cipher, Codec, Digest};

use crate::dictionary::Dictionary;
pub use crate::recipe::Recipe;

mod pool;

use pool::Job;
pub(crate) use pool::Pool;

/// A job is submitted once it has this many bytes.
const MAX_JOB_BYTES: usize = 256 << 10;

/// A job is submitted once it has this many chunks.
const MAX_JOB_CHUNKS: usize = 256;

/// An error in writing a blob.
#[derive(Debug, thiserror::Error)]
pub enum PackError {
    /// A write failed.
    #[error("could not write chunk {chunk} of the blob")]
    Write {
        /// Number of the chunk.
        chunk: usize,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The pool is gone.
    #[error("the worker threads have stopped")]
    Stopped,
    /// No random bytes are available for the key.
    #[error("cannot get random bytes for the encryption key")]
    Key(#[source] getrandom::Error),
}

impl Recipe {
    /// Returns the blob writer's options, with a new key if the blob is encrypted.
    pub(crate) fn options(self, form: Form) -> Result<Options, PackError> {
        let cipher = if self.encrypt {
            Some(random_cipher().map_err(PackError::Key)?)
        } else {
            None
        };
        Ok(Options {
            version: self.version,
            aligned: self.aligned,
            batch_size: self.batch_size,
            cipher,
            ..Options::new(form, self.compressor, self.algorithm)
        })
    }
}

fn random_cipher() -> Result<Cipher, getrandom::Error> {
    let mut cipher = Cipher {
        key: [0; 32],
        iv: [0; 16],
    };
    getrandom::fill(&mut cipher.key)?;
    getrandom::fill(&mut cipher.iv)?;
    Ok(cipher)
}

/// A hashed and compressed chunk.
struct ProcessedChunk {
    digest: Digest,
    crc32: u32,
    plain_len: usize,
    small: bool,
    stored: Stored,
}

enum Stored {
    /// Compressed, or plain if compression does not shrink it.
    Bytes(Codec, Vec<u8>),
    /// Plain, to be compressed in a batch.
    Small(Vec<u8>),
    /// Plain: probably a duplicate of an earlier chunk in this blob.
    Duplicate(Vec<u8>),
    /// In a blob of the dictionary.
    InDictionary(ChunkRef),
}

/// A chunk before processing.
struct Plain {
    number: usize,
    bytes: Vec<u8>,
    /// Whether it goes into a batch.
    small: bool,
}

/// The state that all jobs of a packer share.
struct Shared {
    recipe: Recipe,
    dictionary: Arc<Dictionary>,
    seen: DigestIndex,
    /// Reusable full-size buffers. Zeroing a new one costs a tenth as much as inflating it.
    spare: Mutex<Vec<Vec<u8>>>,
}

impl Shared {
    fn spare(&self) -> MutexGuard<'_, Vec<Vec<u8>>> {
        lock(&self.spare)
    }
}

/// The digests of the chunks of a blob.
#[derive(Debug, Default)]
struct DigestIndex(Mutex<Digests>);

#[derive(Debug, Default)]
struct Digests {
    /// The first appended chunk for each digest prefix. The blob writer has the full digests; a second copy would be
    /// half the memory of a blob of small files.
    appended: HashMap<u64, ChunkIndex>,
    /// Digests of submitted chunks, with the lowest sequence number of each.
    in_flight: HashMap<Digest, usize>,
}

fn digest_prefix(digest: Digest) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = digest.0;
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
}

impl DigestIndex {
    fn lock(&self) -> MutexGuard<'_, Digests> {
        lock(&self.0)
    }

    /// Records a digest, and returns whether a chunk with a lower sequence number probably has it.
    fn is_duplicate(&self, digest: Digest, number: usize) -> bool {
        let mut digests = self.lock();
        if digests.appended.contains_key(&digest_prefix(digest)) {
            return true;
        }
        let first = digests.in_flight.entry(digest).or_insert(number);
        if *first < number {
            return true;
        }
        *first = number;
        false
    }

    /// Returns the only appended chunk that may have this digest.
    fn appended(&self, digest: Digest) -> Option<ChunkIndex> {
        self.lock().appended.get(&digest_prefix(digest)).copied()
    }

    fn append(&self, digest: Digest, chunk: ChunkIndex) {
        let mut digests = self.lock();
        digests.in_flight.remove(&digest);
        digests.appended.entry(digest_prefix(digest)).or_insert(chunk);
    }
}

/// Hashes and compresses a chunk.
fn process(
    shared: &Shared,
    Plain {
        number,
        bytes: plain,
        small,
    }: Plain,
) -> ProcessedChunk {
    let digest = shared.recipe.algorithm.digest(&plain);
    let crc32 = crc32c::crc32c(&plain);
    let plain_len = plain.len();

    // Compression is skipped for known chunks. A duplicate keeps its bytes, because the match is only probable.
    let stored = if let Some(reference) = shared.dictionary.get(digest, plain_len) {
        Stored::InDictionary(reference)
    } else if shared.seen.is_duplicate(digest, number) {
        Stored::Duplicate(plain)
    } else {
        // A full-size buffer that is no longer needed is recycled, which saves zeroing a new one.
        let (stored, spare) = store(shared.recipe, plain, small);
        shared
            .spare()
            .extend(spare.filter(|spare| spare.len() == shared.recipe.chunk_size as usize));
        stored
    };
    ProcessedChunk {
        digest,
        crc32,
        plain_len,
        small,
        stored,
    }
}

/// Compresses a chunk unless it goes into a batch. Also returns its buffer if that is free for reuse.
fn store(recipe: Recipe, plain: Vec<u8>, small: bool) -> (Stored, Option<Vec<u8>>) {
    if small {
        return (Stored::Small(plain), None);
    }
    match codec::encode_as(recipe.compressor, recipe.search, &plain) {
        (codec, Cow::Owned(compressed)) => (Stored::Bytes(codec, compressed), Some(plain)),
        (codec, Cow::Borrowed(_)) => (Stored::Bytes(codec, plain), None),
    }
}

/// Returns a packer's limit of jobs in flight: one per worker, plus two that keep the workers busy during writes.
fn depth(threads: usize) -> usize {
    threads + 2
}

/// Returns the most bytes of plain and compressed chunks that a packer holds.
pub(crate) fn chunks_in_memory(threads: usize, chunk_size: u32) -> u64 {
    let job = u64::from(chunk_size) + MAX_JOB_BYTES as u64;
    2 * job * (depth(threads) as u64 + 1)
}

/// The number of a file body in its layer, counted from 0 in the order of the tar.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct BodyId(pub usize);

/// The digest of a file's contents, or `None` if it is empty: its chunk digests, combined by [`fold`]. 128 bits suffice
/// to detect files that were swapped by mistake; each chunk is verified with its full digest.
pub type BodyDigest = Option<[u8; 16]>;

/// The packed bodies of a layer.
#[derive(Debug)]
pub(crate) struct Packed<W> {
    /// The digest of each body, in order.
    pub bodies: Vec<BodyDigest>,
    /// The remaining results of [`Packer::placed`].
    pub placed: Vec<(BodyId, ChunkRef)>,
    /// The blob.
    pub blob: BlobWriter<W>,
}

/// Combines the digest of a file's next chunk with that of the preceding chunks.
pub(crate) fn fold(algorithm: Algorithm, before: BodyDigest, chunk: Digest) -> BodyDigest {
    let folded = match before {
        None => chunk,
        Some(before) => algorithm.digest(&[&before[..], &chunk.0].concat()),
    };
    folded.0.first_chunk().copied()
}

/// Packs the bodies of one layer into one blob.
#[derive(derive_more::Debug)]
#[debug("Packer({:?})", shared.recipe)]
pub(crate) struct Packer<'p, W> {
    pool: &'p Pool,
    shared: Arc<Shared>,
    blob: BlobWriter<W>,
    /// The priority in the pool.
    weight: u64,
    /// The chunks of the next job, their bodies, and their total size.
    pending: Vec<Plain>,
    owners: Vec<BodyId>,
    bytes: usize,
    in_flight: VecDeque<(Vec<BodyId>, Receiver<Vec<ProcessedChunk>>)>,
    /// The sequence number of the next chunk.
    next_number: usize,
    bodies: Vec<BodyDigest>,
    placed: Vec<(BodyId, ChunkRef)>,
    /// Whether the current body has only one chunk.
    single: bool,
}

impl<'p, W: Write> Packer<'p, W> {
    /// Starts a blob that is written to `out` and omits the chunks in `dictionary`.
    ///
    /// # Errors
    ///
    /// If no random bytes are available for an encryption key.
    pub(crate) fn new(
        pool: &'p Pool,
        recipe: Recipe,
        dictionary: &Arc<Dictionary>,
        form: Form,
        out: W,
    ) -> Result<Self, PackError> {
        let dictionary = Arc::clone(dictionary);
        let shared = Shared {
            recipe,
            dictionary,
            seen: DigestIndex::default(),
            spare: Mutex::default(),
        };
        Ok(Self {
            pool,
            shared: Arc::new(shared),
            blob: BlobWriter::new(out, recipe.options(form)?),
            weight: 0,
            pending: Vec::new(),
            owners: Vec::new(),
            bytes: 0,
            in_flight: VecDeque::new(),
            next_number: 0,
            bodies: Vec::new(),
            placed: Vec::new(),
            single: false,
        })
    }

    /// Sets the blob's priority in the pool; higher weights go first.
    #[must_use]
    pub(crate) fn weighing(mut self, weight: u64) -> Self {
        self.weight = weight;
        self
    }

    /// Starts the next body, of `size` bytes.
    pub(crate) fn begin(&mut self, size: u64) -> BodyId {
        self.bodies.push(None);
        self.single = size <= u64::from(self.shared.recipe.chunk_size);
        BodyId(self.bodies.len() - 1)
    }

    /// Returns a buffer of `len` bytes with arbitrary contents, for [`Self::push`].
    pub(crate) fn buffer(&self, len: usize) -> Vec<u8> {
        let spare = (len == self.shared.recipe.chunk_size as usize).then(|| self.shared.spare().pop());
        spare.flatten().unwrap_or_else(|| vec![0; len])
    }

    /// Appends a chunk to body `body`: exactly the recipe's chunk size, or less at the end of the body.
    ///
    /// # Errors
    ///
    /// If this or an earlier chunk cannot be compressed or written.
    pub(crate) fn push(&mut self, body: BodyId, plain: Vec<u8>) -> Result<(), PackError> {
        let batch_size = self.shared.recipe.batch_size.filter(|_| self.single);
        let small = batch_size.is_some_and(|size| plain.len() < size as usize / 2);
        self.bytes += plain.len();
        self.pending.push(Plain {
            number: self.next_number,
            bytes: plain,
            small,
        });
        self.owners.push(body);
        self.next_number += 1;
        if self.bytes >= MAX_JOB_BYTES || self.pending.len() >= MAX_JOB_CHUNKS {
            self.submit()?;
        }
        Ok(())
    }

    fn submit(&mut self) -> Result<(), PackError> {
        if self.pending.is_empty() {
            return Ok(());
        }
        while self.in_flight.len() >= depth(self.pool.threads()) {
            self.append_oldest()?;
        }
        let chunks = std::mem::take(&mut self.pending);
        self.bytes = 0;
        let shared = Arc::clone(&self.shared);
        let (reply, result) = sync_channel(1);
        let work = move || {
            let done = chunks.into_iter().map(|chunk| process(&shared, chunk)).collect();
            // A packer that failed does not wait for its chunks.
            drop(reply.send(done));
        };
        self.pool.submit(Job {
            weight: self.weight,
            work: Box::new(work),
        })?;
        self.in_flight.push_back((std::mem::take(&mut self.owners), result));
        Ok(())
    }

    /// Marks all data pushed so far for readahead, which RAFS v5 supports for a prefix of the blob.
    pub(crate) fn mark_read_ahead(&mut self) -> Result<(), PackError> {
        self.drain()?;
        self.blob.mark_read_ahead();
        Ok(())
    }

    fn drain(&mut self) -> Result<(), PackError> {
        self.submit()?;
        while !self.in_flight.is_empty() {
            self.append_oldest()?;
        }
        Ok(())
    }

    /// Drains the chunks whose position became known since the last call, in file order. Blobs are numbered as in
    /// [`Dictionary`].
    pub(crate) fn placed(&mut self) -> impl Iterator<Item = (BodyId, ChunkRef)> {
        self.placed.drain(..)
    }

    /// Writes the chunks in flight and returns the result.
    pub(crate) fn finish(mut self) -> Result<Packed<W>, PackError> {
        self.drain()?;
        let Self {
            bodies, placed, blob, ..
        } = self;
        Ok(Packed { bodies, placed, blob })
    }

    fn append_oldest(&mut self) -> Result<(), PackError> {
        let Some((owners, result)) = self.in_flight.pop_front() else {
            return Ok(());
        };
        let done = result.recv().map_err(|_| PackError::Stopped)?;
        for (body, done) in owners.into_iter().zip(done) {
            self.take(body, done)?;
        }
        Ok(())
    }

    /// Appends a processed chunk to its body.
    fn take(&mut self, body: BodyId, done: ProcessedChunk) -> Result<(), PackError> {
        let digest = done.digest;
        let same = |chunk: &ChunkIndex| self.blob.chunks()[chunk.0 as usize].digest == Some(digest);
        let reference = match (&done.stored, self.shared.seen.appended(digest).filter(same)) {
            (&Stored::InDictionary(reference), _) => reference,
            (_, Some(chunk)) => ChunkRef { blob: 0, chunk },
            (_, None) => self.append(done)?,
        };
        self.placed.push((body, reference));
        let body = &mut self.bodies[body.0];
        *body = fold(self.shared.recipe.algorithm, *body, digest);
        Ok(())
    }

    /// Writes a new chunk to the blob, or to its open batch if it is small, and records it for deduplication.
    fn append(&mut self, done: ProcessedChunk) -> Result<ChunkRef, PackError> {
        let number = self.blob.chunks().len();
        let crc32 = Some(done.crc32);
        let stored = match done.stored {
            // The worker took it for a duplicate, but only a prefix of the digest matched, so it is compressed here.
            Stored::Duplicate(plain) => store(self.shared.recipe, plain, done.small).0,
            stored => stored,
        };
        let appended = match &stored {
            Stored::Bytes(codec, bytes) => {
                let plain_len = u32::try_from(done.plain_len).expect("at most 16 MiB");
                self.blob.append(StoredChunk {
                    digest: done.digest,
                    crc32,
                    plain_len,
                    codec: *codec,
                    bytes,
                })
            }
            Stored::Small(plain) => self.blob.append_small(done.digest, crc32, plain),
            Stored::Duplicate(_) | Stored::InDictionary(_) => unreachable!("neither is there to be appended"),
        };
        let chunk = appended.map_err(|source| PackError::Write { chunk: number, source })?;
        self.shared.seen.append(done.digest, chunk);
        Ok(ChunkRef { blob: 0, chunk })
    }
}

#[cfg(test)]
mod tests;
