//! Keeps new containers off a lazy layer whose files its chain ID does not prove, until they are checked or no image
//! disputes them.
//!
//! Most layers need none of this: containerd has verified unpacked layers and bootstraps, a bootstrap has the digests
//! of its chunks, and a layer index has computed its diff ID. The start of such an image asks containerd nothing. For
//! the others, this module gathers the facts for [`decision`]:
//!
//! | layer | rests on | if that is in doubt |
//! | --- | --- | --- |
//! | eStargz | its blob and table of contents | it is checked against its diff ID |
//! | the top of a detected image | the repository or index in which the Nydus image was found | the same |
//! | skipped with signed indexes | the keys that have signed them | the same |
//! | a bootstrap without chunk digests | the registry of the first pull | its tars are unpacked |
//!
//! containerd does not say which image a container is of. So a layer is judged by all images of the container's
//! namespace that have it. Images of other snapshotters count too: containerd may put them on the snapshot before it
//! labels them.

mod advice;
mod decision;

use std::sync::Arc;

use nydus_host::text;
use nydus_node::labels::{self, Content};
use nydus_node::layout::Layout;
use nydus_registry::registry::Reference;

use super::lineage::{self, Lineage, Link};
use super::placeholders::Placeholders;
use super::skipped::SkippedLayers;
use super::skipped::check::Verdict;
use super::skipped::files::{self, Detected};
use super::{Result, pulls};
use crate::blocking;
use crate::daemons::Daemons;
use crate::meta::{Meta, Record};
use crate::repositories::{Description, Listed, Repositories, ScannedImage, Unlisted};
use crate::status::SnapshotError;
use advice::{Names, TRY_AGAIN, holders, list, name, pulled_for, removal};
use decision::{Basis, Decision, Testimony, decide};

#[derive(Debug)]
pub(super) struct Admission {
    pub(super) layout: Layout,
    pub(super) meta: Arc<Meta>,
    pub(super) daemons: Daemons,
    pub(super) skipped: Arc<SkippedLayers>,
    pub(super) placeholders: Arc<Placeholders>,
}

/// A snapshot whose files its chain ID does not prove.
struct Unproved {
    link: Link,
    parent: Option<Link>,
    claim: UnprovedKind,
    /// That of a check which it has failed.
    verdict: Option<Verdict>,
}

/// How a layer became lazy without a check of its diff ID.
enum UnprovedKind {
    Estargz,
    Detected(Detected),
    /// With the IDs of the keys.
    SignedByRemoved(Vec<String>),
    RawTars {
        are_layers: bool,
    },
}

/// The images that have a layer.
#[derive(Default)]
struct Parties<'i> {
    agreeing: Names<'i>,
    differing: Names<'i>,
}

impl Admission {
    /// Fails unless a new container or view in `namespace` may stand on these layers. Returns whether they have changed
    /// for that.
    pub(super) async fn admit(self: &Arc<Self>, namespace: Option<&str>, lineage: &Lineage) -> Result<bool> {
        // Two things can be in doubt about a lazy layer: the repository in its labels, and whether its files match its
        // diff ID.
        let owned = lineage.clone();
        let (unconfirmed, layers) = blocking::on(self, move |this| {
            Ok((this.unconfirmed(&owned)?, this.unproved(&owned)?))
        })
        .await?;
        let needs_images =
            !unconfirmed.is_empty() || layers.iter().any(|layer| layer.claim.basis() != Basis::RemovedKey);
        let fails_without = |layer: &Unproved| {
            decide(layer.claim.basis(), layer.verdict.as_ref(), Testimony::Failing) == Decision::TryAgain
        };
        let images = if layers.iter().any(fails_without) {
            self.daemons.repositories().current_images_patiently().await
        } else if needs_images {
            self.daemons.repositories().current_images().await
        } else {
            Ok(Arc::default())
        };
        if let Ok(images) = &images {
            for link in unconfirmed {
                self.confirm_repository(link, images).await?;
            }
        }

        let mut outcome = Ok(false);
        for layer in layers {
            // containerd does not say which image a container is of, so all images that have the layer are compared
            // with it.
            let parties = self
                .parties(&layer, images.as_deref().unwrap_or_default(), namespace)
                .await?;
            let testimony = parties.testimony(&images, namespace);
            let decision = decide(layer.claim.basis(), layer.verdict.as_ref(), testimony);
            let verdict = match (decision, &layer.verdict) {
                (Decision::Admit, _) => continue,
                (Decision::Check, _) => self.check(&layer, &parties, testimony).await?,
                (Decision::Refuse, Some(verdict)) => verdict.clone(),
                (Decision::Refuse, None) => {
                    let fault = "has no chunk digests, and may be used from two registries; convert the image \
                         with nydusify, or use it from one:";
                    return Err(SnapshotError::Image(refusal(&layer.link, &parties, fault)));
                }
                // Unpacking verifies the data, and replaces the lazy layer.
                (Decision::Unpack, _) => return self.unpack(namespace, layer).await.map(|()| true),
                (Decision::TryAgain, _) => {
                    return Err(SnapshotError::Unavailable(format!(
                        "containerd does not list the images that share the layer {} of {}: try again",
                        layer.link.chain_id,
                        pulled_for(&layer.link.record)
                    )));
                }
            };
            match verdict {
                Verdict::Matches => break,
                // A check covers the layers below, so the lowest layer that fails is the false one.
                Verdict::Differs(why) => {
                    let fault = format!("does not match its diff ID ({why}):");
                    outcome = Err(SnapshotError::Image(refusal(&layer.link, &parties, &fault)));
                }
            }
        }
        outcome
    }

    /// Returns the lazy layers of a container whose files are not known to match their diff IDs, the topmost first,
    /// each with what it was trusted on. Blocks.
    fn unproved(&self, lineage: &Lineage) -> Result<Vec<Unproved>> {
        let mut layers = Vec::new();
        for (at, link) in lazy_layers(lineage) {
            let record = &link.record;
            let below = &lineage.0[at + 1..];
            let verdict = Verdict::read(&self.layout, record.id)?;
            let claim = if verdict == Some(Verdict::Matches) {
                // A check that has passed covers the layers below too.
                break;
            } else if link.content() == Content::Bootstrap {
                // A bootstrap verifies its data, unless it lacks chunk digests, as one of raw tars does.
                let outline = self.daemons.locations().outline(record.id);
                let are_layers = || outline.layers.iter().all(|blob| lineage::has_layer(below, blob));
                outline.is_unverified.then(|| UnprovedKind::RawTars {
                    are_layers: are_layers(),
                })
            } else if !labels::is_skipped(&record.labels) {
                Some(UnprovedKind::Estargz)
            } else if let Some(detected) = files::detected(&self.layout, record)? {
                // The files come from a Nydus image that was found beside the plain one.
                Some(UnprovedKind::Detected(detected))
            } else {
                // A signed layer index is trusted only while the node has its key.
                let removed = self.skipped.lookups.removed_keys(record.id)?;
                (!removed.is_empty()).then_some(UnprovedKind::SignedByRemoved(removed))
            };
            layers.extend(claim.map(|claim| Unproved {
                link: link.clone(),
                parent: below.first().cloned(),
                claim,
                verdict,
            }));
        }
        Ok(layers)
    }

    /// Splits the images that have `layer` by whether their own pull would have given it the same files.
    async fn parties<'i>(
        self: &Arc<Self>,
        layer: &Unproved,
        images: &'i [ScannedImage],
        namespace: Option<&str>,
    ) -> Result<Parties<'i>> {
        let record = &layer.link.record;
        // Nothing verifies the data of raw tars, so only images from the registry of the first pull agree on them.
        let first = match layer.claim {
            UnprovedKind::RawTars { .. } => self.first_repository(record).await?,
            _ => None,
        };
        let mut parties = Parties::default();
        for (image, described) in holders(images, &layer.link.chain_id) {
            let agrees = match (&layer.claim, &first) {
                (UnprovedKind::Estargz, _) => layer.is_same_estargz(described),
                (UnprovedKind::Detected(detected), _) => layer.is_same_detected(detected, image, described),
                (UnprovedKind::RawTars { .. }, Some(first)) if is_in(namespace, name(image)) => {
                    !self.is_of_other_registry(image, first, record.id).await?
                }
                (UnprovedKind::RawTars { .. } | UnprovedKind::SignedByRemoved(_), _) => true,
            };
            let side = if agrees {
                &mut parties.agreeing
            } else {
                &mut parties.differing
            };
            side.insert(name(image));
        }
        Ok(parties)
    }

    async fn first_repository(&self, record: &Record) -> Result<Option<Reference>> {
        if labels::reference(&record.labels).is_none() {
            // An image without labels has its repository from the scan.
            self.daemons.repositories().refresh().await;
        }
        let record = record.clone();
        blocking::on(&self.meta, move |meta| meta.first_repository(&record)).await
    }

    /// Whether `image` would get the unverified data of the bootstrap `id` from a registry other than its own.
    async fn is_of_other_registry(self: &Arc<Self>, image: &ScannedImage, first: &Reference, id: u64) -> Result<bool> {
        let Ok(reference) = image.name.parse::<Reference>() else {
            return Ok(false);
        };
        // CRI also names each image by its ID, which would parse as a repository of Docker Hub.
        if image.name.starts_with("sha256:") || reference.registry() == first.registry() {
            return Ok(false);
        }
        let repositories = self.daemons.repositories();
        if repositories.was_pulled(image, &reference).await? {
            return Ok(true);
        }
        // Any other name is only a tag of the first image, or that of an archive, which brings its data into the
        // content store.
        let Some(store) = repositories.blob_directory().await? else {
            return Ok(true);
        };
        let is_stored = move |this: &Self| {
            let outline = this.daemons.locations().outline(id);
            Ok(outline.layers.iter().any(|blob| store.join(blob).exists()))
        };
        blocking::on(self, is_stored).await
    }

    /// Reads a doubted layer, and compares it with its diff ID. `parties` and `testimony` only word the reason for
    /// that.
    async fn check(&self, layer: &Unproved, parties: &Parties<'_>, testimony: Testimony) -> Result<Verdict> {
        let record = &layer.link.record;
        let why = match (&layer.claim, testimony) {
            (UnprovedKind::SignedByRemoved(keys), _) => {
                // After a key rotation, a signature by a current key saves the check.
                if self.skipped.lookups.is_signed_again(record).await {
                    return Ok(Verdict::Matches);
                }
                format!(
                    "the key {} has signed it, and is no longer in image.index_keys",
                    keys.join(", ")
                )
            }
            (_, Testimony::Contradicted) => {
                let others = list(&parties.differing).unwrap_or_default();
                format!("it is described otherwise by {others}")
            }
            (_, Testimony::Unreadable) => "the documents of an image in the namespace cannot be read".to_owned(),
            (_, Testimony::Failing | Testimony::Absent) => "containerd does not list its images".to_owned(),
            (_, Testimony::Agreed | Testimony::Silent) => "no image of the namespace has it".to_owned(),
        };
        // The check may need the repository of a pull that has just ended.
        self.daemons.repositories().refresh().await;
        self.skipped.bootstraps.check(record, why.clone()).await.map_err(|error| {
            let error = text::report(&*error);
            let fault = format!(
                "could not be checked against its diff ID yet ({error}), which it must be because {why}: {TRY_AGAIN}"
            );
            SnapshotError::Unavailable(refusal(&layer.link, parties, &fault))
        })
    }

    async fn unpack(self: &Arc<Self>, namespace: Option<&str>, layer: Unproved) -> Result<()> {
        let image = pulled_for(&layer.link.record);
        tracing::info!(
            image,
            "an image without chunk digests is used from two registries, so its tars are unpacked"
        );
        if let Some(top) = &layer.parent {
            self.placeholders.fill_raw_tars(namespace, top).await?;
        }
        blocking::on(self, move |this| {
            lineage::replace_bootstrap(&this.layout, layer.link.record.id)
        })
        .await
    }

    /// Returns the lazy layers whose labels name a repository that containerd has not confirmed. An earlier release has
    /// pulled them, or containerd was not found then. Blocks.
    fn unconfirmed(&self, lineage: &Lineage) -> Result<Vec<Link>> {
        let mut found = Vec::new();
        for (_, link) in lazy_layers(lineage).filter(|(_, link)| !pulls::is_confirmed(&self.layout, link.record.id)) {
            let Some(own) = labels::reference(&link.record.labels).as_ref().map(Reference::name) else {
                continue;
            };
            let recorded = self.meta.repositories(link.record.id)?;
            if !recorded.iter().any(|recorded| recorded.name == own) {
                found.push(link.clone());
            }
        }
        Ok(found)
    }

    /// Fails if an annotation may have chosen the repository in a lazy layer's labels, and none of its images was
    /// pulled from there. An image could otherwise read a private repository with the node's credential.
    async fn confirm_repository(self: &Arc<Self>, link: Link, images: &[ScannedImage]) -> Result<()> {
        let Some(labelled) = labels::reference(&link.record.labels) else {
            return Ok(());
        };
        let own = labelled.name();
        let id = link.record.id;
        // Without a mark the layer gets the benefit of the doubt, because the confirming image may be gone.
        let is_marked = blocking::on(self, move |this| {
            Ok(super::migrate::is_marked_unconfirmed(&this.layout, id))
        })
        .await?;
        let holders = holders(images, &link.chain_id);
        let mut is_suspect = false;
        for (image, layer) in &holders {
            let has_name = image.name.parse().is_ok_and(|name: Reference| name.name() == own);
            if has_name || self.daemons.repositories().was_pulled(image, &labelled).await? {
                is_suspect = false;
                break;
            }
            is_suspect |= is_marked || layer.named_repository.as_ref() == Some(&own);
        }
        if is_suspect {
            let parties = Parties {
                agreeing: holders.iter().map(|(image, _)| name(image)).collect(),
                ..Parties::default()
            };
            let fault = format!("names {own} as its repository, and was not pulled from there:");
            return Err(SnapshotError::Image(refusal(&link, &parties, &fault)));
        }
        blocking::on(self, move |this| pulls::mark_confirmed(&this.layout, id)).await
    }
}

impl UnprovedKind {
    fn basis(&self) -> Basis {
        match self {
            Self::Estargz | Self::Detected(_) => Basis::Image,
            Self::SignedByRemoved(_) => Basis::RemovedKey,
            Self::RawTars { are_layers } => Basis::Registry {
                has_layers: *are_layers,
            },
        }
    }
}

impl Unproved {
    /// Whether a pull of `other` would have built the same bootstrap. Annotations may have set the snapshot's labels,
    /// but it was built from those.
    fn is_same_estargz(&self, other: &Description) -> bool {
        let own = &self.link.record.labels;
        other.content == Content::Files
            && other.parent.as_ref() == self.parent.as_ref().map(|parent| &parent.chain_id)
            && other.blob == labels::indexed_blob(own)
            && other.toc == labels::toc_digest(own)
    }

    /// Any repository can hold a copy of the manifest, with another Nydus image beside it.
    fn is_same_detected(&self, detected: &Detected, image: &ScannedImage, other: &Description) -> bool {
        let own = &self.link.record.labels;
        let repositories = image.name.parse::<Reference>().ok().zip(labels::reference(own));
        let is_same_repository = repositories.is_some_and(|(one, other)| one.name() == other.name());
        let is_same_index = detected.index.as_ref() == Some(&image.target.digest);
        own.get(labels::MANIFEST_DIGEST) == Some(&other.manifest) && (is_same_repository || is_same_index)
    }
}

impl Parties<'_> {
    fn testimony(&self, images: &Listed, namespace: Option<&str>) -> Testimony {
        let has_any = |names: &Names<'_>| names.iter().any(|name| is_in(namespace, *name));
        let is_unreadable = |image: &ScannedImage| image.is_unreadable && is_in(namespace, name(image));
        match images {
            Err(Unlisted::Absent) => Testimony::Absent,
            Err(Unlisted::Failing) => Testimony::Failing,
            Ok(_) if has_any(&self.differing) => Testimony::Contradicted,
            Ok(images) if images.iter().any(is_unreadable) => Testimony::Unreadable,
            Ok(_) if has_any(&self.agreeing) => Testimony::Agreed,
            Ok(_) => Testimony::Silent,
        }
    }
}

/// Whether a container in `namespace` can be of this image.
fn is_in(namespace: Option<&str>, (of_image, _): (&str, &str)) -> bool {
    namespace.is_none_or(|namespace| namespace == of_image)
}

/// Returns the lazy layers that a container reads, with their places: the nearest image, and below an eStargz layer
/// those from which its bootstrap was built.
fn lazy_layers(lineage: &Lineage) -> impl Iterator<Item = (usize, &Link)> {
    let links = lineage.0.iter().enumerate();
    let lazy = links.skip_while(|(_, link)| !link.content().is_image());
    let mut has_ended = false;
    lazy.take_while(move |(_, link)| {
        let is_estargz = link.content() == Content::Indexed && !labels::is_skipped(&link.record.labels);
        !std::mem::replace(&mut has_ended, !is_estargz) && link.content().is_image()
    })
}

fn refusal(link: &Link, parties: &Parties<'_>, fault: &str) -> String {
    // containerd's records come first, because an annotation can put any name into the label.
    let owner = list(&parties.agreeing).unwrap_or_else(|| pulled_for(&link.record));
    format!(
        "the layer {} of {owner} {fault} {}",
        link.chain_id,
        removal(&[&parties.agreeing, &parties.differing])
    )
}

/// Returns the refusal for a skipped base layer whose bootstrap could not be made.
pub(super) async fn unreadable_base(
    repositories: &Arc<Repositories>,
    record: &Record,
    error: anyhow::Error,
) -> SnapshotError {
    let images = repositories.current_images().await.unwrap_or_default();
    let chain_id = record.labels.get(labels::TARGET);
    let holders = chain_id.map(|id| holders(&images, id)).unwrap_or_default();
    SnapshotError::Unavailable(format!(
        "cannot get the files of a base layer that was skipped for {} ({}): {TRY_AGAIN} {}",
        pulled_for(record),
        text::report(&*error),
        removal(&[&holders.into_iter().map(|(image, _)| name(image)).collect()])
    ))
}
