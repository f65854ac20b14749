//! Where the chunks of a blob are described: in the bootstrap, or in the blob's own table.
//!
//! Native blobs are described by the bootstrap. Where chunks are parts of something larger, or the bootstrap says nothing, the
//! first read needs the blob's table. Once fetched it is kept in the cache directory, so that an image whose chunks are all
//! there needs no source after a restart; and bootstrap layers bring it, so that many images never ask for it. Wherever it comes from,
//! it is a hint: chunks are believed by their digests.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nydus_rafs::blob::format::features;
use nydus_rafs::blob::table::BlobTable;
use nydus_rafs::{Algorithm, BlobInfo, ChunkTable, FormatError};
use nydus_registry::input;
use nydus_registry::{Route, Urgency};

use crate::store::{ReadError, Store, Table};

/// Larger files that an image brings are not taken into memory: the blob is asked instead.
const LARGEST: u64 = 64 << 20;

/// A blob whose own table is needed.
#[derive(Debug)]
struct Described {
    info: BlobInfo,
    /// What the bootstrap knows of its chunks.
    known: ChunkTable,
    /// Where a bootstrap layer has it.
    brought: PathBuf,
    /// Where it is kept, if anything is: the BLAKE3 of the rest, and the table as it is stored.
    kept: Option<PathBuf>,
    route: Route,
}

/// Returns the chunks of a blob of the image at `bootstrap`, or how to find them; `known` is what the bootstrap says.
pub(super) fn of(info: &BlobInfo, known: ChunkTable, bootstrap: &Path, store: &Store, route: &Route) -> Table {
    let native = !known.all().is_empty() && !info.has(features::ZRAN) && !info.has(features::BATCH);
    if native || info.table.is_none() {
        return Table::Known(known);
    }
    let described = Arc::new(Described {
        info: info.clone(),
        known,
        brought: bootstrap.with_file_name(BlobTable::file_name(&info.table_object())),
        kept: store.keeps().then(|| store.dir().join(format!("{}.table", info.id))),
        route: route.clone(),
    });
    Table::Lazy(Box::new(move || {
        let described = described.clone();
        Box::pin(async move {
            let looking = described.clone();
            match tokio::task::spawn_blocking(move || looking.find()).await {
                Ok(Some(table)) => Ok(table),
                _ => described.fetch().await,
            }
        })
    }))
}

impl Described {
    /// Looks for the table in files. One that is damaged is as good as none.
    fn find(&self) -> Option<ChunkTable> {
        let stored = self.info.table.as_ref().map_or(0..0, |location| location.with_header());
        let kept = self.kept.as_ref().and_then(|path| input::read(path, 32 + stored.end - stored.start).ok());
        let kept = kept.as_ref().and_then(|file| file.split_first_chunk::<32>());
        let kept = kept.filter(|(sum, stored)| Algorithm::Blake3.digest(stored).0 == **sum);
        let kept = kept.and_then(|(_, stored)| self.join(BlobTable::read(&self.info, stored)).ok());
        kept.or_else(|| {
            let bytes = input::read(&self.brought, LARGEST).ok()?;
            // Some converters write files with nothing in them.
            self.join(BlobTable::of_file(&self.info, &bytes)).ok()
        })
    }

    fn join(&self, table: Result<BlobTable, FormatError>) -> Result<ChunkTable, FormatError> {
        table?.with_digests(&self.known)
    }

    async fn fetch(self: Arc<Self>) -> Result<ChunkTable, ReadError> {
        let blob = || self.info.id.clone();
        let range = self.info.table.as_ref().map_or(0..0, |location| location.with_header());
        let stored = self.route.read(&self.info.table_object(), range, Urgency::Demand).await;
        let stored = stored.map_err(|source| ReadError::TableSource { blob: blob(), source: Box::new(source) })?;
        let table = self.join(BlobTable::read(&self.info, &stored));
        let table = table.map_err(|source| ReadError::TableFormat { blob: blob(), source })?;
        // The reader does not wait for the disk.
        let keeping = self.clone();
        tokio::task::spawn_blocking(move || keeping.keep(&stored));
        Ok(table)
    }

    /// Keeps a table for the next start.
    fn keep(&self, stored: &[u8]) {
        let Some(path) = &self.kept else { return };
        let write = || {
            // Should it be left behind, it goes with the blob's other files.
            let mut named = tempfile::Builder::new();
            let mut fresh =
                named.prefix(&format!("{}.table.", self.info.id)).tempfile_in(path.parent().unwrap_or(path))?;
            fresh.write_all(&Algorithm::Blake3.digest(stored).0)?;
            fresh.write_all(stored)?;
            fresh.persist(path).map(drop).map_err(|error| error.error)
        };
        if let Err(error) = write() {
            tracing::warn!(path = %path.display(), %error, "cannot cache the chunk table; it is fetched again after a restart");
        }
    }
}
