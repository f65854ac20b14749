//! Reads the file contents of an image from its blobs.

use std::io::{self, Read as _, Write};
use std::ops::Range;

use anyhow::{Context as _, ensure};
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
    /// The last chunk of a file, by blob and plain offset, with its plain bytes. The next file may be in the same pack.
    decoded: Option<((u16, u64), Vec<u8>)>,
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
            decoded: None,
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
        let mut at = 0;
        for extent in extents {
            self.write_hole(at..extent.file.start, out)?;
            out.write_all(self.extent(&extent)?)?;
            at = extent.file.end;
        }
        self.write_hole(at..self.image.attr(ino)?.size, out)
    }

    fn write_hole(&self, hole: Range<u64>, out: &mut impl Write) -> anyhow::Result<()> {
        if !hole.is_empty() {
            ensure!(self.image.has_holes(), "a file has no chunk for its bytes {hole:?}");
            io::copy(&mut io::repeat(0).take(hole.end - hole.start), out)?;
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

    /// Returns the bytes of an extent, which is a chunk or a member of a pack.
    fn extent(&mut self, extent: &Extent) -> anyhow::Result<&[u8]> {
        let missing = || format!("blob number {} has no chunk {}", extent.blob, extent.chunk.0);
        let table = &self.tables[usize::from(extent.blob)];
        let pack = || table.covering(extent.plain.clone()).first();
        let chunk = table.at(extent.chunk, extent.plain.start).or_else(pack);
        let chunk = chunk.filter(|chunk| chunk.index == extent.chunk && chunk.plain.start <= extent.plain.start);
        let chunk = chunk.with_context(missing)?.clone();

        let key = (extent.blob, chunk.plain.start);
        let plain = match self.decoded.take() {
            Some((last, plain)) if last == key => plain,
            _ => self.decode(extent.blob, &chunk)?,
        };
        let (_, plain) = self.decoded.insert((key, plain));
        let part = (extent.plain.start - chunk.plain.start) as usize..(extent.plain.end - chunk.plain.start) as usize;
        plain.get(part).with_context(missing)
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
