//! Which image, model or file a blob belongs to, as far as this node's callers have shown. Nothing but the operator's
//! view rests on it.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex};

use nydus_host::lru::Lru;
use nydus_host::sync::lock;
use nydus_rafs::{Algorithm, Digest};
use nydus_registry::image::{Descriptor, Manifest};
use nydus_scheduler::{Access, Object};
use serde::{Deserialize, Serialize};

use crate::cache::document::{Document, seconds_since_1970};
use crate::documents::{Documents, derived_key};
use crate::origin::split_hash;
use crate::scope::Scopes;

pub const MAX_NAMES: usize = 1024;
/// In all names together.
pub const MAX_BLOBS: usize = 24_576;
/// Characters of a name.
pub(crate) const MAX_TEXT: usize = 200;
/// Bytes of a name that outlasts smaller ones.
const LARGE: u64 = 64 << 20;
/// By so many seconds.
const LARGE_OUTLASTS: u64 = 86_400;
/// For so many seconds after a use, a repository may turn out to be public.
const SETTLING: u64 = 120;
/// A larger manifest names nothing.
const MAX_MANIFEST: usize = 1 << 20;

/// Smaller files, and what is left of a repository, have no name of their own.
pub const MIN_SIZE: u64 = 1 << 20;

/// Stands for a blob or a name between nodes.
pub type Key = u64;

pub fn key(parts: &[&[u8]]) -> Key {
    let hash = blake3::hash(&parts.concat());
    Key::from_le_bytes(std::array::from_fn(|at| hash.as_bytes()[at]))
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Name {
    pub key: Key,
    pub text: String,
    pub(crate) rank: Rank,
    /// A mark that is stored or sent as `is_public` may rest on a redirect, and is not read.
    #[serde(rename = "is_open")]
    pub is_public: bool,
    /// With their sizes.
    pub blobs: BTreeMap<Key, u64>,
    /// Seconds since 1970.
    used: u64,
    /// If it may be made without a credential, the name is public.
    #[serde(skip)]
    anonymous_access: Option<Access>,
    #[serde(skip)]
    was_asked: bool,
}

/// How well a text names its blobs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Rank {
    /// It stands only for the blobs that have no other name.
    #[default]
    Repository,
    Digest,
    Full,
}

#[derive(Debug, Default)]
pub struct Names(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    names: HashMap<Key, Name>,
    blobs: usize,
    /// The blobs that need no credential. A public name may have others too, as a gated model has.
    public_blobs: HashSet<Key>,
    /// The tags that have led to indexes and manifests.
    tags: Lru<Key, String, { 4 * MAX_NAMES }>,
    is_changed: bool,
}

/// Shortens a text in its middle: the ends of a URL say most.
pub(crate) fn shortened(text: &str) -> String {
    match text.chars().count().checked_sub(MAX_TEXT) {
        None | Some(0) => text.to_owned(),
        Some(excess) => {
            let end = text.chars().skip(MAX_TEXT / 2 + excess + 1);
            text.chars().take(MAX_TEXT / 2).chain(['…']).chain(end).collect()
        }
    }
}

impl Name {
    pub fn size(&self) -> u64 {
        self.blobs.values().fold(0, |sum, size| sum.saturating_add(*size))
    }
}

impl Table {
    /// Records that `blobs` belong to the display name `text`, and evicts other names if the table is full.
    fn note(&mut self, key: Key, rank: Rank, text: &str, blobs: impl IntoIterator<Item = (Digest, u64)>) -> &mut Name {
        let name = self.names.entry(key).or_insert_with(|| Name { key, ..Name::default() });

        // Only a full name replaces an earlier text.
        if name.text.is_empty() || (rank == Rank::Full && name.text != text && name.text != shortened(text)) {
            name.text = shortened(text);
            name.rank = rank;
            self.is_changed = true;
        }
        name.used = seconds_since_1970();
        for (digest, size) in blobs {
            if name.blobs.len() < MAX_BLOBS / 2 && name.blobs.insert(self::key(&[&digest.0]), size).is_none() {
                self.blobs += 1;
                self.is_changed = true;
            }
        }

        // The least recently used name goes first, but that of large content counts as more recent.
        while self.names.len() > MAX_NAMES || self.blobs > MAX_BLOBS {
            let worth = |name: &&Name| {
                name.used
                    .saturating_add(if name.size() >= LARGE { LARGE_OUTLASTS } else { 0 })
            };
            let Some(least) = self.names.values().filter(|name| name.key != key).min_by_key(worth) else {
                break;
            };
            let least = self.names.remove(&least.key.clone()).unwrap_or_default();
            self.blobs -= least.blobs.len();
            self.set_public(least.blobs.into_keys(), false);
        }
        self.names.get_mut(&key).expect("it was kept")
    }

    fn set_public(&mut self, blobs: impl IntoIterator<Item = Key>, is_public: bool) {
        for blob in blobs {
            self.is_changed |= if is_public {
                self.public_blobs.insert(blob)
            } else {
                self.public_blobs.remove(&blob)
            };
        }
    }

    fn note_tag(&mut self, origin: &str, digest: &Digest, tag: &str) {
        self.tags.insert(key(&[origin.as_bytes(), &digest.0]), tag.to_owned());
    }
}

impl Names {
    /// A caller reads a blob of a repository. Returns whether that blob was unknown there.
    pub(crate) fn note_blob(&self, access: &Access, size: u64) -> bool {
        let mut table = lock(&self.0);
        let origin = split_hash(&access.origin).0;
        let key = key(&[origin.as_bytes()]);
        let known = table.names.get(&key).map_or(0, |name| name.blobs.len());
        let name = table.note(key, Rank::Repository, origin, [(access.object.0, size)]);
        name.anonymous_access = Some(access.by(None));
        name.blobs.len() > known
    }

    /// A caller reads a file of a source. Without `is_whole`, other files have that name too.
    pub fn note_file(&self, (text, is_whole): (String, bool), object: Object, size: u64, is_public: bool) {
        let mut table = lock(&self.0);
        let version = if is_whole { &object.0.0[..] } else { &[] };
        let name = table.note(key(&[text.as_bytes(), version]), Rank::Full, &text, [(object.0, size)]);
        let is_news = is_public && !name.is_public;
        name.is_public |= is_public;
        let blob = Some(key(&[&object.0.0])).filter(|blob| name.blobs.contains_key(blob));
        table.is_changed |= is_news;
        table.set_public(blob, is_public);
    }

    pub(crate) fn note_tag(&self, origin: &str, digest: &Digest, tag: &str) {
        lock(&self.0).note_tag(origin, digest, tag);
    }

    /// A caller reads an index or a manifest. Returns the key of the image.
    pub(crate) fn note_manifest(&self, scopes: &Scopes, origin: &str, tag: Option<&str>, bytes: &[u8]) -> Option<Key> {
        let manifest: Manifest = serde_json::from_slice(Some(bytes).filter(|it| it.len() <= MAX_MANIFEST)?).ok()?;
        let digest = Algorithm::Sha256.digest(bytes);
        let mut table = lock(&self.0);
        let key = key(&[origin.as_bytes(), &digest.0]);
        let tag = tag.map(str::to_owned).or_else(|| table.tags.get(&key).cloned());
        if let Some(tag) = &tag {
            let children = manifest.manifests.iter().filter_map(Descriptor::sha256);
            for child in children.take(MAX_NAMES) {
                table.note_tag(origin, &child, tag);
            }
        }
        let (rank, text) = match tag {
            _ if manifest.layers.is_empty() => return None,
            Some(tag) => (Rank::Full, format!("{origin}:{tag}")),
            None => (Rank::Digest, format!("{origin}@sha256:{}", &digest.to_string()[..12])),
        };
        let layers = manifest
            .layers
            .iter()
            .filter_map(|layer| Some((scopes.object(origin, Object(layer.sha256()?)).0, layer.size?)));
        table.note(key, rank, &text, layers).anonymous_access = Some(scopes.access(origin, Object(digest)));
        Some(key)
    }

    /// True once for a name that is not known to be public.
    pub(crate) fn should_ask(&self, key: Key) -> bool {
        let mut table = lock(&self.0);
        table
            .names
            .get_mut(&key)
            .is_some_and(|name| !name.is_public && !std::mem::replace(&mut name.was_asked, true))
    }

    /// Marks an image or a repository as public, with the blobs that it has now.
    pub fn publish(&self, key: Key) {
        let mut table = lock(&self.0);
        let Some(name) = table.names.get_mut(&key) else { return };
        let was_public = std::mem::replace(&mut name.is_public, true);
        let blobs = Vec::from_iter(name.blobs.keys().copied());
        table.is_changed |= !was_public;
        table.set_public(blobs, true);
    }

    /// Hides a repository, its images and their blobs: it has refused an anonymous caller.
    pub(crate) fn withdraw(&self, origin: &str) {
        let is_its = |text: &str| {
            text.strip_prefix(origin)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with([':', '@']))
        };
        let mut table = lock(&self.0);
        let mut blobs = Vec::new();
        for name in table
            .names
            .values_mut()
            .filter(|name| name.is_public && is_its(&name.text))
        {
            name.is_public = false;
            blobs.extend(name.blobs.keys());
        }
        table.is_changed |= !blobs.is_empty();
        table.set_public(blobs, false);
    }

    pub(crate) fn is_public_blob(&self, blob: &Digest) -> bool {
        lock(&self.0).public_blobs.contains(&key(&[&blob.0]))
    }

    /// Returns the recently used names of which something is not known to be public, each with the access that would
    /// show it.
    pub(crate) fn unsettled(&self) -> Vec<(Key, Access)> {
        let table = lock(&self.0);
        let since = seconds_since_1970().saturating_sub(SETTLING);
        let is_settled =
            |name: &Name| name.is_public && name.blobs.keys().all(|blob| table.public_blobs.contains(blob));
        let recent = table
            .names
            .values()
            .filter(|name| name.used >= since && !is_settled(name));
        recent
            .filter_map(|name| Some((name.key, name.anonymous_access.clone()?)))
            .collect()
    }

    /// Returns the blobs of the names that `selects` takes.
    pub fn blobs_of(&self, selects: impl Fn(&str) -> bool) -> HashSet<Key> {
        let table = lock(&self.0);
        table
            .names
            .values()
            .filter(|name| selects(&name.text))
            .flat_map(|name| name.blobs.keys().copied())
            .collect()
    }

    pub fn all(&self) -> Vec<Name> {
        lock(&self.0).names.values().cloned().collect()
    }

    pub async fn load(&self, documents: &Arc<Documents>) {
        let saved = documents.get(document_key()).await.unwrap_or_default();
        let names: Vec<Name> = serde_json::from_slice(&saved.body).unwrap_or_default();
        let mut table = lock(&self.0);
        table.names = names.into_iter().map(|name| (name.key, name)).collect();
        table.blobs = table.names.values().map(|name| name.blobs.len()).sum();
        table.public_blobs = serde_json::from_slice(&saved.table).unwrap_or_default();
    }

    /// Keeps them as a private document, if they have changed.
    pub async fn save(&self, documents: &Arc<Documents>) {
        if std::mem::take(&mut lock(&self.0).is_changed) {
            let body = serde_json::to_vec(&self.all()).expect("strings and numbers can be encoded");
            let public_blobs = serde_json::to_vec(&lock(&self.0).public_blobs).expect("numbers can be encoded");
            let document = Document {
                body: body.into(),
                table: public_blobs.into(),
                ..Document::default()
            };
            documents.keep(document_key(), &document, None).await;
        }
    }
}

fn document_key() -> Digest {
    derived_key("the names of blobs, version 1", "")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn descriptor(bytes: &str) -> serde_json::Value {
        json!({"digest": format!("sha256:{}", Algorithm::Sha256.digest(bytes.as_bytes())), "size": bytes.len()})
    }

    #[test]
    fn tag_names_the_manifests_of_its_index() {
        let manifest = json!({"layers": [descriptor("one"), descriptor("three")]}).to_string();
        let index = json!({"manifests": [descriptor(&manifest)]}).to_string();
        let names = Names::default();
        let listed = || {
            names
                .all()
                .iter()
                .map(|name| (name.text.clone(), name.size()))
                .collect::<Vec<_>>()
        };
        names.note_manifest(&Scopes::default(), "r/app", None, manifest.as_bytes());
        assert!(listed()[0].0.starts_with("r/app@sha256:"));
        names.note_tag("r/app", &Algorithm::Sha256.digest(index.as_bytes()), "1");
        for text in [&index, &manifest] {
            names.note_manifest(&Scopes::default(), "r/app", None, text.as_bytes());
        }
        assert_eq!(listed(), [("r/app:1".to_owned(), 8)]);
    }

    #[test]
    fn many_small_names_spare_a_large_one() {
        let names = Names::default();
        let object = |number: usize| Object::unchecked(&number.to_le_bytes());
        names.note_file(("large".into(), true), object(0), LARGE, true);
        (1..MAX_NAMES + 50).for_each(|at| names.note_file(("é".repeat(at), true), object(at), 1, true));
        let all = names.all();
        assert!(all.len() == MAX_NAMES && all.iter().any(|name| name.text == "large"));
        assert!(all.iter().all(|name| name.text.chars().count() <= MAX_TEXT));
    }
}
