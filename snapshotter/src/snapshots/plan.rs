//! Plans the operations on a new or existing snapshot, without I/O.
//!
//! Prepare, View and Mounts all find the image with [`chain`], so they agree on the layers below a container.

use crate::labels::{Content, Layer, Toc};
use crate::meta::{Ancestor, Kind};
use crate::snapshots::mounts::Chain;

/// A way to skip the download of the layer with the chain ID `target`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Skip {
    /// A Nydus data layer becomes a placeholder. This cannot fail.
    Data { target: String },
    /// Build a bootstrap from the table of contents and the bootstrap in the snapshot `below`.
    Estargz {
        target: String,
        table: Toc,
        below: Option<u64>,
    },
    /// Use the cluster's layer index, or an attached Nydus image.
    Plain { target: String },
}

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

/// Returns the ways to commit a new snapshot of `kind` without a download, of which the first that succeeds ends the
/// call. `is_on_plain` if its parent is a plain layer that was skipped.
pub(super) fn skips(kind: Kind, layer: &Layer, ancestors: &[Ancestor], is_on_plain: bool) -> Vec<Skip> {
    let target = layer.target.clone().filter(|_| kind == Kind::Active);
    let mut skips = Vec::new();
    match (target, layer.content) {
        (Some(target), Content::Data) => skips.push(Skip::Data { target }),
        (Some(target), Content::Files) => {
            let below = ancestors.first();
            // Only an eStargz layer is sure to have a bootstrap of all layers up to it.
            let can_build = below.is_none_or(|below| below.content == Content::Indexed && !is_on_plain);
            if let Some(table) = layer.table.clone().filter(|_| can_build) {
                skips.push(Skip::Estargz {
                    target: target.clone(),
                    table,
                    below: below.map(|below| below.id),
                });
            }
            skips.push(Skip::Plain { target });
        }
        (None, _) | (_, Content::Bootstrap | Content::Indexed) => {}
    }
    skips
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
    use crate::labels;

    fn layer(pairs: &[(&str, &str)]) -> Layer {
        labels::parse(
            &pairs
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect(),
        )
        .expect("valid labels")
    }

    fn ancestors(contents: &[Content]) -> Vec<Ancestor> {
        // The topmost has the highest ID.
        let top = contents.len() as u64;
        contents
            .iter()
            .zip(0..)
            .map(|(content, depth)| Ancestor {
                id: top - depth,
                content: *content,
            })
            .collect()
    }

    const DATA: (&str, &str) = (labels::NYDUS_BLOB, "true");
    const BOOT: (&str, &str) = (labels::NYDUS_BOOTSTRAP, "true");
    const TARGET: (&str, &str) = (labels::TARGET, "sha256:c");
    use Content::{Bootstrap as B, Data as D, Files as F, Indexed as I};

    fn indexed() -> Layer {
        let toc = format!("sha256:{}", "a".repeat(64));
        let digest = format!("sha256:{}", "b".repeat(64));
        layer(&[TARGET, (labels::TOC_DIGEST, &toc), (labels::LAYER_DIGEST, &digest)])
    }

    #[derive(Debug, PartialEq)]
    enum Plan {
        Skip(Skip),
        Mount(Chain),
    }

    /// Returns the first thing that is tried on a node without indexes of plain layers.
    fn create(kind: Kind, layer: &Layer, ancestors: &[Ancestor]) -> Result<Plan, Refusal> {
        let chain = lower_layers(kind, ancestors)?;
        let first = skips(kind, layer, ancestors, false).into_iter().next();
        let first = first.filter(|skip| !matches!(skip, Skip::Plain { .. }));
        Ok(first.map_or(Plan::Mount(chain), Plan::Skip))
    }

    fn index(below: Option<u64>) -> Result<Plan, Refusal> {
        let table = indexed().table.expect("both digests are there");
        Ok(Plan::Skip(Skip::Estargz {
            target: "sha256:c".to_owned(),
            table,
            below,
        }))
    }

    fn unpack(local: &[u64]) -> Result<Plan, Refusal> {
        Ok(Plan::Mount(Chain {
            base: Vec::new(),
            local: local.to_vec(),
            image: None,
        }))
    }

    fn serve(local: &[u64], image: u64) -> Result<Plan, Refusal> {
        Ok(Plan::Mount(Chain {
            base: Vec::new(),
            local: local.to_vec(),
            image: Some(image),
        }))
    }

    #[test]
    fn each_layer_kind_has_plan() {
        let supply = || {
            Ok(Plan::Skip(Skip::Data {
                target: "sha256:c".to_owned(),
            }))
        };
        let table = [
            (
                "plain layer",
                Kind::Active,
                layer(&[TARGET]),
                vec![F, F],
                unpack(&[2, 1]),
            ),
            ("first plain layer", Kind::Active, layer(&[TARGET]), vec![], unpack(&[])),
            ("data layer", Kind::Active, layer(&[TARGET, DATA]), vec![], supply()),
            (
                "second data layer",
                Kind::Active,
                layer(&[TARGET, DATA]),
                vec![D],
                supply(),
            ),
            (
                "data layer not being pulled",
                Kind::Active,
                layer(&[DATA]),
                vec![],
                unpack(&[]),
            ),
            (
                "bootstrap layer",
                Kind::Active,
                layer(&[TARGET, BOOT]),
                vec![D, D],
                unpack(&[]),
            ),
            (
                "container of an image",
                Kind::Active,
                layer(&[]),
                vec![B, D, D],
                serve(&[], 3),
            ),
            (
                "container of a committed container",
                Kind::Active,
                layer(&[]),
                vec![F, F, B, D],
                serve(&[4, 3], 2),
            ),
            (
                "plain layer pulled over an image",
                Kind::Active,
                layer(&[TARGET]),
                vec![B, D],
                serve(&[], 2),
            ),
            (
                "layer with a table of contents",
                Kind::Active,
                indexed(),
                vec![],
                index(None),
            ),
            (
                "second layer with a table of contents",
                Kind::Active,
                indexed(),
                vec![I],
                index(Some(1)),
            ),
            (
                "layer with a table of contents on plain files",
                Kind::Active,
                indexed(),
                vec![F],
                unpack(&[1]),
            ),
            (
                "the same above such layers",
                Kind::Active,
                indexed(),
                vec![F, I, I],
                serve(&[3], 2),
            ),
            (
                "layer without one above those that have",
                Kind::Active,
                layer(&[TARGET]),
                vec![I, I],
                serve(&[], 2),
            ),
            (
                "container of an eStargz image",
                Kind::Active,
                layer(&[]),
                vec![I, I, I],
                serve(&[], 3),
            ),
            (
                "view asked for with a table of contents",
                Kind::View,
                indexed(),
                vec![I],
                serve(&[], 1),
            ),
            (
                "image converted twice",
                Kind::Active,
                layer(&[]),
                vec![B, D, B, D],
                serve(&[], 4),
            ),
            ("view of an image", Kind::View, layer(&[]), vec![B, D], serve(&[], 2)),
            (
                "view of a layer above",
                Kind::View,
                layer(&[]),
                vec![F, B, D],
                serve(&[3], 2),
            ),
            ("view of nothing", Kind::View, layer(&[]), vec![], unpack(&[])),
            (
                "view of a plain image",
                Kind::View,
                layer(&[]),
                vec![F, F],
                unpack(&[2, 1]),
            ),
            (
                "view of a data layer",
                Kind::View,
                layer(&[]),
                vec![D, D],
                Err(Refusal::DataOnly),
            ),
            (
                "view asked for with data labels",
                Kind::View,
                layer(&[TARGET, DATA]),
                vec![F],
                unpack(&[1]),
            ),
        ];
        for (name, kind, layer, contents, expected) in table {
            assert_eq!(create(kind, &layer, &ancestors(&contents)), expected, "{name}");
        }
    }

    #[test]
    fn skips_are_tried_in_order() {
        let target = || TARGET.1.to_owned();
        let plain = || Skip::Plain { target: target() };
        let estargz = Skip::Estargz {
            target: target(),
            table: indexed().table.expect("it has one"),
            below: Some(1),
        };
        for (name, kind, layer, is_on_plain, expected) in [
            ("plain layer", Kind::Active, layer(&[TARGET]), true, vec![plain()]),
            (
                "eStargz on eStargz",
                Kind::Active,
                indexed(),
                false,
                vec![estargz, plain()],
            ),
            ("eStargz on a plain layer", Kind::Active, indexed(), true, vec![plain()]),
            ("bootstrap", Kind::Active, layer(&[TARGET, BOOT]), false, vec![]),
            ("container", Kind::Active, layer(&[]), true, vec![]),
            ("view with a layer's labels", Kind::View, indexed(), false, vec![]),
        ] {
            assert_eq!(skips(kind, &layer, &ancestors(&[I]), is_on_plain), expected, "{name}");
        }
    }

    #[test]
    fn user_namespace_keeps_plan() {
        let mapped = layer(&[(labels::UID_MAP, "0:1:9"), (labels::GID_MAP, "0:1:9")]);
        assert_eq!(create(Kind::Active, &mapped, &ancestors(&[B, D])), serve(&[], 2));
        assert_eq!(create(Kind::Active, &mapped, &ancestors(&[F, B, D])), serve(&[3], 2));
        assert_eq!(create(Kind::Active, &mapped, &ancestors(&[F])), unpack(&[1]));
    }
}
