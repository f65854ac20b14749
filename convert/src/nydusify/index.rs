//! `nydusify index`: attaches signed layer indexes to an image, which stays as it is.
//!
//! The artifact becomes visible only after its indexes have been read back and merged, as a node does.

mod artifact;
mod startup;

use std::collections::HashSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use nydus_rafs::{Algorithm, Digest, profile};
use nydus_registry::image::Manifest;
use nydus_registry::registry::Reference;
use nydus_registry::signed_index::{self, ARTIFACT_TYPE, Blob, SigningKey, StartupFiles, StartupProfile, Statement};
use serde_json::Value;

pub use self::artifact::Tagging;
use self::artifact::{Artifact, Earlier};
use super::transfer::download;
use super::transfer::fetch::{self, FetchedManifest, NydusImages, PlatformFilter};
use super::transfer::location::Location;
use super::transfer::progress::{LayerBar, Progress};
use super::transfer::push::Destination;
use super::transfer::referrers::Repository;
use super::transfer::store::Blobs;
use crate::image::index::published::{Pass, needs_recompression};
use crate::image::index::{Merged, Source};
use crate::oci::{Descriptor, Index, Platform, names};
use crate::prefetch::predict::Command;

/// Layers that are read at once. Each takes a core.
const CONCURRENCY: usize = 4;
/// A registry keeps its copy of a blob when that is pushed again, even after a request to delete the blob.
const READING_BACK: &str = "reading the artifact back; to replace a damaged blob, delete the artifacts that have it, \
    run the registry's garbage collection, and repeat this command";

/// The image of one platform, with its artifact.
#[derive(Debug)]
#[non_exhaustive]
pub struct Indexed {
    /// Such as `linux/amd64`.
    pub platform: String,
    /// The tag of the artifact; empty if it needs none.
    pub tag: String,
    /// The digest of the artifact.
    pub digest: String,
    /// Bytes of the image's layers.
    pub layers: u64,
    /// Bytes of their indexes.
    pub indexes: u64,
    /// Bytes of the recompressed chunks.
    pub chunks: u64,
    /// Whether an earlier run has pushed the same artifact, and nothing of it was missing.
    pub was_there: bool,
}

/// Indexes the `wanted` platforms of an image in a registry, and tags each artifact. `work_dir` must exist.
///
/// # Errors
///
/// If the image is damaged or no plain Linux image, or the artifact cannot be pushed and found again.
pub async fn index(
    image: &Reference,
    location: &Location,
    wanted: &PlatformFilter,
    key: &SigningKey,
    work_dir: &Path,
    progress: &Progress,
) -> anyhow::Result<Vec<Indexed>> {
    index_with(image, location, wanted, key, Tagging::Always, work_dir, progress).await
}

/// Publishes a signed index for each wanted Linux platform of an image, like [`index`]. `tagging` says when the
/// artifact also gets a tag.
///
/// # Errors
///
/// As [`index`].
pub async fn index_with(
    image: &Reference,
    location: &Location,
    wanted: &PlatformFilter,
    key: &SigningKey,
    tagging: Tagging,
    work_dir: &Path,
    progress: &Progress,
) -> anyhow::Result<Vec<Indexed>> {
    let publisher = Publisher {
        tagging,
        ..Publisher::new(image, location, key, progress)?
    };

    let (found, _) = fetch::manifests(location, image.target(), wanted, NydusImages::Exclude).await?;

    let mut indexed = Vec::new();
    for found in &found {
        ensure!(
            !fetch::is_nydus(found),
            "it is a Nydus image, which is lazy without a layer index"
        );
        let config = fetch::config(location, &found.manifest.config).await?;
        ensure!(
            config["rootfs"].is_object() || found.manifest.layers.is_empty(),
            "it is an artifact, and no container image"
        );
        let platform = platform(&config);
        if config["os"].as_str().is_some_and(|os| !["", "linux"].contains(&os)) || found.manifest.layers.is_empty() {
            tracing::warn!(
                platform,
                "passing over an image that has no layers, or is not for Linux"
            );
            continue;
        }

        let scratch = tempfile::tempdir_in(work_dir)
            .with_context(|| format!("writing to the work directory {}", work_dir.display()))?;
        let one = publisher.index(found, &config, scratch.path(), async || Ok(None)).await;
        indexed.push(one.with_context(|| format!("for {platform}"))?);
    }
    ensure!(!indexed.is_empty(), "it has no image for Linux with layers");
    Ok(indexed)
}

/// Returns whether each of the `wanted` platforms has an artifact of this key. It reads one manifest, and verifies
/// nothing.
///
/// # Errors
///
/// If the registry does not answer, or lacks the image.
pub async fn is_indexed(
    image: &Reference,
    location: &Location,
    wanted: &PlatformFilter,
    key: &SigningKey,
    progress: &Progress,
) -> anyhow::Result<bool> {
    let publisher = Publisher::new(image, location, key, progress)?;
    let document = fetch::document(location, image.target()).await?;
    if !document.is_index() {
        return publisher.artifact(&document.digest).exists().await;
    }
    let index = fetch::parse_index(&document.bytes)?;

    // A nested index or an entry without a platform cannot be judged without reading it, so it counts as unindexed.
    if index
        .manifests
        .iter()
        .any(|entry| entry.is_index() || (entry.platform.is_none() && entry.artifact_type.is_none()))
    {
        return Ok(false);
    }

    let images = Vec::from_iter(
        wanted
            .choose(&index, NydusImages::Exclude)?
            .into_iter()
            .filter(is_linux_image),
    );
    for entry in &images {
        if !publisher.artifact(&entry.digest).exists().await? {
            return Ok(false);
        }
    }
    Ok(!images.is_empty())
}

fn is_linux_image(entry: &Descriptor) -> bool {
    entry.platform.as_ref().is_some_and(|platform| platform.os == "linux")
        && entry
            .artifact_type
            .as_deref()
            .is_none_or(|kind| [names::OCI_CONFIG, names::DOCKER_CONFIG].contains(&kind))
}

/// Whatever else has the artifact's tag holds no signature, and is replaced.
fn manifest_of(earlier: Option<&Earlier>) -> Manifest {
    earlier
        .and_then(|earlier| serde_json::from_slice(&earlier.bytes).ok())
        .unwrap_or_default()
}

fn platform(config: &Value) -> String {
    let parts = ["os", "architecture", "variant"]
        .into_iter()
        .filter_map(|part| config[part].as_str());
    Vec::from_iter(parts).join("/")
}

fn descriptor(Blob { digest, size }: Blob) -> Descriptor {
    Descriptor::new("", &format!("sha256:{digest}"), size)
}

fn sha256(digest: &str) -> anyhow::Result<Digest> {
    let parsed = digest.strip_prefix("sha256:").and_then(|hex| hex.parse().ok());
    parsed.with_context(|| format!("unsupported digest {digest:?}: push the image with sha256 digests"))
}

/// Reads and writes the artifacts of one key in one repository.
pub(super) struct Publisher<'p> {
    repository: Repository<'p>,
    destination: Destination,
    key: &'p SigningKey,
    tagging: Tagging,
    progress: &'p Progress,
}

impl<'p> Publisher<'p> {
    pub(super) fn new(
        image: &Reference,
        location: &'p Location,
        key: &'p SigningKey,
        progress: &'p Progress,
    ) -> anyhow::Result<Self> {
        let destination = Destination::new(location.clone(), image.clone(), location);
        Ok(Self {
            repository: Repository::of(location)?,
            destination,
            key,
            tagging: Tagging::IfNeeded,
            progress,
        })
    }

    fn run<'r>(&'r self, scratch: &'r Path, command: Option<Command>) -> Run<'r> {
        let Self {
            destination,
            key,
            progress,
            ..
        } = self;
        Run {
            publisher: self,
            destination,
            key,
            scratch,
            progress,
            command,
            has_built: false.into(),
        }
    }

    fn artifact<'a>(&'a self, subject: &'a str) -> Artifact<'a> {
        Artifact {
            repository: self.repository,
            destination: &self.destination,
            subject,
            key: self.key.public(),
        }
    }

    /// Indexes one image. `profile` is called once `scratch` has the bootstrap; if it returns none, the image keeps the
    /// one that it has.
    pub(super) async fn index(
        &self,
        found: &FetchedManifest,
        config: &Value,
        scratch: &Path,
        profile: impl AsyncFnOnce() -> anyhow::Result<Option<Vec<u8>>>,
    ) -> anyhow::Result<Indexed> {
        let diff_ids = fetch::diff_ids(config, found.manifest.layers.len())?;
        self.run(scratch, Command::of(config))
            .image(found, &diff_ids, platform(config), profile)
            .await
    }

    /// Returns the platforms of `index` that have no artifact of this key, apart from that of `found`.
    pub(super) async fn unindexed_beside(
        &self,
        found: &FetchedManifest,
        index: &Index,
    ) -> anyhow::Result<Vec<Platform>> {
        let mut platforms = Vec::new();
        for entry in PlatformFilter::All
            .choose(index, NydusImages::Exclude)?
            .into_iter()
            .filter(is_linux_image)
        {
            if entry.platform != found.descriptor.platform && !self.artifact(&entry.digest).exists().await? {
                platforms.extend(entry.platform);
            }
        }
        Ok(platforms)
    }

    /// Returns the profile that any key has attached to an image. Its signature cannot be checked here, but a valid
    /// profile only orders the downloads of the image's own chunks.
    async fn profile_of_any_key(&self, image: &str) -> anyhow::Result<Option<Vec<u8>>> {
        let Some(blob) = self.repository.startup_profile(image).await? else {
            return Ok(None);
        };
        let bytes = fetch::blob(&self.destination.location, &blob, profile::MAX_SIZE).await?;
        ensure!(
            profile::decode(&bytes).is_some(),
            "the startup profile {} is damaged",
            blob.digest
        );
        tracing::info!(
            digest = blob.digest,
            "taking over the startup profile of another key's artifact"
        );
        Ok(Some(bytes.into()))
    }

    /// Writes the bootstrap of an indexed image into `scratch`, with its profile if it has one.
    pub(super) async fn download(&self, found: &FetchedManifest, scratch: &Path) -> anyhow::Result<()> {
        let unsigned = "it has no index that this key has signed: run `nydusify index` on it first";
        let image = Descriptor::of("", &found.bytes).digest;
        let keys = [self.key.public()];
        let artifact = self.artifact(&image).earlier().await?.context(unsigned)?;
        let artifact: Manifest = serde_json::from_slice(&artifact.bytes).context(unsigned)?;

        // Each layer's index is downloaded once its signature is verified. Merging them yields the bootstrap.
        let run = self.run(scratch, None);
        let mut statements = Vec::new();
        for layer in &found.manifest.layers {
            let statement = Statement::verified(&artifact, sha256(&layer.digest)?, &keys).context(unsigned)?;
            run.read_back(&statement).await?;
            statements.push(statement);
        }
        let diff_ids = Vec::from_iter(
            statements
                .iter()
                .map(|statement| format!("sha256:{}", statement.diff_id)),
        );
        run.merge(&found.manifest.layers, &diff_ids, &statements).await?;

        // Another key's profile will do, because a profile only orders the downloads of the image's own chunks.
        let profile = match StartupProfile::verified(&artifact, &image, &keys) {
            Some(own) => Some(
                fetch::blob(&self.destination.location, &descriptor(own.blob), own.blob.size)
                    .await?
                    .into(),
            ),
            None => self.profile_of_any_key(&image).await?,
        };
        if let Some(bytes) = profile {
            tokio::fs::write(scratch.join(profile::FILE_NAME), bytes)
                .await
                .context("writing to the work directory")?;
        }
        Ok(())
    }
}

/// The work on one platform.
struct Run<'r> {
    publisher: &'r Publisher<'r>,
    destination: &'r Destination,
    key: &'r SigningKey,
    scratch: &'r Path,
    progress: &'r Progress,
    /// What the image runs.
    command: Option<Command>,
    /// Whether a blob had to be made.
    has_built: AtomicBool,
}

/// Where the readers of an indexed layer find its chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChunkStorage {
    OriginalLayer,
    /// In a separate blob, for a layer that cannot be indexed as it is.
    Recompressed,
}

impl Run<'_> {
    fn path(&self, layer: Digest) -> PathBuf {
        self.scratch.join(layer.to_string())
    }

    /// Indexes each distinct layer of one platform's image, and publishes the signed artifact that lists the indexes,
    /// the startup files and the profile.
    async fn image(
        &self,
        found: &FetchedManifest,
        diff_ids: &[String],
        platform: String,
        profile: impl AsyncFnOnce() -> anyhow::Result<Option<Vec<u8>>>,
    ) -> anyhow::Result<Indexed> {
        let subject = Descriptor::of(&found.manifest.media_type, &found.bytes);
        let artifact = self.publisher.artifact(&subject.digest);

        // What an earlier run has signed with this key is reused.
        let mut before = artifact.earlier().await?;
        let earlier = &manifest_of(before.as_ref());
        let mut seen = HashSet::new();
        let distinct = Vec::from_iter(found.manifest.layers.iter().filter(|layer| seen.insert(&layer.digest)));
        let layer = async |layer: &&Descriptor| self.layer(layer, earlier).await.with_context(|| layer.to_string());
        let mut statements: Vec<Statement> = futures::stream::iter(&distinct)
            .map(layer)
            .buffer_unordered(CONCURRENCY)
            .try_collect()
            .await?;
        // Layers finish in any order, and sorting makes the result repeatable.
        statements.sort_by_key(|statement| statement.layer);

        let merged = self.merge(&found.manifest.layers, diff_ids, &statements).await?;
        let startup = self.startup_files(&subject.digest, merged, earlier).await?;

        let mut profile = profile().await?;
        // A build takes minutes, in which another run may have attached a profile.
        if self.has_built.load(Ordering::Relaxed) {
            before = artifact.earlier().await?;
        }

        // The first artifact of a key takes over the profile that another key has attached.
        if profile.is_none() && before.is_none() {
            profile = self
                .publisher
                .profile_of_any_key(&subject.digest)
                .await
                .unwrap_or_else(|error| {
                    tracing::warn!(
                        "no startup profile of another key is taken over; `nydusify profile` attaches one: {error:#}"
                    );
                    None
                });
        }
        let profile = self
            .profile(&subject.digest, profile, &manifest_of(before.as_ref()))
            .await?;

        let described = serde_json::to_value(&subject)?;
        let bytes = Bytes::from(signed_index::manifest_with_profile(
            &described,
            &statements,
            startup,
            profile,
            self.key,
        ));
        let was_there = before.as_ref().is_some_and(|before| before.bytes == bytes);
        let config = Descriptor::of(ARTIFACT_TYPE, signed_index::CONFIG);
        self.destination
            .push_bytes(&config.digest, signed_index::CONFIG.into())
            .await?;
        let tag = artifact
            .publish(&bytes, before.as_ref(), self.publisher.tagging)
            .await?;

        Ok(Indexed {
            platform,
            tag: tag.unwrap_or_default(),
            digest: Descriptor::of("", &bytes).digest,
            layers: distinct.iter().map(|layer| layer.size).fold(0, u64::saturating_add),
            indexes: statements.iter().map(|statement| statement.index.size).sum(),
            chunks: statements
                .iter()
                .filter_map(|statement| statement.chunks)
                .map(|chunks| chunks.size)
                .sum(),
            was_there: was_there && !self.has_built.load(Ordering::Relaxed),
        })
    }

    /// Builds and pushes a layer's index, unless `earlier` has a usable one signed with this key. Either way, the
    /// registry's copy is left in the scratch directory.
    async fn layer(&self, layer: &Descriptor, earlier: &Manifest) -> anyhow::Result<Statement> {
        let mut bar = self.progress.layer(&layer.digest, layer.size);
        if let Some(statement) = Statement::verified(earlier, sha256(&layer.digest)?, &[self.key.public()]) {
            match self.read_back(&statement).await {
                Ok(()) => {
                    bar.end("has a signed index");
                    return Ok(statement);
                }
                Err(error) => tracing::warn!(layer = layer.digest, "its earlier index is built again: {error:#}"),
            }
        }

        // A layer that cannot be indexed as it is gets a second pass, which recompresses its chunks.
        bar.set_status("indexing");
        self.has_built.store(true, Ordering::Relaxed);
        let mut built = self.build(layer, ChunkStorage::OriginalLayer, &bar).await;
        if let Some(why) = built.as_ref().err().and_then(needs_recompression) {
            bar.end(why);
            bar = self.progress.layer(&layer.digest, layer.size);
            built = self.build(layer, ChunkStorage::Recompressed, &bar).await;
        }
        let (statement, chunks) = built?;

        bar.set_status("pushing");
        let index = File::open(self.path(statement.layer)).context("reading the work directory")?;
        for (blob, file) in [(statement.index, index)]
            .into_iter()
            .chain(statement.chunks.zip(Some(chunks)))
        {
            self.destination
                .push(&descriptor(blob).digest, blob.size, &Arc::new(file))
                .await?;
        }

        // What the registry has stored is checked before the statement is returned for signing.
        self.read_back(&statement).await.context(READING_BACK)?;
        if let Some(chunks) = statement.chunks {
            bar.set_status("reading back");
            self.verify(chunks).await.context(READING_BACK)?;
        }
        bar.end(if statement.chunks.is_some() {
            "indexed and recompressed"
        } else {
            "indexed"
        });
        Ok(statement)
    }

    /// Downloads a layer and writes its index into the scratch directory. Returns the statement to sign, and the file
    /// of the recompressed chunks, which is empty if there are none.
    async fn build(
        &self,
        layer: &Descriptor,
        storage: ChunkStorage,
        bar: &LayerBar,
    ) -> anyhow::Result<(Statement, File)> {
        ensure!(
            !layer.media_type.ends_with("+encrypted"),
            "it is encrypted, and an index would show its files"
        );
        let compression = fetch::declared_compression(&layer.media_type)?;
        let size = layer.size;
        let digest = sha256(&layer.digest)?;
        let index = self.path(digest);
        let chunks = tempfile::tempfile_in(self.scratch).context("writing to the work directory")?;

        let (sender, input) = download::channel();
        let fetching = download::fetch(self.destination.location.clone(), layer.clone(), sender, bar.clone());
        let building = tokio::task::spawn_blocking(move || {
            Pass {
                digest,
                size,
                compression,
                recompresses: storage == ChunkStorage::Recompressed,
                index: &index,
                chunks: &chunks,
            }
            .run(input)
            .map(|it| (it, chunks))
        });
        let (fetched, built) = tokio::join!(fetching, building);

        // Only the download checks the layer's digest. Its error takes precedence, because it also breaks the tar.
        fetched.and(built.context("the indexing task failed")?)
    }

    async fn read_back(&self, statement: &Statement) -> anyhow::Result<()> {
        let blobs = Blobs::Beside(self.destination.location.clone());
        let damaged = |digest: &str| format!("the registry's blob {digest} is damaged");
        let index = descriptor(statement.index);
        let bytes = blobs.read(&index.digest, 0..index.size).await?;
        ensure!(
            Algorithm::Sha256.digest(&bytes) == statement.index.digest,
            damaged(&index.digest)
        );
        tokio::fs::write(self.path(statement.layer), bytes)
            .await
            .context("writing to the work directory")?;
        if let Some(Descriptor { digest, size, .. }) = statement.chunks.map(descriptor) {
            // Only a read reaches the registry's storage.
            let end = blobs
                .read(&digest, size.saturating_sub(size_of::<Digest>() as u64)..size)
                .await?;
            ensure!(end[..] == statement.layer.0, damaged(&digest));
        }
        Ok(())
    }

    /// Fails unless the registry's copy of a blob has its digest.
    async fn verify(&self, blob: Blob) -> anyhow::Result<()> {
        // Without a reader, the bytes are only hashed.
        let (sender, _) = download::channel();
        let fetched = download::fetch(
            self.destination.location.clone(),
            descriptor(blob),
            sender,
            LayerBar::hidden(),
        )
        .await;
        fetched.with_context(|| format!("blob sha256:{}", blob.digest))
    }

    /// Predicts the files that the image's command reads at startup and pushes their list, unless the `earlier`
    /// artifact has an intact one signed with this key. Returns `None` if no file can be predicted.
    async fn startup_files<'i>(
        &self,
        image: &'i str,
        merged: Merged,
        earlier: &Manifest,
    ) -> anyhow::Result<Option<StartupFiles<'i>>> {
        if let Some(files) = StartupFiles::verified(earlier, image, &[self.key.public()]) {
            match self.verify(files.list).await {
                Ok(()) => return Ok(Some(files)),
                Err(error) => tracing::warn!("the startup files are predicted again: {error:#}"),
            }
        }

        let Some(command) = self.command.clone() else {
            return Ok(None);
        };
        let blobs = Blobs::Beside(self.destination.location.clone());
        let bytes = startup::list(merged, command, &blobs, self.scratch.to_owned()).await?;
        if bytes.is_empty() {
            return Ok(None);
        }

        self.has_built.store(true, Ordering::Relaxed);
        let list = Blob {
            digest: Algorithm::Sha256.digest(&bytes),
            size: bytes.len() as u64,
        };
        self.destination
            .push_bytes(&descriptor(list).digest, bytes.into())
            .await?;
        self.verify(list).await.context(READING_BACK)?;
        Ok(Some(StartupFiles { image, list }))
    }

    /// Pushes a `new` startup profile. Without one, returns that of the `earlier` artifact after checking its blob.
    async fn profile<'i>(
        &self,
        image: &'i str,
        new: Option<Vec<u8>>,
        earlier: &Manifest,
    ) -> anyhow::Result<Option<StartupProfile<'i>>> {
        let earlier = StartupProfile::verified(earlier, image, &[self.key.public()]);
        let Some(bytes) = new else {
            let Some(kept) = earlier else { return Ok(None) };
            let verified = self.verify(kept.blob).await;
            return verified
                .map(|()| earlier)
                .context("reading its startup profile; `nydusify profile` replaces it");
        };

        let blob = Blob {
            digest: Algorithm::Sha256.digest(&bytes),
            size: bytes.len() as u64,
        };
        self.destination
            .push_bytes(&descriptor(blob).digest, bytes.into())
            .await?;
        self.verify(blob).await.context(READING_BACK)?;

        // Readers prefer the highest revision, so it rises whenever the profile changes.
        let revision = earlier.map_or(1, |earlier| {
            earlier.revision.saturating_add((earlier.blob != blob).into())
        });
        Ok(Some(StartupProfile { image, blob, revision }))
    }

    /// Merges the layers' indexes into a bootstrap in the scratch directory. Fails if the image's configuration claims
    /// other diff IDs than the layers have.
    async fn merge(
        &self,
        layers: &[Descriptor],
        diff_ids: &[String],
        statements: &[Statement],
    ) -> anyhow::Result<Merged> {
        let mut sources = Vec::new();
        for (listed, stated) in layers.iter().zip(diff_ids) {
            let layer = sha256(&listed.digest)?;
            let diff_id = statements
                .iter()
                .find(|it| it.layer == layer)
                .context("a layer has no index")?
                .diff_id;
            ensure!(
                sha256(stated)? == diff_id,
                "{listed} has the diff ID sha256:{diff_id}, and the image claims {stated}; nothing was signed, so \
                 build the image again"
            );
            sources.push(Source {
                layer,
                diff_id,
                path: self.path(layer),
            });
        }

        let output = self.scratch.to_owned();
        let merge = move || {
            let merged = Merged::of(&sources, &output)?;
            merged.write(&[], &output).map(|()| merged)
        };
        tokio::task::spawn_blocking(merge)
            .await
            .context("the merging task failed")?
    }
}
