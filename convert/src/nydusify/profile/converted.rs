//! Reads and replaces the bootstrap layer of a Nydus image. The documents are edited as JSON, so that all their other
//! fields stay.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use nydus_host::private;
use nydus_rafs::profile::FILE_NAME;
use nydus_registry::registry::Manifest as Document;
use nydus_registry::signed_index::{REVISION, revision};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::Request;
use crate::bundle;
use crate::nydusify::transfer::fetch::{self, FetchedManifest};
use crate::nydusify::transfer::location::Location;
use crate::nydusify::transfer::push::Destination;
use crate::nydusify::transfer::readback;
use crate::nydusify::transfer::retry::MAX_ATTEMPTS;
use crate::oci::{Descriptor, Index, Manifest};

/// Registries have no compare-and-swap. Another run that has read the image index before this one wrote it has
/// overwritten it by then.
const SETTLING: Duration = Duration::from_secs(3);

/// The files of a bootstrap layer, with their names.
pub(super) type Members = Vec<(String, Vec<u8>)>;

/// Writes the bootstrap and the files beside it into `directory`.
pub(super) async fn unpack(location: &Location, found: &FetchedManifest, directory: &Path) -> anyhow::Result<Members> {
    let layer = fetch::bootstrap_layer(found).context("it has plain layers above its bootstrap: convert it first")?;
    let members = readback::members(location, layer)
        .await
        .context("the bootstrap cannot be read")?;
    for (name, bytes) in &members {
        if let Some(name) = name.strip_prefix("image/").filter(|name| !name.contains('/')) {
            private::write(&directory.join(name), bytes).context("writing to the work directory")?;
        }
    }
    Ok(members)
}

/// Pushes the image with `profile` under `tag`, and returns its digest. `top` is the manifest `found`, or an index that
/// lists it.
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
    let old = Descriptor::of(&found.manifest.media_type, &found.bytes);
    let mut bytes = found.bytes.clone();
    if !members.contains(&member) {
        members.retain(|(name, _)| *name != member.0);
        members.push(member);
        bytes = push_parts(&destination, found, config, members, &request.work_dir).await?;
    }
    let new = Descriptor::of(&old.media_type, &bytes);
    if new != old {
        destination.put(&new.digest, &new.media_type, &bytes).await?;
        destination.refer(new.clone(), &bytes).await?;
    }

    // This yields the document to tag in place of `current`, or `None` if that does not refer to the image.
    let replaced = |current: &Document| match current.is_index() {
        true => with_entry(&current.bytes, &old, &new),
        false => Ok([&old.digest, &new.digest]
            .contains(&&current.digest)
            .then(|| bytes.clone())),
    };
    let nested = || {
        format!(
            "its image index is nested: name the image by the digest {}, and a tag with --tag",
            old.digest
        )
    };
    let wanted = replaced(top)?.with_context(nested)?;
    if Some(tag) != request.image.tag() {
        destination.put(tag, &top.media_type, &wanted).await?;
        return Ok(Descriptor::of("", &wanted).digest);
    }

    // A recording takes minutes, in which a pipeline may have pushed the next version, or the profile of another
    // platform.
    for _ in 0..MAX_ATTEMPTS {
        let current = fetch::document(&request.location, tag).await?;
        let moved = || {
            format!(
                "its tag has moved to {} meanwhile: run the command again",
                current.digest
            )
        };
        let wanted = replaced(&current)?.with_context(moved)?;
        if wanted == current.bytes {
            return Ok(current.digest);
        }
        let tagged = destination.put(tag, &current.media_type, &wanted).await;
        tagged.context("moving its tag; if the registry's tags are immutable, name a new one with --tag")?;
        if !current.is_index() {
            return Ok(new.digest);
        }
        // Registries have no compare-and-swap, so the next round checks that no concurrent run has overwritten the
        // index.
        tokio::time::sleep(SETTLING).await;
    }
    bail!("its tag keeps losing the profile: profile one platform after the other")
}

/// Pushes a bootstrap layer of `members` and the configuration for it, and returns the manifest.
async fn push_parts(
    destination: &Destination,
    found: &FetchedManifest,
    mut config: Value,
    members: Members,
    work_dir: &Path,
) -> anyhow::Result<Bytes> {
    let bundle = bundle::pack_members(work_dir, members).await?;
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

    // The earlier manifest stays among the referrers of the original, so a higher revision marks this one as newer.
    if found.manifest.subject.is_some() {
        let earlier = revision(found.manifest.annotations.get(REVISION).map(String::as_str));
        manifest["annotations"][REVISION] = earlier.saturating_add(1).to_string().into();
    }
    written_as::<Manifest>(&manifest)
}

/// Returns an index that lists `new` in place of `old`; `None` if it lists neither.
fn with_entry(bytes: &Bytes, old: &Descriptor, new: &Descriptor) -> anyhow::Result<Option<Bytes>> {
    let mut index: Value = serde_json::from_slice(bytes)?;
    let Some(entries) = index["manifests"].as_array_mut() else {
        return Ok(None);
    };
    let lists = |wanted: &Descriptor| entries.iter().any(|entry| entry["digest"] == wanted.digest);
    if old == new || !lists(old) {
        return Ok(lists(new).then(|| bytes.clone()));
    }
    for entry in entries.iter_mut().filter(|entry| entry["digest"] == old.digest) {
        point_at(entry, new);
    }
    written_as::<Index>(&index).map(Some)
}

/// Writes the keys in the order of a conversion, so that repeating that yields the same digest. A document with fields
/// that `T` lacks is not from a conversion, and keeps them.
fn written_as<T: Serialize + DeserializeOwned>(document: &Value) -> anyhow::Result<Bytes> {
    let bytes = match T::deserialize(document) {
        Ok(typed) if serde_json::to_value(&typed)? == *document => serde_json::to_vec(&typed)?,
        _ => serde_json::to_vec(document)?,
    };
    Ok(bytes.into())
}

fn point_at(descriptor: &mut Value, content: &Descriptor) {
    if let Some(fields) = descriptor.as_object_mut() {
        // The old content may be embedded.
        fields.remove("data");
        fields.extend([
            ("digest".into(), content.digest.as_str().into()),
            ("size".into(), content.size.into()),
        ]);
    }
}
