//! The chunk table of a blob, from the bootstrap or from the blob itself.
//!
//! The bootstrap describes native blobs. For batches, gzip streams and blobs that it does not describe, the first read
//! needs the blob's own table. That is looked for in the cache directory, so that a cached image needs no source after
//! a restart; then beside the bootstrap, where bootstrap layers put it; then in the blob. It needs no trust: chunks are
//! verified against the bootstrap's digests. If there are none, it comes only from the registry, like the chunks.
//!
//! A saved table serves only its repository: a wrong one fails reads, and that of a gzip stream holds plain bytes.
//!
//! The files are opened with the image. The first read may be that of an on-access scanner, which lets no file be opened
//! until it has its bytes.

use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex};

use futures::future::BoxFuture;
use nydus_host::input;
use nydus_host::sync::lock;
use nydus_rafs::blob::table::BlobTable;
use nydus_rafs::{BlobInfo, ChunkTable, FormatError};
use nydus_registry::{Route, Urgency};
use nydusd_api::bootstrap::open_beside;

use super::error::ReadError;
use super::transfer::FetchContext;
use crate::cache::{CacheDir, Scope};

/// A larger table file beside the bootstrap is ignored. The seek points of a gzip layer take up to 6 % of its size.
const MAX_FILE_SIZE: u64 = 1 << 30;
/// What the file has beyond the table: padding and a header.
const PADDING: u64 = 8192;

/// Fetches a chunk table.
pub(crate) type FetchTable = dyn Fn() -> BoxFuture<'static, Result<ChunkTable, ReadError>> + Send + Sync;

/// The chunk table of a blob.
#[derive(derive_more::Debug)]
pub(crate) enum Table {
    /// From the bootstrap.
    #[debug("Known({} chunks)", _0.all().len())]
    Known(ChunkTable),
    /// Fetched by the first read, and again by the next if that fails.
    #[debug("Lazy")]
    Lazy(Box<FetchTable>),
}

impl Table {
    /// Returns the table of a blob of the image at `bootstrap`, which lists the chunks `known`.
    pub(crate) fn of(
        info: &BlobInfo,
        known: ChunkTable,
        bootstrap: &Path,
        context: &FetchContext,
        route: &Route,
    ) -> Self {
        let Some(location) = info.needed_table(&known) else {
            return Self::Known(known);
        };
        let scope = context.scope(route);
        let files = Files {
            saved: context.dir.open_table(&info.id, scope),
            beside_bootstrap: open_beside(bootstrap, &BlobTable::file_name(&info.table_object())).ok(),
        };
        let loader = Arc::new(Loader {
            info: info.clone(),
            known,
            stored: location.with_header(),
            files: Mutex::new(files),
            dir: context.dir.clone(),
            scope,
            route: route.clone(),
        });
        Self::Lazy(Box::new(move || Box::pin(loader.clone().load())))
    }
}

impl From<ChunkTable> for Table {
    fn from(table: ChunkTable) -> Self {
        Self::Known(table)
    }
}

/// The files that may have a table.
#[derive(Default)]
struct Files {
    saved: Option<File>,
    beside_bootstrap: Option<File>,
}

struct Loader {
    info: BlobInfo,
    known: ChunkTable,
    stored: Range<u64>,
    /// Until they are read.
    files: Mutex<Files>,
    dir: Arc<CacheDir>,
    scope: Scope,
    route: Route,
}

impl Loader {
    /// Reads a blob's chunk table from a local file, or else fetches and caches it.
    async fn load(self: Arc<Self>) -> Result<ChunkTable, ReadError> {
        let loader = self.clone();
        let blob = || self.info.id.clone();
        if let Ok(Some(table)) = tokio::task::spawn_blocking(move || loader.read_files()).await {
            return Ok(table);
        }

        let object = self.info.table_object();
        let unavailable = |source| ReadError::TableSource {
            blob: blob(),
            source: Box::new(source),
        };
        let parse = |stored: &[u8]| self.with_digests(BlobTable::read(&self.info, stored));
        let mut stored = self
            .route
            .read(&object, self.stored.clone(), Urgency::Demand)
            .await
            .map_err(unavailable)?;
        let mut table = parse(&stored);
        if let Err(error) = &table {
            tracing::warn!(blob = %self.info.id, %error, "invalid chunk table; refetching without mirrors");
            let is_valid = |stored: &[u8]| parse(stored).is_ok();
            let priority = Urgency::Demand.into();
            let read = self
                .route
                .read_again(&object, self.stored.clone(), Urgency::Demand, &priority, &is_valid);
            stored = read.await.map_err(unavailable)?.bytes;
            table = parse(&stored);
        }
        let table = table.map_err(|source| ReadError::TableFormat { blob: blob(), source })?;

        // The table is saved in the background, so that the reader does not wait for the disk.
        let job = self.dir.jobs().begin();
        tokio::task::spawn_blocking(move || {
            let _job = job;
            if let Err(error) = self.dir.save_table(&self.info.id, self.scope, &stored) {
                tracing::warn!(
                    blob = %self.info.id,
                    %error,
                    "cannot cache the chunk table; it is fetched again after a restart"
                );
            }
        });
        Ok(table)
    }

    /// Ignores damaged files: some converters write empty ones.
    fn read_files(&self) -> Option<ChunkTable> {
        let size = self.stored.end - self.stored.start;
        let parse = |stored: Vec<u8>| self.with_digests(BlobTable::read(&self.info, &stored)).ok();
        let files = std::mem::take(&mut *lock(&self.files));
        let beside_bootstrap = || {
            let stated = self.info.table.as_ref()?.plain_size.saturating_add(PADDING);
            let bytes = input::read_stream(files.beside_bootstrap?, MAX_FILE_SIZE.min(stated)).ok()?;
            self.with_digests(BlobTable::of_file(&self.info, &bytes)).ok()
        };
        let unscoped = || {
            self.dir
                .load_unscoped_table(&self.info.id, size)
                .filter(|_| self.has_digests())
        };
        // Another image may have saved it meanwhile.
        let saved = files.saved.or_else(|| self.dir.open_table(&self.info.id, self.scope));
        let saved = saved.and_then(|file| CacheDir::read_table(file, size)).and_then(parse);
        saved.or_else(beside_bootstrap).or_else(|| unscoped().and_then(parse))
    }

    fn has_digests(&self) -> bool {
        self.known.all().iter().any(|chunk| chunk.digest.is_some())
    }

    fn with_digests(&self, table: Result<BlobTable, FormatError>) -> Result<ChunkTable, FormatError> {
        let table = table?.with_digests(&self.known)?;
        if !self.has_digests() {
            return Ok(table);
        }
        // The others belong to deleted files, or a false table has moved them away from their digests.
        Ok(ChunkTable::new(
            table
                .all()
                .iter()
                .filter(|chunk| chunk.digest.is_some())
                .cloned()
                .collect(),
        ))
    }
}
