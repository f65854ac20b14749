//! Keeps new containers off a layer that was taken on one image's word while another image describes it otherwise.
//!
//! containerd reuses a snapshot for every image with its chain ID, without a call, and does not say which image a container is of. So each
//! new container and view is judged by all images that have its layers. Where those are not known, a layer counts as disputed.
//!
//! | layer | rests on | if it is disputed |
//! | --- | --- | --- |
//! | eStargz | its blob and table of contents | it is checked against its diff ID |
//! | the top of a detected image | the repository or index in which the Nydus image was found | the same |
//! | Nydus data without a bootstrap above, or an unpacked layer whose files belie its kind | annotations | it is refused: no diff ID covers annotations |
//!
//! The others need no look at any image. Indexes have computed their diff IDs, and containerd that of a bootstrap, which hides all below it.

use std::collections::BTreeSet;

use nydus_registry::registry::Reference;

use super::plain::{self, Detected, Verdict};
use super::{Inner, Result, Snapshots};
use crate::daemons::bootstrap::{self, Holds};
use crate::labels::{self, Content};
use crate::meta::Record;
use crate::repositories::{Description, ScannedImage, chain_id, name_of};
use crate::status::SnapshotError;

/// Images in one part of a message.
const MAX_NAMED: usize = 3;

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
    Estargz {
        parent: Option<String>,
    },
    Detected(Detected),
}

/// The names of the images that have a layer.
#[derive(Default)]
struct Parties<'i> {
    agreeing: BTreeSet<&'i str>,
    differing: BTreeSet<&'i str>,
}

impl Snapshots {
    /// Fails unless a new container or view may stand on `parent`. `ancestors` begin with that.
    pub(super) async fn admit(&self, parent: &str, ancestors: &[Record]) -> Result<()> {
        let Some(plain) = self.inner.plain.get() else { return Ok(()) };
        let parent = parent.to_owned();
        let ancestors = ancestors.to_vec();
        let layers = self.blocking(move |inner| inner.unproved(&parent, &ancestors)).await?;
        if layers.is_empty() {
            return Ok(());
        }
        let images = self.inner.daemons.repositories().current_images().await;
        let mut outcome = Ok(());
        for (layer, verdict) in layers {
            let parties = layer.parties(&images);
            let verdict = match (verdict, &layer.basis) {
                (Some(verdict), _) => verdict,
                (None, _) if parties.differing.is_empty() && !parties.agreeing.is_empty() => continue,
                (None, Basis::Tar) if parties.differing.is_empty() => continue,
                (None, Basis::Annotations | Basis::Tar) => {
                    let fault = if parties.differing.is_empty() {
                        "has Nydus annotations that no image confirms (is containerd.address right?)"
                    } else {
                        "has Nydus annotations that another image contradicts"
                    };
                    return Err(SnapshotError::Image(layer.refusal(&parties, fault)));
                }
                (None, _) => plain.check(&layer.record).await.map_err(|error| {
                    let fault = format!("could not be checked against its diff ID yet ({error:#})");
                    SnapshotError::Unavailable(layer.refusal(&parties, &fault))
                })?,
            };
            match verdict {
                Verdict::Matches => break,
                // A check covers the layers below, so the lowest layer that fails is the false one.
                Verdict::Differs(why) => {
                    let fault = format!("does not match its diff ID ({why})");
                    outcome = Err(SnapshotError::Image(layer.refusal(&parties, &fault)));
                }
            }
        }
        outcome
    }
}

impl Inner {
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
}

impl Unproved {
    fn parties<'i>(&self, images: &'i [ScannedImage]) -> Parties<'i> {
        let mut parties = Parties::default();
        for image in images {
            for layer in image.layers.iter().filter(|layer| layer.chain_id == self.chain_id) {
                let side = if self.agrees(image, layer) { &mut parties.agreeing } else { &mut parties.differing };
                side.insert(&image.name.name);
            }
        }
        parties
    }

    /// Whether a pull of `image` would have given the snapshot the same files. Annotations may have set the snapshot's labels, but it
    /// was built from those.
    fn agrees(&self, image: &ScannedImage, layer: &Description) -> bool {
        let own = &self.record.labels;
        match &self.basis {
            Basis::Annotations | Basis::Tar => layer.content == labels::content(own),
            Basis::Estargz { parent } => {
                layer.content == Content::Files
                    && layer.parent == *parent
                    && layer.blob == labels::indexed_blob(own)
                    && layer.toc == labels::toc_digest(own)
            }
            // Any repository can hold a copy of the manifest, with another Nydus image beside it.
            Basis::Detected(Detected { index }) => {
                let repositories = image.name.name.parse::<Reference>().ok().zip(labels::reference(own));
                let is_same_repository = repositories.is_some_and(|(one, other)| name_of(&one) == name_of(&other));
                let is_same_index = index.as_ref() == Some(&image.name.digest);
                own.get(labels::MANIFEST_DIGEST) == Some(&layer.manifest) && (is_same_repository || is_same_index)
            }
        }
    }

    fn refusal(&self, parties: &Parties<'_>, fault: &str) -> String {
        // containerd's records come first, because an annotation can put any name into the label.
        let labelled = || labels::reference(&self.record.labels).map(|image| image.to_string());
        let owner = list(&parties.agreeing).or_else(labelled).unwrap_or_else(|| "an unknown image".to_owned());
        let others = list(&parties.differing).unwrap_or_else(|| "all other images with that layer".to_owned());
        format!(
            "the layer {} of {owner} {fault}: remove that image; then remove {others}, and pull again",
            self.chain_id
        )
    }
}

fn list(names: &BTreeSet<&str>) -> Option<String> {
    let first = Vec::from_iter(names.iter().copied().take(MAX_NAMED)).join(", ");
    match names.len() {
        0 => None,
        1..=MAX_NAMED => Some(first),
        count => Some(format!("{first} and {} more", count - MAX_NAMED)),
    }
}
