//! Copies what is attached to an image: OCI referrers, and the tags under which cosign stores its own.

use std::collections::HashSet;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use nydus_registry::registry::Manifest as Document;
use nydus_registry::signed_index::{self, ARTIFACT_TYPE};
use serde_json::Value;

use super::Copier;
use crate::nydusify::transfer::fetch;
use crate::nydusify::transfer::referrers::Repository;
use crate::oci::Descriptor;

const COSIGN_SUFFIXES: [&str; 3] = ["sig", "att", "sbom"];
/// Manifests whose attachments one run copies. Referrers have referrers.
const MAX_SUBJECTS: usize = 10_000;

impl Copier<'_> {
    /// Copies the referrers and cosign tags of `root`, which the target has, and recursively those of its entries and
    /// attachments. They are found by digest, so a manifest that the copy has changed has none.
    pub(super) async fn copy_below(&self, root: Descriptor) -> anyhow::Result<()> {
        let origin = Repository::of(self.origin)?;
        let mut open = vec![root];
        let mut seen = HashSet::new();
        while let Some(subject) = open.pop() {
            if !seen.insert(subject.digest.clone()) {
                continue;
            }
            ensure!(
                seen.len() <= MAX_SUBJECTS,
                "it has more than {MAX_SUBJECTS} manifests and referrers"
            );

            if subject.is_index() {
                let index = fetch::document(&self.destination.location, &subject.digest).await?;
                open.extend(fetch::parse_index(&index.bytes)?.manifests);
            }
            for entry in origin.referrers(&subject.digest, None).await? {
                let digest = entry.digest;
                let Some(referrer) = origin.manifest(&digest).await? else {
                    tracing::warn!(digest, "the source lists a referrer that it no longer has");
                    continue;
                };
                let copied = self.copy_referrer(&subject.digest, &referrer).await;
                open.push(copied.with_context(|| format!("copying the referrer {digest}"))?);
            }

            // cosign attaches by tags that are derived from the subject's digest.
            for tag in COSIGN_SUFFIXES.map(|suffix| format!("{}.{suffix}", subject.digest.replace(':', "-"))) {
                if let Some(attached) = origin.manifest(&tag).await? {
                    open.push(
                        self.copy_tagged(&tag, attached)
                            .await
                            .with_context(|| format!("copying {tag}"))?,
                    );
                }
            }
        }
        Ok(())
    }

    async fn copy_referrer(&self, subject: &str, referrer: &Document) -> anyhow::Result<Descriptor> {
        self.contents(referrer).await?;
        let descriptor = Descriptor::of(&referrer.media_type, &referrer.bytes);
        let fields: Value = serde_json::from_slice(&referrer.bytes)?;
        let is_key = |id: &&str| id.len() <= 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        if fields["artifactType"] == ARTIFACT_TYPE
            && let Some(key) = fields["annotations"][signed_index::KEY].as_str().filter(is_key)
        {
            self.tag_signed_index(subject, key, referrer).await?;
        }
        // After the tag, because Quay keeps a referrer forever that arrives without one.
        self.destination.refer(descriptor.clone(), &referrer.bytes).await?;
        tracing::info!(subject, digest = referrer.digest, "copied a referrer");
        Ok(descriptor)
    }

    /// Gives the artifact of signed layer indexes its tag, if the source has that or the target needs it.
    async fn tag_signed_index(&self, subject: &str, key: &str, artifact: &Document) -> anyhow::Result<()> {
        let tag = signed_index::tag(subject, key);
        let target = Repository::of(&self.destination.location)?;
        let at_source = Repository::of(self.origin)?.manifest(&tag).await?;
        let is_wanted = match (at_source, target.manifest(&tag).await?) {
            (_, Some(at_target)) if at_target.digest == artifact.digest => false,
            (Some(at_source), _) => at_source.digest == artifact.digest,
            // The source lists all revisions, in any order.
            (None, Some(at_target)) => revision(&at_target) <= revision(artifact),
            (None, None) => !target.has_referrers_api(subject).await?,
        };
        if is_wanted {
            self.destination
                .put(&tag, &artifact.media_type, &artifact.bytes)
                .await?;
        }
        Ok(())
    }

    async fn copy_tagged(&self, tag: &str, attached: Document) -> anyhow::Result<Descriptor> {
        self.contents(&attached).await?;
        let present = Repository::of(&self.destination.location)?
            .manifest(tag)
            .await?
            .map(|present| present.bytes);
        let bytes = match &present {
            Some(present) => joined(attached.bytes, present)?,
            None => attached.bytes,
        };
        if present.as_ref() != Some(&bytes) {
            self.destination.put(tag, &attached.media_type, &bytes).await?;
        }
        tracing::info!(tag, "copied an attachment of cosign");
        Ok(Descriptor::of(&attached.media_type, &bytes))
    }
}

/// Whatever is no artifact of signed layer indexes counts as the oldest.
fn revision(artifact: &Document) -> u64 {
    let fields: Value = serde_json::from_slice(&artifact.bytes).unwrap_or_default();
    signed_index::revision(fields["annotations"][signed_index::REVISION].as_str())
}

/// Each signature is a layer, and those that only the target has must stay.
fn joined(source: Bytes, target: &[u8]) -> anyhow::Result<Bytes> {
    let mut manifest: Value = serde_json::from_slice(&source)?;
    let theirs: Value = serde_json::from_slice(target)?;
    let Some(layers) = manifest.get_mut("layers").and_then(Value::as_array_mut) else {
        return Ok(source);
    };
    let further = Vec::from_iter(
        theirs["layers"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|it| !layers.contains(it))
            .cloned(),
    );
    if further.is_empty() {
        return Ok(source);
    }
    layers.extend(further);
    Ok(manifest.to_string().into())
}
