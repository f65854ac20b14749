//! Keeps documents, and copies of the public ones on the first home nodes of their keys, for an outage.
//!
//! A peer's copy has a key of its own on the disk, so that it never passes for what this node has heard from the
//! source.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::join_all;
use nydus_rafs::Digest;
use nydus_scheduler::Peer;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, Semaphore};

use crate::cache::document::{Document, Head, seconds_since_1970};
use crate::cache::documents::DocumentStore;
use crate::cache::store::Store;
use crate::cluster::{DocumentRequest, PeerRoute};
use crate::peers::Peers;
use crate::tasks::Tasks;

pub const GET: PeerRoute = DocumentRequest::Get.route();
pub const OFFER: PeerRoute = DocumentRequest::Offer.route();

/// The header of a document with its signer and signature.
pub const SIGNATURE: &str = "signature";
/// Home nodes that keep a copy.
const COPIES: usize = 3;
/// An unchanged document is passed on once in this many seconds, which renews the copies.
const RENEWAL: u64 = 3600;
/// Offers that may be under way; further ones are made at their renewal.
const MAX_OFFERS: usize = 16_384;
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

pub fn copy_key(key: &Digest) -> Digest {
    derived_key("a peer's copy", key.0)
}

/// Returns the key of the document about `subject` among those of one purpose.
pub fn derived_key(purpose: &str, subject: impl AsRef<[u8]>) -> Digest {
    let context = format!("shoal documents: {purpose}");
    Digest(blake3::derive_key(&context, subject.as_ref()))
}

pub fn newest(documents: impl IntoIterator<Item = Option<Document>>) -> Option<Document> {
    // Of equal ones the last counts, and a refusal ends what was granted in the same second.
    documents
        .into_iter()
        .flatten()
        .max_by_key(|document| (document.head.fetched, document.head.is_refusal))
}

#[derive(Debug)]
pub struct Documents {
    disk: DocumentStore,
    peers: Arc<Peers>,
    tasks: Tasks,
    offers: Arc<Semaphore>,
}

impl Documents {
    pub fn new(store: Arc<Store>, peers: Arc<Peers>, tasks: Tasks) -> Arc<Self> {
        Arc::new(Self {
            disk: DocumentStore::new(store),
            peers,
            tasks,
            offers: Arc::new(Semaphore::new(MAX_OFFERS)),
        })
    }

    pub fn disk(&self) -> &DocumentStore {
        &self.disk
    }

    /// Returns this node's own copy.
    pub async fn get(self: &Arc<Self>, key: Digest) -> Option<Document> {
        let own = self.disk.has(&key).then(|| self.clone())?;
        Document::decode(&self.tasks.spawn_blocking(move || own.disk.get(&key)).await.ok()??)
    }

    async fn store(self: &Arc<Self>, key: Digest, document: &Document) {
        let own = self.clone();
        let document = document.clone();
        // It fails only when the runtime shuts down.
        drop(
            self.tasks
                .spawn_blocking(move || own.disk.put(&key, &document.encode()))
                .await,
        );
    }

    /// Stores what the source has answered in place of `before`, and offers it if it is public and news.
    pub async fn keep(self: &Arc<Self>, key: Digest, document: &Document, before: Option<&Document>) {
        self.store(key, document).await;
        let ends_something = before.is_some_and(|before| !before.head.is_refusal) || self.disk.has(&copy_key(&key));
        if !document.head.is_public || (document.head.is_refusal && !ends_something) || self.peers.node().is_none() {
            return;
        }
        let offer = Offer::of(key, document);
        if before.is_some_and(|before| offer.repeats(before)) {
            return;
        }
        self.offer(&offer);
    }

    /// Stores and offers a public document, and waits up to `limit` for a home node to have it.
    pub async fn spread(self: &Arc<Self>, key: Digest, document: &Document, limit: Duration) {
        self.store(key, document).await;
        if let Some(taken) = self.offer(&Offer::of(key, document)) {
            drop(tokio::time::timeout(limit, taken.notified()).await);
        }
    }

    /// Returns what is notified when a home node has taken the offer, or none will.
    fn offer(self: &Arc<Self>, offer: &Offer) -> Option<Arc<Notify>> {
        let permit = self.offers.clone().try_acquire_owned().ok()?;
        let key = Digest(offer.key);
        let taken = Arc::new(Notify::new());
        let waited_for = taken.clone();
        let own = self.clone();
        let offer = Bytes::from(postcard::to_allocvec(offer).expect("numbers can be encoded"));
        self.tasks.spawn(async move {
            let homes = own.peers.homes(key).into_iter().take(COPIES);
            let ask = |home| own.peers.ask(home, OFFER, offer.clone(), OFFER_TIMEOUT);
            join_all(homes.map(|home| ask(home).map(|answer| answer.inspect(|_| taken.notify_one())))).await;
            taken.notify_one();
            drop(permit);
        });
        Some(waited_for)
    }

    /// Returns the newest copy that this node or the key's home nodes have of a peer's public document.
    pub async fn of_peers(self: &Arc<Self>, key: Digest) -> Option<Document> {
        if self.peers.wants_proof() {
            None
        } else {
            self.hint_of_peers(key).await
        }
    }

    /// The same, but after `limit` this node's copy is the answer. The search goes on, for the next caller.
    pub async fn of_peers_within(self: &Arc<Self>, key: Digest, limit: Option<Duration>) -> Option<Document> {
        let Some(limit) = limit else {
            return self.of_peers(key).await;
        };
        let own = self.clone();
        let (sender, found) = tokio::sync::oneshot::channel();
        self.tasks
            .spawn(async move { drop(sender.send(own.of_peers(key).await)) });
        match tokio::time::timeout(limit, found).await {
            Ok(found) => found.ok()?,
            Err(_) => self.held_copy(key).await,
        }
    }

    /// Returns this node's copy of a peer's document.
    pub async fn held_copy(self: &Arc<Self>, key: Digest) -> Option<Document> {
        self.get(copy_key(&key)).await.filter(|_| !self.peers.wants_proof())
    }

    /// The same for a document that the caller checks, or that can do no harm.
    pub async fn hint_of_peers(self: &Arc<Self>, key: Digest) -> Option<Document> {
        let held = self.get(copy_key(&key)).await;
        let homes = self.peers.homes(key);
        // The later ranks were the first ones before other nodes joined.
        for homes in homes.chunks(COPIES) {
            let theirs = newest(join_all(homes.iter().map(|home| self.fetch(*home, key, PEER_TIMEOUT))).await);
            if let Some(theirs) =
                theirs.filter(|theirs| held.as_ref().is_none_or(|held| held.head.fetched < theirs.head.fetched))
            {
                self.store(copy_key(&key), &theirs).await;
                return Some(theirs);
            }
            if held.is_some() {
                break;
            }
        }
        held
    }

    async fn fetch(&self, peer: Peer, key: Digest, limit: Duration) -> Option<Document> {
        let bytes = self.peers.ask(peer, GET, key.0.to_vec().into(), limit).await?;
        let mut document = Document::decode(&bytes).filter(|document| document.head.is_public)?;
        document.head.fetched = document.head.fetched.min(seconds_since_1970());
        Some(document)
    }

    /// Returns the newer of this node's own document and its copy of a peer's.
    async fn best(self: &Arc<Self>, key: Digest) -> Option<Document> {
        newest([self.get(copy_key(&key)).await, self.get(key).await])
    }

    /// Answers [`GET`]; none if this node has nothing for the peer.
    pub async fn answer_get(self: Arc<Self>, _: Peer, body: Bytes) -> Option<Bytes> {
        let best = self.best(Digest(*body.first_chunk()?)).await?;
        best.head.is_public.then(|| best.encode().into())
    }

    /// Answers [`OFFER`], after fetching the document if it is news.
    pub async fn answer_offer(self: Arc<Self>, from: Peer, body: Bytes) -> Option<Bytes> {
        let offer: Offer = postcard::from_bytes(&body).ok()?;
        let key = Digest(offer.key);
        if !self
            .best(key)
            .await
            .is_some_and(|best| best.head.fetched > offer.fetched || offer.repeats(&best))
        {
            self.store(copy_key(&key), &self.fetch(from, key, OFFER_TIMEOUT).await?)
                .await;
        }
        Some(Bytes::new())
    }
}

impl Offer {
    fn of(key: Digest, document: &Document) -> Self {
        Self {
            key: key.0,
            fetched: document.head.fetched,
            sum: document.sum(),
        }
    }

    fn repeats(&self, earlier: &Document) -> bool {
        earlier.head.fetched / RENEWAL == self.fetched / RENEWAL && earlier.sum() == self.sum
    }
}

/// Returns a document that is public among the members, which may read every cached piece too.
pub fn among_members(body: Bytes) -> Document {
    let head = Head {
        fetched: seconds_since_1970(),
        is_public: true,
        status: 200,
        ..Head::default()
    };
    Document {
        head,
        body,
        ..Document::default()
    }
}

/// Whether a document is to be offered again: its home nodes may have changed.
pub fn is_due(document: &Document) -> bool {
    document.age().is_none_or(|age| age.as_secs() >= RENEWAL)
}
