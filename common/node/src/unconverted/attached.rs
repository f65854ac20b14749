//! Finds the Nydus image that an image index lists beside an unconverted one, or that refers to it.

use std::cmp::Reverse;

use anyhow::{Result, ensure};
use nydus_registry::Route;
use nydus_registry::image::{Descriptor, Manifest};
use nydus_registry::registry::Reference;
use nydus_registry::signed_index::{REVISION, revision};

use super::Options;
use super::manifest::Pulled;
use crate::labels;

const NYDUS_MANIFEST: &str = "application/vnd.nydus.image.manifest.v1+json";
const NYDUS_FEATURE: &str = "nydus.remoteimage.v1";
/// Manifests that are read; signatures and attestations are among the referrers too.
const MAX_CANDIDATES: usize = 4;

/// A manifest that may be the Nydus variant, and the digest of the index if that lists it.
type Candidate = (Descriptor, Option<String>);

/// Returns the bootstrap layer of the image's Nydus variant, and the digest of the index if that lists it.
pub async fn find(
    options: &Options,
    route: &Route,
    pulled: &Pulled,
    reference: &Reference,
) -> Result<Option<(Descriptor, Option<String>)>> {
    let in_index = listed_candidates(options, route, pulled, reference);
    let referring = referring_candidates(options, route, pulled);
    let (in_index, referring) = tokio::join!(in_index, referring);
    for (candidate, index) in Vec::from_iter(in_index.iter().chain(&referring).flatten().take(MAX_CANDIDATES)) {
        let Some(manifest) = route.manifest(&candidate.digest).await?.filter(|it| !it.is_index()) else {
            continue;
        };
        let top = serde_json::from_slice::<Manifest>(&manifest.bytes)
            .ok()
            .and_then(|mut it| it.layers.pop());
        if let Some(top) = top.filter(|layer| layer.annotations.contains_key(labels::NYDUS_BOOTSTRAP)) {
            ensure!(
                top.media_type.ends_with("gzip"),
                "its bootstrap layer is a {:?}",
                top.media_type
            );
            return Ok(Some((top, index.clone())));
        }
    }

    // A failed lookup counts only if the other one has found no variant.
    in_index.and(referring).map(|_| None)
}

/// Returns the candidates that the image's index lists beside the pulled manifest.
async fn listed_candidates(
    options: &Options,
    route: &Route,
    pulled: &Pulled,
    reference: &Reference,
) -> Result<Vec<Candidate>> {
    if !options.index_detect || reference.target() == pulled.digest {
        return Ok(Vec::new());
    }
    let index = route.manifest(reference.target()).await?;
    let Some(index) = index.filter(|index| index.is_index()) else {
        return Ok(Vec::new());
    };
    let manifests = serde_json::from_slice::<Manifest>(&index.bytes)?.manifests;
    let listed = beside(manifests, &pulled.digest).into_iter();
    Ok(listed.map(|manifest| (manifest, Some(index.digest.clone()))).collect())
}

/// Returns the referrers of the pulled manifest that may be Nydus images, the highest revision first.
async fn referring_candidates(options: &Options, route: &Route, pulled: &Pulled) -> Result<Vec<Candidate>> {
    if !options.referrer_detect {
        return Ok(Vec::new());
    }
    let mut referrers = route.referrers(&pulled.digest).await?.unwrap_or_default();
    // Without an artifact type, registries state that of the configuration.
    referrers.retain(|it| {
        let kind = &it.artifact_type;
        kind.is_empty() || kind.contains("nydus") || kind.contains(".image.")
    });
    referrers.sort_by_key(|it| Reverse(revision(it.annotation(REVISION))));
    Ok(referrers.into_iter().map(|manifest| (manifest, None)).collect())
}

/// Returns the Nydus manifests for the platform of the manifest `digest`; none if the index does not list that, because
/// the tag has moved.
fn beside(mut manifests: Vec<Descriptor>, digest: &str) -> Vec<Descriptor> {
    let platform = |it: &Descriptor| {
        it.platform
            .as_ref()
            .map(|it| (it.os.clone(), it.architecture.clone(), it.variant.clone()))
    };
    let own = manifests
        .iter()
        .find(|manifest| manifest.digest == digest)
        .map(platform);
    manifests.retain(|manifest| {
        Some(platform(manifest)) == own
            && (manifest.artifact_type == NYDUS_MANIFEST || manifest.features().any(|it| it == NYDUS_FEATURE))
    });
    manifests
}
