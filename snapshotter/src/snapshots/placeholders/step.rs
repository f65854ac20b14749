//! Chooses the next step towards the files of all visible layers, without I/O.

use nydus_node::labels::Content;

use crate::repositories::Description;
use crate::snapshots::lineage::Link;

/// `layer` counts from the topmost snapshot, and `position` from the manifest's lowest layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Done,
    /// Unpack the manifest's layer into the placeholder.
    Unpack {
        layer: usize,
        position: usize,
    },
    /// An image has stated this chain ID as the diff ID of its lowest layer, so the placeholder lacks the layers below
    /// `position`.
    Extend {
        layer: usize,
        position: usize,
    },
    /// The manifest does not have this placeholder's layer.
    Lacking {
        layer: usize,
    },
}

/// Plans for the `visible` layers of a snapshot, with the layers of a `manifest`.
///
/// A layer is unpacked on the files of those below it, so the lowest placeholder comes first. But if the manifest
/// announces one as a bootstrap, those below it are not needed.
pub(super) fn next(visible: &[Link], manifest: &[Description]) -> Step {
    let mut step = Step::Done;
    let links = visible.iter().enumerate();
    for (layer, link) in links.filter(|(_, link)| link.content() == Content::Data) {
        let Some(position) = manifest.iter().position(|it| it.chain_id == link.chain_id) else {
            return Step::Lacking { layer };
        };
        if link.record.parent.is_empty() && position > 0 {
            return Step::Extend { layer, position };
        }
        step = Step::Unpack { layer, position };
        if manifest[position].content == Content::Bootstrap {
            break;
        }
    }
    step
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::{Kind, Record};
    use nydus_node::labels::{self, Labels};

    /// Each letter is a layer, the lowest first: Data, Files or Bootstrap. Their chain IDs count up from `first`.
    fn snapshots(layers: &str, first: usize) -> Vec<Link> {
        let link = |(at, letter): (usize, char)| {
            let labels = Labels::from_iter((letter == 'D').then(|| (labels::NYDUS_BLOB.to_owned(), String::new())));
            let parent = if at == 0 { "" } else { "parent" }.to_owned();
            let record = Record {
                id: 0,
                kind: Kind::Committed,
                parent,
                labels,
                created: 0,
                updated: 0,
                usage: None,
            };
            Link {
                key: String::new(),
                chain_id: (first + at).to_string(),
                record,
                is_base: false,
            }
        };
        layers.char_indices().rev().map(link).collect()
    }

    fn manifest(layers: &str) -> Vec<Description> {
        let layer = |(at, letter): (usize, char)| Description {
            manifest: String::new(),
            chain_id: at.to_string(),
            parent: None,
            diff_id: String::new(),
            content: if letter == 'B' {
                Content::Bootstrap
            } else {
                Content::Files
            },
            is_nydus_blob: false,
            blob: None,
            size: None,
            complete_after: None,
            toc: None,
            named_repository: None,
        };
        layers.char_indices().map(layer).collect()
    }

    #[test]
    fn each_stack_has_a_next_step() {
        for (name, stored, first, described, expected) in [
            ("no placeholder", "FF", 0, "FFF", Step::Done),
            (
                "the lowest comes first",
                "DFD",
                0,
                "FFFF",
                Step::Unpack { layer: 2, position: 0 },
            ),
            (
                "then the next",
                "FFD",
                0,
                "FFFF",
                Step::Unpack { layer: 0, position: 2 },
            ),
            (
                "a bootstrap needs no data",
                "DDD",
                0,
                "DDB",
                Step::Unpack { layer: 0, position: 2 },
            ),
            (
                "and comes before the files above it",
                "DDD",
                0,
                "DBF",
                Step::Unpack { layer: 1, position: 1 },
            ),
            (
                "a chain ID as the lowest diff ID",
                "DD",
                2,
                "FFFF",
                Step::Extend { layer: 1, position: 2 },
            ),
            ("another image's manifest", "FD", 0, "F", Step::Lacking { layer: 0 }),
        ] {
            assert_eq!(
                next(&snapshots(stored, first), &manifest(described)),
                expected,
                "{name}"
            );
        }
    }
}
