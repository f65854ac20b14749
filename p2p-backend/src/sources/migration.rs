//! Moves the packages that a release without scopes has cached under their sha256 into their scopes.
//!
//! That release did not record which origin delivered a blob, and a page can state any hash. So a blob is moved only if this node knows it as
//! nothing else, and its links do not differ in their rights. Any other package is read from its index once more.

use std::collections::BTreeMap;

use nydus_scheduler::Object;

use super::source::PACKAGES;
use crate::status::names::key;
use crate::transfer::Driver;

/// Call it once, after the documents and the names are loaded, and before any caller could add a document. Blocks.
pub(crate) fn move_packages(driver: &Driver) {
    // For each cached blob, the objects that its documents now stand for, and whether each is public.
    let mut claims = BTreeMap::<Object, BTreeMap<Object, bool>>::new();
    for document in driver.documents.files() {
        let Some(stated) = document.object().filter(|stated| driver.store.has(&stated.0)) else { continue };
        let object = driver.scopes().object_of(&document).unwrap_or(stated);
        *claims.entry(stated).or_default().entry(object).or_default() |= document.head.is_public;
    }
    let others = driver.names.blobs_of(|name| !name.starts_with(PACKAGES));
    let mut moved = 0;
    for (stated, objects) in claims {
        let is_only_package = !objects.contains_key(&stated) && !others.contains(&key(&[&stated.0.0]));
        let has_one_audience = objects.len() == 1 || objects.values().all(|is_public| *is_public);
        if !(is_only_package && has_one_audience) {
            continue;
        }
        let names: Vec<_> = objects.into_keys().map(|object| object.0).filter(|name| !driver.store.has(name)).collect();
        match driver.store.rename(&stated.0, &names) {
            Ok(is_moved) => moved += usize::from(is_moved),
            Err(error) => {
                tracing::warn!(blob = %stated.0, %error, "could not move a cached package; it is fetched again");
            }
        }
    }
    tracing::debug!(moved, "cached packages moved into their scopes");
}
