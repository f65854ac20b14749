//! Keeps documents, and copies of the public ones on the first home nodes of their keys, for an outage.
//!
//! A peer's copy has a key of its own on the disk, so that it never passes for what this node has heard from the source.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use nydus_rafs::Digest;
use nydus_scheduler::{Object, Peer};
use serde::{Deserialize, Serialize};

use super::Driver;
use super::view::find;
use crate::cache::document::{Document, MAX_DOCUMENT, seconds_since_1970};
use crate::cache::lock;
use crate::cluster::DocumentRequest;

/// Home nodes that keep a copy.
const COPIES: usize = 3;
/// An unchanged document is passed on once in this many seconds, which renews the copies.
const RENEWAL: u64 = 3600;
/// Offers that may be under way; further ones are made at their renewal.
pub(super) const MAX_OFFERS: usize = 16_384;
/// For an offer, with its wait behind others.
const OFFER_TIMEOUT: Duration = Duration::from_secs(120);
/// For the first answer of a peer during an outage, while a caller waits, and for all of it.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Serialize, Deserialize)]
struct Offer {
    key: [u8; 32],
    fetched: u64,
    sum: [u8; 32],
}

fn copy_key(key: &Digest) -> Digest {
    Digest(blake3::derive_key("shoal documents: a peer's copy", &key.0))
}

fn newest(documents: impl IntoIterator<Item = Option<Document>>) -> Option<Document> {
    // Of equal ones the last counts, and a refusal ends what was granted in the same second.
    documents.into_iter().flatten().max_by_key(|document| (document.head.fetched, document.head.is_refusal))
}

impl Driver {
    /// Returns this node's own copy.
    pub(crate) async fn document(self: &Arc<Self>, key: Digest) -> Option<Document> {
        let own = self.documents.has(&key).then(|| self.clone())?;
        Document::decode(&self.tasks.spawn_blocking(move || own.documents.get(&key)).await.ok()??)
    }

    async fn store_document(self: &Arc<Self>, key: Digest, document: &Document) {
        let (own, document) = (self.clone(), document.clone());
        // It fails only when the runtime shuts down.
        drop(self.tasks.spawn_blocking(move || own.documents.put(&key, &document.encode())).await);
    }

    /// Stores what the source has answered in place of `before`, and offers it if it is public and news.
    pub(crate) async fn keep_document(self: &Arc<Self>, key: Digest, document: &Document, before: Option<&Document>) {
        self.store_document(key, document).await;
        let ends_something =
            before.is_some_and(|before| !before.head.is_refusal) || self.documents.has(&copy_key(&key));
        if !document.head.is_public || (document.head.is_refusal && !ends_something) || self.node().is_none() {
            return;
        }
        let offer = Offer { key: key.0, fetched: document.head.fetched, sum: document.sum() };
        if before.is_some_and(|before| offer.repeats(before)) {
            return;
        }
        let (Ok(permit), own) = (self.offers.clone().try_acquire_owned(), self.clone()) else { return };
        let offer = Bytes::from(postcard::to_allocvec(&offer).expect("numbers can be encoded"));
        self.spawn(async move {
            let homes = own.document_homes(key).into_iter().take(COPIES);
            join_all(homes.map(|home| own.ask(home, DocumentRequest::Offer, offer.clone(), OFFER_TIMEOUT))).await;
            drop(permit);
        });
    }

    /// Returns the newest copy that this node or the key's home nodes have of a peer's public document.
    pub(crate) async fn document_of_peers(self: &Arc<Self>, key: Digest) -> Option<Document> {
        if self.wants_proof() { None } else { self.hint_of_peers(key).await }
    }

    /// The same, but after `limit` this node's copy is the answer. The search goes on, for the next caller.
    pub(crate) async fn document_of_peers_within(
        self: &Arc<Self>,
        key: Digest,
        limit: Option<Duration>,
    ) -> Option<Document> {
        let Some(limit) = limit else { return self.document_of_peers(key).await };
        let (own, (sender, found)) = (self.clone(), tokio::sync::oneshot::channel());
        self.spawn(async move { drop(sender.send(own.document_of_peers(key).await)) });
        match tokio::time::timeout(limit, found).await {
            Ok(found) => found.ok()?,
            Err(_) => self.held_copy(key).await,
        }
    }

    /// Returns this node's copy of a peer's document.
    pub(crate) async fn held_copy(self: &Arc<Self>, key: Digest) -> Option<Document> {
        self.document(copy_key(&key)).await.filter(|_| !self.wants_proof())
    }

    /// The same for a document that the caller checks, or that can do no harm.
    pub(crate) async fn hint_of_peers(self: &Arc<Self>, key: Digest) -> Option<Document> {
        let (held, homes) = (self.document(copy_key(&key)).await, self.document_homes(key));
        // The later ranks were the first ones before other nodes joined.
        for homes in homes.chunks(COPIES) {
            let theirs = newest(join_all(homes.iter().map(|home| self.fetch_document(*home, key, PEER_TIMEOUT))).await);
            if let Some(theirs) =
                theirs.filter(|theirs| held.as_ref().is_none_or(|held| held.head.fetched < theirs.head.fetched))
            {
                self.store_document(copy_key(&key), &theirs).await;
                return Some(theirs);
            }
            if held.is_some() {
                break;
            }
        }
        held
    }

    /// Returns the other members in the order of their rank for a key.
    fn document_homes(&self, key: Digest) -> Vec<Peer> {
        let Some(me) = self.identity.as_ref().map(|identity| identity.peer()) else { return Vec::new() };
        let view = lock(&self.view).clone();
        view.homes_among(&Object(key), 0, |peer| *peer != me)
    }

    pub(super) async fn ask(
        &self,
        peer: Peer,
        request: DocumentRequest,
        body: Bytes,
        limit: Duration,
    ) -> Option<Bytes> {
        let node = self.node()?;
        let member = find(&node.table(), &peer)?;
        let answer = tokio::time::timeout(limit, node.ask_about_document(&member, request, body, MAX_DOCUMENT)).await;
        let answer =
            answer.map_err(|error| error.to_string()).and_then(|answer| answer.map_err(|error| error.to_string()));
        answer.inspect_err(|error| tracing::debug!(%peer, ?request, error, "no answer about a document")).ok()
    }

    async fn fetch_document(&self, peer: Peer, key: Digest, limit: Duration) -> Option<Document> {
        let bytes = self.ask(peer, DocumentRequest::Get, key.0.to_vec().into(), limit).await?;
        let mut document = Document::decode(&bytes).filter(|document| document.head.is_public)?;
        document.head.fetched = document.head.fetched.min(seconds_since_1970());
        Some(document)
    }

    /// Answers a peer; none if this node has nothing for it.
    pub(super) async fn answer_about_document(
        self: Arc<Self>,
        from: Peer,
        request: DocumentRequest,
        body: Bytes,
    ) -> Option<Bytes> {
        match request {
            DocumentRequest::Keep => return self.keeper.get()?.upgrade()?.asked(body).await,
            DocumentRequest::Summary => return self.reporter.get()?.upgrade()?.asked(body).await,
            DocumentRequest::Preheat => return Box::pin(self.answer_order(from, &body)).await,
            DocumentRequest::Demand => return Some(vec![u8::from(self.watch_demand(*body == [1]).await)].into()),
            DocumentRequest::Get | DocumentRequest::Offer => {}
        }
        // An offer begins with its key.
        let key = Digest(*body.first_chunk()?);
        let best = newest([self.document(copy_key(&key)).await, self.document(key).await]);
        if request == DocumentRequest::Get {
            return best.filter(|document| document.head.is_public).map(|document| document.encode().into());
        }
        let offer: Offer = postcard::from_bytes(&body).ok()?;
        if !best.is_some_and(|best| best.head.fetched > offer.fetched || offer.repeats(&best)) {
            self.store_document(copy_key(&key), &self.fetch_document(from, key, OFFER_TIMEOUT).await?).await;
        }
        Some(Bytes::new())
    }
}

impl Offer {
    fn repeats(&self, earlier: &Document) -> bool {
        earlier.head.fetched / RENEWAL == self.fetched / RENEWAL && earlier.sum() == self.sum
    }
}
