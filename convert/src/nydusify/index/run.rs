//! Makes and publishes the artifact of one platform's image.

use std::collections::HashSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use nydus_rafs::{Algorithm, Digest};
use nydus_registry::image::Manifest;
use nydus_registry::signed_index::related::Release;
use nydus_registry::signed_index::{self, Blob, SigningKey, StartupFiles, StartupProfile, Statement, image_of};
use serde_json::Value;

use super::startup::{self, Prediction, Question};
use super::{Indexed, Publisher, descriptor, manifest_of, platform, sha256};
use crate::image::index::Source;
use crate::image::index::published::{Pass, needs_recompression};
use crate::nydusify::transfer::download;
use crate::nydusify::transfer::fetch::{self, FetchedManifest};
use crate::nydusify::transfer::progress::{LayerBar, Progress};
use crate::nydusify::transfer::push::Destination;
use crate::nydusify::transfer::store::Blobs;
use crate::oci::Descriptor;
use crate::prefetch::predict::Command;

/// Layers that are read at once. Each takes a core.
const CONCURRENCY: usize = 4;
/// A registry keeps its copy of a blob when that is pushed again, even after a request to delete the blob.
const READING_BACK: &str = "reading the artifact back; to replace a damaged blob, delete the artifacts that have it, \
    run the registry's garbage collection, and repeat this command";

/// The work on one platform.
pub(super) struct Run<'r> {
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

impl<'r> Run<'r> {
    pub(super) fn new(publisher: &'r Publisher<'r>, scratch: &'r Path, command: Option<Command>) -> Self {
        Self {
            publisher,
            destination: &publisher.destination,
            key: publisher.key,
            scratch,
            progress: publisher.progress,
            command,
            has_built: false.into(),
        }
    }

    fn path(&self, layer: Digest) -> PathBuf {
        self.scratch.join(layer.to_string())
    }

    /// Indexes each distinct layer of one platform's image, and publishes the signed artifact that lists the indexes,
    /// the startup files and the profile.
    pub(super) async fn image(
        &self,
        found: &FetchedManifest,
        diff_ids: &[String],
        config: &Value,
        profile: impl AsyncFnOnce() -> anyhow::Result<Option<Vec<u8>>>,
    ) -> anyhow::Result<Indexed> {
        let subject = Descriptor::of(&found.manifest.media_type, &found.bytes);
        let artifact = self.publisher.artifact(&subject.digest);

        let blob = |layer: &Descriptor| {
            anyhow::Ok(Blob {
                digest: sha256(&layer.digest)?,
                size: layer.size,
            })
        };
        let release = Release {
            name: &self.publisher.image,
            architecture: config["architecture"].as_str().unwrap_or_default(),
            layers: found.manifest.layers.iter().map(blob).collect::<Result<_, _>>()?,
            keys: &[self.key.public()],
        };

        // What this key has signed before is reused.
        let mut before = artifact.earlier().await?;
        let earlier = Arc::new(manifest_of(before.as_ref()));
        let known = match before {
            Some(_) => vec![earlier.clone()],
            None => self.publisher.related_to(&release).await,
        };
        let mut seen = HashSet::new();
        let distinct = Vec::from_iter(found.manifest.layers.iter().filter(|layer| seen.insert(&layer.digest)));
        let layer = async |layer: &&Descriptor| self.layer(layer, &known).await.with_context(|| layer.to_string());
        let concurrency = self.publisher.sandbox.as_ref().map_or(CONCURRENCY, |_| 1);
        let mut statements: Vec<Statement> = futures::stream::iter(&distinct)
            .map(layer)
            .buffer_unordered(concurrency)
            .try_collect()
            .await?;
        // Layers finish in any order, and sorting makes the result repeatable.
        statements.sort_by_key(|statement| statement.layer);

        let sources = self.sources(&found.manifest.layers, diff_ids, &statements)?;
        let startup = self
            .startup_files(&subject.digest, sources, &statements, &earlier, &known)
            .await?;

        let mut profile = profile().await?;
        // A build takes minutes, in which another run may have attached a profile.
        if self.has_built.load(Ordering::Relaxed) {
            before = artifact.earlier().await?;
        }

        // The first artifact of a key takes over the profile that another key has attached.
        if profile.is_none() && before.is_none() && !self.publisher.is_apart {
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
        let bytes = signed_index::manifest(&described, &statements, startup, profile, self.key);
        let bytes = artifact.finish(bytes, release.layer_tags(), before.as_ref()).await?;
        let was_there = before.as_ref().is_some_and(|before| before.bytes == bytes);
        let tag = artifact
            .publish(&bytes, before.as_ref(), self.publisher.tagging)
            .await?;
        self.publisher.add_related(&bytes);

        Ok(Indexed {
            platform: platform(config),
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

    /// Builds and pushes a layer's index, unless this key has signed a usable one before. Either way, the
    /// registry's copy is left in the scratch directory.
    async fn layer(&self, layer: &Descriptor, known: &[Arc<Manifest>]) -> anyhow::Result<Statement> {
        let mut bar = self.progress.layer(&layer.digest, layer.size);
        let digest = sha256(&layer.digest)?;
        let signed_in = |artifact: &Arc<Manifest>| Statement::verified(artifact, digest, &[self.key.public()]);
        if let Some(statement) = known.iter().find_map(signed_in) {
            match self.read_back(&statement, &self.publisher.pushed()).await {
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
            let file = Arc::new(file);
            while let Err(error) = self.destination.push(&descriptor(blob).digest, blob.size, &file).await {
                let pause = self.publisher.patience.and_then(|patience| patience(&error));
                tokio::time::sleep(pause.ok_or(error)?).await;
            }
        }

        // What the registry has stored is checked before the statement is returned for signing.
        let stored = Blobs::Beside(self.destination.location.clone());
        self.read_back(&statement, &stored).await.context(READING_BACK)?;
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
        let fetching = self.publisher.layers().fetch(layer.clone(), sender, bar.clone());
        let sandbox = self.publisher.sandbox.clone();
        let building = tokio::task::spawn_blocking(move || {
            let pass = Pass {
                digest,
                size,
                compression,
                recompresses: storage == ChunkStorage::Recompressed,
                index: &index,
                chunks: &chunks,
            };
            let statement = match sandbox {
                Some(sandbox) => sandbox.index(&pass, input)?,
                None => pass.run(input)?,
            };
            anyhow::Ok((statement, chunks))
        });
        let (fetched, built) = tokio::join!(fetching, building);

        // Only the download checks the layer's digest. Its error takes precedence, because it also breaks the tar.
        fetched.and(built.context("the indexing task failed")?)
    }

    pub(super) async fn read_back(&self, statement: &Statement, blobs: &Blobs) -> anyhow::Result<()> {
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

    /// Merges the indexes, and pushes the list of the files that the image's command is predicted to read at startup,
    /// unless the `earlier` artifact has an intact one signed with this key. Returns `None` if no file can be predicted.
    async fn startup_files<'i>(
        &self,
        image: &'i str,
        sources: Vec<Source>,
        statements: &[Statement],
        earlier: &Manifest,
        related: &[Arc<Manifest>],
    ) -> anyhow::Result<Option<StartupFiles<'i>>> {
        if let Some(files) = StartupFiles::verified(earlier, image, &[self.key.public()]) {
            match self.verify(files.list).await {
                Ok(()) => return self.merge(sources, statements, None).await.map(|_| Some(files)),
                Err(error) => tracing::warn!("the startup files are predicted again: {error:#}"),
            }
        }

        let notes = self.notes(related).await;
        let question = self.command.clone().map(|command| Question { command, notes });
        let Prediction { list, notes } = self.merge(sources, statements, question).await?;
        if list.is_empty() {
            return Ok(None);
        }

        self.has_built.store(true, Ordering::Relaxed);
        Ok(Some(StartupFiles {
            image,
            list: self.push(list).await?,
            notes: Some(self.push(notes).await?),
        }))
    }

    /// Returns the notes of the first of the `related` artifacts that has any.
    async fn notes(&self, related: &[Arc<Manifest>]) -> Vec<u8> {
        let keys = [self.key.public()];
        let of = |artifact: &Arc<Manifest>| StartupFiles::verified(artifact, image_of(artifact), &keys)?.notes;
        let Some(notes) = related.iter().find_map(of) else {
            return Vec::new();
        };
        let read = fetch::blob(&self.destination.location, &descriptor(notes), notes.size).await;
        let warn = |error| tracing::warn!("all startup files are read again for the prediction: {error:#}");
        read.map_err(warn).unwrap_or_default().into()
    }

    /// Pushes a small blob, and checks the registry's copy.
    async fn push(&self, bytes: Vec<u8>) -> anyhow::Result<Blob> {
        let blob = Blob::of_bytes(&bytes);
        self.destination
            .push_bytes(&descriptor(blob).digest, bytes.into())
            .await?;
        self.verify(blob).await.context(READING_BACK)?;
        Ok(blob)
    }

    /// Pushes a `new` startup profile. Without one, returns that of the `earlier` artifact after checking its blob.
    pub(super) async fn profile<'i>(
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

        let blob = self.push(bytes).await?;

        // Readers prefer the highest revision, so it rises whenever the profile changes.
        let revision = earlier.map_or(1, |earlier| {
            earlier.revision.saturating_add((earlier.blob != blob).into())
        });
        Ok(Some(StartupProfile { image, blob, revision }))
    }

    /// Returns the index of each layer. Fails if the image's configuration claims other diff IDs than the layers have.
    pub(super) fn sources(
        &self,
        layers: &[Descriptor],
        diff_ids: &[String],
        statements: &[Statement],
    ) -> anyhow::Result<Vec<Source>> {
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
        Ok(sources)
    }

    /// Merges indexes as a node does, and answers the `question`. Without a sandbox, the
    /// bootstrap stays in the scratch directory.
    pub(super) async fn merge(
        &self,
        sources: Vec<Source>,
        statements: &[Statement],
        question: Option<Question>,
    ) -> anyhow::Result<Prediction> {
        let holder = |statement: &Statement| match statement.chunks {
            Some(chunks) => (chunks.digest, self.publisher.pushed()),
            None => (statement.layer, self.publisher.layers()),
        };
        let blobs = statements.iter().map(holder).collect();
        let scratch = self.scratch.to_owned();
        let sandbox = self.publisher.sandbox.clone();
        let merge = move |read: startup::ReadBlob<'_>| match sandbox {
            Some(sandbox) => sandbox.merge(&sources, question, read),
            None => startup::merge_and_predict(&sources, question.as_ref(), &scratch, read),
        };
        startup::with_blobs(&blobs, merge).await
    }
}
