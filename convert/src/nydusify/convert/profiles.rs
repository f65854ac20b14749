//! Finds the startup profile that a new image takes over, and warns of those that it cannot. A lookup that fails is logged, and does not fail the
//! command.

use anyhow::{Context as _, ensure};
use nydus_rafs::Bootstrap;
use nydus_rafs::profile::FILE_NAME;

use super::request::Request;
use crate::bundle::BOOTSTRAP;
use crate::nydusify::transfer::fetch::{self, FetchedManifest, NydusImages, PlatformFilter};
use crate::nydusify::transfer::location::Location;
use crate::nydusify::transfer::readback;
use crate::nydusify::transfer::referrers::Repository;
use crate::oci::{Descriptor, names};
use crate::recipe::Recipe;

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

/// Returns the profile of the image that the target's tag names, as a file of a bootstrap layer, if that is an earlier
/// conversion of the manifest `source`. Warns if it is another image with a profile.
pub(super) async fn of_replaced(request: &Request, source: &Descriptor, recipe: Recipe) -> Option<(String, Vec<u8>)> {
    let warn = |error: anyhow::Error| {
        tracing::warn!("{} keeps no earlier startup profile: {error:#}", request.target);
        None
    };
    find_replaced(request, source, recipe).await.unwrap_or_else(warn)
}

async fn find_replaced(
    request: &Request,
    source: &Descriptor,
    recipe: Recipe,
) -> anyhow::Result<Option<(String, Vec<u8>)>> {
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
        stated == Some(&source.digest)
    };
    let has_same_platform = |image: &&FetchedManifest| match (&image.descriptor.platform, &source.platform) {
        (Some(earlier), Some(own)) => earlier == own,
        _ => true,
    };
    let repeated = images.iter().filter(has_same_source).find_map(fetch::bootstrap_layer);
    let replaced = images.iter().filter(has_same_platform).find_map(fetch::bootstrap_layer);
    let Some(layer) = repeated.or(replaced) else {
        return Ok(None);
    };
    let members = readback::members(location, layer).await?;
    let Some(profile) = members.iter().find(|(name, _)| is_profile(name)) else {
        return Ok(None);
    };

    let target = &request.target;
    let platform = source.platform.as_ref().map(|it| format!(" --platform {it}"));
    let advice = format!(
        "`nydusify profile {target} --from-image {}/{}@{}{}` carries the profile over",
        target.registry(),
        target.repository(),
        document.digest,
        platform.unwrap_or_default()
    );
    ensure!(repeated.is_some(), "it was converted from another image; {advice}");

    // A profile names chunks by their digests.
    let (_, bootstrap) = members
        .iter()
        .find(|(name, _)| name == BOOTSTRAP)
        .context("it has no bootstrap")?;
    let earlier = Bootstrap::open(&bootstrap[..])?;
    ensure!(
        (earlier.chunk_size(), earlier.flags().algorithm()) == (recipe.chunk_size, recipe.algorithm),
        "it had other chunks; {advice}"
    );
    Ok(Some(profile.clone()))
}

fn is_profile(name: &str) -> bool {
    name.strip_prefix("image/") == Some(FILE_NAME)
}

async fn has_profile(location: &Location, bootstrap: &Descriptor) -> anyhow::Result<bool> {
    let members = readback::members(location, bootstrap).await?;
    Ok(members.iter().any(|(name, _)| is_profile(name)))
}
