//! The layers below a snapshot, and what each of them is.
//!
//! containerd reuses a snapshot for every image with its chain ID, and no diff ID covers annotations. So the files of
//! an unpacked layer decide whether it is a bootstrap. containerd has verified those.

use std::path::{Path, PathBuf};

use nydus_host::private;

use super::Result;
use crate::daemons::bootstrap::{self, Outline};
use crate::labels::{self, Content};
use crate::layout::Layout;
use crate::meta::{Ancestor, Meta, Record};
use crate::names::chain;
use crate::repositories::chain_id;
use crate::status::SnapshotError;

/// A committed snapshot below another.
#[derive(Debug, Clone)]
pub(super) struct Link {
    pub(super) key: String,
    pub(super) chain_id: String,
    pub(super) record: Record,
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
        let mut links = Vec::new();
        let mut key = parent.to_owned();
        for (_, record) in meta.ancestors(parent)? {
            let key = std::mem::replace(&mut key, record.parent.clone());
            links.push(Link {
                chain_id: chain_id(&key, &record).to_owned(),
                key,
                record,
            });
        }
        let mut at = 0;
        while let Some((link, below)) = links[at..].split_first_mut() {
            // An earlier release may have labelled a layer by false annotations.
            if let Some(content) = corrected(layout, link, below)? {
                tracing::info!(
                    key = link.key,
                    ?content,
                    "the files of a layer contradict its annotations, which are ignored"
                );
                labels::set_unpacked(&mut link.record.labels, content);
                link.record = meta.relabel(&link.key, link.record.labels.clone())?;
            }

            // A bootstrap hides all layers below it, so the walk ends there, unless those were unpacked to serve in its
            // place.
            if link.content() == Content::Bootstrap && replaced_mark(layout, link.record.id).exists() {
                links.remove(at);
            } else if link.content().is_image() {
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

    pub(super) fn ancestors(&self) -> Vec<Ancestor> {
        self.0
            .iter()
            .map(|link| Ancestor {
                id: link.record.id,
                content: link.content(),
            })
            .collect()
    }

    pub(super) fn records(&self) -> Vec<Record> {
        self.0.iter().map(|link| link.record.clone()).collect()
    }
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

/// Returns the true kind of a layer that an earlier release has labelled by false annotations.
fn corrected(layout: &Layout, link: &Link, below: &[Link]) -> Result<Option<Content>> {
    if !is_chain_id(&link.chain_id) {
        return Ok(None);
    }
    let upper = layout.upper(link.record.id);
    let is_false = match link.content() {
        // An ordinary image with the bootstrap of some other image has worked in that release, and goes on working.
        Content::Files => {
            content_of(&upper, below)? == Content::Bootstrap && (below.is_empty() || names_any_layer(&upper, below))
        }
        // Without other files, a power cut may have damaged the bootstrap. Its mount says so.
        Content::Bootstrap => {
            bootstrap::has_other_files(&upper).map_err(SnapshotError::io("listing", &upper))?
                && content_of(&upper, below)? == Content::Files
        }
        Content::Data | Content::Indexed => false,
    };
    Ok(is_false.then_some(if link.content() == Content::Files {
        Content::Bootstrap
    } else {
        Content::Files
    }))
}

/// Tells the layer of an image from a snapshot that a client has named, and labelled, as it likes.
pub(super) fn is_chain_id(name: &str) -> bool {
    name.starts_with("sha256:")
}

fn names_any_layer(upper: &Path, below: &[Link]) -> bool {
    let log = |error: &anyhow::Error| tracing::debug!(error = format!("{error:#}"), "a file is no valid bootstrap");
    Outline::read(upper)
        .inspect_err(log)
        .is_ok_and(|outline| outline.layers.iter().any(|blob| has_layer(below, blob)))
}

/// Whether `blob` is one of these layers, which begin with the topmost. A data layer is not compressed as a whole, so
/// its digest is its diff ID.
pub(super) fn has_layer(layers: &[Link], blob: &str) -> bool {
    (0..layers.len()).rev().any(|at| {
        let ids = layers
            .get(at + 1)
            .map(|parent| parent.chain_id.clone())
            .into_iter()
            .chain([format!("sha256:{blob}")]);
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

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::labels::Labels;
    use crate::meta::Kind;

    /// Commits a layer as an earlier release has, and returns what it is taken for.
    fn taken_for(label: Option<&str>, files: &[(&str, &[u8])], parent: &str) -> Content {
        let dir = tempfile::tempdir().expect("a directory");
        let layout = Layout::new(dir.path());
        let meta = Meta::open(&layout.records()).expect("a new database");
        let commit = |name: &str, parent: &str, labels: &Labels| {
            let make = |id| fs::create_dir_all(layout.upper(id)).map_err(SnapshotError::io("creating", "upper"));
            meta.create("key", parent, Kind::Active, labels, make).expect("created");
            meta.commit(name, "key", labels).expect("committed").id
        };
        commit("n/1/sha256:base", "", &Labels::new());
        let id = commit(
            "n/2/sha256:top",
            parent,
            &label.iter().map(|key| ((*key).to_owned(), "true".to_owned())).collect(),
        );
        for (name, bytes) in files {
            fs::write(layout.upper(id).join(name), bytes).expect("written");
        }
        let content = Lineage::read(&meta, &layout, "n/2/sha256:top").expect("read").0[0].content();
        assert_eq!(
            labels::content(&meta.stat("n/2/sha256:top").expect("there").labels),
            content
        );
        content
    }

    #[test]
    fn false_annotations_of_earlier_releases_are_corrected() {
        let boot = ("image.boot", &bootstrap::V5_MAGIC[..]);
        let other = ("data", &b"text"[..]);
        let announced = Some(labels::NYDUS_BOOTSTRAP);
        for (name, label, files, parent, expected) in [
            (
                "ordinary layer announced as a bootstrap",
                announced,
                &[other][..],
                "",
                Content::Files,
            ),
            (
                "the same with a bootstrap among its files",
                announced,
                &[boot, other],
                "",
                Content::Files,
            ),
            ("bootstrap after a power cut", announced, &[], "", Content::Bootstrap),
            (
                "bootstrap without its annotation",
                None,
                &[boot],
                "",
                Content::Bootstrap,
            ),
            (
                "ordinary image that ships a bootstrap",
                None,
                &[boot],
                "n/1/sha256:base",
                Content::Files,
            ),
        ] {
            assert_eq!(taken_for(label, files, parent), expected, "{name}");
        }
    }
}
