//! The indexes of unconverted layers: a signed document for each layer names one, which travels in pieces, as a blob without
//! an origin.
//!
//! An index holds file contents, so only the control socket serves it. The snapshotter builds, checks and proves it.
//! For a registry without an entry of its own, the document is that of the scoped layer: a node signs it when that
//! registry has delivered all of it.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures::future::join_all;
use http::request::Parts;
use nydus_backend_core::cache::document::Document;
use nydus_backend_core::cache::store::Store;
use nydus_backend_core::documents::{Documents, SIGNATURE, among_members, derived_key, is_due};
use nydus_backend_core::peers::Peers;
use nydus_backend_core::proxy::Proxy;
use nydus_backend_core::proxy::request::RequestParser;
use nydus_backend_core::services::Services;
use nydus_backend_core::settings::canonical;
use nydus_backend_core::tasks::Tasks;
use nydus_backend_core::transfer::Driver;
use nydus_control::socket::layers::{Claim, Layers, MAX_INDEX};
use nydus_rafs::Digest;
use nydus_scheduler::grid::Check;
use nydus_scheduler::{Object, Peer};

use crate::collections::listing::File;
use crate::collections::put::ORIGIN;
use crate::collections::reading::Reader;
use crate::collections::writing::Writer;
use crate::collections::{Caller, Collections, Error};

/// For the home nodes of all layers of an image, while a pull waits.
const URGENT: Duration = Duration::from_millis(170);
/// More than overlayfs can stack.
const MAX_LAYERS: usize = 512;

fn key_of(layer: &Digest) -> Digest {
    derived_key("the index of a layer, version 1", layer.0)
}

/// A quarantine ends with a restart, and this document does not.
fn key_of_liar(signer: &Peer) -> Digest {
    derived_key("the signer of a false index", signer.0)
}

fn digest(hex: &str) -> Result<Digest, Error> {
    hex.parse()
        .map_err(|_| Error::Invalid("a digest has 64 hex digits".into()))
}

fn file_of(claim: &Claim) -> Result<File, Error> {
    let object = Object(digest(&claim.sha256)?);
    if !(1..=MAX_INDEX).contains(&claim.size) || object.check() != Check::Sha256 {
        return Err(Error::Invalid(format!(
            "a layer index has a sha256, and 1 to {MAX_INDEX} bytes"
        )));
    }
    Ok(File::new(
        format!("the layer index of sha256:{}", claim.layer),
        claim.size,
        object,
        ORIGIN,
    ))
}

/// The body of a document is the tar's digest, the index's digest and its size.
fn claim_in(layer: &Digest, body: &[u8]) -> Option<Claim> {
    let (diff_id, sha256, size): ([u8; 32], [u8; 32], u64) = postcard::from_bytes(body).ok()?;
    let [layer, diff_id, sha256] = [layer.0, diff_id, sha256].map(hex::encode);
    Some(Claim {
        layer,
        diff_id,
        sha256,
        size,
        signer: None,
        is_held: false,
    })
    .filter(|claim| file_of(claim).is_ok())
}

/// Finds, serves and signs indexes.
#[derive(Debug)]
pub(crate) struct Indexes {
    driver: Arc<Driver>,
    store: Arc<Store>,
    documents: Arc<Documents>,
    peers: Arc<Peers>,
    tasks: Tasks,
    reader: Arc<Reader>,
    writer: Arc<Writer>,
    parser: Arc<RequestParser>,
}

impl Indexes {
    pub(crate) fn new(services: &Services, collections: &Collections, proxy: &Arc<Proxy>) -> Arc<Self> {
        Arc::new(Self {
            driver: services.driver.clone(),
            store: services.store.clone(),
            documents: services.documents.clone(),
            peers: services.peers.clone(),
            tasks: services.tasks.clone(),
            reader: collections.reader.clone(),
            writer: collections.writer.clone(),
            parser: proxy.parser.clone(),
        })
    }

    /// Returns for each layer this node's own index, or else that of a member. With `registry`, only one that an image
    /// of that registry may use.
    pub(crate) async fn find_indexes(
        self: &Arc<Self>,
        asked: &Layers,
        registry: Option<&str>,
    ) -> Result<Vec<Option<Claim>>, Error> {
        let layers: Vec<Digest> = asked
            .layers
            .iter()
            .map(|layer| digest(layer))
            .collect::<Result<_, _>>()?;
        if layers.len() > MAX_LAYERS {
            return Err(Error::Invalid(format!("ask for at most {MAX_LAYERS} layers")));
        }
        let scope = registry.map(canonical).filter(|registry| !self.parser.lists(registry));
        let find = |layer: Digest| {
            let name = scope.as_ref().map_or(layer, |scope| Object::scoped(scope, &layer).0);
            self.find_index(layer, key_of(&name), asked.is_urgent)
        };
        Ok(join_all(layers.into_iter().map(find)).await)
    }

    async fn find_index(self: &Arc<Self>, layer: Digest, key: Digest, is_urgent: bool) -> Option<Claim> {
        if let Some(own) = self.documents.get(key).await {
            let mut claim = claim_in(&layer, &own.body)?;
            let index = file_of(&claim).ok()?.object.0;
            claim.is_held =
                self.store.is_asleep(&index) || self.store.pin_if_awake(&index).is_some_and(|pin| pin.proved());
            if claim.is_held && is_due(&own) {
                self.sign_index(key, own.body.clone()).await;
            }
            if claim.is_held && !is_urgent {
                self.sign_for_copies(layer, &own.body).await;
            }
            return Some(claim);
        }
        // With many layers, and on a busy node, the home nodes would not answer in time.
        if is_urgent && let Some(claim) = self.trusted_claim(&layer, key, self.documents.held_copy(key).await) {
            return Some(claim);
        }
        self.trusted_claim(
            &layer,
            key,
            self.documents.of_peers_within(key, is_urgent.then_some(URGENT)).await,
        )
    }

    fn trusted_claim(&self, layer: &Digest, key: Digest, theirs: Option<Document>) -> Option<Claim> {
        let theirs = theirs?;
        let signer = self
            .peers
            .trusted_signer(&key, &theirs.body, &hex::decode(theirs.header(SIGNATURE)?).ok()?)?;
        let claim = Claim {
            signer: Some(hex::encode(signer.0)),
            ..claim_in(layer, &theirs.body)?
        };
        (!self.documents.disk().has(&key_of_liar(&signer))).then_some(claim)
    }

    /// Signs an index for each scope that has delivered its layer to this node.
    async fn sign_for_copies(&self, layer: Digest, body: &Bytes) {
        let store = self.store.clone();
        for name in self.tasks.blocking(move || store.copies(&layer)).await {
            self.driver.wake(name).await;
            if self
                .documents
                .get(key_of(&name))
                .await
                .is_none_or(|own| is_due(&own) || own.body != *body)
                && let Some(pin) = self.store.pin_if_awake(&name)
                && self.driver.checker().is_whole(&pin).await
            {
                self.sign_index(key_of(&name), body.clone()).await;
            }
        }
    }

    async fn sign_index(&self, key: Digest, body: Bytes) {
        let mut document = among_members(body);
        document.set_header(SIGNATURE, self.peers.sign_sums(&key, &document.body).map(hex::encode));
        self.documents.keep(key, &document, None).await;
    }

    pub(crate) async fn index_content(&self, claim: &Claim, request: &Parts) -> Result<Response, Error> {
        self.reader.content_of(&file_of(claim)?, &Caller::node(), request).await
    }

    /// Stores an index that this node has built, and tells the cluster.
    pub(crate) async fn publish_index(&self, claim: &Claim, body: Body) -> Result<(), Error> {
        self.writer.store(&file_of(claim)?, 0, body).await?;
        let fields = (digest(&claim.diff_id)?.0, digest(&claim.sha256)?.0, claim.size);
        let body = Bytes::from(postcard::to_allocvec(&fields).expect("numbers can be encoded"));
        let layer = digest(&claim.layer)?;
        self.sign_for_copies(layer, &body).await;
        self.sign_index(key_of(&layer), body).await;
        Ok(())
    }

    /// Quarantines the signer of a false index, and takes no further index from it.
    pub(crate) async fn refute_index(&self, claim: &Claim) -> Result<(), Error> {
        let signer = Peer(digest(claim.signer.as_deref().unwrap_or_default())?.0);
        tracing::error!(
            %signer,
            layer = claim.layer,
            "a peer has signed a false layer index; the snapshotter's log names the containers"
        );
        self.driver.distrust(signer, Object(digest(&claim.layer)?));
        self.documents
            .keep(key_of_liar(&signer), &Document::default(), None)
            .await;
        Ok(())
    }
}
