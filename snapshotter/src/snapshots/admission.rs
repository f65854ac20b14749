//! Keeps new containers off a layer that was taken on one image's word while another image describes it otherwise.
//!
//! containerd reuses a snapshot for every image with its chain ID, without a call, and does not say which image a container is of. So each
//! new container and view is judged by all images of its namespace that have its layers. Where those are not known, a layer counts as
//! disputed. Images of other snapshotters count too: containerd may put them on the snapshot before it labels them.
//!
//! | layer | rests on | if it is disputed |
//! | --- | --- | --- |
//! | eStargz | its blob and table of contents | it is checked against its diff ID |
//! | the top of a detected image | the repository or index in which the Nydus image was found | the same |
//! | Nydus data without a bootstrap above, or an unpacked layer whose files belie its kind | annotations | it is refused: no diff ID covers annotations |
//! | a Nydus bootstrap, which hides all below it | its annotation | the same, unless a client has labelled the unpacked layer |
//! | a bootstrap without chunk digests | the registry of the first pull | it is refused |
//!
//! The others need no look at any image: indexes have computed their diff IDs.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

use nydus_host::{private, text};
use nydus_registry::registry::Reference;

use super::Result;
use super::plain::{self, Detected, PlainImages, Verdict};
use crate::blocking;
use crate::daemons::Daemons;
use crate::daemons::bootstrap::{self, Holds};
use crate::labels::{self, Content, Layer};
use crate::layout::Layout;
use crate::meta::{Meta, Record};
use crate::names::{chain, name_of};
use crate::repositories::{Description, Listed, Repositories, ScannedImage, Unlisted, chain_id};
use crate::status::SnapshotError;

/// Images in one part of a message.
const MAX_NAMED: usize = 3;
/// Precedes the advice to remove images where an outage may be the only fault.
const TRY_AGAIN: &str = "try again first; only if that lasts while the registry works,";

/// A snapshot whose files its chain ID does not prove.
struct Unproved {
    record: Record,
    chain_id: String,
    basis: Basis,
}

enum Basis {
    /// They hide the files of the layer's tar.
    Annotations,
    /// A container would see the tar's own files, or fail to mount. So only an image that is known to differ refuses it.
    Tar,
    /// The top of a Nydus image.
    Bootstrap {
        /// Whether it names a layer below as its blob. Then the chain ID shows that the author made a Nydus image, so
        /// only an image that is already known can dispute it.
        is_evident: bool,
        /// Whether only its registry vouches for the data.
        is_unverified: bool,
        /// See [`note_update`].
        is_declared: bool,
    },
    Estargz {
        parent: Option<String>,
    },
    Detected(Detected),
}

/// Images by namespace and name.
type Names<'i> = BTreeSet<(&'i str, &'i str)>;

/// The images that have a layer.
#[derive(Default)]
struct Parties<'i> {
    agreeing: Names<'i>,
    differing: Names<'i>,
}

/// Why a layer is not taken on trust.
enum Doubt {
    /// By these images.
    Contradicted(String),
    Unconfirmed,
}

#[derive(Debug)]
pub(super) struct Admission {
    pub(super) layout: Layout,
    pub(super) meta: Arc<Meta>,
    pub(super) daemons: Daemons,
    pub(super) plain: Option<Arc<PlainImages>>,
}

impl Admission {
    /// Fails unless the new container or view `key` may stand on `parent`. `ancestors` begin with that.
    pub(super) async fn admit(self: &Arc<Self>, key: &str, parent: &str, ancestors: &[Record]) -> Result<()> {
        let Some(plain) = &self.plain else { return Ok(()) };
        let parent = parent.to_owned();
        let ancestors = ancestors.to_vec();
        let layers = blocking::on(self, move |this| this.unproved(&parent, &ancestors)).await?;
        let namespace = namespace_of(key);
        let images = match &layers[..] {
            [] => return Ok(()),
            [(layer @ Unproved { basis: Basis::Bootstrap { is_evident: true, is_unverified: false, .. }, .. }, _)] => {
                self.images_for_bootstrap(layer, namespace).await
            }
            _ => self.daemons.repositories().current_images().await,
        };
        let mut outcome = Ok(());
        for (layer, verdict) in layers {
            let listed = images.as_deref().unwrap_or_default();
            let parties = layer.parties(listed);
            layer.refuse_annotated_repository(listed)?;
            if labels::content(&layer.record.labels) == Content::Bootstrap {
                self.confirm_repository(&layer, listed).await?;
            }
            if let Basis::Bootstrap { is_evident, is_unverified, .. } = layer.basis {
                if (is_unverified || !is_evident) && matches!(images, Err(Unlisted::Failing)) {
                    return Err(SnapshotError::Unavailable(format!(
                        "containerd does not list the images that share the layer {} of {}: try again",
                        layer.chain_id,
                        pulled_for(&layer.record)
                    )));
                }
                if is_unverified {
                    self.require_one_registry(&layer, listed, namespace).await?;
                }
            }
            let verdict = match (verdict, parties.doubt(namespace), &layer.basis) {
                (Some(verdict), ..) => verdict,
                (None, None, _) | (None, Some(Doubt::Unconfirmed), Basis::Tar | Basis::Bootstrap { .. }) => continue,
                (None, Some(Doubt::Unconfirmed), Basis::Annotations) => {
                    let fault =
                        "has Nydus annotations that no image confirms: check containerd.address; if that is right,";
                    return Err(SnapshotError::Image(layer.refusal(&parties, fault)));
                }
                (
                    None,
                    Some(Doubt::Contradicted(others)),
                    Basis::Annotations | Basis::Tar | Basis::Bootstrap { .. },
                ) => {
                    return Err(SnapshotError::Image(layer.contradiction(&parties, &others)));
                }
                (None, Some(doubt), Basis::Estargz { .. } | Basis::Detected(_)) => {
                    let why = match doubt {
                        Doubt::Contradicted(others) => format!("it is described otherwise by {others}"),
                        Doubt::Unconfirmed if images.is_ok() => "no image of the namespace has it".to_owned(),
                        Doubt::Unconfirmed => "containerd does not list its images".to_owned(),
                    };
                    // The check may need the repository of a pull that has just ended.
                    self.daemons.repositories().refresh().await;
                    plain.check(&layer.record, why).await.map_err(|error| {
                        let error = text::report(&*error);
                        let fault = format!("could not be checked against its diff ID yet ({error}): {TRY_AGAIN}");
                        SnapshotError::Unavailable(layer.refusal(&parties, &fault))
                    })?
                }
            };
            match verdict {
                Verdict::Matches => break,
                // A check covers the layers below, so the lowest layer that fails is the false one.
                Verdict::Differs(why) => {
                    let fault = format!("does not match its diff ID ({why}):");
                    outcome = Err(SnapshotError::Image(layer.refusal(&parties, &fault)));
                }
            }
        }
        outcome
    }

    /// The start of an ordinary Nydus image must not depend on containerd's API. So that is asked only if a known image would refuse the
    /// layer, because the image may have been removed since.
    async fn images_for_bootstrap(&self, layer: &Unproved, namespace: Option<&str>) -> Listed {
        let repositories = self.daemons.repositories();
        let known = repositories.known_images().await;
        let is_contradicted = matches!(layer.parties(&known).doubt(namespace), Some(Doubt::Contradicted(_)));
        if is_contradicted || layer.refuse_annotated_repository(&known).is_err() {
            repositories.current_images().await.or(Ok(known))
        } else {
            Ok(known)
        }
    }

    /// Returns the unproved layers that a container would see, the topmost first, each with the verdict of a check that it has failed.
    fn unproved(&self, parent: &str, ancestors: &[Record]) -> Result<Vec<(Unproved, Option<Verdict>)>> {
        let keys = std::iter::once(parent).chain(ancestors.iter().map(|record| record.parent.as_str()));
        let chain_ids: Vec<String> =
            keys.zip(ancestors).map(|(key, record)| chain_id(key, record).to_owned()).collect();
        let mut layers = Vec::new();
        for (at, record) in ancestors.iter().enumerate() {
            let content = labels::content(&record.labels);
            let is_plain = labels::is_skipped(&record.labels);
            let verdict = if content == Content::Indexed { Verdict::read(&self.layout, record.id)? } else { None };
            let basis = match content {
                Content::Data => Some(Basis::Annotations),
                Content::Files | Content::Bootstrap => {
                    let upper = self.layout.upper(record.id);
                    let holds = bootstrap::inspect(&upper).map_err(SnapshotError::io("listing", &upper))?;
                    match (content, holds) {
                        (Content::Bootstrap, Holds::OtherFiles) => Some(Basis::Annotations),
                        (Content::Bootstrap, Holds::Neither) | (Content::Files, Holds::OnlyBootstrap) => {
                            Some(Basis::Tar)
                        }
                        (Content::Bootstrap, Holds::OnlyBootstrap) => {
                            let outline = self.daemons.locations().outline(record.id);
                            let is_evident = has_any_layer(&chain_ids[at + 1..], &outline.layers);
                            let is_declared = declared_mark(&self.layout, record.id).exists();
                            Some(Basis::Bootstrap { is_evident, is_unverified: outline.is_unverified, is_declared })
                        }
                        _ => None,
                    }
                }
                Content::Indexed if verdict == Some(Verdict::Matches) => break,
                Content::Indexed if is_plain => plain::detected(&self.layout, record)?.map(Basis::Detected),
                Content::Indexed => Some(Basis::Estargz { parent: chain_ids.get(at + 1).cloned() }),
            };
            if let Some(basis) = basis {
                layers.push((Unproved { record: record.clone(), chain_id: chain_ids[at].clone(), basis }, verdict));
            }
            // Only the bootstrap of an eStargz layer is built from the snapshot below.
            if content == Content::Bootstrap || is_plain {
                break;
            }
        }
        Ok(layers)
    }

    fn unconfirmed_mark(&self, id: u64) -> PathBuf {
        self.layout.snapshot(id).join("unconfirmed")
    }

    pub(super) fn mark_unconfirmed(&self, id: u64, layer: &Layer) -> Result<()> {
        if layer.content != Content::Bootstrap || layer.image.is_none() {
            return Ok(());
        }
        let mark = self.unconfirmed_mark(id);
        private::write(&mark, "").map_err(SnapshotError::io("creating", &mark))
    }

    /// Fails if the images with this bootstrap have not come from the repository in its labels. `known` may be outdated.
    async fn confirm_repository(self: &Arc<Self>, layer: &Unproved, known: &[ScannedImage]) -> Result<()> {
        let Some(labelled) = labels::reference(&layer.record.labels) else { return Ok(()) };
        let id = layer.record.id;
        let recorded = blocking::on(self, move |this| {
            this.unconfirmed_mark(id).exists().then(|| this.meta.repositories(id)).transpose()
        });
        let Some(recorded) = recorded.await? else { return Ok(()) };
        let repository = name_of(&labelled);
        if !recorded.iter().any(|pulled| pulled.name == repository) && !layer.has_image_in(&repository, known) {
            let repositories = self.daemons.repositories();
            // The mark stays, and the next start asks again.
            let Ok(images) = repositories.current_images().await else { return Ok(()) };
            let holders = layer.holders(&images);
            // Without any image, the caller keeps records of its own, as BuildKit does.
            let mut is_confirmed = holders.is_empty() || layer.has_image_in(&repository, &images);
            for (image, _) in holders {
                is_confirmed = is_confirmed || repositories.was_pulled(image, &labelled).await?;
            }
            if !is_confirmed {
                return Err(layer.forgery(&repository, &images));
            }
        }
        let mark = self.unconfirmed_mark(id);
        blocking::on(self, move |_| match fs::remove_file(&mark) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(SnapshotError::io("removing", &mark)(error)),
            _ => Ok(()),
        })
        .await
    }

    /// Fails if an image of `namespace` would get unverified data from a registry other than its own.
    async fn require_one_registry(
        self: &Arc<Self>,
        layer: &Unproved,
        images: &[ScannedImage],
        namespace: Option<&str>,
    ) -> Result<()> {
        let repositories = self.daemons.repositories();
        // An image without labels has its repository from the scan.
        repositories.refresh().await;
        let record = layer.record.clone();
        let Some(first) = blocking::on(self, move |this| this.meta.first_repository(&record)).await? else {
            return Ok(());
        };
        for (image, _) in layer.holders(images) {
            let Ok(reference) = image.name.parse::<Reference>() else { continue };
            let counts = namespace.is_none_or(|namespace| namespace == image.target.namespace);
            // CRI also names each image by its ID, which would parse as a repository of Docker Hub.
            if !counts || image.name.starts_with("sha256:") || reference.registry() == first.registry() {
                continue;
            }
            // Any other name is only a tag of the first image.
            if repositories.was_pulled(image, &reference).await? || self.may_be_loaded(layer.record.id).await? {
                let fault = format!(
                    "has no chunk digests, so nothing shows that {} sends the bytes of {}; convert the image with nydusify, \
                     or use it from one registry:",
                    first.registry(),
                    image.name
                );
                return Err(SnapshotError::Image(layer.refusal(&layer.parties(images), &fault)));
            }
        }
        Ok(())
    }

    /// An archive brings its data into containerd's content store, and a lazy pull does not.
    async fn may_be_loaded(self: &Arc<Self>, image: u64) -> Result<bool> {
        let Some(store) = self.daemons.repositories().blob_directory().await? else { return Ok(true) };
        blocking::on(self, move |this| {
            Ok(this.daemons.locations().outline(image).layers.iter().any(|blob| store.join(blob).exists()))
        })
        .await
    }
}

impl Parties<'_> {
    /// Judges the layer for a container in `namespace`, which cannot be of another namespace's image.
    fn doubt(&self, namespace: Option<&str>) -> Option<Doubt> {
        let counts = |image: &(&str, &str)| namespace.is_none_or(|namespace| namespace == image.0);
        match list(&self.differing.iter().copied().filter(counts).collect()) {
            Some(others) => Some(Doubt::Contradicted(others)),
            None if self.agreeing.iter().any(counts) => None,
            None => Some(Doubt::Unconfirmed),
        }
    }
}

impl Unproved {
    fn holders<'i>(&self, images: &'i [ScannedImage]) -> Vec<(&'i ScannedImage, &'i Description)> {
        let layers = images.iter().flat_map(|image| image.layers.iter().map(move |layer| (image, layer)));
        layers.filter(|(_, layer)| layer.chain_id == self.chain_id).collect()
    }

    fn parties<'i>(&self, images: &'i [ScannedImage]) -> Parties<'i> {
        let mut parties = Parties::default();
        for (image, layer) in self.holders(images) {
            let side = if self.agrees(image, layer) { &mut parties.agreeing } else { &mut parties.differing };
            side.insert(name(image));
        }
        parties
    }

    /// Whether a pull of `image` would have given the snapshot the same files. Annotations may have set the snapshot's labels, but it
    /// was built from those.
    fn agrees(&self, image: &ScannedImage, layer: &Description) -> bool {
        let own = &self.record.labels;
        match &self.basis {
            Basis::Bootstrap { is_declared: true, .. } if layer.content == Content::Files => true,
            Basis::Annotations | Basis::Tar | Basis::Bootstrap { .. } => layer.content == labels::content(own),
            Basis::Estargz { parent } => {
                layer.content == Content::Files
                    && layer.parent == *parent
                    && layer.blob == labels::indexed_blob(own)
                    && layer.toc == labels::toc_digest(own)
            }
            // Any repository can hold a copy of the manifest, with another Nydus image beside it.
            Basis::Detected(Detected { index }) => {
                let repositories = image.name.parse::<Reference>().ok().zip(labels::reference(own));
                let is_same_repository = repositories.is_some_and(|(one, other)| name_of(&one) == name_of(&other));
                let is_same_index = index.as_ref() == Some(&image.target.digest);
                own.get(labels::MANIFEST_DIGEST) == Some(&layer.manifest) && (is_same_repository || is_same_index)
            }
        }
    }

    fn owner(&self, parties: &Parties<'_>) -> String {
        // containerd's records come first, because an annotation can put any name into the label.
        list(&parties.agreeing).unwrap_or_else(|| pulled_for(&self.record))
    }

    fn refusal(&self, parties: &Parties<'_>, fault: &str) -> String {
        let advice = removal(&[&parties.agreeing, &parties.differing]);
        format!("the layer {} of {} {fault} {advice}", self.chain_id, self.owner(parties))
    }

    fn contradiction(&self, parties: &Parties<'_>, others: &str) -> String {
        format!(
            "{} and {others} share the layer {}, and one has Nydus annotations that another image contradicts; either may be \
             false, so keep the one that you trust: {}",
            self.owner(parties),
            self.chain_id,
            removal(&[&parties.agreeing, &parties.differing])
        )
    }

    /// Fails if an image's annotation has chosen the repository. This also covers eStargz layers, and bootstraps without a mark.
    fn refuse_annotated_repository(&self, images: &[ScannedImage]) -> Result<()> {
        let Some(own) = labels::reference(&self.record.labels).as_ref().map(name_of) else { return Ok(()) };
        let is_annotated = self.holders(images).iter().any(|(_, layer)| layer.named_repository.as_ref() == Some(&own));
        if is_annotated && !self.has_image_in(&own, images) { Err(self.forgery(&own, images)) } else { Ok(()) }
    }

    fn has_image_in(&self, repository: &str, images: &[ScannedImage]) -> bool {
        self.holders(images)
            .iter()
            .any(|(image, _)| image.name.parse().is_ok_and(|image| name_of(&image) == repository))
    }

    fn forgery(&self, repository: &str, images: &[ScannedImage]) -> SnapshotError {
        let fault = format!("names {repository} as its repository, and was not pulled from there:");
        SnapshotError::Image(self.refusal(&self.parties(images), &fault))
    }
}

/// Marks a layer that an update has made a bootstrap. Annotations reach only new snapshots, so that is a client's word and no image's.
pub(super) fn note_update(layout: &Layout, before: &Record, after: &Record) -> Result<()> {
    if labels::content(&before.labels) != Content::Files || labels::content(&after.labels) != Content::Bootstrap {
        return Ok(());
    }
    let mark = declared_mark(layout, after.id);
    private::write(&mark, "").map_err(SnapshotError::io("creating", &mark))
}

fn declared_mark(layout: &Layout, id: u64) -> PathBuf {
    layout.snapshot(id).join("declared")
}

/// Whether one of `digests` is the diff ID of a layer with one of `chain_ids`, which begin with the topmost. A data layer is not
/// compressed as a whole, so its digest is its diff ID.
fn has_any_layer(chain_ids: &[String], digests: &[String]) -> bool {
    (0..chain_ids.len()).rev().any(|at| {
        digests.iter().any(|digest| {
            let ids = chain_ids.get(at + 1).cloned().into_iter().chain([format!("sha256:{digest}")]);
            chain(ids.collect()).last() == Some(&chain_ids[at])
        })
    })
}

/// containerd's keys are `NAMESPACE/NUMBER/NAME`.
fn namespace_of(key: &str) -> Option<&str> {
    let (namespace, rest) = key.split_once('/')?;
    let (number, _) = rest.split_once('/')?;
    number.parse::<u64>().is_ok().then_some(namespace)
}

fn name(image: &ScannedImage) -> (&str, &str) {
    (&image.target.namespace, &image.name)
}

fn pulled_for(record: &Record) -> String {
    labels::reference(&record.labels).map_or_else(|| "an unknown image".to_owned(), |image| image.to_string())
}

/// Returns the advice that frees a snapshot, which any one image or container keeps.
fn removal(holders: &[&Names<'_>]) -> String {
    let named = Vec::from_iter(holders.iter().copied().filter_map(list));
    let images = if named.is_empty() {
        "all images with that layer, in every namespace".to_owned()
    } else {
        named.join(" and ")
    };
    format!("remove {images}, with their containers; then pull again only what you trust")
}

fn list(names: &Names<'_>) -> Option<String> {
    let first = names.iter().take(MAX_NAMED).map(|(namespace, name)| format!("{name} (namespace {namespace})"));
    let first = Vec::from_iter(first).join(", ");
    match names.len() {
        0 => None,
        1..=MAX_NAMED => Some(first),
        count => Some(format!("{first} and {} more with that layer", count - MAX_NAMED)),
    }
}

/// Returns the refusal for a skipped base layer whose bootstrap could not be made.
pub(super) async fn unreadable_base(
    repositories: &Arc<Repositories>,
    record: &Record,
    error: anyhow::Error,
) -> SnapshotError {
    let images = repositories.current_images().await.unwrap_or_default();
    let chain_id = record.labels.get(labels::TARGET);
    let holders = images.iter().filter(|image| image.layers.iter().any(|layer| Some(&layer.chain_id) == chain_id));
    SnapshotError::Unavailable(format!(
        "cannot get the files of a base layer that was skipped for {} ({}): {TRY_AGAIN} {}",
        pulled_for(record),
        text::report(&*error),
        removal(&[&holders.map(name).collect()])
    ))
}
