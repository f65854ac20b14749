//! Brings the `data_dir` of an earlier release to this release's format, before the first request is served.
//!
//! | without the file `version` | sign | step |
//! | --- | --- | --- |
//! | state files may have the umask's mode | | they become private |
//! | packages are cached under their sha256 | `rights` begins with `shoalrt1` | they move into their scopes |
//! | a hub's grant may rest on a guess by a file's name | it lacks the header `proved` | it becomes stale |
//! | no deliveries of a hub are recorded | there is no file `deliveries` | they are inferred |
//!
//! Each step can be repeated, and ends by removing its sign, so a kill only postpones the rest. 0.1.4 ignores the
//! version but follows the signs, so it neither repeats a step nor leaves work for one.
//!
//! Those releases did not record which origin delivered a blob, and a page or a tree can state any hash. So a blob is
//! taken over only if this node knows it as nothing else, or all that name it are public. The source is asked about any
//! other once more.
//!
//! Two kinds of old keys cannot be rewritten, because they are hashes of a caller's token: a registry's grant without
//! its slot, and a hub's answer under a branch. Lookups try those keys after today's. And peers of 0.1.4 pass on
//! what older releases have derived from a tree, so [`listed::is_guessed`] also checks each copy.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use nydus_backend_core::cache::auth_file::AuthCacheFile;
use nydus_backend_core::cache::data_dir::{DELIVERIES, VERSION_FILE};
use nydus_backend_core::cache::document::{Document, LOCATOR, seconds_since_1970};
use nydus_backend_core::cache::store::renaming::rename;
use nydus_backend_core::names::{Key, Name, key};
use nydus_backend_core::services::Services;
use nydus_host::{input, private};
use nydus_rafs::Digest;
use nydus_scheduler::Object;

use crate::sources::endpoint::PACKAGES;
use crate::sources::hub::front;
use crate::sources::hub::route::Route;
use crate::sources::hub::{deliveries, listed};
use crate::sources::source::Source;

const VERSION: &str = "1\n";
/// Begins the `rights` of a release without scopes.
const UNSCOPED_RIGHTS: &[u8] = b"shoalrt1";

/// Returns the key in the `rights` of a release without scopes, under which its private documents are stored. Its
/// grants may rest on a mere redirect, and are dropped. Blocks.
pub(crate) fn unscoped_key(data_dir: &Path) -> Option<[u8; 32]> {
    let body = AuthCacheFile::new(data_dir).body()?;
    body.strip_prefix(UNSCOPED_RIGHTS)?.first_chunk().copied()
}

/// Migrates the directory unless it has this version. Returns the keys of new documents for the cluster.
///
/// Call it after the documents and the names are loaded, and before any caller could add a document, which might lay
/// claim to another's blob. Blocks.
pub(crate) fn run(services: &Services, sources: &[Arc<Source>], data_dir: &Path) -> Vec<Digest> {
    let mut inferred = Vec::new();
    let version = input::read_text(&data_dir.join(VERSION_FILE), input::MAX_CONFIG);
    if !version.is_ok_and(|text| text == VERSION)
        && let Err(error) = migrate(services, sources, data_dir, &mut inferred)
    {
        tracing::warn!(%error, "could not migrate data_dir, so cached files may not open in an outage; check its disk");
    }
    inferred
}

fn migrate(
    services: &Services,
    sources: &[Arc<Source>],
    data_dir: &Path,
    inferred: &mut Vec<Digest>,
) -> io::Result<()> {
    for name in ["lock", "members", "forgotten", "healthy"] {
        private::tighten(&data_dir.join(name));
    }
    if let Some(secret) = unscoped_key(data_dir) {
        move_packages(services);
        AuthCacheFile::new(data_dir).write(&secret, &[], SystemTime::now())?;
    }
    expire_guesses(services, sources);
    if !data_dir.join(DELIVERIES).try_exists()? {
        *inferred = infer_deliveries(services, sources);
        private::write(&data_dir.join(DELIVERIES), "")?;
    }
    private::write(&data_dir.join(VERSION_FILE), VERSION)
}

/// Renames the packages that an earlier release has cached under their sha256 to names that are scoped to their links.
fn move_packages(services: &Services) {
    let store = &services.store;
    // For each cached blob, the objects that its documents now stand for, and whether each is public.
    let mut claims = BTreeMap::<Object, BTreeMap<Object, bool>>::new();
    for document in services.documents.disk().files() {
        let Some(stated) = document.object().filter(|stated| store.has(&stated.0)) else {
            continue;
        };
        let object = services.scopes.object_of(&document).unwrap_or(stated);
        *claims.entry(stated).or_default().entry(object).or_default() |= document.head.is_public;
    }

    let others = services.names.blobs_of(|name| !name.starts_with(PACKAGES));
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

/// Makes a hub's unproved grants stale, which have no header at all, and the documents that were derived from them.
fn expire_guesses(services: &Services, sources: &[Arc<Source>]) {
    let disk = services.documents.disk();
    for (key, mut document) in disk.small() {
        let is_grant = document.head.headers.is_empty() && document.body.is_empty() && !document.head.is_refusal;
        let source = sources.iter().find(|source| source.client.name == document.head.source);
        if let Some(source) = source.filter(|source| source.is_fresh(&document))
            && (is_grant || listed::is_guessed(&document))
        {
            document.head.fetched = seconds_since_1970().saturating_sub(source.grant(&document).as_secs());
            disk.put(&key, &document.encode());
        }
    }
}

/// Records that the LFS files which an earlier release has cached came from the repositories that list them. Without
/// such a record a file is not served during an outage of the hub. Returns the keys of the new records.
fn infer_deliveries(services: &Services, sources: &[Arc<Source>]) -> Vec<Digest> {
    let store = &services.store;

    // Only LFS files need a record: a tree can list an LFS hash whose content the repository never had.
    let mut files = BTreeMap::<Object, Vec<Document>>::new();
    for document in services.documents.disk().files() {
        if let Some(object) = document
            .object()
            .filter(|it| deliveries::needs_delivery(*it) && store.has(&it.0))
        {
            files.entry(object).or_default().push(document);
        }
    }

    // The display names show which other images and models use each blob.
    let names = services.names.all();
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
        let [repository, ..] = front::split(file.header(LOCATOR)?)?;
        Some((file.head.source.clone(), format!("hf://{}@", repository.to_lowercase())))
    };
    let has_one_owner = files.first().and_then(owner).is_some_and(|first| {
        files.iter().all(|file| owner(file).as_ref() == Some(&first))
            && names.iter().all(|name| name.text.to_lowercase().starts_with(&first.1))
    });
    has_one_owner || (files.iter().all(|file| file.head.is_public) && names.iter().all(|name| name.is_public))
}

#[cfg(test)]
mod tests {
    use nydus_scheduler::{Access, AuthKeys};

    use super::*;

    #[test]
    fn first_release_file_keeps_its_key_and_grants_nothing() {
        // Written by commit 53f1dc7 after two reads of the blob "hello".
        let file = "73686f616c7274310d93817c21bef57e9b8af1f4fc3ee423b58a2b875fe6c33628fb6115875795c164da2d6b00000000\
            965793ce8f1cbf4f73661e8f9a91e32ab65a4d6fa884fd9c3bd03699985d252905000000000000003b0f0000c452fe41\
            8afa8126f122549ce05df44f8129cd3b26246d3899bfd7a696903d9b05000000000000001f1c00009e4ca8f1b0eff657\
            60f3465052ea546a6755c6f5053db76326b030a36f6c812d";
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("rights"), hex::decode(file).unwrap()).unwrap();
        let keys = AuthKeys(unscoped_key(dir.path()).unwrap());
        let object = Object(nydus_rafs::Algorithm::Sha256.digest(b"hello"));
        for (caller, origin) in [
            (None, "r.example/a/open"),
            (Some(keys.caller(b"Bearer t")), "r.example/a/private"),
        ] {
            let key = keys.key(&Access {
                caller,
                object,
                origin: origin.into(),
            });
            assert!(file.contains(&hex::encode(key)), "{origin}");
        }
        assert_eq!(AuthCacheFile::new(dir.path()).read(SystemTime::UNIX_EPOCH), None);
    }
}
