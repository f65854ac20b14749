//! Tests the data path against a fake source.

mod basics;
mod disks;
mod eviction;
mod fake;
mod kills;
mod layers;
mod model;
mod neighbours;
mod prefetching;
mod reuse;
mod sharing;
mod streaming;

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nydus_rafs::{Algorithm, BlobId, BlobInfo, Chunk, ChunkIndex, ChunkTable, Compressor, Digest, codec};
use nydus_test_support::{jobs, wait};
use tokio::runtime::{Builder, Handle, Runtime};

use super::{BlobReader, Options, Store};
use crate::cache::{CacheError, CachedBlob, ChunkState};
use crate::fetch::{Cause, FetchPriority, ReadError, Table};
use fake::Fake;

impl BlobReader {
    /// Reads as a FUSE thread does.
    fn get(&self, plain: Range<u64>) -> Result<Vec<u8>, ReadError> {
        let mut buf = vec![0xee; (plain.end - plain.start) as usize];
        if !self.try_read(&mut buf, plain.start) {
            self.fetcher
                .context
                .runtime
                .block_on(self.read(&mut buf, plain.start))?;
        }
        Ok(buf)
    }

    fn view(&self) -> &CachedBlob {
        self.fetcher.try_cached().unwrap()
    }

    /// Inspects the cache without a read, which would trigger prefetch.
    fn is_ready(&self, plain: Range<u64>) -> bool {
        self.view()
            .layout
            .covering(&plain)
            .all(|at| self.view().state(at) == ChunkState::Ready)
    }

    async fn prefetch(&self, chunks: Range<usize>) -> Result<(), ReadError> {
        self.fetcher
            .prefetch(
                chunks,
                self.fetcher.context.max_request,
                FetchPriority::Bulk,
                Cause::Whole,
            )
            .await
    }
}

/// xorshift.
#[derive(Debug, Clone)]
struct Rng(u64);

impl Rng {
    fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    fn below(&mut self, sides: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % sides
    }
}

/// A generated blob and its expected plain bytes.
#[derive(Debug, Clone)]
struct Sample {
    info: BlobInfo,
    chunks: Vec<Chunk>,
    stored: Bytes,
    plain: Vec<u8>,
}

impl Sample {
    /// Each chunk begins at the next block.
    fn new(seed: u64, sizes: &[usize]) -> Self {
        Self::packed_by(&[Compressor::None, Compressor::Lz4Block, Compressor::Zstd], seed, sizes)
    }

    fn packed_by(compressors: &[Compressor], seed: u64, sizes: &[usize]) -> Self {
        let mut rng = Rng::new(seed);
        let mut stored = Vec::new();
        let mut plain = Vec::new();
        let mut chunks = Vec::new();
        for (at, &size) in sizes.iter().enumerate() {
            let tone = rng.below(256) as u8;
            let bytes: Vec<u8> = (0..size).map(|_| tone.wrapping_add(rng.below(4) as u8) | 1).collect();
            let compressor = compressors[rng.below(compressors.len() as u64) as usize];
            let (codec, packed) = codec::encode(compressor, &bytes);
            let algorithm = Algorithm::Blake3;
            plain.resize(plain.len().next_multiple_of(4096), 0);
            chunks.push(Chunk {
                index: ChunkIndex(at as u32),
                plain: plain.len() as u64..(plain.len() + size) as u64,
                stored: stored.len() as u64..(stored.len() + packed.len()) as u64,
                codec,
                encrypted: false,
                algorithm,
                digest: Some(algorithm.digest(&bytes)),
                container: None,
                crc32: None,
            });
            stored.extend_from_slice(&packed);
            plain.extend_from_slice(&bytes);
        }
        plain.resize(plain.len().next_multiple_of(4096), 0);
        let info = BlobInfo {
            id: BlobId::from(Algorithm::Sha256.digest(&stored)),
            stored_size: stored.len() as u64,
            plain_size: plain.len() as u64,
            chunk_count: chunks.len() as u32,
            compressor: Compressor::Zstd,
            algorithm: Algorithm::Blake3,
            features: 0,
            table: None,
            toc_size: 0,
            toc_digest: Digest([0; 32]),
            meta_digest: Digest([0; 32]),
            meta_size: 0,
            cipher: None,
            prefetch_size: 0,
        };
        Self {
            info,
            chunks,
            stored: stored.into(),
            plain,
        }
    }

    fn small() -> Self {
        Self::new(7, &[4096, 100, 5000, 1, 70_000, 4096, 12_288, 999])
    }

    fn table(&self) -> ChunkTable {
        ChunkTable::new(self.chunks.clone())
    }

    fn len(&self) -> u64 {
        self.plain.len() as u64
    }

    fn plain(&self, range: Range<u64>) -> &[u8] {
        &self.plain[range.start as usize..range.end as usize]
    }

    /// Reads `range` and compares.
    fn check(&self, blob: &BlobReader, range: Range<u64>) {
        assert!(
            blob.get(range.clone()).unwrap() == self.plain(range.clone()),
            "wrong bytes in {range:?}"
        );
    }
}

/// Simulates one nydusd process.
#[derive(Debug)]
struct Fixture {
    store: Store,
    fake: Arc<Fake>,
    runtime: Option<Runtime>,
}

fn exact() -> Options {
    Options {
        readahead: 0,
        amplify: 0,
        deadline: wait::PATIENCE,
    }
}

fn verified(dir: &Path, runtime: Handle) -> Result<Store, CacheError> {
    Store::on_disk(dir.into(), true, runtime, Default::default())
}

impl Fixture {
    fn new(dir: &Path, options: Options, fake: Fake) -> Self {
        Self::over(verified, dir, options, fake)
    }

    fn over<'d>(
        open: impl FnOnce(&'d Path, Handle) -> Result<Store, CacheError>,
        dir: &'d Path,
        options: Options,
        fake: Fake,
    ) -> Self {
        let runtime = Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let store = open(dir, runtime.handle().clone())
            .unwrap()
            .image(options, Arc::default());
        Self {
            store,
            fake: Arc::new(fake),
            runtime: Some(runtime),
        }
    }

    fn serve(&self, sample: &Sample) {
        self.fake
            .blobs
            .lock()
            .unwrap()
            .insert(sample.info.id.clone(), sample.stored.clone());
    }

    fn try_open(&self, sample: &Sample, table: impl Into<Table>) -> Result<Arc<BlobReader>, CacheError> {
        self.serve(sample);
        self.store.blob_from(&sample.info, table.into(), self.fake.clone())
    }

    fn open(&self, sample: &Sample) -> Arc<BlobReader> {
        self.try_open(sample, sample.table()).unwrap()
    }

    fn runtime(&self) -> &Runtime {
        self.runtime.as_ref().unwrap()
    }

    /// Waits for the end of read-ahead and evictions.
    fn settle(&self) {
        jobs::settle(|| Ok(vec![self.jobs()])).unwrap();
    }

    fn jobs(&self) -> serde_json::Value {
        serde_json::json!(self.store.context.dir.jobs().report())
    }

    fn requests(&self) -> usize {
        self.fake.requests.lock().unwrap().len()
    }

    /// Exits without sealing the cache.
    fn kill(mut self, blobs: Vec<Arc<BlobReader>>) {
        self.runtime.take().unwrap().shutdown_timeout(wait::PATIENCE);
        drop(blobs);
    }

    /// Exits cleanly.
    fn end(mut self, blobs: Vec<Arc<BlobReader>>) {
        self.store.close();
        self.runtime.take().unwrap().shutdown_timeout(wait::PATIENCE);
        drop(blobs);
    }
}
