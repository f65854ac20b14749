//! Brings the root of an earlier release to this release's format, before the first call is served.
//!
//! | version | in the file `version` |
//! | --- | --- |
//! | none | up to 0.1.4. A layer may have false labels or lack its keys, and a row may lack its snapshot |
//! | 1 | none of that |
//!
//! Each step can be repeated, and the version is written last, so a kill or a failure only postpones the rest. 0.1.4
//! ignores the version, and writes nothing that these steps would change.

use std::fs;

use anyhow::{Context as _, Result};
use nydus_host::{input, private, text};
use nydus_node::labels::{self, Content};
use nydus_node::layout::Layout;
use nydus_node::unconverted::Options;

use super::lineage::{self, content_of, is_chain_id, names_any_layer};
use super::skipped::signers;
use crate::daemons::bootstrap;
use crate::meta::{Kind, Meta, Record, chain_id};

const VERSION: &str = "1\n";

/// Migrates the root unless it has this version. A failure is no error, because only a running snapshotter can free a
/// full disk. Blocks.
pub(crate) fn run(meta: &Meta, layout: &Layout, options: &Options) {
    remove_lazy_mark(layout);
    let is_current = input::read_text(&layout.version(), input::MAX_CONFIG).is_ok_and(|text| text == VERSION);
    if !is_current && let Err(error) = migrate(meta, layout, options) {
        tracing::warn!(
            error = text::report(&*error),
            "cannot migrate the snapshots of an earlier release; the next start tries again"
        );
    }
}

fn migrate(meta: &Meta, layout: &Layout, options: &Options) -> Result<()> {
    meta.forget_sources_of_removed()?;
    // One damaged layer does not hold up the others.
    let mut outcome = Ok(());
    for (key, record) in meta.list()? {
        let migrated = if labels::is_skipped(&record.labels) {
            // Releases up to 0.1.1 have recorded no keys.
            signers::assume(layout, &record, options)
        } else {
            correct_labels(meta, layout, &key, record)
        };
        outcome = outcome.and(migrated.with_context(|| format!("snapshot {key}")));
    }
    outcome?;
    private::write(&layout.version(), VERSION).context("writing the version")
}

/// Gives a layer that was labelled by false annotations the kind that its files show.
fn correct_labels(meta: &Meta, layout: &Layout, key: &str, mut record: Record) -> Result<()> {
    if record.kind != Kind::Committed || !is_chain_id(chain_id(key, &record)) {
        return Ok(());
    }
    let upper = layout.upper(record.id);
    let below = lineage::links(meta, &record.parent)?;
    let content = match labels::content(&record.labels) {
        // An ordinary image with the bootstrap of some other image has worked in that release, and goes on working.
        Content::Files
            if content_of(&upper, &below)? == Content::Bootstrap
                && (below.is_empty() || names_any_layer(&upper, &below)) =>
        {
            Content::Bootstrap
        }
        // Without other files, a power cut may have damaged the bootstrap. Its mount says so.
        Content::Bootstrap if bootstrap::has_other_files(&upper)? && content_of(&upper, &below)? == Content::Files => {
            Content::Files
        }
        _ => return Ok(()),
    };
    tracing::info!(
        key,
        ?content,
        "the files of a layer contradict its annotations, which are ignored"
    );
    labels::set_unpacked(&mut record.labels, content);
    meta.relabel(key, record.labels)?;
    Ok(())
}

/// Deletes the file by which 0.1.4 kept Docker's pulls lazy without a setting. A rollback may write it again.
fn remove_lazy_mark(layout: &Layout) {
    let path = layout.root().join("docker-pulls");
    // Any other text stays, because 0.1.4 would take a missing file for that mark after a rollback.
    let is_mark = fs::read(&path).is_ok_and(|text| text == b"lazy\n");
    if is_mark && let Err(error) = fs::remove_file(&path) {
        tracing::debug!(path = %path.display(), %error, "cannot delete unused file");
    }
}

/// Whether an earlier release has marked a bootstrap because containerd had not confirmed its repository. Only
/// containerd can settle that, so the mark is not migrated. Blocks.
pub(super) fn is_marked_unconfirmed(layout: &Layout, id: u64) -> bool {
    layout.snapshot(id).join("unconfirmed").exists()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::SnapshotError;
    use nydus_node::labels::Labels;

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
        run(&meta, &layout, &Options::default());
        labels::content(&meta.stat("n/2/sha256:top").expect("there").labels)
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

    #[test]
    fn version_is_written_only_after_every_layer_is_migrated() {
        let dir = tempfile::tempdir().expect("a directory");
        let layout = Layout::new(dir.path());
        let meta = Meta::open(&layout.records()).expect("a new database");
        let announced = Labels::from([(labels::NYDUS_BOOTSTRAP.to_owned(), "true".to_owned())]);
        let [first, second] = ["n/1/sha256:a", "n/2/sha256:b"].map(|name| {
            meta.create("key", "", Kind::Active, &announced, |_| Ok(()))
                .expect("created");
            let id = meta.commit(name, "key", &announced).expect("committed").id;
            (name, layout.upper(id))
        });
        let unpack = |upper: &std::path::Path| {
            fs::create_dir_all(upper).expect("created");
            fs::write(upper.join("data"), "text").expect("written");
        };
        let migrated = || {
            run(&meta, &layout, &Options::default());
            [first.0, second.0].map(|name| labels::content(&meta.stat(name).expect("there").labels))
        };

        // The files of the first layer cannot be listed.
        fs::create_dir_all(first.1.parent().expect("a snapshot")).expect("created");
        std::os::unix::fs::symlink(&first.1, &first.1).expect("linked");
        unpack(&second.1);
        assert_eq!(migrated(), [Content::Bootstrap, Content::Files]);
        assert!(!layout.version().exists());
        fs::remove_file(&first.1).expect("removed");
        unpack(&first.1);
        assert_eq!(migrated(), [Content::Files; 2]);

        // From then on no layer is looked at.
        meta.relabel(first.0, announced).expect("relabelled");
        assert_eq!(migrated(), [Content::Bootstrap, Content::Files]);
    }
}
