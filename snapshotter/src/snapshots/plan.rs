//! Finds the layers that a new or existing snapshot mounts, without I/O.
//!
//! Prepare, View and Mounts all find the image with [`chain`], so they agree on the layers below a container.

use nydus_node::labels::Content;

use crate::meta::{Ancestor, Kind};
use crate::snapshots::mounts::Chain;

/// A request cannot be served.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    /// A view of a data layer, which has no files.
    #[error(
        "a data layer of a nydus image has no files of its own: only the topmost layer, its bootstrap, can be viewed"
    )]
    DataOnly,
}

/// Returns the layers below a snapshot, given its ancestors with the topmost first.
///
/// The nearest bootstrap is the image, which includes everything below it. Layers above it keep their files. Data
/// layers are placeholders, and are omitted.
pub(crate) fn chain(ancestors: &[Ancestor]) -> Chain {
    let mut chain = Chain::default();
    for ancestor in ancestors {
        match ancestor.content {
            Content::Files => chain.local.push(ancestor.id),
            Content::Data => {}
            Content::Bootstrap | Content::Indexed => {
                chain.image = Some(ancestor.id);
                break;
            }
        }
    }
    chain
}

/// Returns the [`chain`] of a new or existing snapshot, unless it cannot be mounted.
pub(super) fn lower_layers(kind: Kind, ancestors: &[Ancestor]) -> Result<Chain, Refusal> {
    let chain = chain(ancestors);
    let is_on_data = ancestors.first().is_some_and(|top| top.content == Content::Data);
    if kind == Kind::View && is_on_data && chain.image.is_none() {
        Err(Refusal::DataOnly)
    } else {
        Ok(chain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Content::{Bootstrap as B, Data as D, Files as F, Indexed as I};

    /// Returns the local layers and the image, for ancestors whose topmost has the highest ID.
    fn mounted(kind: Kind, contents: &[Content]) -> Result<(Vec<u64>, Option<u64>), Refusal> {
        let ids = (1..=contents.len() as u64).rev();
        let ancestors = Vec::from_iter(contents.iter().zip(ids).map(|(&content, id)| Ancestor { id, content }));
        lower_layers(kind, &ancestors).map(|chain| (chain.local, chain.image))
    }

    #[test]
    fn nearest_image_hides_all_below_it() {
        for (contents, local, image) in [
            (vec![], vec![], None),
            (vec![F, F], vec![2, 1], None),
            (vec![B, D, D], vec![], Some(3)),
            (vec![F, F, B, D], vec![4, 3], Some(2)),
            (vec![F, I, I], vec![3], Some(2)),
            (vec![I, I, I], vec![], Some(3)),
            (vec![B, D, B, D], vec![], Some(4)),
        ] {
            for kind in [Kind::Active, Kind::View] {
                assert_eq!(
                    mounted(kind, &contents),
                    Ok((local.clone(), image)),
                    "{kind:?} on {contents:?}"
                );
            }
        }
    }

    #[test]
    fn data_layers_take_a_bootstrap_but_no_view() {
        assert_eq!(mounted(Kind::Active, &[D, D]), Ok((vec![], None)));
        assert_eq!(mounted(Kind::View, &[D, D]), Err(Refusal::DataOnly));
    }
}
