//! Takes over the packages and models that earlier releases have cached.
//!
//! They did not record which origin delivered a blob, and a page or a tree can state any hash. So a blob is taken over
//! only if this node knows it as nothing else, or all that name it are public. The source is asked about any other once
//! more.

use std::collections::{BTreeMap, HashMap};

use nydus_rafs::Digest;
use nydus_scheduler::Object;

use super::endpoint::PACKAGES;
use super::hub;
use crate::cache::document::{Document, LOCATOR};
use crate::cache::store::renaming::rename;
use crate::names::{Key, Name, key};
use crate::services::Services;
use crate::upstream::hub::route::Route;
use crate::upstream::hub::{deliveries, listed};

/// Renames the packages that an earlier release has cached under their sha256 to names that are scoped to their links.
///
/// Call it once, after the documents and the names are loaded, and before any caller could add a document. Blocks.
pub(crate) fn move_packages(services: &Services) {
    let Services {
        store,
        documents,
        names,
        scopes,
        ..
    } = services;
    // For each cached blob, the objects that its documents now stand for, and whether each is public.
    let mut claims = BTreeMap::<Object, BTreeMap<Object, bool>>::new();
    for document in documents.disk().files() {
        let Some(stated) = document.object().filter(|stated| store.has(&stated.0)) else {
            continue;
        };
        let object = scopes.object_of(&document).unwrap_or(stated);
        *claims.entry(stated).or_default().entry(object).or_default() |= document.head.is_public;
    }

    let others = names.blobs_of(|name| !name.starts_with(PACKAGES));
    let mut moved = 0;
    for (stated, objects) in claims {
        // An index can state any hash, and it is unknown which link delivered the bytes. So a blob moves only if it is
        // no image layer or model too, and has one link or only public ones. Otherwise private bytes could leak.
        let is_only_package = !objects.contains_key(&stated) && !others.contains(&key(&[&stated.0.0]));
        let has_one_audience = objects.len() == 1 || objects.values().all(|is_public| *is_public);
        if !(is_only_package && has_one_audience) {
            continue;
        }
        let names: Vec<_> = objects
            .into_keys()
            .map(|object| object.0)
            .filter(|name| !store.has(name))
            .collect();
        match rename(store, &stated.0, &names) {
            Ok(is_moved) => moved += usize::from(is_moved),
            Err(error) => {
                tracing::warn!(blob = %stated.0, %error, "could not move a cached package; it is fetched again");
            }
        }
    }
    tracing::debug!(moved, "cached packages moved into their scopes");
}

/// Records that the LFS files which an earlier release has cached came from the repositories that list them. Without
/// such a record a file is not served during an outage of the hub. Returns the keys of the new records.
///
/// Call it once, as [`move_packages`]. A blob that arrives later may be another caller's.
pub(crate) fn infer_deliveries(services: &Services) -> Vec<Digest> {
    let Services {
        store,
        documents,
        names,
        sources,
        ..
    } = services;

    // Only LFS files need a record: a tree can list an LFS hash whose content the repository never had.
    let mut files = BTreeMap::<Object, Vec<Document>>::new();
    for document in documents.disk().files() {
        if let Some(object) = document
            .object()
            .filter(|it| deliveries::needs_delivery(*it) && store.has(&it.0))
        {
            files.entry(object).or_default().push(document);
        }
    }

    // The display names show which other images and models use each blob.
    let names = names.all();
    let mut names_of = HashMap::<Key, Vec<&Name>>::new();
    for name in &names {
        for blob in name.blobs.keys() {
            names_of.entry(*blob).or_default().push(name);
        }
    }

    let mut keys = Vec::new();
    for (object, files) in files {
        let names = names_of.get(&key(&[&object.0.0])).map_or(&[][..], Vec::as_slice);
        // A repository could list the hash of another's private file. So all users of the blob must be public, or be
        // the same repository.
        if !has_one_audience(&files, names) {
            continue;
        }
        // Only metadata that the earlier release derived from a tree is in doubt, and not the hub's own answers.
        for file in files.iter().filter(|file| listed::is_guessed(file)) {
            let source = sources.iter().find(|source| source.client.name == file.head.source);
            if let (Some(source), Some(Route::File(place))) = (source, file.header(LOCATOR).map(Route::of)) {
                keys.extend(deliveries::infer(source, place, object));
            }
        }
    }
    keys
}

/// Whether the documents and names of a blob are all public, or all of one repository of one hub.
fn has_one_audience(files: &[Document], names: &[&Name]) -> bool {
    let owner = |file: &Document| {
        let [repository, ..] = hub::split(file.header(LOCATOR)?)?;
        Some((file.head.source.clone(), format!("hf://{}@", repository.to_lowercase())))
    };
    let has_one_owner = files.first().and_then(owner).is_some_and(|first| {
        files.iter().all(|file| owner(file).as_ref() == Some(&first))
            && names.iter().all(|name| name.text.to_lowercase().starts_with(&first.1))
    });
    has_one_owner || (files.iter().all(|file| file.head.is_public) && names.iter().all(|name| name.is_public))
}
