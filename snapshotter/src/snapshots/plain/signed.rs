//! Stages an image from the layer indexes that its publisher has attached to it, or that the index repository has,
//! if one of the node's keys has signed them.
//!
//! They count as this node's own while it has that key, and so need no proof. No index is parsed before it has matched
//! the digest that the signature covers.

use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::{Either, select};
use futures::{StreamExt as _, TryStreamExt as _};
use nydus_control::socket::plain::Claim;
use nydus_host::text;
use nydus_rafs::{Sha256, profile};
use nydus_registry::image::Manifest;
use nydus_registry::registry::Reference;
use nydus_registry::signed_index::{Blob, Candidates, PublicKey, StartupFiles, StartupProfile, Statement, tag};
use nydus_registry::{Route, SourceError, Urgency};
use tokio::time::Instant;

use super::apart::Apart;
use super::cluster::claims_of;
use super::manifest::Pulled;
use super::signers::Signers;
use super::stack::{Layer, Staged, base_of, blobs_of, index_in, layers_of, startup_files_in};
use super::{MIN_REMAINING, NotLazy, Options, PlainImages, READ_TIMEOUT, check_readable};
use crate::blocking;
use crate::labels::{self, Content, Labels};
use crate::meta::Record;
use crate::snapshots::fetcher::Transfer;

/// For each read once the image is known to have indexes. On a slow link its layers would take far longer.
pub(super) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(15);
/// All indexes may take that long, and a second for each so many bytes.
const MIN_RATE: u64 = 256 << 10;
const CONCURRENCY: usize = 16;
/// Keys whose artifacts are looked for by their tags.
pub(super) const MAX_TAGS: usize = 4;
/// A base that has to be downloaded again may be this fraction of the new layers. A large update on a small base is
/// still worth its lazy start.
const DISCARDED_FRACTION: u64 = 10;
const CHECKING_BLOBS: &str = "checking its blobs; `nydusify index` restores those of its artifact";

/// What an artifact says about an image, with valid signatures.
pub(super) struct Signed {
    pub(super) layers: Vec<Layer>,
    pub(super) signers: Signers,
    startup_files: Option<Blob>,
    profile: Option<Blob>,
    /// Its manifest.
    artifact: Bytes,
    /// Whether the image has no artifact of its own, so that `layers` may be only its lowest.
    pub(super) is_of_other_version: bool,
}

impl Signed {
    /// Takes layers with the IDs of their keys, and the hints that `artifact` has for the image with this digest.
    pub(super) fn new(
        layers: Vec<(Layer, String)>,
        artifact: &Manifest,
        bytes: Bytes,
        image: &str,
        keys: &[PublicKey],
    ) -> Self {
        let (layers, signers) = layers.into_iter().unzip();
        Self {
            layers,
            signers,
            startup_files: StartupFiles::verified(artifact, image, keys).map(|files| files.list),
            profile: StartupProfile::verified(artifact, image, keys).map(|profile| profile.blob),
            artifact: bytes,
            is_of_other_version: false,
        }
    }

    /// Marks its layers as those of the index repository.
    pub(super) fn apart(mut self) -> Self {
        for layer in &mut self.layers {
            layer.is_apart = true;
        }
        self
    }
}

/// The manifest of an artifact that a search has found.
#[derive(Debug)]
pub(super) struct Artifact {
    bytes: Bytes,
    /// Whether it is in the index repository.
    is_apart: bool,
}

/// Where the artifact of an image is looked for, and whose signatures count.
#[derive(Debug)]
pub(super) struct Lookup {
    pub(super) keys: Vec<PublicKey>,
    /// To the image's repository.
    pub(super) route: Route,
    pub(super) apart: Option<Apart>,
    /// The indexer attaches nothing, so with only its key no other version has an artifact beside it.
    pub(super) searches_beside: bool,
    /// When the search among other versions ends.
    pub(super) deadline: Instant,
}

impl Lookup {
    /// `keys` are those that the node trusts now.
    pub(super) fn new(options: &Options, keys: Vec<PublicKey>, route: Route, apart: Option<Apart>) -> Self {
        Self {
            keys,
            route,
            apart,
            searches_beside: !options.index_keys.is_empty(),
            deadline: Instant::now() + READ_TIMEOUT,
        }
    }

    /// Returns all layers of an image with their signed indexes, and the index repository if they are from there. The
    /// image's own artifact is preferred.
    pub(super) async fn find(&self, pulled: &Pulled) -> Result<(Signed, Option<&Apart>)> {
        let attached = pin!(async { Ok((find_attached(&self.keys, &self.route, pulled).await?, None)) });
        let Some(apart) = &self.apart else {
            return attached.await;
        };
        let kept = pin!(async { Ok((apart.find(&self.keys, pulled).await?, Some(apart))) });
        match select(attached, kept).await {
            Either::Left((Ok(found), _)) => Ok(found),
            Either::Left((Err(of_image), kept)) => kept.await.map_err(|other| reason(of_image, other)),
            Either::Right((kept, attached)) => {
                let attached = attached.await;
                attached.or_else(|of_image| kept.map_err(|other| reason(of_image, other)))
            }
        }
    }

    /// As [`Self::find`], for an image whose diff IDs are not known yet.
    pub(super) async fn find_artifact(&self, pulled: &Pulled) -> Result<Artifact> {
        let (signed, apart) = self.find(pulled).await?;
        Ok(Artifact {
            bytes: signed.artifact,
            is_apart: apart.is_some(),
        })
    }

    /// As [`Self::find`], with the outcome of a search that has begun earlier.
    pub(super) async fn finish(
        &self,
        early: Option<Result<Artifact>>,
        pulled: &Pulled,
    ) -> Result<(Signed, Option<&Apart>)> {
        let Some(early) = early else {
            return self.find(pulled).await;
        };
        let artifact = early?;
        let signed = verified(artifact.bytes, &self.keys, pulled)?;
        Ok(match self.apart.as_ref().filter(|_| artifact.is_apart) {
            Some(apart) => (signed.apart(), Some(apart)),
            None => (signed, None),
        })
    }

    /// Fails unless nydusd can read the data of these layers, and may do so.
    async fn check(&self, signed: &Signed, apart: Option<&Apart>) -> Result<()> {
        if let Some(apart) = apart {
            return apart.check(&self.route, &signed.layers).await;
        }
        let mut blobs = blobs_of(&signed.layers);
        if signed.is_of_other_version {
            // Only an image's own artifact shows that it has the layers from which chunks were recompressed.
            let recompressed = signed.layers.iter().filter(|layer| layer.chunks.is_some());
            blobs.extend(recompressed.map(|layer| layer.digest.clone()));
        }
        check_readable(&self.route, blobs).await.map_err(explain_missing)
    }
}

/// Fetches the signed indexes of an image's layers, and merges them into a bootstrap. Also returns what to log as their
/// source. Fails with a [`NotLazy`] if the image has none, or lazy loading would save too little.
pub(super) async fn stage(
    images: &PlainImages,
    pulled: &Pulled,
    labels: &Labels,
    image: &Reference,
    parent: Option<&Record>,
) -> Result<(&'static str, Staged)> {
    ensure!(images.options.uses_signatures(), NotLazy::Off);
    ensure!(
        parent.is_none() || pulled.remaining(pulled.layers.len()) >= MIN_REMAINING,
        NotLazy::Small
    );

    let (lookup, early) = images.lookups.for_pull(labels).await?;
    let (found, apart) = lookup.find_lowest(early, pulled, image).await?;
    let route = apart.map_or(&lookup.route, |apart| &apart.route);
    let layers = &found.layers;
    let remaining = pulled.remaining(layers.len());

    // nydusd cannot read unpacked layers that are not of the base, such as those on another lazy layer. If containerd
    // has discarded their blobs they must be fetched again, which pays only if they are small.
    if parent.is_some_and(|parent| labels::content(&parent.labels) == Content::Files) {
        ensure!(
            discarded_bytes(images, pulled).await? <= remaining / DISCARDED_FRACTION,
            NotLazy::DiscardedBase
        );
    }

    // Indexes that the layers below already hold are linked instead of fetched.
    let staged = Staged::signed(&images.tools.scratch, layers, &found.signers).await?;
    let mut missing = claims_of(layers);
    for (held, path) in held_indexes(images, parent).await? {
        let wanted = missing.get(&held.layer);
        if wanted.is_some_and(|wanted| wanted.sha256 == held.sha256) {
            tokio::fs::hard_link(&path, staged.index(&held.layer))
                .await
                .with_context(|| format!("linking {}", path.display()))?;
            missing.remove(&held.layer);
        }
    }
    let size = missing.values().fold(0, |sum, claim| claim.size.saturating_add(sum));
    let is_whole = parent.is_none() && !found.is_of_other_version;
    ensure!(is_whole || size < remaining, NotLazy::LargeIndexes);

    // nydusd starts while the indexes arrive.
    images.daemons.start_ahead();
    let fetch = async {
        let fetches = Vec::from_iter(missing.values().map(|claim| fetch_index(route, claim, &staged)));
        let all = futures::stream::iter(fetches)
            .buffer_unordered(CONCURRENCY)
            .try_collect::<()>();
        if let Some(apart) = apart {
            let files = Vec::from_iter(missing.keys().map(|layer| staged.index(layer)));
            return apart.transfer(all, &files).await;
        }
        // Nobody has asked for the pull of an image without an artifact to wait.
        let least = if found.is_of_other_version {
            READ_TIMEOUT
        } else {
            TRANSFER_TIMEOUT
        };
        let limit = least + Duration::from_secs(size / MIN_RATE);
        tokio::time::timeout(limit, all)
            .await
            .with_context(|| format!("its signed indexes have not arrived within {limit:?}"))?
    };
    let list = startup_files_in(staged.path());
    let list = fetch_hint(route, found.startup_files, list, "list of startup files");
    let profile = staged.image().join(profile::FILE_NAME);
    let profile = fetch_hint(route, found.profile, profile, "startup profile");
    let fetch = async {
        tokio::try_join!(fetch, list, profile)
            .map(drop)
            .map_err(explain_missing)
    };
    images
        .merge_fetched(&staged, layers, fetch, lookup.check(&found, apart))
        .await?;

    let source = if found.is_of_other_version {
        "the signed index of another version"
    } else {
        "its signed index"
    };
    if apart.is_none() {
        lookup.share(layers, &found.artifact);
    }
    Ok((source, staged.sync().await?))
}

/// Returns the size of the layers below this one that nydusd has to read, and containerd's content store lacks.
async fn discarded_bytes(images: &PlainImages, pulled: &Pulled) -> Result<u64> {
    let store = images.daemons.repositories().blob_directory().await?;
    let base = pulled.layers[base_of(&pulled.layers)..pulled.position].to_vec();
    blocking::run(move || {
        let is_stored = |layer: &Layer| store.as_ref().is_some_and(|store| store.join(&layer.digest).is_file());
        Ok(base
            .iter()
            .filter(|layer| !is_stored(layer))
            .fold(0, |sum, layer| layer.size.saturating_add(sum)))
    })
    .await
}

async fn fetch_index(route: &Route, claim: &Claim, staged: &Staged) -> Result<()> {
    let transfer = Transfer::awaited(route, claim.sha256.parse()?, claim.size);
    let fetched = transfer.to_file(&staged.index(&claim.layer)).await;
    fetched.with_context(|| format!("fetching the signed index of its layer sha256:{}", claim.layer))
}

/// The image is lazy without a hint too.
async fn fetch_hint(route: &Route, hint: Option<Blob>, path: PathBuf, name: &str) -> Result<()> {
    let Some(Blob { digest, size }) = hint else {
        return Ok(());
    };
    let partial = path.with_extension("partial");
    let transfer = Transfer::awaited(route, digest.into(), size);
    let fetched = promptly(Box::pin(transfer.to_file(&partial))).await;
    match fetched.flatten() {
        Ok(()) => tokio::fs::rename(partial, &path)
            .await
            .with_context(|| format!("writing {}", path.display()))?,
        Err(error) => {
            tracing::warn!(error = text::report(&*error), "an image starts without its {name}");
        }
    }
    Ok(())
}

/// Fails as [`stage`] would on a node without the image's layers, but stores nothing. Returns by what it is lazy.
pub(super) async fn forecast(lookup: &Lookup, pulled: &Pulled, image: &Reference) -> Result<&'static str> {
    let (found, apart) = lookup.find_lowest(None, pulled, image).await?;
    let route = apart.map_or(&lookup.route, |apart| &apart.route);
    let claims = claims_of(&found.layers).into_values();
    let checks = Vec::from_iter(claims.map(|claim| check_index(route, claim)));
    let indexes = futures::stream::iter(checks)
        .buffer_unordered(CONCURRENCY)
        .try_collect::<()>();
    let indexes = async { indexes.await.context(CHECKING_BLOBS) };
    tokio::try_join!(indexes, lookup.check(&found, apart))?;
    Ok(if found.is_of_other_version {
        "its lower layers, by the signed layer indexes of another version"
    } else {
        "by its signed layer indexes"
    })
}

fn explain_missing(error: anyhow::Error) -> anyhow::Error {
    if error.downcast_ref().is_some_and(SourceError::is_missing) {
        error.context(CHECKING_BLOBS)
    } else {
        error
    }
}

async fn check_index(route: &Route, claim: &Claim) -> Result<()> {
    let mut stream = route.stream(&claim.sha256.parse()?, Urgency::Demand).await?;
    let mut hasher = Sha256::default();
    let mut size = 0;
    while size <= claim.size
        && let Some(bytes) = stream.next().await?
    {
        size += bytes.len() as u64;
        hasher.update(&bytes);
    }
    ensure!(
        hasher.finish().to_string() == claim.sha256,
        "{} has sent a damaged copy of blob {}",
        route.place(),
        claim.sha256
    );
    Ok(())
}

/// Returns the trusted indexes in the snapshot of the layer below.
async fn held_indexes(images: &PlainImages, parent: Option<&Record>) -> Result<Vec<(Claim, PathBuf)>> {
    let Some(parent) = parent.filter(|parent| labels::is_skipped(&parent.labels)).cloned() else {
        return Ok(Vec::new());
    };
    let layout = images.layout.clone();
    blocking::run(move || {
        let claims = layers_of(&layout, &parent)?.into_iter().filter_map(|layer| layer.claim);
        let with_path = |claim: Claim| (claim.clone(), index_in(&layout.snapshot(parent.id), &claim.layer));
        Ok(claims
            .filter(|claim| claim.signer.is_none())
            .map(with_path)
            .filter(|(_, path)| path.exists())
            .collect())
    })
    .await
}

/// Reads the artifact that is attached to an image. An image without one costs two requests, or three without the
/// referrers API.
///
/// The tag of the first key is the quicker way, and works also where a registry refuses or loses the list of referrers.
async fn find_attached(keys: &[PublicKey], route: &Route, pulled: &Pulled) -> Result<Signed> {
    let tags = Vec::from_iter(keys.iter().take(MAX_TAGS).map(|key| tag(&pulled.digest, &key.id())));
    let (first, others) = tags.split_at(tags.len().min(1));
    let tagged = pin!(first_signed(first, NotLazy::Unsigned, keys, route, pulled));
    let listed = pin!(async {
        let listed = promptly(Box::pin(route.signed_indexes(&pulled.digest))).await?;
        let listed = listed
            .context("looking for its signed index")?
            .context(NotLazy::Unsigned)?;
        let Candidates { mut digests, other_key } = Candidates::among(&listed, keys);
        // The list under the fallback tag keeps only one of two that were added at once.
        digests.extend(others.iter().filter(|_| other_key.is_some()).cloned());
        let absent = other_key.map_or(NotLazy::Unsigned, NotLazy::OtherKey);
        first_signed(&digests, absent, keys, route, pulled).await
    });
    // The list knows all keys, and so has the better reason. If it alone fails, the search among other versions goes on.
    let reason = |of_list: anyhow::Error, of_tag: anyhow::Error| match of_tag.downcast_ref() {
        Some(NotLazy::Unsigned) => NotLazy::from(of_list).into(),
        _ => reason(of_list, of_tag),
    };
    match select(tagged, listed).await {
        Either::Left((Ok(found), _)) | Either::Right((Ok(found), _)) => Ok(found),
        Either::Left((Err(of_tag), listed)) => listed.await.map_err(|of_list| reason(of_list, of_tag)),
        Either::Right((Err(of_list), tagged)) => tagged.await.map_err(|of_tag| reason(of_list, of_tag)),
    }
}

/// Returns the `better` reason, unless that only says that nothing was found.
fn reason(better: anyhow::Error, other: anyhow::Error) -> anyhow::Error {
    if better.downcast_ref() == Some(&NotLazy::Unsigned) {
        other
    } else {
        better
    }
}

async fn promptly<T>(request: impl Future<Output = T>) -> Result<T> {
    let late = || format!("its registry has not answered the requests for signed indexes within {READ_TIMEOUT:?}");
    tokio::time::timeout(READ_TIMEOUT, request).await.with_context(late)
}

/// Reads the artifacts with these tags or digests until one has all signatures. Fails with the fault of the first one,
/// or with `absent` if none exists.
pub(super) async fn first_signed(
    targets: &[String],
    absent: NotLazy,
    keys: &[PublicKey],
    route: &Route,
    pulled: &Pulled,
) -> Result<Signed> {
    let mut first_fault = None;
    for target in targets {
        let read = promptly(Box::pin(route.signed_index(target)))
            .await?
            .context("reading its signed index");
        // The list under the fallback tag outlives its entries.
        let Some(read) = read.transpose() else { continue };
        match read.and_then(|artifact| verified(artifact.bytes, keys, pulled)) {
            Ok(found) => return Ok(found),
            Err(fault) => first_fault = first_fault.or(Some(fault)),
        }
    }
    Err(first_fault.unwrap_or_else(|| absent.into()))
}

fn verified(bytes: Bytes, keys: &[PublicKey], pulled: &Pulled) -> Result<Signed> {
    let artifact = serde_json::from_slice(&bytes).context("the manifest of its signed index is malformed")?;
    let layers = pulled.layers.iter().map(|layer| signed(layer, &artifact, keys));
    let layers = layers.collect::<Result<_, _>>()?;
    Ok(Signed::new(layers, &artifact, bytes, &pulled.digest, keys))
}

/// Returns a layer with its signed index, and the ID of the key.
pub(super) fn signed(layer: &Layer, artifact: &Manifest, keys: &[PublicKey]) -> Result<(Layer, String), NotLazy> {
    let by_key = |key: &PublicKey| {
        let digest = layer.digest.parse().ok()?;
        let statement = Statement::verified(artifact, digest, std::slice::from_ref(key))?;
        Some((statement, key.id()))
    };
    let (statement, signer) = keys
        .iter()
        .find_map(by_key)
        .ok_or_else(|| NotLazy::BadSignature(layer.digest.clone()))?;
    let diff_id = statement.diff_id.to_string();
    // In a forecast, the layer has no diff ID to compare.
    if !layer.diff_id.is_empty() && layer.diff_id != diff_id {
        return Err(NotLazy::Failed(format!(
            "it claims another diff ID for its layer sha256:{} than the signed one",
            layer.digest
        )));
    }

    // `signer` names another node whose index needs verifying. A publisher's index counts as this node's own.
    let claim = Claim {
        layer: layer.digest.clone(),
        diff_id,
        sha256: statement.index.digest.to_string(),
        size: statement.index.size,
        signer: None,
        is_held: false,
    };
    let layer = Layer {
        claim: Some(claim),
        chunks: statement.chunks.map(|chunks| chunks.digest.to_string()),
        ..layer.clone()
    };
    Ok((layer, signer))
}
