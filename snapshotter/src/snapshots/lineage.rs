//! The layers below a snapshot, and what each of them is.
//!
//! containerd reuses a snapshot for every image with its chain ID, and no diff ID covers annotations. So the files of
//! an unpacked layer decide whether it is a bootstrap. containerd has verified those.

use std::path::{Path, PathBuf};

use nydus_host::private;
use nydus_node::labels::{self, Content};
use nydus_node::layout::Layout;
use nydus_node::names::chain;

use super::mounts::Chain;
use super::skipped::files;
use super::{Result, plan};
use crate::daemons::bootstrap::{self, Outline};
use crate::meta::{Ancestor, Kind, Meta, Record};
use crate::repositories::chain_id;
use crate::status::SnapshotError;

/// A committed snapshot below another.
#[derive(Debug, Clone)]
pub(super) struct Link {
    pub(super) key: String,
    pub(super) chain_id: String,
    pub(super) record: Record,
    /// Whether it is an unpacked layer on which the nearest image rests.
    pub(super) is_base: bool,
}

/// The layers below a snapshot, the topmost first.
#[derive(Debug, Clone, Default)]
pub(super) struct Lineage(pub(super) Vec<Link>);

impl Link {
    pub(super) fn content(&self) -> Content {
        labels::content(&self.record.labels)
    }
}

impl Lineage {
    /// Reads `parent` and its ancestors, without the bootstraps that their raw tars have replaced. Blocks.
    pub(super) fn read(meta: &Meta, layout: &Layout, parent: &str) -> Result<Self> {
        let mut links = links(meta, parent)?;
        let mut at = 0;
        while let Some(link) = links.get(at) {
            // A bootstrap hides all layers below it, so the walk ends there, unless those were unpacked to serve in its
            // place.
            if link.content() == Content::Bootstrap && replaced_mark(layout, link.record.id).exists() {
                links.remove(at);
            } else if link.content().is_image() {
                let base = files::unpacked_below(layout, link.record.id)?;
                for link in links[at + 1..].iter_mut().rev().take(base) {
                    link.is_base = true;
                }
                break;
            } else {
                at += 1;
            }
        }
        Ok(Self(links))
    }

    /// Returns the layers whose files a container sees: those down to the nearest image, which includes all below it.
    pub(super) fn visible(&self) -> &[Link] {
        let image = self.0.iter().position(|link| link.content().is_image());
        &self.0[..image.map_or(self.0.len(), |at| at + 1)]
    }

    /// Whether the files of a visible layer are missing.
    pub(super) fn has_placeholders(&self) -> bool {
        self.visible().iter().any(|link| link.content() == Content::Data)
    }

    /// Returns the chain IDs of the unpacked layers below all others, the lowest first.
    pub(super) fn unpacked_base(&self) -> Vec<String> {
        let unpacked = self.0.iter().rev().take_while(|link| link.content() == Content::Files);
        unpacked.map(|link| link.chain_id.clone()).collect()
    }

    /// Returns the layers that a snapshot of `kind` mounts.
    pub(super) fn lower_layers(&self, kind: Kind) -> Result<Chain> {
        let chain = plan::lower_layers(kind, &self.ancestors());
        let chain = chain.map_err(|refusal| SnapshotError::Image(refusal.to_string()))?;
        let base = self.0.iter().filter(|link| link.is_base).map(|link| link.record.id);
        Ok(Chain {
            base: base.collect(),
            ..chain
        })
    }

    pub(super) fn ancestors(&self) -> Vec<Ancestor> {
        let ancestor = |link: &Link| Ancestor {
            id: link.record.id,
            content: link.content(),
        };
        self.0.iter().map(ancestor).collect()
    }

    pub(super) fn records(&self) -> Vec<Record> {
        self.0.iter().map(|link| link.record.clone()).collect()
    }
}

/// Returns `parent` and all its ancestors, the topmost first. Blocks.
pub(super) fn links(meta: &Meta, parent: &str) -> Result<Vec<Link>> {
    let mut links = Vec::new();
    let mut key = parent.to_owned();
    for record in meta.ancestors(parent)? {
        let key = std::mem::replace(&mut key, record.parent.clone());
        links.push(Link {
            chain_id: chain_id(&key, &record).to_owned(),
            key,
            record,
            is_base: false,
        });
    }
    Ok(links)
}

/// Returns what the unpacked layer in `upper` is. A layer with further files is a bootstrap only if it names one of the
/// layers `below` as its blob, because an ordinary image may ship a bootstrap among its files. Blocks.
pub(super) fn content_of(upper: &Path, below: &[Link]) -> Result<Content> {
    if !bootstrap::is_present(upper).map_err(|error| SnapshotError::Image(error.to_string()))? {
        return Ok(Content::Files);
    }
    let is_alone = !bootstrap::has_other_files(upper).map_err(SnapshotError::io("listing", upper))?;
    Ok(if is_alone || names_any_layer(upper, below) {
        Content::Bootstrap
    } else {
        Content::Files
    })
}

/// Tells the layer of an image from a snapshot that a client has named, and labelled, as it likes.
pub(super) fn is_chain_id(name: &str) -> bool {
    name.starts_with("sha256:")
}

pub(super) fn names_any_layer(upper: &Path, below: &[Link]) -> bool {
    let log = |error: &anyhow::Error| tracing::debug!(error = format!("{error:#}"), "a file is no valid bootstrap");
    Outline::read(upper)
        .inspect_err(log)
        .is_ok_and(|outline| outline.layers.iter().any(|blob| has_layer(below, blob)))
}

/// Whether `blob` is one of these layers, which begin with the topmost. A data layer is not compressed as a whole, so
/// its digest is its diff ID.
pub(super) fn has_layer(layers: &[Link], blob: &str) -> bool {
    (0..layers.len()).rev().any(|at| {
        let parent = layers.get(at + 1).map(|parent| parent.chain_id.clone());
        let ids = parent.into_iter().chain([format!("sha256:{blob}")]);
        chain(ids.collect()).last() == Some(&layers[at].chain_id)
    })
}

/// Lets the raw tars below a bootstrap, which have been unpacked, serve in its place. Blocks.
pub(super) fn replace_bootstrap(layout: &Layout, id: u64) -> Result<()> {
    let mark = replaced_mark(layout, id);
    private::write(&mark, "").map_err(SnapshotError::io("creating", &mark))
}

fn replaced_mark(layout: &Layout, id: u64) -> PathBuf {
    layout.snapshot(id).join("replaced")
}
