//! Moves the packages that a release without scopes has cached under their sha256 into their scopes.
//!
//! That release did not record which origin delivered a blob, and a page can state any hash. So a blob is moved only if this node knows it as
//! nothing else, and its links do not differ in their rights. Any other package is read from its index once more.

use std::collections::BTreeMap;

use nydus_scheduler::Object;

use super::endpoint::PACKAGES;
use crate::cache::store::renaming::rename;
use crate::names::key;
use crate::services::Services;

/// Call it once, after the documents and the names are loaded, and before any caller could add a document. Blocks.
pub(crate) fn move_packages(services: &Services) {
    let Services { store, documents, names, scopes, .. } = services;
    // For each cached blob, the objects that its documents now stand for, and whether each is public.
    let mut claims = BTreeMap::<Object, BTreeMap<Object, bool>>::new();
    for document in documents.disk().files() {
        let Some(stated) = document.object().filter(|stated| store.has(&stated.0)) else { continue };
        let object = scopes.object_of(&document).unwrap_or(stated);
        *claims.entry(stated).or_default().entry(object).or_default() |= document.head.is_public;
    }
    let others = names.blobs_of(|name| !name.starts_with(PACKAGES));
    let mut moved = 0;
    for (stated, objects) in claims {
        let is_only_package = !objects.contains_key(&stated) && !others.contains(&key(&[&stated.0.0]));
        let has_one_audience = objects.len() == 1 || objects.values().all(|is_public| *is_public);
        if !(is_only_package && has_one_audience) {
            continue;
        }
        let names: Vec<_> = objects.into_keys().map(|object| object.0).filter(|name| !store.has(name)).collect();
        match rename(store, &stated.0, &names) {
            Ok(is_moved) => moved += usize::from(is_moved),
            Err(error) => {
                tracing::warn!(blob = %stated.0, %error, "could not move a cached package; it is fetched again");
            }
        }
    }
    tracing::debug!(moved, "cached packages moved into their scopes");
}
