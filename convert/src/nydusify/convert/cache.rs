//! The build cache: an image that records which blob each source layer became.
//!
//! Its configuration has the records, and its manifest lists their blobs, so that the registry keeps them. A cached
//! layer's tree comes from the bootstrap at the end of its blob, so the source layer is not read. A cache that fails
//! costs time, never the conversion.

use std::path::Path;
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use nydus_host::sync::{ignore_poison, lock};
use nydus_host::text;
use nydus_rafs::blob::format::features;
use nydus_rafs::{Algorithm, Bootstrap, Chunk, ChunkTable};
use nydus_registry::registry::Reference;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::layer::{Layer, Rules};
use crate::nydusify::source::base;
use crate::nydusify::source::layer::{BuildContext, ConvertedLayer, Input};
use crate::nydusify::transfer::blob_file::BlobFile;
use crate::nydusify::transfer::fetch::{self, NydusImages, PlatformFilter};
use crate::nydusify::transfer::location::Location;
use crate::nydusify::transfer::push::Destination;
use crate::nydusify::transfer::retry::with_retry;
use crate::nydusify::transfer::store::Blobs;
use crate::oci::{Annotations, Descriptor, Manifest, Platform, names};
use crate::recipe::Recipe;
use crate::verify;

/// Marks the manifest of a build cache, ours or upstream's.
const ANNOTATION_VERSION: &str = "containerd.io/snapshot/nydus-cache-version";
/// The same for older releases of upstream.
const ANNOTATION_CACHE: &str = "containerd.io/snapshot/nydus-cache";
/// The key of the records in the configuration.
const RECORDS: &str = "shoal.build-cache.v1";

/// The settings of a build cache.
#[derive(Debug, Clone)]
pub struct BuildCache {
    /// The cache image; must be a tag.
    pub name: Reference,
    /// Its repository.
    pub location: Location,
    /// Records of another version are not used.
    pub version: String,
    /// The limit of records; the least recently used are dropped.
    pub max_records: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// A hash of everything that determines the blob.
    key: String,
    /// The blob's digest and size.
    digest: String,
    size: u64,
    /// The offset at which the blob's data ends, and its tables begin.
    data_size: u64,
    /// The digest of the layer's own bootstrap.
    bootstrap: String,
    /// Whether the blob is in an object store, and not in the cache's repository.
    is_in_store: bool,
}

/// An open build cache.
#[derive(Debug)]
pub(crate) struct Cache<'c> {
    settings: &'c BuildCache,
    /// The target's object store.
    store: Option<String>,
    /// The most recently used first.
    records: Vec<Record>,
    /// The records of this run.
    used: Mutex<Vec<Record>>,
}

impl<'c> Cache<'c> {
    /// Reads the cache; `None` if its registry fails.
    ///
    /// # Errors
    ///
    /// If the name is that of another kind of image, which saving would replace.
    pub(crate) async fn open(settings: &'c BuildCache, store: Option<String>) -> anyhow::Result<Option<Self>> {
        let BuildCache { name, location, .. } = settings;
        let Location::Repository {
            client,
            name: repository,
        } = location
        else {
            bail!("a build cache needs a registry")
        };

        // This yields no records for a cache that does not exist yet, and `None` for an image that is no cache.
        let read = async {
            let exists = async || Ok(client.has_manifest(repository, name.target()).await?);
            if with_retry("looking for the build cache", exists).await?.is_none() {
                return Ok(Some(Vec::new()));
            }
            let (found, _) =
                fetch::manifests(location, name.target(), &PlatformFilter::All, NydusImages::Include).await?;
            let is_marked = |key: &String| key == ANNOTATION_VERSION || key == ANNOTATION_CACHE;
            let Some(found) = found
                .iter()
                .find(|found| found.manifest.annotations.keys().any(is_marked))
            else {
                return Ok(None);
            };
            let mut config = fetch::config(location, &found.manifest.config).await?;
            match config.get_mut(RECORDS) {
                Some(records) => anyhow::Ok(Some(serde_json::from_value(records.take())?)),
                None => {
                    tracing::warn!(cache = %name, "the build cache was written by another converter; replacing it");
                    Ok(Some(Vec::new()))
                }
            }
        };

        match read.await {
            Ok(Some(records)) => Ok(Some(Self {
                settings,
                store,
                records,
                used: Mutex::default(),
            })),
            Ok(None) => bail!("{name} is an image, not a build cache: name another tag for the cache"),
            Err(error) => {
                let error = text::report(&*error);
                tracing::warn!(cache = %name, error, "cannot read the build cache; converting without it");
                Ok(None)
            }
        }
    }

    /// Returns the cache key of an input: a hash of the layer and of every setting that affects its conversion. Returns
    /// `None` if the input is no layer of an image.
    pub(crate) fn key(&self, build: &BuildContext, input: &Input, rules: Rules) -> Option<String> {
        let Input::Layer { layer, diff_id } = input else {
            return None;
        };
        let Recipe {
            version,
            compressor,
            algorithm,
            chunk_size,
            aligned,
            batch_size,
            encrypt,
            search,
        } = build.recipe;
        let dictionary = build.dictionary.blobs().iter().map(|blob| {
            (
                blob.info.id.as_str(),
                blob.chunks.iter().map(|chunk| chunk.index.0).collect::<Vec<_>>(),
            )
        });
        let parts = json!([
            [
                env!("CARGO_PKG_VERSION"),
                &self.settings.version,
                &layer.digest,
                &layer.media_type,
                diff_id
            ],
            format!("{rules:?} {version:?} {compressor:?} {algorithm:?} {search:?}"),
            (chunk_size, aligned, batch_size, encrypt, build.refer, &self.store),
            dictionary.collect::<Vec<_>>(),
            build.runnable.to_byte(),
        ]);
        Some(Algorithm::Sha256.digest(parts.to_string().as_bytes()).to_string())
    }

    /// Returns the recorded conversion of `layer`, once `target` has its blob.
    pub(crate) async fn take(
        &self,
        key: &str,
        layer: &Descriptor,
        build: &BuildContext,
        target: &Destination,
    ) -> Option<ConvertedLayer> {
        let record = self.records.iter().find(|record| record.key == key)?;

        let loading = async {
            let blob = Descriptor::blob(&record.digest, record.size);
            if !record.is_in_store {
                target
                    .copy_data(&Blobs::Beside(self.settings.location.clone()), &blob, &build.work_dir)
                    .await?;
            }
            let size = target.blobs().size(&blob.digest).await?;
            ensure!(
                size == blob.size,
                "size mismatch: blob {} has {size} bytes, not {}",
                blob.digest,
                blob.size
            );
            let file = BlobFile::remote(&target.blobs(), &blob, &build.work_dir)?;
            let record = record.clone();
            let original = build.refer.then(|| layer.clone());
            let build = build.clone();
            tokio::task::spawn_blocking(move || load(&record, file, original, &build)).await?
        };

        match loading.await {
            Ok(converted) => {
                // `save` keeps the records that this run has used in preference to older ones.
                lock(&self.used).push(record.clone());
                Some(converted)
            }
            Err(error) => {
                let error = text::report(&*error);
                tracing::warn!(
                    layer = layer.digest,
                    error,
                    "the build cache's blob is unusable; converting the layer"
                );
                None
            }
        }
    }

    /// Records a new blob whose data ends at `data_size`.
    pub(crate) async fn add(
        &self,
        key: String,
        blob: Descriptor,
        file: BlobFile,
        data_size: u64,
    ) -> anyhow::Result<()> {
        // A later run downloads only the end of the blob, and checks the bootstrap there against this digest.
        let hashing = move || {
            file.bootstrap()
                .map(|bytes| Algorithm::Sha256.digest(&bytes).to_string())
        };
        let bootstrap = tokio::task::spawn_blocking(hashing)
            .await?
            .context("reading the layer's bootstrap back")?;
        let record = Record {
            key,
            digest: blob.digest,
            size: blob.size,
            data_size,
            bootstrap,
            is_in_store: self.store.is_some(),
        };
        lock(&self.used).push(record);
        Ok(())
    }

    /// Pushes the records of this run, whose blobs are in `target`, and as many older ones as the limit allows.
    pub(crate) async fn save(self, target: &Destination, work_dir: &Path) {
        let BuildCache { name, location, .. } = self.settings;
        let max_records = self.settings.max_records;
        let mut records = ignore_poison(self.used.into_inner());
        records.sort_by(|one, other| one.key.cmp(&other.key));
        records.dedup();
        records.truncate(max_records);
        let own = records.len();
        let older = self
            .records
            .iter()
            .filter(|old| records.iter().all(|new| new.key != old.key));
        let older: Vec<_> = older.take(max_records - own).cloned().collect();
        records.extend(older);

        // The blobs go first, because the cache's manifest refers to them.
        let cache = Destination::new(location.clone(), name.clone(), &target.location);
        let saving = async {
            for record in records[..own].iter().filter(|record| !record.is_in_store) {
                cache
                    .copy_blob(
                        &target.location,
                        &Descriptor::blob(&record.digest, record.size),
                        work_dir,
                    )
                    .await?;
            }
            match push(&cache, &records, &self.settings.version).await {
                // The registry refuses a manifest if one of the older blobs was deleted.
                Err(_) if own < records.len() => push(&cache, &records[..own], &self.settings.version).await,
                pushed => pushed,
            }
        };
        if let Err(error) = saving.await {
            tracing::warn!(cache = %name, error = text::report(&*error), "cannot save the build cache");
        }
    }
}

/// Rebuilds a converted layer from the end of its blob.
fn load(
    record: &Record,
    file: BlobFile,
    original: Option<Descriptor>,
    build: &BuildContext,
) -> anyhow::Result<ConvertedLayer> {
    file.fill(record.data_size..record.size)?;
    let bytes = file.bootstrap()?;
    ensure!(
        Algorithm::Sha256.digest(&bytes).to_string() == record.bootstrap,
        "digest mismatch: its bootstrap differs"
    );

    let image = Bootstrap::open(bytes)?;

    let (layer, bodies) = base::digest_files_and_renumber_blobs(
        Layer::of_image(&image)?,
        &image,
        &build.dictionary,
        build.recipe.algorithm,
    )?;

    // The layer's own blob, if it has one, is the one that the dictionary lacks.
    let mut info = None;
    let mut chunks = Arc::new(ChunkTable::default());
    if let Some((number, own)) = (0..)
        .zip(image.blobs())
        .find(|(_, info)| build.dictionary.find(info).is_none())
    {
        chunks = Arc::new(image.chunks(number)?);
        if let Some(table) = own.table.as_ref().filter(|_| own.has(features::BATCH)) {
            // Only the blob's table says how to decode a member of a batch, and only the bootstrap has its CRC.
            let joined = verify::chunks(own, Arc::clone(&chunks), &file.read(table.with_header())?)?;
            let with_crc = |chunk: &Chunk| {
                Some(Chunk {
                    crc32: chunks.at(chunk.index, chunk.plain.start)?.crc32,
                    ..chunk.clone()
                })
            };
            chunks = Arc::new(ChunkTable::new(joined.all().iter().filter_map(with_crc).collect()));
        }
        info = Some(own.clone());
    }

    let digest = record.digest.trim_start_matches("sha256:").parse()?;
    Ok(ConvertedLayer {
        layer,
        bodies,
        info,
        chunks,
        file,
        digest,
        original,
    })
}

/// Pushes the build cache as an image: its configuration holds the records, and its layers are their blobs.
async fn push(cache: &Destination, records: &[Record], version: &str) -> anyhow::Result<()> {
    let listed = records.iter().filter(|record| !record.is_in_store);
    let layers: Vec<_> = listed
        .map(|record| Descriptor::blob(&record.digest, record.size))
        .collect();
    let Platform { architecture, os, .. } = Platform::host();
    let diff_ids = layers.iter().map(|layer| &layer.digest);
    let rootfs = json!({"type": "layers", "diff_ids": diff_ids.collect::<Vec<_>>()});
    let bytes =
        Bytes::from(json!({"architecture": architecture, "os": os, "rootfs": rootfs, RECORDS: records}).to_string());
    let config = Descriptor::of(names::OCI_CONFIG, &bytes);
    cache.push_bytes(&config.digest, bytes).await?;
    let annotations = Annotations::from([(ANNOTATION_VERSION.to_owned(), version.to_owned())]);
    let media_type = names::OCI_MANIFEST.to_owned();
    let manifest = Manifest {
        schema_version: 2,
        media_type,
        config,
        layers,
        subject: None,
        annotations,
    };
    cache
        .tag(names::OCI_MANIFEST, &serde_json::to_vec(&manifest)?.into())
        .await
}
