//! Decides what becomes of a layer that containerd pulls, without I/O.
//!
//! Only a registry or the cluster can tell whether an index exists. So the caller carries out the way that it is given,
//! and asks again with that way's failure.

use super::manifest::Pulled;
use super::{MIN_REMAINING, NotLazy, Options};
use crate::labels::Content;

/// A way to serve a layer without its download.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// The data layer of a Nydus image becomes an empty placeholder.
    NydusData,
    /// A bootstrap is built from the layer's table of contents.
    Estargz,
    /// A lower layer of this pull has already got the indexes and the bootstrap for this one.
    Staged,
    /// By the layer indexes that the image's publisher or the indexer has signed.
    Signed,
    /// By a Nydus image that is attached to this one.
    Attached,
    /// By the layer indexes that other nodes have built.
    Cluster,
}

/// What the layer's parent snapshot is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Below {
    #[default]
    Nothing,
    Estargz,
    /// It is lazy by a signed index, an attached image or the cluster's index.
    Skipped,
    /// It is unpacked, or of a Nydus image.
    Other,
}

/// What the same pull has done with the layer below.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Progress {
    /// This is the first layer that it prepares.
    #[default]
    New,
    /// It has staged this layer too.
    Staged,
    /// It has unpacked that layer, or has run out of indexes there.
    Unpacking,
}

/// What is known of a layer before any registry is asked.
#[derive(Debug)]
pub struct Facts<'f> {
    pub options: &'f Options,
    pub content: Content,
    /// In hex, if the labels have it.
    pub digest: Option<String>,
    pub has_table_of_contents: bool,
    pub below: Below,
    pub progress: Progress,
    /// Whether Docker pulls it, and must be able to save the image.
    pub is_for_docker: bool,
    /// Why containerd's content store has the layer, or must get it.
    pub stored: Option<NotLazy>,
    /// The image's manifest and configuration, or why they are not known.
    pub image: Result<&'f Pulled, NotLazy>,
    /// Whether the image's registry has timed out twice lately.
    pub is_unreachable: bool,
    /// Whether the password of the pull expires, and only kubelet can renew it.
    pub is_unrenewable: bool,
}

impl<'f> Facts<'f> {
    /// Returns the facts of a lowest layer, on a node that puts nothing in its way.
    pub fn new(options: &'f Options, content: Content) -> Self {
        Self {
            options,
            content,
            digest: None,
            has_table_of_contents: false,
            below: Below::Nothing,
            progress: Progress::New,
            is_for_docker: false,
            stored: None,
            image: Err(NotLazy::Unlabelled),
            is_unreachable: false,
            is_unrenewable: false,
        }
    }
}

/// Returns the way in which the layer is to be lazy, or why it is unpacked. `failures` are the ways that were tried.
pub fn decide(facts: &Facts<'_>, failures: &[(Way, NotLazy)]) -> Result<Way, NotLazy> {
    let options = facts.options;
    let failure_of = |way: Way| {
        failures
            .iter()
            .find(|(tried, _)| *tried == way)
            .map(|(_, why)| why.clone())
    };
    match facts.content {
        Content::Data => return Ok(Way::NydusData),
        Content::Bootstrap | Content::Indexed => return Err(NotLazy::Bootstrap),
        Content::Files if facts.is_for_docker => return Err(NotLazy::Docker),
        Content::Files => {}
    }

    // Only an eStargz layer is sure to have the bootstrap on which that of the next one is built.
    let is_estargz = facts.has_table_of_contents && matches!(facts.below, Below::Nothing | Below::Estargz);
    if is_estargz && options.estargz && facts.stored.is_none() && failure_of(Way::Estargz).is_none() {
        return Ok(Way::Estargz);
    }

    match (facts.progress, &facts.digest) {
        // containerd downloads all layers above one that is unpacked.
        (Progress::Unpacking, Some(layer)) if !options.uses_signatures() => {
            return Err(NotLazy::NoIndex(layer.clone()));
        }
        (Progress::Unpacking, _) => return Err(NotLazy::OnlyLower),
        (Progress::Staged, _) if failure_of(Way::Staged).is_none() => return facts.image.clone().map(|_| Way::Staged),
        (Progress::Staged | Progress::New, _) => {}
    }
    if !options.has_way_for_any_layer() {
        let stored = facts.stored.clone().filter(|_| facts.has_table_of_contents);
        return Err(stored.unwrap_or(NotLazy::Off));
    }
    if let Some(reason) = &facts.stored {
        return Err(reason.clone());
    }

    let image = facts.image.clone()?;
    // Shoal's own image has the mirror, which must not wait for itself to read its program.
    if image.is_shoal {
        return Err(NotLazy::OwnImage);
    }
    if facts.is_unreachable {
        return Err(NotLazy::Unreachable);
    }
    if facts.is_unrenewable {
        return Err(NotLazy::Unrenewable);
    }
    // Every other way would find the same files.
    if failures.iter().any(|(_, why)| *why == NotLazy::Program32) {
        return Err(NotLazy::Program32);
    }

    let reason_against = |way: Way| obstacle(way, facts, image).or_else(|| failure_of(way));
    let Some(unsigned) = reason_against(Way::Signed) else {
        return Ok(Way::Signed);
    };
    let Some(unattached) = reason_against(Way::Attached) else {
        return Ok(Way::Attached);
    };
    let Some(unindexed) = reason_against(Way::Cluster) else {
        return Ok(Way::Cluster);
    };
    let other = if unattached == NotLazy::Off {
        unindexed
    } else {
        unattached
    };
    Err(more_telling(unsigned, other))
}

/// Returns why a way is not worth a request. [`NotLazy::Off`] says that it does not apply.
fn obstacle(way: Way, facts: &Facts<'_>, image: &Pulled) -> Option<NotLazy> {
    let options = facts.options;
    let is_small = image.remaining(image.layers.len()) < MIN_REMAINING;
    let first_other = image.layers.get(image.gzip_layers);
    match way {
        Way::Signed if !options.uses_signatures() => Some(NotLazy::Off),
        Way::Signed if is_small && facts.below != Below::Nothing => Some(NotLazy::Small),
        Way::Attached if !options.detects() || first_other.is_some() => Some(NotLazy::Off),
        Way::Attached if is_small && matches!(facts.below, Below::Estargz | Below::Other) => Some(NotLazy::Off),
        Way::Cluster if !options.cluster_index => Some(NotLazy::Off),
        Way::Cluster if is_small => Some(NotLazy::Small),
        Way::Cluster if image.remaining(image.gzip_layers) < MIN_REMAINING => {
            first_other.map(|layer| NotLazy::NotGzip(layer.digest.clone()))
        }
        _ => None,
    }
}

/// Chooses between the reason why no signed index has served, and that of the other ways.
fn more_telling(unsigned: NotLazy, other: NotLazy) -> NotLazy {
    match (&unsigned, &other) {
        (_, NotLazy::Off | NotLazy::NotGzip(_)) if unsigned != NotLazy::Off => unsigned,
        (NotLazy::Off | NotLazy::Unsigned | NotLazy::NotIndexed(_) | NotLazy::Small, _) => other,
        _ => unsigned,
    }
}

#[cfg(test)]
mod tests;
