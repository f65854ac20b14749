//! Warns of startup profiles that a new image does not take over. A lookup that fails is logged, and does not fail the
//! command.

use nydus_rafs::profile::FILE_NAME;

use super::request::Request;
use crate::nydusify::transfer::fetch::{self, FetchedManifest, NydusImages, PlatformFilter};
use crate::nydusify::transfer::location::Location;
use crate::nydusify::transfer::readback;
use crate::nydusify::transfer::referrers::Repository;
use crate::oci::{Descriptor, names};

/// Warns if the signed index of the unconverted manifest `digest` has a profile, whose chunks are not those of a Nydus
/// image.
pub(super) async fn warn_of_signed(request: &Request, digest: &str) {
    // An OCI layout has no signed index.
    let Ok(repository) = Repository::of(&request.origin) else {
        return;
    };
    let advice = if request.merge_platform {
        "`nydusify profile` without --key records one".to_owned()
    } else {
        format!(
            "`nydusify profile {} --from-image {} --key FILE` carries it over",
            request.target, request.source
        )
    };
    match repository.startup_profile(digest).await {
        Ok(Some(_)) => {
            tracing::warn!("the Nydus image lacks the startup profile of the source's signed index; {advice}");
        }
        Ok(None) => {}
        Err(error) => tracing::info!("cannot tell whether the source has a startup profile: {error:#}"),
    }
}

/// Warns if the `bootstrap` layer of an image that becomes a plain one has a profile.
pub(super) async fn warn_of_reversed(request: &Request, bootstrap: &Descriptor) {
    let Request {
        source, target, origin, ..
    } = request;
    match has_profile(origin, bootstrap).await {
        Ok(true) => tracing::warn!(
            "the plain image lacks the source's startup profile; \
             `nydusify profile {target} --from-image {source} --key FILE` carries it over"
        ),
        Ok(false) => {}
        Err(error) => tracing::info!("cannot tell whether the source has a startup profile: {error:#}"),
    }
}

/// Warns if the target's tag names an earlier conversion of one of `sources` with a profile.
pub(super) async fn warn_of_replaced(request: &Request, sources: &[Descriptor]) {
    let target = &request.target;
    match replaced(request, sources).await {
        Ok(Some(digest)) => tracing::warn!(
            "this replaces an earlier conversion and its startup profile; \
             `nydusify profile {target} --from-image {}/{}@{digest}` carries that over",
            target.registry(),
            target.repository()
        ),
        Ok(None) => {}
        Err(error) => tracing::info!("cannot tell whether {target} had a startup profile: {error:#}"),
    }
}

/// Returns the digest that the tag has in that case.
async fn replaced(request: &Request, sources: &[Descriptor]) -> anyhow::Result<Option<String>> {
    let location = &request.destination;
    let Ok(repository) = Repository::of(location) else {
        return Ok(None);
    };
    let Some(document) = repository.manifest(request.target.target()).await? else {
        return Ok(None);
    };
    let (images, _) = fetch::select(location, document.clone(), &PlatformFilter::All, NydusImages::Include).await?;
    let has_same_source = |image: &&FetchedManifest| {
        let stated = image.manifest.annotations.get(names::ANNOTATION_SOURCE_DIGEST);
        sources.iter().any(|source| Some(&source.digest) == stated)
    };
    for bootstrap in images.iter().filter(has_same_source).filter_map(fetch::bootstrap_layer) {
        if has_profile(location, bootstrap).await? {
            return Ok(Some(document.digest));
        }
    }
    Ok(None)
}

async fn has_profile(location: &Location, bootstrap: &Descriptor) -> anyhow::Result<bool> {
    let members = readback::members(location, bootstrap).await?;
    Ok(members
        .iter()
        .any(|(name, _)| name.strip_prefix("image/") == Some(FILE_NAME)))
}
