//! The blobs of an image that are on this node: in containerd's content store, or downloaded into its snapshots.

use std::os::unix::fs::DirBuilderExt as _;
use std::{fs, io};

use nydus_node::labels::{self, Labels};
use nydus_node::layout::Layout;
use nydus_node::template::{self, ConfigureError};
use nydus_registry::BackendKind;
use nydusd_api::config::Template;
use serde_json::{Value, json};

use super::{ServeError, bootstrap};
use crate::meta::{Meta, Record};
use crate::status::SnapshotError;

type Result<T, E = SnapshotError> = std::result::Result<T, E>;

/// Whether the template needs a repository that the labels do not name, as after a load from an archive.
pub(super) fn lacks_reference(template: &Template, labels: &Labels) -> bool {
    template.backend_type() == Some(BackendKind::Registry)
        && labels::parse(labels).is_ok_and(|layer| layer.image.is_none())
}

/// Returns the template and labels with which such an image is mounted: from containerd's content store if that has all
/// its `blobs`, else from the first repository that it was pulled from.
pub(super) fn resolve_source(
    template: Template,
    meta: &Meta,
    layout: &Layout,
    image: u64,
    blobs: Option<&[String]>,
) -> Result<(Template, Labels), ServeError> {
    if let Some(blobs) = blobs
        && let Some(local) = LocalBlobs::link(meta, layout, image, blobs)?
        && local.blobs.len() == blobs.len()
    {
        return Ok((template::with_local_backend(&template, local.table)?, Labels::new()));
    }
    let first = meta.repositories(image)?.into_iter().next();
    Ok((template, first.ok_or(ConfigureError::NoReference)?.into_labels()))
}

/// Returns the template with a local backend if all `blobs` of the image were downloaded, and else unchanged.
pub(super) fn prefer_downloaded(
    template: Template,
    meta: &Meta,
    layout: &Layout,
    image: &Record,
    blobs: &[String],
) -> Result<Template, ServeError> {
    let has_all = |local: &LocalBlobs| blobs.iter().all(|blob| local.blobs.contains(blob));
    let Some(local) = LocalBlobs::downloaded(meta, layout, image)?.filter(has_all) else {
        return Ok(template);
    };
    // Chunk tables may be blobs of their own. The mount reports a damaged bootstrap.
    let has_tables = |outline: bootstrap::Outline| outline.layers.iter().all(|table| local.blobs.contains(table));
    if !bootstrap::Outline::read(&layout.upper(image.id)).is_ok_and(has_tables) {
        return Ok(template);
    }
    Ok(template::with_local_backend(&template, local.table)?)
}

/// Whether containerd's content store has one of an image's `blobs`, or its snapshot has kept one from there.
pub(super) fn is_any_stored(meta: &Meta, layout: &Layout, image: u64, blobs: &[String]) -> Result<bool> {
    let Some(store) = meta.content_store()? else {
        return Ok(false);
    };
    Ok([store, layout.blobs(image)]
        .iter()
        .any(|directory| blobs.iter().any(|blob| directory.join(blob).is_file())))
}

/// The blobs of an image that are on this node.
pub(super) struct LocalBlobs {
    /// The table of a `localfs` backend.
    pub(super) table: Value,
    pub(super) blobs: Vec<String>,
}

impl LocalBlobs {
    /// Finds the blobs that were downloaded into the layers of an image.
    pub(super) fn downloaded(meta: &Meta, layout: &Layout, image: &Record) -> Result<Option<Self>> {
        let below = meta.ancestors(&image.parent)?;
        let layers = below.iter().chain([image]).map(|layer| layer.id);
        let mut directories = Vec::new();
        let mut blobs = Vec::new();
        for directory in layers.map(|layer| layout.downloads(layer)).filter(|path| path.is_dir()) {
            let entries = fs::read_dir(&directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
            let entries = entries.map_err(SnapshotError::io("listing", &directory))?;
            for entry in entries {
                blobs.push(entry.file_name().to_string_lossy().into_owned());
            }
            directories.push(directory.to_string_lossy().into_owned());
        }
        Ok(directories.split_first().map(|(first, others)| Self {
            table: json!({"dir": first, "alt_dirs": others}),
            blobs,
        }))
    }

    /// Finds `blobs` in containerd's content store, if its location is known, and hard-links them into the image's
    /// snapshot: containerd deletes them with the image's name, even under a running container.
    pub(super) fn link(meta: &Meta, layout: &Layout, image: u64, blobs: &[String]) -> Result<Option<Self>> {
        let Some(store) = meta.content_store()? else {
            return Ok(None);
        };
        let links = layout.blobs(image);
        let mut found = Vec::new();
        for blob in blobs {
            let stored = store.join(blob);
            let link = links.join(blob);
            if !link.is_file() {
                if !stored.is_file() {
                    continue;
                }
                let made = unless_exists(fs::DirBuilder::new().mode(0o700).create(&links));
                if let Err(error) = made.and_then(|()| unless_exists(fs::hard_link(&stored, &link))) {
                    tracing::info!(
                        image, blob, %error,
                        "cannot link a blob of containerd's content store; it is readable until the image is removed"
                    );
                }
            }
            found.push(blob.clone());
        }
        let table = json!({"dir": links.to_string_lossy(), "alt_dirs": [store.to_string_lossy()]});
        Ok(Some(Self { table, blobs: found }))
    }
}

fn unless_exists(made: io::Result<()>) -> io::Result<()> {
    match made {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        made => made,
    }
}
