//! Which LFS objects a repository has delivered. A tree also lists pointers whose object the repository has lost or
//! never had.
//!
//! Each repository and object has one document, which members share, so that a crowd asks the hub about a file once. It
//! is no caller's right.

use std::sync::Arc;
use std::time::Duration;

use nydus_backend_core::cache::document::{Document, seconds_since_1970};
use nydus_backend_core::documents::{Documents, among_members, copy_key};
use nydus_backend_core::origin::Credential;
use nydus_rafs::Digest;
use nydus_scheduler::Object;
use nydus_scheduler::grid::Check;

use super::consent::{Delivery, Servable};
use super::listed;
use super::route::Place;
use crate::sources::source::{FRESH, Source};

/// For peers to find a document. After it the hub is asked once more.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// For a peer to take one. Other nodes may be waiting for the file's address meanwhile, and ask the hub themselves
/// after a second.
const OFFER_TIMEOUT: Duration = Duration::from_millis(200);
/// The header of a document that rests on what an earlier release has cached, and not on the hub's word.
const INFERRED: &str = "inferred";

fn key(source: &Source, place: Place<'_>, object: Object) -> Digest {
    let name = format!(
        "delivery {}/{} {}",
        place.kind,
        place.repo.to_ascii_lowercase(),
        object.0
    );
    source.key(&name, &Credential::default())
}

/// Returns the keys under which this node may have the document.
pub(crate) fn keys(source: &Source, place: Place<'_>, object: Object) -> Option<[Digest; 2]> {
    needs_delivery(object)
        .then(|| key(source, place, object))
        .map(|key| [key, copy_key(&key)])
}

/// Git has every blob that its trees name.
pub(crate) fn needs_delivery(object: Object) -> bool {
    object.check() == Check::Sha256
}

/// Returns the object of a file that only a tree has named, if that does not show that the repository has it.
pub(crate) fn in_doubt(file: &Document) -> Option<Object> {
    file.object()
        .filter(|object| needs_delivery(*object) && listed::is_from_tree(file))
}

/// What the hub has answered to a request for an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HubAnswer {
    Delivered,
    Missing,
}

/// Records the hub's own answer about an object. Peers that get its bytes from this node can find that by then.
pub(crate) async fn note(source: &Source, place: Place<'_>, object: Object, answer: HubAnswer) {
    if !needs_delivery(object) {
        return;
    }
    let documents = &source.shared.documents;
    let key = key(source, place, object);
    let is_delivered = answer == HubAnswer::Delivered;
    let repeats = |last: Document| last.head.is_refusal != is_delivered && last.age().is_some_and(|age| age < FRESH);
    if !documents.get(key).await.is_some_and(repeats) {
        // With the time in it, home nodes take it as news.
        let mut document = among_members(seconds_since_1970().to_string().into());
        document.head.is_refusal = !is_delivered;
        document.head.status = if is_delivered { 200 } else { 404 };
        documents.spread(key, &document, OFFER_TIMEOUT).await;
    }
}

/// Records that an earlier release has cached an object for this repository, and returns the key of that new document.
/// Blocks.
pub(crate) fn infer(source: &Source, place: Place<'_>, object: Object) -> Option<Digest> {
    let disk = source.shared.documents.disk();
    let key = Some(key(source, place, object)).filter(|key| !disk.has(key))?;
    let mut document = among_members(INFERRED.into());
    document.set_header(INFERRED, Some(String::new()));
    disk.put(&key, &document.encode());
    Some(key)
}

/// Offers the documents of [`infer`] to their home nodes.
pub(crate) async fn offer(documents: &Arc<Documents>, keys: Vec<Digest>) {
    for key in keys {
        if let Some(document) = documents.get(key).await {
            documents.spread(key, &document, OFFER_TIMEOUT).await;
        }
    }
}

/// Returns when an object that is in doubt may be sent.
pub(crate) async fn servable(source: &Source, place: Place<'_>, object: Object) -> Servable {
    let documents = &source.shared.documents;
    let key = key(source, place, object);
    let judge = |known: [&Option<Document>; 2]| {
        let is_from_hub = |document: &Document| document.header(INFERRED).is_none();
        let last = known
            .into_iter()
            .flatten()
            .max_by_key(|it| (is_from_hub(it), it.head.fetched, it.head.is_refusal));
        let delivery = match last {
            Some(last) if last.head.is_refusal => Delivery::Missing,
            Some(last) if is_from_hub(last) && source.is_granted(last) => Delivery::Recent,
            Some(last) if source.serves_outage(last) => Delivery::Earlier,
            _ => Delivery::Unknown,
        };
        delivery.servable()
    };
    let own = documents.get(key).await;
    match judge([&own, &documents.held_copy(key).await]) {
        Servable::Now => Servable::Now,
        _ => judge([&own, &documents.of_peers_within(key, Some(PEER_TIMEOUT)).await]),
    }
}
