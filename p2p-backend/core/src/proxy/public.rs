//! Records which images of containerd's store are public, so that any node can serve them while their registry is down.
//!
//! Each tag, manifest and blob has a document for its repository. Only the registry's answer to an anonymous caller
//! makes one, and it is used only when the registry fails.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method};
use nydus_control::socket::layers::StoredImage;
use nydus_rafs::{Algorithm, Digest};
use nydus_registry::registry::head::length;

use super::ANY_MANIFEST;
use super::manifest::digest_of;
use super::manifest_cache::Manifest;
use super::request::RequestParser;
use crate::cache::document::{Document, Head, seconds_since_1970};
use crate::documents::{Documents, derived_key, newest};
use crate::names::Names;
use crate::scope::Scopes;
use crate::services::Services;
use crate::settings::canonical;
use crate::transfer::context::FetchContext;
use crate::upstream::refusal::Revocation;
use crate::upstream::{Anonymous, Call, Upstreams};

/// The registry is asked again after this time.
const RECHECK: Duration = Duration::from_secs(86_400);
/// How long a record serves.
const OFFLINE: Duration = Duration::from_secs(30 * 86_400);
const MEDIA_TYPE: &str = "content-type";

/// `reference` is a tag, or a digest with its `sha256:`. Records of version 1 may rest on a redirect, and are never
/// read.
fn key_of(origin: &str, reference: &str) -> Digest {
    derived_key("public content, version 2", format!("{origin} {reference}"))
}

/// Returns the key of a pinned image's manifest. That document stays on this node, and grants no access.
fn pinned_key(origin: &str, reference: &str) -> Digest {
    derived_key("pinned manifest", format!("{origin} {reference}"))
}

/// A tag, manifest or blob that containerd has.
struct Content<'a> {
    reference: String,
    digest: Digest,
    size: u64,
    /// None for a blob.
    manifest: Option<&'a str>,
}

impl<'a> Content<'a> {
    fn of_manifest(text: &'a str) -> Self {
        let digest = Algorithm::Sha256.digest(text.as_bytes());
        Self {
            reference: format!("sha256:{digest}"),
            digest,
            size: text.len() as u64,
            manifest: Some(text),
        }
    }

    /// The tag comes last, so that its record never names what cannot be pulled.
    fn all_of(image: &'a StoredImage) -> Vec<Self> {
        let blob = |(digest, size): &(String, u64)| {
            Some(Self {
                reference: format!("sha256:{digest}"),
                digest: digest.parse().ok()?,
                size: *size,
                manifest: None,
            })
        };
        let tag = image.tag.clone().zip(image.manifests.first());
        let tag = tag.map(|(reference, text)| Self {
            reference,
            ..Self::of_manifest(text)
        });
        let manifests = image.manifests.iter().map(|text| Self::of_manifest(text));
        manifests
            .chain(image.blobs.iter().filter_map(blob))
            .chain(tag)
            .collect()
    }
}

/// The cluster's records of public images.
#[derive(Debug)]
pub struct PublicRecords {
    documents: Arc<Documents>,
    upstreams: Arc<Upstreams>,
    names: Arc<Names>,
    scopes: Arc<Scopes>,
    parser: Arc<RequestParser>,
}

impl PublicRecords {
    pub fn new(services: &Services, parser: &Arc<RequestParser>) -> Arc<Self> {
        Arc::new(Self {
            documents: services.documents.clone(),
            upstreams: services.upstreams.clone(),
            names: services.names.clone(),
            scopes: services.scopes.clone(),
            parser: parser.clone(),
        })
    }

    /// Records which parts of an image in containerd's store are public, so that any node can serve them during an
    /// outage. Returns false if the registry has failed, and is to be asked again.
    pub async fn record_if_public(&self, image: &StoredImage) -> bool {
        // The status page shows the image's name to everyone only once it is published below.
        let names = &self.names;
        let origin = format!("{}/{}", canonical(&image.registry), image.repository);
        let note = |(at, text): (usize, &String)| {
            names.note_manifest(
                &self.scopes,
                &origin,
                image.tag.as_deref().filter(|_| at == 0),
                text.as_bytes(),
            )
        };
        let named: Vec<_> = image.manifests.iter().enumerate().filter_map(note).collect();

        let mut is_refused = false;
        for content in Content::all_of(image) {
            match self.record(image, &content, is_refused).await {
                Some(is_public) => is_refused |= !is_public && content.manifest.is_some(),
                None => return false,
            }
        }
        if !is_refused {
            for key in named {
                names.publish(key);
            }
        }
        true
    }

    /// Stores the manifests of a pinned image, and records whether it is public. Returns the keys of those documents.
    pub async fn keep_for_pin(&self, image: &StoredImage) -> Vec<Digest> {
        let origin = format!("{}/{}", canonical(&image.registry), image.repository);
        let mut keys = Vec::new();
        for content in Content::all_of(image) {
            keys.push(key_of(&origin, &content.reference));
            if content.manifest.is_some() {
                let key = pinned_key(&origin, &content.reference);
                let mut document = new_record(&content, true);
                document.head.is_public = false;
                self.documents.keep(key, &document, None).await;
                keys.push(key);
            }
        }
        self.record_if_public(image).await;
        keys
    }

    /// Returns the manifest that a tag or a digest named when it was pinned, and the time since.
    pub(super) async fn pinned_manifest(&self, origin: &str, reference: &str) -> Option<(Manifest, Duration)> {
        manifest_in(self.documents.get(pinned_key(origin, reference)).await?)
    }

    /// Asks the registry whether a tag, manifest or blob is public, and records the answer for the cluster. Returns
    /// that answer, or none if the registry has failed.
    ///
    /// With `is_refused` a manifest of the image was already refused, and the registry is not asked.
    async fn record(&self, image: &StoredImage, content: &Content<'_>, is_refused: bool) -> Option<bool> {
        let repo = &image.repository;
        let kind = if content.manifest.is_some() {
            "manifests"
        } else {
            "blobs"
        };
        let path = format!("/v2/{repo}/{kind}/{}", content.reference);

        // The request parser validates the names, and rejects a registry that is not configured.
        let uri = format!("{path}?ns={}", image.registry).parse().ok();
        let parsed = uri.and_then(|uri| self.parser.read(&Method::HEAD, &uri, &HeaderMap::new()).ok());
        let Some(registry) = parsed.and_then(|parsed| parsed.registry) else {
            return Some(false);
        };

        let origin = format!("{registry}/{repo}");
        let key = key_of(&origin, &content.reference);
        let before = self.newest_record(key).await;

        // A recent record is reused, unless it says public and the repository has refused an anonymous caller since.
        let closed = self.closed_at(&origin).await;
        let is_same = |before: &&Document| {
            before.head.object == Some(content.digest.0)
                && (before.head.is_refusal || closed < Some(before.head.fetched))
        };
        if let Some(before) = before
            .as_ref()
            .filter(is_same)
            .filter(|before| before.age().is_some_and(|age| age < RECHECK))
        {
            return Some(!before.head.is_refusal);
        }

        let call = Call {
            registry: &registry,
            repo,
            path: &path,
            accept: content.manifest.map(|_| &ANY_MANIFEST),
            blob: content.manifest.is_none().then_some(content.digest),
            ..Call::default()
        };
        let granted = match is_refused {
            true => None,
            false => match self.ask_anonymously(&call, content).await {
                Anonymous::Granted(headers) => Some(headers),
                // A firewall does not make a public image private.
                Anonymous::Refused(Revocation::Nothing) if before.as_ref().is_some_and(|it| !it.head.is_refusal) => {
                    return None;
                }
                Anonymous::Refused(ends) => {
                    if ends.is_repository() {
                        // This node stops using all of the repository's earlier public records.
                        self.close(&origin).await;
                    }
                    None
                }
                Anonymous::Unknown => return None,
            },
        };

        let confirms = |headers: &HeaderMap| match digest_of(headers) {
            Some(digest) => digest == content.digest,
            None => content.reference.starts_with("sha256:"),
        };
        // The tag has moved. A node that pulls the new image replaces the record.
        if granted.as_ref().is_some_and(|headers| !confirms(headers)) {
            return Some(false);
        }

        // Some registries report an unknown length as zero.
        let granted = granted.filter(|headers| length(headers).is_none_or(|size| size == 0 || size == content.size));
        let document = new_record(content, granted.is_some());
        self.documents.keep(key, &document, before.as_ref()).await;
        Some(granted.is_some())
    }

    /// A record has the text of a manifest, which containerd may have from another registry. So one with a scope must
    /// deliver it.
    async fn ask_anonymously(&self, call: &Call<'_>, content: &Content<'_>) -> Anonymous {
        let upstreams = &self.upstreams;
        let answer = upstreams.probe().head_anonymously(call).await;
        let is_scoped = self.scopes.covers(&format!("{}/{}", call.registry, call.repo));
        match (&answer, content.manifest) {
            // A tag that has moved is no refusal.
            (Anonymous::Granted(headers), Some(text))
                if is_scoped && digest_of(headers).is_none_or(|digest| digest == content.digest) =>
            {
                Box::pin(upstreams.probe().get_anonymously(call, text.as_bytes())).await
            }
            _ => answer,
        }
    }

    async fn newest_record(&self, key: Digest) -> Option<Document> {
        let (own, theirs) = tokio::join!(self.documents.get(key), self.documents.of_peers(key));
        newest([theirs, own])
    }

    pub(super) async fn public_record(&self, origin: &str, reference: &str) -> Option<Document> {
        let record = self.newest_record(key_of(origin, reference)).await?;
        let is_open = !record.head.is_refusal && self.closed_at(origin).await < Some(record.head.fetched);
        (is_open && record.age()? < OFFLINE).then_some(record)
    }

    /// Stops this node from using the records that a repository has so far: it has refused an anonymous caller.
    pub async fn close(&self, origin: &str) {
        self.names.withdraw(origin);
        let head = Head {
            fetched: seconds_since_1970(),
            is_refusal: true,
            status: 403,
            ..Head::default()
        };
        self.documents
            .keep(key_of(origin, ""), &Document::from(head), None)
            .await;
    }

    async fn closed_at(&self, origin: &str) -> Option<u64> {
        Some(self.documents.get(key_of(origin, "")).await?.head.fetched)
    }

    /// Returns the size of a blob or manifest that is recorded as public.
    pub(super) async fn public_size(&self, context: &FetchContext) -> Option<u64> {
        self.public_record(context.origin(), &format!("sha256:{}", context.stated_digest()))
            .await?
            .head
            .size
    }
}

/// Returns the manifest of a record, and the record's age.
pub(super) fn manifest_in(record: Document) -> Option<(Manifest, Duration)> {
    let age = record.age()?;
    let manifest = Manifest {
        digest: Algorithm::Sha256.digest(&record.body),
        media_type: record.header_value(MEDIA_TYPE)?,
        body: record.body,
    };
    Some((manifest, age))
}

/// Makes the record of whether anonymous callers may read `content`. That of a public manifest contains it.
fn new_record(content: &Content<'_>, is_granted: bool) -> Document {
    let head = Head {
        fetched: seconds_since_1970(),
        is_public: true,
        is_refusal: !is_granted,
        status: if is_granted { 200 } else { 403 },
        object: Some(content.digest.0),
        size: Some(content.size),
        ..Head::default()
    };
    let mut document = Document::from(head);
    if let Some(text) = content.manifest.filter(|_| is_granted) {
        document.body = Bytes::copy_from_slice(text.as_bytes());
        let manifest = nydus_registry::registry::Manifest::of("", document.body.clone());
        document.set_header(MEDIA_TYPE, manifest.map(|manifest| manifest.media_type));
    }
    document
}
