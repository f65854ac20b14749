//! `GET /api/v1/images`: the lazy images with their names, blobs and containers, for `nydusctl cache`.

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;

use nydus_host::space::Limits;
use nydus_node::labels::{self, Content};
use serde::Serialize;

use super::system_api::Sources;
use crate::daemons::bootstrap;
use crate::meta::{Kind, Record};
use crate::repositories::Name;
use crate::status::SnapshotError;

#[derive(Debug, Serialize)]
pub(super) struct Inventory {
    root: PathBuf,
    /// nydusd's cache directory.
    cache: PathBuf,
    limits: Limits,
    pub(super) images: Vec<Image>,
}

#[derive(Debug, Serialize)]
pub(super) struct Image {
    /// The bootstrap snapshot.
    id: u64,
    pub(super) names: BTreeSet<String>,
    /// Of its indexes, manifests and configuration.
    digests: BTreeSet<String>,
    /// With the bootstrap's layer, which the mirror may have.
    pub(super) blobs: BTreeSet<String>,
    /// Their snapshot keys.
    pub(super) containers: Vec<String>,
}

/// Lists the images. `names` has containerd's names by snapshot.
pub(super) fn list(sources: &Sources, mut names: HashMap<u64, BTreeSet<Name>>) -> Result<Inventory, SnapshotError> {
    let Sources { meta, layout, .. } = sources;
    let mut records: HashMap<String, Record> = meta.list()?.into_iter().collect();
    records.retain(|_, record| record.kind == Kind::Committed && labels::content(&record.labels).is_image());
    // Each eStargz layer has a bootstrap, but only the topmost is the image of a name.
    let covered = keep_names_on_top(&records, &mut names);
    let mut records: Vec<Record> = records.into_values().collect();
    records.sort_by_key(|record| record.id);
    let containers = meta.containers(&records.iter().map(|record| record.id).collect::<Vec<_>>())?;

    let mut images = Vec::new();
    for (Record { id, labels, .. }, containers) in records.into_iter().zip(containers) {
        let known = names.remove(&id).unwrap_or_default();
        let instance = meta.instance(id)?;

        // A lower layer is listed only if it has a name of its own or is mounted.
        if covered.contains(&id) && known.is_empty() && instance.is_none() {
            continue;
        }

        let mut names = BTreeSet::new();
        let mut digests = BTreeSet::from_iter(labels.get(labels::MANIFEST_DIGEST).cloned());
        for Name { name, digest } in known {
            digests.insert(digest);
            // CRI also names each image by the digest of its configuration.
            if name.starts_with("sha256:") {
                digests.insert(name);
            } else {
                names.insert(name);
            }
        }
        if names.is_empty() {
            let reference = labels.get(labels::IMAGE_REF).or(labels.get(labels::STARGZ_REF));
            names.extend(reference.cloned());
        }

        let blobs = match instance {
            Some(instance) => instance.blobs,
            // An image with an unreadable bootstrap was never mounted, so it has nothing in the caches.
            None => bootstrap::find(&layout.upper(id)).ok().and_then(|found| found.blobs),
        };
        let mut blobs = BTreeSet::from_iter(blobs.unwrap_or_default());

        // The bootstrap's own layer is listed too, because the mirror may have cached it.
        if labels::content(&labels) == Content::Bootstrap {
            let digest = labels.get(labels::LAYER_DIGEST);
            blobs.extend(digest.and_then(|id| id.strip_prefix("sha256:")).map(str::to_owned));
        }
        images.push(Image {
            id,
            names,
            digests,
            blobs,
            containers,
        });
    }

    let root = layout.root().to_owned();
    let cache = sources.cache.directory().to_owned();
    Ok(Inventory {
        root,
        cache,
        limits: sources.daemons.caches().limits(),
        images,
    })
}

/// Takes from each snapshot the names that a child also has. Returns the snapshots that have a child in `records`.
fn keep_names_on_top(records: &HashMap<String, Record>, names: &mut HashMap<u64, BTreeSet<Name>>) -> BTreeSet<u64> {
    let mut covered = BTreeSet::new();
    let all_names = names.clone();
    for record in records.values() {
        let Some(below) = records.get(&record.parent) else {
            continue;
        };
        covered.insert(below.id);
        if let Some((below, above)) = names.get_mut(&below.id).zip(all_names.get(&record.id)) {
            below.retain(|name| !above.contains(name));
        }
    }
    covered
}
