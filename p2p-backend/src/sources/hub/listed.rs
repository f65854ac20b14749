//! Takes the hash and size of a file from the tree of its commit, which saves a request. A tree gives no rights: see
//! [`gate`] and [`deliveries`](super::deliveries).

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};

use nydus_backend_core::cache::document::{Document, Head, LOCATOR};
use nydus_backend_core::origin::Credential;
use nydus_host::sync::lock;
use nydus_rafs::Digest;

use super::route::{Place, is_commit};
use super::{COMMIT, WHOLE, gate, name, object_of, tree};
use crate::sources::source::{Source, file_name};

/// The first headers of a file's document that is made from a tree. No answer of the hub is stored with them in this
/// order, which also tells the documents of an earlier release apart.
const HEADERS: [&str; 4] = [COMMIT, "etag", "content-type", LOCATOR];

/// The recently used pages of trees, by their keys. A download looks up each file.
pub(super) type Pages = Mutex<VecDeque<(Digest, Arc<Page>)>>;

#[derive(Default)]
pub(super) struct Page {
    files: HashMap<String, Entry>,
    next: Option<String>,
}

#[derive(Clone)]
pub(crate) struct Entry {
    pub(super) hash: String,
    pub(super) size: u64,
    /// The name of a large file in the hub's storage.
    pub(super) xet: Option<String>,
}

impl Entry {
    /// None if the tree has no usable hash for the file.
    pub(crate) fn of(hash: &str, size: &str) -> Option<Self> {
        object_of(hash)?;
        Some(Self {
            hash: hash.to_owned(),
            size: size.parse().ok()?,
            xet: None,
        })
    }

    /// Builds the metadata of a file from its entry in a listing, which saves a request to the hub. The result is as
    /// old and as public as `grant`, the caller's right to the commit.
    pub(crate) fn describe(&self, place: Place<'_>, grant: Document) -> Document {
        let etag = format!("\"{}\"", self.hash);
        let values = [
            place.revision.to_owned(),
            etag,
            "application/octet-stream".to_owned(),
            place.locator(),
        ];
        let mut headers = Vec::from_iter(HEADERS.map(str::to_owned).into_iter().zip(values));
        // Without the grant's mark, the result would pass for one whose access an earlier release has only guessed.
        headers.extend(
            grant
                .header(gate::PROVED)
                .map(|value| (gate::PROVED.to_owned(), value.to_owned())),
        );
        let object = object_of(&self.hash).map(|object| object.0.0);
        Document::from(Head {
            headers,
            object,
            size: Some(self.size),
            ..grant.head
        })
    }
}

pub(super) fn is_from_tree(file: &Document) -> bool {
    file.head
        .headers
        .iter()
        .map(|(name, _)| name)
        .take(HEADERS.len())
        .eq(HEADERS)
}

/// Whether an earlier release has made a file's document from a tree, perhaps after a file that the gate leaves open.
pub(crate) fn is_guessed(file: &Document) -> bool {
    is_from_tree(file) && file.header(gate::PROVED).is_none()
}

/// Returns a page that the hub has sent this node. A masked one has no entries, and the next answer may have some.
async fn page(source: &Source, key: Digest) -> Option<Arc<Page>> {
    if let Some((_, page)) = lock(&source.hub.pages).iter().find(|(own, _)| *own == key) {
        return Some(page.clone());
    }
    let document = source
        .shared
        .documents
        .get(key)
        .await
        .filter(|page| page.status().is_success())?;
    if tree::is_masked(&document) {
        return Some(Arc::default());
    }
    let mut pages = lock(&source.hub.pages);
    if pages.front().is_none_or(|(own, _)| *own != key) {
        pages.push_front((key, Arc::new(parse_page(&document))));
        pages.truncate(tree::MAX_DOCUMENTS);
    }
    pages.front().map(|(_, page)| page.clone())
}

fn parse_page(document: &Document) -> Page {
    let xet = tree::xet_hashes(document);
    let entry = |[path, hash, size]: [&str; 3]| {
        Some((
            path.to_owned(),
            Entry {
                xet: xet.get(hash).map(|it| (*it).to_owned()),
                ..Entry::of(hash, size)?
            },
        ))
    };
    let files = tree::rows(document).filter_map(entry).collect();
    Page {
        files,
        next: document.header(tree::NEXT).map(str::to_owned),
    }
}

/// Looks a file up in the caller's tree, or else in the public one.
pub(crate) async fn find(source: &Source, place: Place<'_>, credential: &Credential) -> Option<Entry> {
    let route = is_commit(place.revision).then(|| place.root_at(place.revision).api("tree"))?;
    let mut query = WHOLE.to_owned();
    for _ in 0..tree::MAX_DOCUMENTS {
        let name = name(&route, Some(&query));
        let page = match page(source, source.key(&name, credential)).await {
            Some(own) => own,
            None => page(source, source.key(&name, &Credential::default())).await?,
        };
        if let Some(entry) = page.files.get(place.path) {
            return Some(entry.clone());
        }
        query = page.next.clone()?;
    }
    None
}

/// Makes and stores the document of a file for a caller that has passed the gate. It replaces `before`.
pub(crate) async fn describe(
    source: &Source,
    place: Place<'_>,
    credential: &Credential,
    before: Option<&Document>,
) -> Option<Document> {
    let grant = gate::grant(source, place, credential).await?;
    let document = find(source, place, credential).await?.describe(place, grant);
    source
        .shared
        .documents
        .keep(source.key(&file_name(&place.locator()), credential), &document, before)
        .await;
    Some(document)
}
