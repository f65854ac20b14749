//! `nydusify convert --reverse`: converts a Nydus image to a plain one.
//!
//! The merged bootstrap becomes one gzip layer: after `optimize`, a commit or a chunk dictionary, blobs are no layers.
//! Unconverted layers on top of it are copied.

use std::fs::File;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use nydus_rafs::{Digest, NodeKind, Tree};
use nydus_registry::store::Bucket;

use super::profiles;
use super::request::{Metrics, Request, VERIFY_FAILED, nanos, total_size};
use crate::gzip::Gzip;
use crate::hashing::Hashing;
use crate::image::contents::Contents;
use crate::image::unpack;
use crate::nydusify::copy::{self, Copier};
use crate::nydusify::source::files::{self, Downloaded, Listed};
use crate::nydusify::source::layer::{BuildContext, Input};
use crate::nydusify::transfer::draft::{self, join};
use crate::nydusify::transfer::fetch::{self, FetchedManifest, SplitLayers};
use crate::nydusify::transfer::progress::Progress;
use crate::nydusify::transfer::push::Destination;
use crate::nydusify::transfer::store::Blobs;
use crate::oci::{Descriptor, Manifest, names};
use crate::path::WHITEOUT;
use crate::recipe::Recipe;
use crate::spool::Spool;
use crate::verify::{CompareMode, compare_lists};

/// Converts and pushes an image, and returns its digest. Of the request's settings only `oci` and `verify` apply.
/// `store` has the source's blobs, if its registry does not.
///
/// # Errors
///
/// If the source is not a Nydus image or is damaged, a push fails, or the pushed image differs from the source.
pub async fn reverse(
    request: &Request,
    store: Option<&Bucket>,
    progress: &Progress,
    metrics: &mut Metrics,
) -> anyhow::Result<String> {
    let Request {
        source, origin, target, ..
    } = request;
    if target.digest().is_some() {
        bail!("the target {target} names a digest; name a tag");
    }

    let (mut found, index) = fetch::images(origin, source, &request.wanted).await?;
    found.retain(fetch::is_nydus);
    if found.is_empty() {
        bail!("{source} is not a Nydus image: remove --reverse to convert it to one");
    }

    // This warns of the entries of the source's index that the target will lack.
    copy::warn_of_omitted_entries(
        index.as_ref(),
        &found.iter().map(|found| found.descriptor.clone()).collect::<Vec<_>>(),
    );

    let destination = Destination::new(request.destination.clone(), target.clone(), origin);
    let mut manifests = Vec::new();
    let blobs = Blobs::of(origin, store);
    for mut found in found {
        fetch::restore_annotations(&mut found);
        manifests.push(image(request, (&blobs, &destination), found, progress, metrics).await?);
    }

    // A single manifest is tagged itself. Several are pushed by digest, and their index is tagged.
    let (media_type, bytes) = match <[_; 1]>::try_from(manifests) {
        Ok([(descriptor, bytes)]) => (descriptor.media_type, bytes),
        Err(several) => {
            for (descriptor, bytes) in &several {
                destination
                    .put(&descriptor.digest, &descriptor.media_type, bytes)
                    .await?;
            }
            join(
                several.into_iter().map(|(descriptor, _)| descriptor).collect(),
                index,
                request.oci,
            )?
        }
    };
    destination.tag(&media_type, &bytes).await?;
    Ok(Descriptor::of(&media_type, &bytes).digest)
}

/// Unpacks one platform's Nydus image into a gzip layer, pushes and verifies it, and returns the new manifest.
async fn image(
    request: &Request,
    (blobs, destination): (&Blobs, &Destination),
    source: FetchedManifest,
    progress: &Progress,
    metrics: &mut Metrics,
) -> anyhow::Result<(Descriptor, Bytes)> {
    let Request { origin, work_dir, .. } = request;
    let SplitLayers { nydus, unconverted } = fetch::split_layers(&source)?;
    let mut config = fetch::config(origin, &source.manifest.config).await?;
    let mut diff_ids = fetch::diff_ids(&config, source.manifest.layers.len())?;
    let bootstrap = nydus.last().context("the source has no bootstrap")?;

    // A startup profile in the bootstrap layer does not carry over to the unconverted image.
    profiles::warn_of_reversed(request, bootstrap).await;

    let start = Instant::now();
    let downloaded = Downloaded::new((origin, blobs), bootstrap, work_dir, progress).await?;
    metrics.source_pull_elapsed += nanos(start.elapsed());

    let start = Instant::now();
    let bar = progress.layer(&bootstrap.digest, bootstrap.size);
    bar.set_status("unpacking");
    let build = BuildContext::for_digests(Recipe::default(), work_dir)?;
    let out = build.spool()?;
    let ((file, digest, diff_id), listed) = unpack_layer(downloaded, out, build.recipe, request.verify).await?;
    metrics.conversion_elapsed += nanos(start.elapsed());

    let start = Instant::now();
    bar.set_status("pushing");
    let docker = !request.oci && source.manifest.media_type == names::DOCKER_MANIFEST;
    let (media_type, config_type, layer_type) = match docker {
        true => (names::DOCKER_MANIFEST, names::DOCKER_CONFIG, names::DOCKER_LAYER_GZIP),
        false => (names::OCI_MANIFEST, names::OCI_CONFIG, names::OCI_LAYER_GZIP),
    };
    let layer = Descriptor::new(layer_type, &format!("sha256:{digest}"), file.metadata()?.len());
    let diff_id = format!("sha256:{diff_id}");
    let sent = destination.push(&layer.digest, layer.size, &file).await?;
    bar.end(if sent { "pushed" } else { "was there" });
    let copier = Copier::new(origin, destination, work_dir, progress);
    copier.layers(unconverted).await?;

    // The one unpacked layer replaces all Nydus layers.
    diff_ids.splice(..nydus.len(), [diff_id.clone()]);
    draft::reverse_config(&mut config, diff_ids)?;
    let config = Bytes::from(serde_json::to_vec(&config).context("writing the image's configuration")?);
    let config_descriptor = Descriptor::of(config_type, &config);
    destination.push_bytes(&config_descriptor.digest, config).await?;
    metrics.target_push_elapsed += nanos(start.elapsed());

    if let Some(listed) = listed {
        verify_layer(&build, destination, &layer, diff_id, listed, progress, metrics).await?;
    } else {
        tracing::warn!("pushed image not verified (--no-verify)");
    }

    let mut layers = [&[layer], unconverted].concat();
    if !docker {
        use_oci_media_types(&mut layers);
    }
    metrics.source_image_size += total_size(&source.manifest.layers);
    metrics.target_image_size += total_size(&layers);

    unconverted_manifest(source, media_type, config_descriptor, layers)
}

/// A gzip layer's file, digest and diff ID.
type GzipLayer = (Arc<File>, Digest, Digest);

/// Writes the image's files to `out` as a gzip layer. Also lists them if the result is to be verified.
async fn unpack_layer(
    downloaded: Downloaded,
    out: Spool,
    recipe: Recipe,
    verify: bool,
) -> anyhow::Result<(GzipLayer, Option<Listed>)> {
    let unpacking = downloaded.read(move |contents| {
        let mut listed = verify.then(|| files::list(contents, recipe)).transpose()?;
        match &mut listed {
            Some((layer, _)) => drop_unrepresentable(&mut layer.tree),
            None => drop_unrepresentable(&mut Tree::read(&contents.image)?),
        }
        Ok((pack(contents, out)?, listed))
    });
    unpacking.await
}

/// Reads the pushed layer back, and compares its files with those listed from the source.
async fn verify_layer(
    build: &BuildContext,
    destination: &Destination,
    layer: &Descriptor,
    diff_id: String,
    listed: Listed,
    progress: &Progress,
    metrics: &mut Metrics,
) -> anyhow::Result<()> {
    let start = Instant::now();
    let location = &destination.location;
    let pushed = [Input::Layer {
        layer: Box::new(layer.clone()),
        diff_id,
    }];
    let mut expected = files::of_layers(build, location, Some(listed), &[], progress).await?;
    let mut found = files::of_layers(build, location, None, &pushed, progress)
        .await
        .context(VERIFY_FAILED)?;
    let entries = compare_lists(&mut found, &mut expected, CompareMode::Everything).context(VERIFY_FAILED)?;
    metrics.verify_elapsed += nanos(start.elapsed());
    tracing::info!(entries, "pushed image verified: it equals the source");
    Ok(())
}

/// Returns the new manifest, which keeps the source's annotations except those of Nydus.
fn unconverted_manifest(
    source: FetchedManifest,
    media_type: &str,
    config: Descriptor,
    layers: Vec<Descriptor>,
) -> anyhow::Result<(Descriptor, Bytes)> {
    let mut annotations = source.manifest.annotations;
    annotations.retain(|key, _| !key.starts_with("containerd.io/snapshot/nydus-"));
    let media_type = media_type.to_owned();
    let manifest = Manifest {
        schema_version: 2,
        media_type,
        config,
        layers,
        subject: None,
        annotations,
    };
    serialize(&manifest, source.descriptor)
}

fn use_oci_media_types(layers: &mut [Descriptor]) {
    for layer in layers {
        if layer.media_type == names::DOCKER_LAYER_GZIP {
            names::OCI_LAYER_GZIP.clone_into(&mut layer.media_type);
        }
    }
}

/// Serializes a manifest. Its descriptor keeps the annotations and platform of `source`, without Nydus features.
fn serialize(manifest: &Manifest, source: Descriptor) -> anyhow::Result<(Descriptor, Bytes)> {
    let bytes = Bytes::from(serde_json::to_vec(manifest).context("writing the manifest")?);
    let mut descriptor = Descriptor::of(&manifest.media_type, &bytes);
    descriptor.annotations = source.annotations;
    descriptor.platform = source.platform;
    if let Some(platform) = &mut descriptor.platform {
        platform.os_features.retain(|feature| !feature.starts_with("nydus."));
    }
    Ok((descriptor, bytes))
}

/// Writes the files as a gzip layer, and returns it with its digest and diff ID.
fn pack(contents: &mut Contents, out: Spool) -> anyhow::Result<GzipLayer> {
    let context = "writing to the work directory (set by --work-dir)";
    let mut tar = Hashing::new(Gzip::new(Hashing::new(out)).context(context)?);
    unpack::layer(contents, &mut tar)?;
    let (gzip, diff_id) = tar.finish();
    let (out, digest) = gzip.finish().context(context)?.finish();
    Ok((out.end().context(context)?, digest, diff_id))
}

/// Removes, with a warning, what an unpacked layer cannot have. Only other builders put such things into an image.
fn drop_unrepresentable(tree: &mut Tree) {
    let mut open = vec![(Tree::ROOT, std::path::PathBuf::from("/"))];
    while let Some((id, path)) = open.pop() {
        tree.node_mut(id).xattrs.retain(|name, _| {
            let is_trusted = name.as_bytes().starts_with(b"trusted.");
            if is_trusted {
                tracing::warn!(
                    path = %path.display(),
                    xattr = %name.display(),
                    "left out: containerd does not unpack it"
                );
            }
            !is_trusted
        });
        let Some(mut children) = tree.children(id).cloned() else {
            continue;
        };
        children.retain(|name, &mut child| {
            let is_special = matches!(tree.node(child).kind, NodeKind::Socket | NodeKind::CharDevice(0));
            if is_special || name.as_bytes().starts_with(WHITEOUT) {
                tracing::warn!(
                    path = %path.join(name).display(),
                    "left out: a layer cannot hold sockets or whiteouts as files"
                );
                return false;
            }
            open.push((child, path.join(name)));
            true
        });
        tree.node_mut(id).kind = NodeKind::Directory(children);
    }
}
