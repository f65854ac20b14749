//! Reads the file contents of an image from its blobs.

use std::io::Write;
use std::ops::Range;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use nydus_rafs::blob::format::features;
use nydus_rafs::blob::table::BlobTable;
use nydus_rafs::tree::ChunkRef;
use nydus_rafs::verified::Decoder;
use nydus_rafs::{BlobId, BlobInfo, Bootstrap, Chunk, ChunkTable, Extent, Ino};
use nydus_registry::{Backend, Route, RouteOptions, Urgency};

/// The read size for raw tars, in bytes.
const READ_SIZE: usize = 1 << 20;

/// An image with access to its blobs.
pub(crate) struct Contents {
    pub(crate) image: Bootstrap<Vec<u8>>,
    route: Route,
    runtime: tokio::runtime::Runtime,
    /// The chunks of each blob.
    tables: Vec<ChunkTable>,
    /// The last stored range that was fetched; small files often share one.
    last: Option<Fetched>,
}

struct Fetched {
    blob: u16,
    stored: Range<u64>,
    bytes: Bytes,
    decoder: Decoder,
}

impl Contents {
    /// Opens the backend and reads the chunk tables that the bootstrap lacks.
    pub(crate) fn open(image: Bootstrap<Vec<u8>>, backend: &Backend) -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let route = {
            let _inside = runtime.enter();
            Route::open(backend, RouteOptions::default())?
        };
        let mut contents = Self {
            image,
            route,
            runtime,
            tables: Vec::new(),
            last: None,
        };
        for index in 0..contents.image.blobs().len() {
            let index = u16::try_from(index).context("too many blobs")?;
            let table = contents
                .table(index)
                .with_context(|| format!("reading the chunks of blob number {index}"))?;
            contents.tables.push(table);
        }
        Ok(contents)
    }

    /// Returns the referenced chunks, with the context needed to decode them.
    fn table(&self, index: u16) -> anyhow::Result<ChunkTable> {
        match self.image.blobs()[usize::from(index)].has(features::CHUNK_INFO_V2) {
            true => self.whole_table(index),
            false => self.referenced(index),
        }
    }

    /// Returns the chunks that the bootstrap lists, by which the route decides whether mirrors may serve the blob.
    fn referenced(&self, index: u16) -> anyhow::Result<ChunkTable> {
        let known = self.image.chunks(index)?;
        self.route.announce(&self.image.blobs()[usize::from(index)], &known);
        Ok(known)
    }

    /// Returns all chunks of a blob; only referenced ones have a digest. Without a table, only the referenced ones are
    /// known.
    fn whole_table(&self, index: u16) -> anyhow::Result<ChunkTable> {
        let info: &BlobInfo = &self.image.blobs()[usize::from(index)];
        let referenced = self.referenced(index)?;
        let Some(location) = &info.table else {
            return Ok(referenced);
        };
        let stored = self.read(&info.table_object(), location.with_header())?;
        Ok(BlobTable::read(info, &stored)?.with_digests(&referenced)?)
    }

    fn read(&self, blob: &BlobId, stored: Range<u64>) -> anyhow::Result<Bytes> {
        Ok(self.runtime.block_on(self.route.read(blob, stored, Urgency::Demand))?)
    }

    /// Writes a file's contents to `out`, verifying each chunk that has a digest.
    pub(crate) fn copy(&mut self, ino: Ino, out: &mut impl Write) -> anyhow::Result<()> {
        let extents: Vec<Extent> = self.image.extents(ino, 0..u64::MAX)?.collect::<Result<_, _>>()?;
        for extent in extents {
            let bytes = self.chunk(&extent)?;
            out.write_all(&bytes)?;
        }
        Ok(())
    }

    /// Visits all plain bytes of a blob with their offsets, including unreferenced chunks. Verifies each chunk that has
    /// a digest.
    pub(super) fn blob(
        &mut self,
        index: u16,
        mut visit: impl FnMut(u64, &[u8]) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let info = &self.image.blobs()[usize::from(index)];
        if info.has(features::TARFS) {
            // The whole tar, including its headers.
            let id = info.id.clone();
            let end = info.plain_size;
            for at in (0..end).step_by(READ_SIZE) {
                visit(at, &self.read(&id, at..end.min(at + READ_SIZE as u64))?)?;
            }
            return Ok(());
        }
        for chunk in self.whole_table(index)?.all() {
            visit(chunk.plain.start, &self.decode(index, chunk)?)?;
        }
        Ok(())
    }

    /// Looks up a referenced chunk.
    pub(super) fn chunk_at(&self, reference: ChunkRef) -> Option<Chunk> {
        let chunks = self.tables.get(usize::from(reference.blob))?.all();
        // In most blobs the chunks are sorted by index.
        let at = chunks.binary_search_by_key(&reference.chunk, |chunk| chunk.index).ok();
        at.map_or_else(
            || chunks.iter().find(|chunk| chunk.index == reference.chunk),
            |at| chunks.get(at),
        )
        .cloned()
    }

    /// Fetches and verifies a chunk, and returns its stored and plain bytes.
    pub(super) fn fetch(&mut self, blob: u16, chunk: &Chunk) -> anyhow::Result<(Bytes, Vec<u8>)> {
        let plain = self.decode(blob, chunk)?;
        let fetched = self.last.as_ref().context("a chunk that was fetched")?;
        Ok((fetched.bytes.clone(), plain))
    }

    fn chunk(&mut self, extent: &Extent) -> anyhow::Result<Vec<u8>> {
        let table = &self.tables[usize::from(extent.blob)];
        let Some(chunk) = table.at(extent.chunk, extent.plain.start) else {
            bail!("blob number {} has no chunk {}", extent.blob, extent.chunk.0);
        };
        self.decode(extent.blob, &chunk.clone())
    }

    /// Reads and decompresses a chunk, and verifies it if it has a digest.
    fn decode(&mut self, blob: u16, chunk: &Chunk) -> anyhow::Result<Vec<u8>> {
        // The chunks of a batch or of a gzip range share their stored bytes, so the last read is reused.
        let fetched = match self
            .last
            .take()
            .filter(|last| last.blob == blob && last.stored == chunk.stored)
        {
            Some(fetched) => fetched,
            None => {
                let id = &self.image.blobs()[usize::from(blob)].id;
                let stored = chunk.stored.clone();
                let bytes = self.read(id, stored.clone())?;
                Fetched {
                    blob,
                    stored,
                    bytes,
                    decoder: Decoder::default(),
                }
            }
        };
        let fetched = self.last.insert(fetched);

        let verified = match chunk.digest {
            Some(_) => fetched.decoder.decode(chunk, &fetched.bytes)?,
            None => fetched.decoder.trusting(chunk, &fetched.bytes)?,
        };
        Ok(verified.into_bytes())
    }
}
