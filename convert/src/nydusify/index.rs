//! `nydusify index`: publishes signed layer indexes of an image, which stays as it is.
//!
//! The artifact becomes visible only after its indexes have been read back and merged, as a node does.

mod artifact;
pub mod parser;
pub(super) mod privacy;
mod profiles;
mod related;
mod run;
pub(super) mod sandbox;
mod startup;

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nydus_rafs::{Digest, profile};
use nydus_registry::image::Manifest;
use nydus_registry::registry::Reference;
use nydus_registry::signed_index::{Blob, SigningKey, StartupProfile, Statement};
use serde_json::Value;

pub use self::artifact::Tagging;
use self::artifact::{Artifact, Earlier};
use self::run::Run;
use self::sandbox::Sandbox;
use super::transfer::fetch::{self, FetchedManifest, NydusImages, PlatformFilter};
use super::transfer::location::Location;
use super::transfer::mirror::ThroughMirror;
use super::transfer::progress::Progress;
use super::transfer::push::Destination;
use super::transfer::referrers::Repository;
use super::transfer::store::Blobs;
use crate::oci::{Descriptor, Index, Platform, names};
use crate::prefetch::predict::Command;

/// The image of one platform, with its artifact.
#[derive(Debug)]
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

/// Publishes a signed index for each wanted Linux platform of an image. `tagging` says when the artifact also gets a
/// tag. `work_dir` must exist.
///
/// # Errors
///
/// If the image is damaged or no plain Linux image, or the artifact cannot be pushed and found again.
pub async fn index(
    image: &Reference,
    location: &Location,
    wanted: &PlatformFilter,
    key: &SigningKey,
    tagging: Tagging,
    work_dir: &Path,
    progress: &Progress,
) -> anyhow::Result<Vec<Indexed>> {
    let publisher = Publisher::new(image, location, key, progress)?.with_tagging(tagging);
    publisher.index_all(image.target(), wanted, work_dir).await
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

/// Returns the pause after which a push that has failed so is repeated.
pub(super) type Patience<'p> = &'p (dyn Fn(&anyhow::Error) -> Option<Duration> + Sync);

/// Reads and writes the artifacts that one key signs for the images of one repository.
#[derive(derive_more::Debug)]
pub struct Publisher<'p> {
    /// An image of the repository that `source` is. Versions near its tag may have indexes that can be reused.
    image: Reference,
    source: &'p Location,
    /// The `data_dir` of a mirror through which blobs are read.
    mirror: Option<&'p Path>,
    /// These two have the artifacts.
    repository: Repository<'p>,
    destination: Destination,
    /// Whether that is another repository than `source`.
    is_apart: bool,
    /// Whether that repository may show private images to anonymous readers.
    allows_public: bool,
    /// That repository as any pod can read it, with the identity of its node.
    for_pods: Option<Location>,
    #[debug(skip)]
    patience: Option<Patience<'p>>,
    key: &'p SigningKey,
    tagging: Tagging,
    progress: &'p Progress,
    /// Parses the layers in place of this process.
    sandbox: Option<Arc<Sandbox>>,
    /// The artifacts of other images, whose indexes serve for the layers that are the same.
    related: Mutex<Vec<Arc<Manifest>>>,
}

impl<'p> Publisher<'p> {
    /// Returns one that attaches each artifact to its image.
    ///
    /// # Errors
    ///
    /// If `location` is no registry.
    pub fn new(
        image: &Reference,
        location: &'p Location,
        key: &'p SigningKey,
        progress: &'p Progress,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            image: image.clone(),
            source: location,
            mirror: None,
            repository: Repository::of(location)?,
            destination: Destination::new(location.clone(), image.clone(), location),
            is_apart: false,
            allows_public: false,
            for_pods: None,
            patience: None,
            key,
            tagging: Tagging::IfNeeded,
            progress,
            sandbox: None,
            related: Mutex::default(),
        })
    }

    /// Leaves the artifacts in the repository of [`Self::new`], and only reads the images from `source`, which is
    /// the repository of `image`. Unless the first refuses anonymous readers, it takes only images that are public in its own registry.
    #[must_use]
    pub fn for_images_of(self, image: &Reference, source: &'p Location) -> Self {
        Self {
            image: image.clone(),
            source,
            is_apart: true,
            ..self
        }
    }

    /// With `true`, the repository of [`Self::new`] takes every image, whoever can read it.
    #[must_use]
    pub fn allowing_public(self, allows_public: bool) -> Self {
        Self { allows_public, ..self }
    }

    /// Sets when an attached artifact also gets a tag.
    #[must_use]
    pub fn with_tagging(self, tagging: Tagging) -> Self {
        Self { tagging, ..self }
    }

    pub(super) fn with_sandbox(self, sandbox: Arc<Sandbox>, patience: Patience<'p>) -> Self {
        Self {
            sandbox: Some(sandbox),
            patience: Some(patience),
            ..self
        }
    }

    /// Returns one for a node, whose mirror has this `data_dir`.
    pub(super) fn on_node(self, data_dir: &'p Path, for_pods: Location) -> Self {
        Self {
            mirror: Some(data_dir),
            for_pods: Some(for_pods),
            ..self
        }
    }

    /// Returns the place of the images' layers.
    fn layers(&self) -> Blobs {
        let mirror = self.mirror.map(|data_dir| ThroughMirror::to(&self.image, data_dir));
        Blobs::through(mirror.as_ref(), self.source)
    }

    /// Returns the place of what earlier runs have pushed.
    fn pushed(&self) -> Blobs {
        let mirror = self
            .mirror
            .map(|data_dir| ThroughMirror::to(&self.destination.name, data_dir));
        Blobs::through(mirror.as_ref(), &self.destination.location)
    }

    /// Indexes each wanted Linux platform of the image with this tag or digest. `work_dir` must exist.
    ///
    /// # Errors
    ///
    /// As [`index`].
    pub async fn index_all(
        &self,
        target: &str,
        wanted: &PlatformFilter,
        work_dir: &Path,
    ) -> anyhow::Result<Vec<Indexed>> {
        let (found, _) = fetch::manifests(self.source, target, wanted, NydusImages::Exclude).await?;

        let mut indexed = Vec::new();
        for found in &found {
            ensure!(
                !fetch::is_nydus(found),
                "it is a Nydus image, which is lazy without a layer index"
            );
            let config = fetch::config(self.source, &found.manifest.config).await?;
            ensure!(
                config["rootfs"].is_object() || found.manifest.layers.is_empty(),
                "it is an artifact, and no container image"
            );
            let platform = platform(&config);
            if config["os"].as_str().is_some_and(|os| !["", "linux"].contains(&os)) || found.manifest.layers.is_empty()
            {
                tracing::warn!(
                    platform,
                    "passing over an image that has no layers, or is not for Linux"
                );
                continue;
            }

            let scratch = tempfile::tempdir_in(work_dir)
                .with_context(|| format!("writing to the work directory {}", work_dir.display()))?;
            let one = self.index(found, &config, scratch.path(), async || Ok(None)).await;
            indexed.push(one.with_context(|| format!("for {platform}"))?);
        }
        ensure!(!indexed.is_empty(), "it has no image for Linux with layers");
        Ok(indexed)
    }

    /// Returns whether each `wanted` platform of `target` has an artifact. It reads one manifest, and verifies nothing.
    ///
    /// # Errors
    ///
    /// If the registry does not answer, or lacks the image.
    pub async fn has_all(&self, target: &str, wanted: &PlatformFilter) -> anyhow::Result<bool> {
        let document = fetch::document(self.source, target).await?;
        if !document.is_index() {
            return self.has(&document.digest).await;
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
            if !self.has(&entry.digest).await? {
                return Ok(false);
            }
        }
        Ok(!images.is_empty())
    }

    /// Returns whether the image with this manifest has an artifact.
    pub(super) async fn has(&self, image: &str) -> anyhow::Result<bool> {
        self.artifact(image).exists().await
    }

    /// Fails unless what is made from these blobs of the image with this manifest may be pushed now.
    pub(super) async fn admit(&self, image: &str, blobs: &[String]) -> anyhow::Result<()> {
        // An attached artifact has the readers of its image.
        if !self.is_apart || self.allows_public {
            return Ok(());
        }
        privacy::admit(&self.destination, self.for_pods.as_ref(), self.source, image, blobs).await
    }

    fn artifact<'a>(&'a self, subject: &'a str) -> Artifact<'a> {
        Artifact {
            repository: self.repository,
            destination: &self.destination,
            subject,
            key: self.key.public(),
            is_apart: self.is_apart,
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
        let blobs = found.manifest.layers.iter().chain([&found.manifest.config]);
        let blobs = Vec::from_iter(blobs.map(|blob| blob.digest.clone()));
        self.admit(&Descriptor::of("", &found.bytes).digest, &blobs).await?;
        Run::new(self, scratch, Command::of(config))
            .image(found, &diff_ids, config, profile)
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

    /// Writes the bootstrap of an indexed image into `scratch`, with its profile if it has one.
    pub(super) async fn download(&self, found: &FetchedManifest, scratch: &Path) -> anyhow::Result<()> {
        let unsigned = "it has no index that this key has signed: run `nydusify index` on it first";
        let image = Descriptor::of("", &found.bytes).digest;
        let keys = [self.key.public()];
        let artifact = self.artifact(&image).earlier().await?.context(unsigned)?;
        let artifact: Manifest = serde_json::from_slice(&artifact.bytes).context(unsigned)?;

        // Each layer's index is downloaded once its signature is verified. Merging them yields the bootstrap.
        let run = Run::new(self, scratch, None);
        let mut statements = Vec::new();
        for layer in &found.manifest.layers {
            let statement = Statement::verified(&artifact, sha256(&layer.digest)?, &keys).context(unsigned)?;
            run.read_back(&statement, &self.pushed()).await?;
            statements.push(statement);
        }
        let diff_ids = Vec::from_iter(
            statements
                .iter()
                .map(|statement| format!("sha256:{}", statement.diff_id)),
        );
        let sources = run.sources(&found.manifest.layers, &diff_ids, &statements)?;
        run.merge(sources, &statements, None).await?;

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
