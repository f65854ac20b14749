//! Stages an image from the Nydus image that its index lists beside it, or that refers to it.
//!
//! The bootstrap describes the whole image, so only the topmost layer gets it. The lower ones are indexed if another
//! image needs them.

use std::cmp::Reverse;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nydus_registry::Route;
use nydus_registry::image::{Descriptor, Manifest};
use nydus_registry::registry::Reference;
use nydus_registry::signed_index::{REVISION, revision};

use super::manifest::{Pulled, hex};
use super::stack::{Layer, Staged};
use super::{MIN_REMAINING, Options, PlainImages, READ_TIMEOUT, check_readable};
use crate::blocking;
use crate::daemons::bootstrap;
use crate::labels::{self, Labels};
use crate::meta::Record;
use crate::snapshots::fetcher::Transfer;

const NYDUS_MANIFEST: &str = "application/vnd.nydus.image.manifest.v1+json";
const NYDUS_FEATURE: &str = "nydus.remoteimage.v1";
/// Manifests that are read; signatures and attestations are among the referrers too.
const MAX_CANDIDATES: usize = 4;
/// For the bootstrap layer, and for each request for it.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(60);

/// A manifest that may be the Nydus variant, and the digest of the index if that lists it.
type Candidate = (Descriptor, Option<String>);

impl PlainImages {
    /// Fetches and checks the bootstrap of an image's Nydus variant. Returns `None` if detection is off, does not apply
    /// to this pull, or finds none.
    pub(super) async fn stage_detected(
        &self,
        pulled: &Pulled,
        labels: &Labels,
        reference: &Reference,
        parent: Option<&Record>,
    ) -> Result<Option<Staged>> {
        let count = pulled.layers.len();
        // On top of unpacked layers, a small rest is unpacked as fast. All layers must be ordinary gzip (`plain`).
        let saves =
            parent.is_none_or(|parent| labels::is_skipped(&parent.labels)) || pulled.remaining(count) >= MIN_REMAINING;
        if !(self.options.index_detect || self.options.referrer_detect) || !saves || pulled.plain < count {
            return Ok(None);
        }

        let route = self.route(labels, READ_TIMEOUT).await?;
        let found = tokio::time::timeout(READ_TIMEOUT, find(&self.options, &route, pulled, reference)).await;
        let Some((layer, index)) = found.context("its registry has not answered in time")?? else {
            return Ok(None);
        };

        // nydusd starts while the bootstrap arrives.
        self.daemons.start_ahead();
        // Its bootstrap has the files of all layers.
        let layers = Vec::from_iter(pulled.layers.iter().map(|layer| Layer {
            is_unpacked: false,
            ..layer.clone()
        }));
        let mut staged = Staged::new(&self.tools.scratch, &layers).await?;
        staged.found_in = index;
        let slow = self.route(labels, BOOTSTRAP_TIMEOUT).await?;
        let digest = hex(&layer.digest)?;
        let size = layer.size.context("its manifest lacks the size of the bootstrap")?;
        let transfer = Transfer::awaited(&slow, digest.parse()?, size);
        let extracted = tokio::time::timeout(BOOTSTRAP_TIMEOUT, self.extract(transfer, &staged.image())).await;
        extracted.context("its bootstrap has not arrived in time")??;

        let directory = staged.path().to_owned();
        let blobs = blocking::run(move || {
            // containerd would verify the plain layers, so their replacement must be verifiable too.
            ensure!(
                !bootstrap::Outline::read(&directory)?.is_unverified,
                "its Nydus image has no chunk digests"
            );
            Ok(bootstrap::find(&directory)?.blobs)
        })
        .await?;
        check_readable(&route, blobs.context("its bootstrap cannot be parsed")?).await?;
        staged.sync().await.map(Some)
    }
}

/// Returns the bootstrap layer of the image's Nydus variant, and the digest of the index if that lists it.
pub(super) async fn find(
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
