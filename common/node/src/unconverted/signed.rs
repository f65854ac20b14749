//! Finds the layer indexes that an image's publisher has attached to it, or that the index repository has, and checks
//! their signatures. An *artifact* is the manifest that lists them.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::{Either, select};
use futures::{StreamExt as _, TryStreamExt as _};
use nydus_control::socket::layers::Claim;
use nydus_rafs::Sha256;
use nydus_registry::image::Manifest;
use nydus_registry::registry::Reference;
use nydus_registry::signed_index::{Blob, Candidates, PublicKey, StartupFiles, StartupProfile, Statement, tag};
use nydus_registry::{Route, SourceError, Urgency};
use tokio::time::Instant;

use super::apart::Apart;
use super::cluster::claims_of;
use super::layers::{Layer, blobs_of};
use super::manifest::Pulled;
use super::{NotLazy, Options, READ_TIMEOUT, check_readable};

/// For each read once the image is known to have indexes. On a slow link its layers would take far longer.
pub const TRANSFER_TIMEOUT: Duration = Duration::from_secs(15);
pub const CONCURRENCY: usize = 16;
/// Keys whose artifacts are looked for by their tags.
pub(super) const MAX_TAGS: usize = 4;
const CHECKING_BLOBS: &str = "checking its blobs; `nydusify index` restores those of its artifact";

/// The IDs of keys.
pub type Signers = BTreeSet<String>;

/// What an artifact says about an image, with valid signatures.
#[derive(Debug)]
pub struct Signed {
    pub layers: Vec<Layer>,
    pub signers: Signers,
    pub startup_files: Option<Blob>,
    pub profile: Option<Blob>,
    /// Its manifest.
    pub artifact: Bytes,
    /// Whether the image has no artifact of its own, so that `layers` may be only its lowest.
    pub is_of_other_version: bool,
}

impl Signed {
    /// Takes layers with the IDs of their keys, and the hints that `artifact` has for the image with this digest.
    pub fn new(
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
    pub fn apart(mut self) -> Self {
        for layer in &mut self.layers {
            layer.is_apart = true;
        }
        self
    }
}

/// The manifest of an artifact that a search has found.
#[derive(Debug)]
pub struct Artifact {
    bytes: Bytes,
    /// Whether it is in the index repository.
    is_apart: bool,
}

/// Where the artifact of an image is looked for, and whose signatures count.
#[derive(Debug)]
pub struct Lookup {
    pub keys: Vec<PublicKey>,
    /// To the image's repository.
    pub route: Route,
    pub apart: Option<Apart>,
    /// The indexer attaches nothing, so with only its key no other version has an artifact beside it.
    pub(super) searches_beside: bool,
    /// When the search among other versions ends.
    pub deadline: Instant,
}

impl Lookup {
    /// `keys` are those that the node trusts now.
    pub fn new(options: &Options, keys: Vec<PublicKey>, route: Route, apart: Option<Apart>) -> Self {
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
    pub async fn find(&self, pulled: &Pulled) -> Result<(Signed, Option<&Apart>)> {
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
    pub async fn find_artifact(&self, pulled: &Pulled) -> Result<Artifact> {
        let (signed, apart) = self.find(pulled).await?;
        Ok(Artifact {
            bytes: signed.artifact,
            is_apart: apart.is_some(),
        })
    }

    /// As [`Self::find`], with the outcome of a search that has begun earlier.
    pub async fn finish(&self, early: Option<Result<Artifact>>, pulled: &Pulled) -> Result<(Signed, Option<&Apart>)> {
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
    pub async fn check(&self, signed: &Signed, apart: Option<&Apart>) -> Result<()> {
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

/// Fails as a pull would on a node without the image's layers, but stores nothing. Returns by what it is lazy.
pub async fn forecast(lookup: &Lookup, pulled: &Pulled, image: &Reference) -> Result<&'static str> {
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

pub fn explain_missing(error: anyhow::Error) -> anyhow::Error {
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

pub async fn promptly<T>(request: impl Future<Output = T>) -> Result<T> {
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
pub fn signed(layer: &Layer, artifact: &Manifest, keys: &[PublicKey]) -> Result<(Layer, String), NotLazy> {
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
