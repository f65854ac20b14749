//! Finds and publishes the manifest of the artifact that one key has attached to an image.
//!
//! Where the referrers API lists the artifact, it needs no tag. Retention rules count tags, and would delete releases
//! in its place.

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use nydus_registry::signed_index::{self, ARTIFACT_TYPE, Candidates, PublicKey};
use serde_json::Value;

use super::manifest_of;
use crate::nydusify::transfer::location::status_of;
use crate::nydusify::transfer::push::{Destination, Referral};
use crate::nydusify::transfer::referrers::Repository;
use crate::nydusify::transfer::retry::{MAX_ATTEMPTS, retry_delay};
use crate::oci::{Descriptor, names};

/// When the artifact gets a tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tagging {
    /// If the registry does not list it through the referrers API, or if an earlier artifact has the tag.
    IfNeeded,
    /// Also otherwise, for mirrors of the registry that lack that API.
    Always,
}

/// The place of the artifact.
pub(super) struct Artifact<'a> {
    pub(super) repository: Repository<'a>,
    pub(super) destination: &'a Destination,
    /// The digest of the image's manifest.
    pub(super) subject: &'a str,
    pub(super) key: PublicKey,
    /// The image is in another repository, so the artifact has only its tag.
    pub(super) is_apart: bool,
}

/// The manifest that an earlier run has pushed.
pub(super) struct Earlier {
    pub(super) bytes: Bytes,
    is_tagged: bool,
}

impl Artifact<'_> {
    fn tag(&self) -> String {
        signed_index::tag(self.subject, &self.key.id())
    }

    /// Returns the digests of the referrers that may be this key's, the newest first.
    async fn listed(&self) -> anyhow::Result<Vec<String>> {
        let listed = self.repository.referrers(self.subject, Some(ARTIFACT_TYPE)).await?;
        Ok(Candidates::among(&listed, std::slice::from_ref(&self.key)).digests)
    }

    /// Returns whether there is one. That costs no request that a registry counts as a pull.
    pub(super) async fn exists(&self) -> anyhow::Result<bool> {
        if self.repository.has_manifest(&self.tag()).await? {
            return Ok(true);
        }
        if self.is_apart || !self.repository.has_referrers_api(self.subject).await? {
            return Ok(false);
        }
        let listed = self.repository.referrers(self.subject, Some(ARTIFACT_TYPE)).await?;
        let id = self.key.id();
        Ok(listed
            .iter()
            .any(|entry| entry.annotation(signed_index::KEY) == Some(&id)))
    }

    /// Returns the artifact that an earlier run has pushed with this key: the tagged one, or else the newest referrer.
    pub(super) async fn earlier(&self) -> anyhow::Result<Option<Earlier>> {
        let tag = self.tag();
        if let Some(tagged) = self.read(&tag).await? {
            return Ok(Some(Earlier {
                bytes: tagged,
                is_tagged: true,
            }));
        }
        if self.is_apart {
            return Ok(None);
        }

        let listed = self.listed().await.unwrap_or_else(|error| {
            tracing::warn!("cannot look for an earlier artifact without a tag: {error:#}");
            Vec::new()
        });
        for digest in listed {
            let Some(bytes) = self.read(&digest).await? else {
                continue;
            };
            // The key is checked in the manifest itself, because not every registry lists the annotations of referrers.
            let has_key = |fields: Value| fields["annotations"][signed_index::KEY] == self.key.id();
            if serde_json::from_slice(&bytes).is_ok_and(has_key) {
                return Ok(Some(Earlier {
                    bytes,
                    is_tagged: false,
                }));
            }
        }
        Ok(None)
    }

    async fn read(&self, target: &str) -> anyhow::Result<Option<Bytes>> {
        match self.repository.manifest(target).await {
            Err(error) if is_refused_by_policy(&error) => Err(error.context(self.policy_advice(target))),
            read => Ok(read?.map(|document| document.bytes)),
        }
    }

    /// Gives a manifest the form that it has in this place, and pushes its configuration. In the index repository it gets
    /// `layer_tags`, and those of the `earlier` one.
    pub(super) async fn finish(
        &self,
        manifest: Vec<u8>,
        layer_tags: impl IntoIterator<Item = String>,
        earlier: Option<&Earlier>,
    ) -> anyhow::Result<Bytes> {
        let config = signed_index::config(&self.key);
        let digest = Descriptor::of(ARTIFACT_TYPE, &config).digest;
        self.destination.push_bytes(&digest, config.into()).await?;
        if self.is_apart {
            let mut tags = signed_index::layer_tags(&manifest_of(earlier));
            tags.extend(layer_tags);
            return Ok(signed_index::without_subject(&manifest, &tags)?.into());
        }

        // An artifact that says the same stays, because its tag may be immutable.
        let layers =
            |bytes: &[u8]| serde_json::from_slice(bytes).map_or(Value::Null, |mut it: Value| it["layers"].take());
        let same = earlier.filter(|earlier| layers(&earlier.bytes) == layers(&manifest));
        Ok(same.map_or_else(|| manifest.into(), |same| same.bytes.clone()))
    }

    /// Makes `bytes` the artifact that nodes find. Returns its tag if it has one.
    pub(super) async fn publish(
        &self,
        bytes: &Bytes,
        earlier: Option<&Earlier>,
        tagging: Tagging,
    ) -> anyhow::Result<Option<String>> {
        if self.is_apart {
            return self.replace(bytes, earlier).await.map(Some);
        }
        let tagged = earlier.filter(|earlier| earlier.is_tagged);
        // A node may take the tagged artifact in place of a newer one, so an earlier tag has to move.
        if tagging == Tagging::Always || tagged.is_some() {
            // The tag comes first, because Quay keeps a referrer forever that arrives without one.
            let tag = self.ensure_tag(bytes, tagged).await?;
            self.attach_or_warn(bytes).await;
            return Ok(Some(tag));
        }

        // Otherwise a tag is needed only if nodes cannot find the artifact through the referrers API.
        match self.attach_or_warn(bytes).await {
            Some(Referral::Unconfirmed) => {
                tracing::warn!(
                    "the registry has not confirmed the artifact as a referrer, which is Quay's habit. Quay lists it \
                     within a minute, but never frees an image whose artifact came without a tag. Use `nydusify index \
                     --always-tag` for images that you will delete, or if nodes do not find the artifact"
                );
                Ok(None)
            }
            Some(Referral::Done) if self.repository.has_referrers_api(self.subject).await? => Ok(None),
            Some(Referral::Done) | None => self.ensure_tag(bytes, None).await.map(Some),
        }
    }

    /// Moves the tags, and deletes the earlier manifest, which nothing would find again. Returns the tag.
    async fn replace(&self, bytes: &Bytes, earlier: Option<&Earlier>) -> anyhow::Result<String> {
        let tag = self.tag();
        let is_there = earlier.is_some_and(|earlier| earlier.bytes == bytes);
        if !is_there {
            self.put_tag(&tag, bytes).await?;
        }
        for layer_tag in signed_index::layer_tags(&serde_json::from_slice(bytes)?) {
            // A later artifact has taken the tag over, and may have been deleted with it.
            if is_there && self.repository.has_manifest(&layer_tag).await? {
                continue;
            }
            if let Err(error) = self.destination.put(&layer_tag, names::OCI_MANIFEST, bytes).await {
                tracing::warn!(
                    tag = layer_tag,
                    "later versions may not find this artifact; let its tags be moved: {error:#}"
                );
            }
        }
        if let Some(digest) = earlier
            .filter(|_| !is_there)
            .map(|earlier| Descriptor::of("", &earlier.bytes).digest)
            && let Err(error) = self.repository.delete(&digest, &[]).await
        {
            tracing::info!(
                digest,
                "an earlier revision stays until the registry removes untagged manifests: {error:#}"
            );
        }
        Ok(tag)
    }

    /// Returns `None` if the artifact has not become a referrer.
    async fn attach_or_warn(&self, bytes: &Bytes) -> Option<Referral> {
        match self.attach(bytes).await {
            Ok(referral) => Some(referral),
            Err(error) if is_refused_by_policy(&error) => {
                tracing::warn!("{}: {error:#}", self.policy_advice(&Descriptor::of("", bytes).digest));
                Some(Referral::Done)
            }
            Err(error) => {
                tracing::warn!(
                    "the artifact is found only by its tag, so put its key first in `index_keys`; a copy or preheat \
                     leaves it out: {error:#}"
                );
                None
            }
        }
    }

    /// Returns the tag, which `tagged` has had so far.
    async fn ensure_tag(&self, bytes: &Bytes, tagged: Option<&Earlier>) -> anyhow::Result<String> {
        let tag = self.tag();
        // A registry with immutable tags refuses even the same manifest.
        if tagged.is_none_or(|tagged| tagged.bytes != bytes) {
            self.put_tag(&tag, bytes).await?;
        }
        if tagged.is_none() {
            tracing::warn!(
                tag,
                "the artifact has added a tag; exempt tags that begin with `sha256-` from retention rules, or a rule \
                 that keeps the newest tags prunes releases in their place"
            );
        }
        Ok(tag)
    }

    async fn put_tag(&self, tag: &str, bytes: &Bytes) -> anyhow::Result<()> {
        self.destination.put(tag, names::OCI_MANIFEST, bytes).await?;
        let tagged = match self.repository.manifest(tag).await {
            // The attachment meets the policy too, and gives the advice.
            Err(error) if is_refused_by_policy(&error) => return Ok(()),
            tagged => tagged?,
        };
        ensure!(
            tagged.is_some_and(|tagged| tagged.bytes == bytes),
            "the registry has not kept the tag {tag}; check its rules for tags"
        );
        Ok(())
    }

    /// Makes the artifact a referrer, repeatedly if needed: another client may overwrite the list of a registry without
    /// the referrers API.
    async fn attach(&self, bytes: &Bytes) -> anyhow::Result<Referral> {
        let artifact = Descriptor::of(names::OCI_MANIFEST, bytes);
        for attempt in 0..MAX_ATTEMPTS {
            if self.listed().await?.contains(&artifact.digest) && self.repository.has_manifest(&artifact.digest).await?
            {
                return Ok(Referral::Done);
            }
            if attempt > 0 {
                tokio::time::sleep(retry_delay(attempt, None)).await;
            }
            let referral = self
                .destination
                .refer(artifact.clone(), bytes)
                .await
                .context("attaching the artifact")?;
            // Quay may cache its list for a minute, so there it has to be enough that the manifest exists.
            if referral == Referral::Unconfirmed && self.repository.has_manifest(&artifact.digest).await? {
                return Ok(referral);
            }
        }
        bail!(
            "the registry does not list {} among the newest referrers of {}",
            artifact.digest,
            self.subject
        )
    }

    fn policy_advice(&self, target: &str) -> String {
        let name = &self.destination.name;
        let separator = if target.contains(':') { '@' } else { ':' };
        format!(
            "the registry's policy refuses to send the artifact, so nodes unpack the image; if the policy demands \
             signatures, sign {}/{}{separator}{target} too, with cosign or notation",
            name.registry(),
            name.repository()
        )
    }
}

/// Harbor answers 412 for each manifest that lacks the signature which its project demands.
fn is_refused_by_policy(error: &anyhow::Error) -> bool {
    status_of(error) == Some(412)
}
