//! Reads and replaces the bootstrap layer of a Nydus image. The documents are edited as JSON, so that all their other fields stay.

use std::path::Path;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use nydus_host::private;
use nydus_rafs::profile::FILE_NAME;
use nydus_registry::registry::Manifest as Document;
use nydus_registry::signed_index::{REVISION, revision};
use serde_json::Value;

use super::Request;
use crate::nydusify::bundle::{self, Member};
use crate::nydusify::fetch::{self, FetchedManifest};
use crate::nydusify::location::Location;
use crate::nydusify::push::Destination;
use crate::nydusify::readback;
use crate::oci::Descriptor;

/// The files of a bootstrap layer, with their names.
pub(super) type Members = Vec<(String, Vec<u8>)>;

/// Writes the bootstrap and the files beside it into `directory`.
pub(super) async fn unpack(location: &Location, found: &FetchedManifest, directory: &Path) -> anyhow::Result<Members> {
    let layer = fetch::bootstrap_layer(found).context("it has plain layers above its bootstrap: convert it first")?;
    let members = readback::members(location, layer).await.context("the bootstrap cannot be read")?;
    for (name, bytes) in &members {
        if let Some(name) = name.strip_prefix("image/").filter(|name| !name.contains('/')) {
            private::write(&directory.join(name), bytes).context("writing to the work directory")?;
        }
    }
    Ok(members)
}

/// Pushes the image with `profile` under `tag`, and returns its digest. `top` is the manifest `found`, or an index that lists it.
pub(super) async fn replace(
    request: &Request,
    (top, tag): (&Document, &str),
    found: &FetchedManifest,
    config: Value,
    mut members: Members,
    profile: Vec<u8>,
) -> anyhow::Result<String> {
    let destination = Destination::new(request.location.clone(), request.image.clone(), &request.location);
    let member = (format!("image/{FILE_NAME}"), profile);
    let mut bytes = top.bytes.clone();
    if !members.contains(&member) {
        members.retain(|(name, _)| *name != member.0);
        members.push(member);
        bytes = push_parts(&destination, found, config, members, &request.work_dir).await?;
        let manifest = Descriptor::of(&found.manifest.media_type, &bytes);
        destination.put(&manifest.digest, &manifest.media_type, &bytes).await?;
        destination.refer(manifest.clone(), &bytes).await?;
        if top.is_index() {
            bytes = with_entry(&top.bytes, &found.descriptor.digest, &manifest)?;
        }
    }
    // A recording takes minutes, in which a pipeline may have pushed the next version.
    if request.tag.is_none() {
        let now = fetch::document(&request.location, tag).await?;
        ensure!(now.digest == top.digest, "its tag has moved to {} meanwhile: run the command again", now.digest);
    }
    if request.tag.is_some() || bytes != top.bytes {
        let tagged = destination.put(tag, &top.media_type, &bytes).await;
        tagged.context("moving its tag; if the registry's tags are immutable, name a new one with --tag")?;
    }
    Ok(Descriptor::of(&top.media_type, &bytes).digest)
}

/// Pushes a bootstrap layer of `members` and the configuration for it, and returns the manifest.
async fn push_parts(
    destination: &Destination,
    found: &FetchedManifest,
    mut config: Value,
    members: Members,
    work_dir: &Path,
) -> anyhow::Result<Bytes> {
    let work_dir = work_dir.to_owned();
    let pack =
        move || bundle::pack_in(&work_dir, members.into_iter().map(|(name, it)| Member::new(name, it)).collect());
    let bundle =
        tokio::task::spawn_blocking(pack).await.context("the task that packs the bootstrap layer failed")??;
    let size = bundle.out.metadata().context("measuring the bootstrap layer")?.len();
    let layer = Descriptor::new("", &format!("sha256:{}", bundle.digest), size);
    destination.push(&layer.digest, size, &bundle.out).await?;

    let last = fetch::diff_ids(&config, found.manifest.layers.len())?.len() - 1;
    config["rootfs"]["diff_ids"][last] = format!("sha256:{}", bundle.diff_id).into();
    let config = Bytes::from(config.to_string());
    let described = Descriptor::of("", &config);
    destination.push_bytes(&described.digest, config).await?;

    let mut manifest: Value = serde_json::from_slice(&found.bytes)?;
    point_at(&mut manifest["layers"][last], &layer);
    point_at(&mut manifest["config"], &described);
    // The earlier manifest stays among the referrers of the original.
    if found.manifest.subject.is_some() {
        let earlier = revision(found.manifest.annotations.get(REVISION).map(String::as_str));
        manifest["annotations"][REVISION] = earlier.saturating_add(1).to_string().into();
    }
    Ok(manifest.to_string().into())
}

/// Returns an index in which `manifest` has replaced the entry `old`.
fn with_entry(index: &[u8], old: &str, manifest: &Descriptor) -> anyhow::Result<Bytes> {
    let mut index: Value = serde_json::from_slice(index)?;
    let entries = index["manifests"].as_array_mut().into_iter().flatten();
    let replaced = entries.filter(|entry| entry["digest"] == old).map(|entry| point_at(entry, manifest)).count();
    ensure!(replaced > 0, "its image index is nested: name the image by the digest {old}, and a tag with --tag");
    Ok(index.to_string().into())
}

fn point_at(descriptor: &mut Value, content: &Descriptor) {
    if let Some(fields) = descriptor.as_object_mut() {
        // The old content may be embedded.
        fields.remove("data");
        fields.extend([("digest".into(), content.digest.as_str().into()), ("size".into(), content.size.into())]);
    }
}
