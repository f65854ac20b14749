//! Finds the sums that an image is made from: this node's own, a peer's, or those of a *proof*, which reads and hashes
//! every file.
//!
//! A peer's sums do for an image that is named by its digest, which confirms them. For a tag they rest on the peer's
//! signature, and only with `trust_peer_sums`; the proof then follows in the background.

pub(crate) mod image;
pub(crate) mod registry;

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nydus_backend_core::cache::store::Store;
use nydus_backend_core::documents::{Documents, SIGNATURE, among_members, is_due};
use nydus_backend_core::peers::Peers;
use nydus_backend_core::services::Services;
use nydus_backend_core::tasks::Tasks;
use nydus_backend_core::transfer::Driver;
use nydus_control::jobs::idle;
use nydus_control::socket::collections as api;
use nydus_host::space::Size;
use nydus_host::sync::lock;
use nydus_rafs::Digest;
use nydus_scheduler::Peer;
use nydus_scheduler::protocol::Urgency;
use tokio::sync::watch;

use crate::collections::address::Address;
use crate::collections::ledger::PeerSums;
use crate::collections::listing::{Listing, Shape};
use crate::collections::{Caller, Collections, Error, Progress, choice, spelling};
use image::Image;

/// A proof ends, or its result leaves the memory, when nothing has asked for it for this long. kubelet retries within
/// five minutes.
const ABANDONED: Duration = Duration::from_secs(900);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// Files of an image. nydusd opens two cache files for each while the mount waits.
const MAX_BLOBS: usize = 2048;
/// Characters of an image's name without its digest, as containerd and kubelet count them.
const MAX_NAME: usize = 255;
/// Bytes of a bootstrap's layer.
const MAX_LAYER: u64 = 1 << 30;

#[derive(Debug)]
struct Proof {
    /// The credential with which it reads.
    authorization: Option<http::HeaderValue>,
    progress: Progress,
    asked: Mutex<Instant>,
    outcome: watch::Sender<Option<Result<Bytes, Error>>>,
}

fn key_of(id: &Digest) -> Digest {
    Digest(blake3::derive_key("shoal documents: the sums of a listing", &id.0))
}

/// Makes images of collections.
#[derive(Debug)]
pub(crate) struct Models {
    driver: Arc<Driver>,
    store: Arc<Store>,
    documents: Arc<Documents>,
    peers: Arc<Peers>,
    tasks: Tasks,
    collections: Collections,
    trusts_sums: bool,
    /// By the listing's id.
    running: Mutex<HashMap<Digest, Arc<Proof>>>,
    /// The last caller of each listing with a pending claim.
    callers: Mutex<HashMap<String, Caller>>,
}

impl Models {
    pub(crate) fn new(services: &Services, collections: &Collections, trusts_sums: bool) -> Arc<Self> {
        Arc::new(Self {
            driver: services.driver.clone(),
            store: services.store.clone(),
            documents: services.documents.clone(),
            peers: services.peers.clone(),
            tasks: services.tasks.clone(),
            collections: collections.clone(),
            trusts_sums,
            running: Mutex::default(),
            callers: Mutex::default(),
        })
    }

    async fn build(&self, listing: &Arc<Listing>, sums: Bytes) -> Result<Image, Error> {
        let listing = listing.clone();
        self.tasks.blocking(move || Image::new(&listing, &sums)).await
    }

    /// Returns the image that has the part `wanted`, and its listing. A proof goes on when this is dropped.
    async fn image(
        self: &Arc<Self>,
        listing: &Arc<Listing>,
        caller: &Caller,
        wanted: Option<&Digest>,
        progress: &Progress,
    ) -> Result<(Image, Arc<Listing>), Error> {
        match Box::pin(self.image_of(listing, caller, wanted, progress)).await {
            // The name may come from a cluster without the key `weights`, where it means all files.
            Err(Error::Missing(_)) if wanted.is_some() && listing.exact_revision.is_some() => {
                let address = listing
                    .address
                    .at(&format!("{}--{}", listing.address.revision(), choice::ALL));
                let all = self.collections.lister.list(&address, caller).await?;
                Ok((Box::pin(self.image_of(&all, caller, wanted, progress)).await?, all))
            }
            image => Ok((image?, listing.clone())),
        }
    }

    /// Returns the room of the cache if a listing does not fit beside nydusd's copy.
    pub(crate) fn lacking_room(&self, listing: &Listing) -> Option<u64> {
        Some(self.store.space().room_with_copy_for(&listing.blobs())).filter(|room| *room < listing.size())
    }

    /// Tells an operator how to make that room.
    pub(crate) fn room_remedy(&self, listing: &Listing) -> String {
        self.store.space().remedy_with_copy(listing.size())
    }

    /// Builds the Nydus image of a listing. Fails if `wanted` is not the digest of one of its parts.
    async fn image_of(
        self: &Arc<Self>,
        listing: &Arc<Listing>,
        caller: &Caller,
        wanted: Option<&Digest>,
        progress: &Progress,
    ) -> Result<Image, Error> {
        check_fits_image(listing)?;

        // A manifest or a tree can name any blob, and a blob's checksums suffice to read it from nydusd's cache. So the
        // caller must be authorized for every file.
        if let Address::Artifact { .. } | Address::Hub { .. } = listing.address {
            Box::pin(self.collections.reader.admit_all(listing, caller)).await?;
        }

        // The image needs the checksum of every piece. Reading all files for them is the last resort.
        let image = match self.known_sums(listing).await {
            Some(sums) => self.build(listing, sums).await?,
            None => match self.image_of_peers(listing, caller, wanted).await {
                Some(image) => image,
                None => {
                    self.build(listing, self.await_proof(listing, caller, progress).await?)
                        .await?
                }
            },
        };

        // Later requests name only a digest, and must find the revision by it.
        let parts: Vec<Digest> = image.parts().map(|part| part.digest).collect();
        self.collections.revisions.note_image(&listing.address, &parts).await;
        match wanted.filter(|wanted| image.part(wanted).is_none()) {
            None => Ok(image),
            Some(wanted) => Err(Error::Missing(format!(
                "sha256:{wanted} is no image that this cluster knows, and {} is sha256:{}; pull its commit as a tag \
                 once, or use the name that `nydusctl image` prints",
                listing.address, image.index.digest
            ))),
        }
    }

    /// Returns the sums that the listing's name vouches for, or that this node has proved.
    async fn known_sums(&self, listing: &Listing) -> Option<Bytes> {
        let files = listing.distinct().filter(|file| listing.find(file.object).is_some());
        if let Some(sums) = files.map(|file| file.sums.as_deref()).collect::<Option<Vec<_>>>() {
            return Some(sums.concat().into());
        }
        let id = listing.id();
        let own = self.documents.get(key_of(&id)).await?;
        if is_due(&own) {
            self.publish(&id, &own.body).await;
        }
        Some(own.body)
    }

    async fn publish(&self, id: &Digest, sums: &Bytes) {
        let mut document = among_members(sums.clone());
        document.set_header(SIGNATURE, self.peers.sign_sums(id, sums).map(hex::encode));
        self.documents.keep(key_of(id), &document, None).await;
    }

    /// Builds the image from the checksums of a peer, if it has the part `wanted`, or else if their signer is trusted.
    async fn image_of_peers(
        self: &Arc<Self>,
        listing: &Arc<Listing>,
        caller: &Caller,
        wanted: Option<&Digest>,
    ) -> Option<Image> {
        let id = listing.id();
        let url = listing.url();
        if wanted.is_none() && !self.trusts_sums {
            return None;
        }
        let theirs = self.documents.hint_of_peers(key_of(&id)).await?;
        let image = self.build(listing, theirs.body.clone()).await.ok()?;

        // A matching digest confirms the checksums, so they need no signature.
        if let Some(wanted) = wanted {
            return image.part(wanted).is_some().then_some(image);
        }

        let signer = self
            .peers
            .trusted_signer(&id, &theirs.body, &hex::decode(theirs.header(SIGNATURE)?).ok()?)?;
        let claim = PeerSums {
            signer: signer.0,
            layer: image.layer.digest.to_string(),
            is_refuted: false,
        };

        // A peer that has once signed false checksums is not believed again.
        let records = self.collections.ledger.records();
        if records
            .iter()
            .flat_map(|record| &record.claims)
            .any(|other| other.is_refuted && other.signer == claim.signer)
        {
            return None;
        }

        // The checksums are verified later in the background. Without a record, a restart would forget that.
        let noted = self
            .collections
            .ledger
            .update(listing, move |record| {
                record.claims.insert(claim);
            })
            .await;
        if let Err(error) = noted {
            tracing::debug!(url, %error, "a peer's checksums are not used");
            return None;
        }

        // That verification reads the files with this caller's credential.
        lock(&self.callers).insert(url, caller.clone());
        Some(image)
    }

    /// Lets a pending proof of a private listing use the credential of its reader.
    fn note_reader(&self, listing: &Listing, caller: &Caller) {
        if caller.credential.authorization.is_some()
            && self
                .collections
                .ledger
                .get(&listing.url())
                .is_some_and(|record| record.awaits_proof())
        {
            lock(&self.callers).insert(listing.url(), caller.clone());
        }
    }

    /// Starts the task that reads and hashes all files of a listing, or returns the one that is running. The task ends
    /// early when no caller has asked for it for a while.
    fn start_proof(self: &Arc<Self>, listing: &Arc<Listing>, caller: &Caller, urgency: Urgency) -> Arc<Proof> {
        let id = listing.id();
        let mut running = lock(&self.running);
        if let Some(proof) = running.get(&id) {
            *lock(&proof.asked) = Instant::now();
            return proof.clone();
        }
        let proof = Arc::new(Proof {
            authorization: caller.credential.authorization.clone(),
            progress: Progress::default(),
            asked: Instant::now().into(),
            outcome: watch::Sender::new(None),
        });
        running.insert(id, proof.clone());

        let own = self.clone();
        let task = proof.clone();
        let listing = listing.clone();
        let caller = caller.clone();
        self.tasks.spawn(async move {
            // A container is about to read the files of a pull, so they may take the room for data in use.
            let is_awaited = urgency == Urgency::Demand && own.store.space().expect_reader(&listing.blobs());
            let abandoned = async || {
                while let Some(left) = { ABANDONED.checked_sub(lock(&task.asked).elapsed()) } {
                    tokio::time::sleep(left).await;
                }
            };
            tracing::info!(
                url = listing.url(),
                size = listing.size(),
                "reading the files of an image"
            );
            if let Some(room) = own.lacking_room(&listing).filter(|_| !is_awaited) {
                tracing::warn!(
                    url = listing.url(),
                    size = %Size(listing.size()),
                    room = %Size(room),
                    remedy = own.room_remedy(&listing),
                    "the files of an image do not fit into the cache, and may be downloaded twice"
                );
            }

            let outcome = tokio::select! {
                outcome = own.collections.reader.prove(&listing, &caller, urgency, &task.progress) => outcome,
                () = abandoned() => Err(Error::Unavailable("no pull waits for it any more".into())),
            };
            match &outcome {
                Ok(sums) => {
                    // Peers can reuse the checksums, and those that this node took from peers can now be checked.
                    own.publish(&id, sums).await;
                    own.distrust_false_signers(&listing, sums).await;
                    tracing::info!(url = listing.url(), "the files of an image match their hashes");
                }
                Err(error) => tracing::warn!(url = listing.url(), %error, "could not read the files of an image"),
            }

            // Checksums that could not be written to disk stay in memory while callers ask for them.
            let is_kept = outcome.is_ok() && !own.documents.disk().has(&key_of(&id));
            // A caller that starts over after a failure must not find this proof again.
            if !is_kept {
                lock(&own.running).remove(&id);
            }
            task.outcome
                .send_replace(Some(outcome.map_err(|error| error.about(&listing.address))));
            if is_kept {
                idle(abandoned()).await;
                lock(&own.running).remove(&id);
            }
        });
        proof
    }

    /// Waits until all files of a listing are verified, reports the progress, and returns their pieces' checksums.
    async fn await_proof(
        self: &Arc<Self>,
        listing: &Arc<Listing>,
        caller: &Caller,
        progress: &Progress,
    ) -> Result<Bytes, Error> {
        let mut proof = self.start_proof(listing, caller, Urgency::Demand);
        let mut outcome = proof.outcome.subscribe();
        loop {
            // The shared task ends unless a caller keeps asking for it.
            *lock(&proof.asked) = Instant::now();
            progress.set(proof.progress.get());
            let ended = outcome.borrow_and_update().clone();
            match ended {
                // The refusal or the rate limit of the caller that has begun the proof is no answer to this one.
                Some(Err(Error::Unauthorized(_) | Error::Forbidden(_) | Error::Missing(_) | Error::Busy(_)))
                    if proof.authorization != caller.credential.authorization =>
                {
                    proof = self.start_proof(listing, caller, Urgency::Demand);
                    outcome = proof.outcome.subscribe();
                    continue;
                }
                Some(ended) => return ended,
                None => {}
            }
            drop(tokio::time::timeout(PROGRESS_INTERVAL, outcome.changed()).await);
        }
    }

    /// Starts or continues the proof of a listing with a pending claim.
    pub(crate) async fn follow_claim(self: &Arc<Self>, url: &str) -> Result<(), Error> {
        let mut caller = lock(&self.callers).get(url).cloned().unwrap_or_else(Caller::node);
        let listing = self.collections.lister.recall(url, &mut caller).await?;
        match self.known_sums(&listing).await {
            Some(sums) => self.distrust_false_signers(&listing, &sums).await,
            None => drop(self.start_proof(&listing, &caller, Urgency::Prefetch)),
        }
        Ok(())
    }

    /// Compares the checksums that this node took from peers for a listing with the verified `sums`, and distrusts the
    /// peers that signed others.
    async fn distrust_false_signers(self: &Arc<Self>, listing: &Arc<Listing>, sums: &Bytes) {
        let url = listing.url();
        let Some(record) = self.collections.ledger.get(&url).filter(|record| record.awaits_proof()) else {
            return;
        };
        let Ok(image) = self.build(listing, sums.clone()).await else {
            return;
        };

        // The layer contains all checksums, so its digest stands for them.
        let layer = image.layer.digest.to_string();
        for claim in record
            .claims
            .iter()
            .filter(|claim| !claim.is_refuted && claim.layer != layer)
        {
            let signer = Peer(claim.signer);
            if let Some(file) = listing.distinct().next() {
                self.driver.distrust(signer, file.object);
            }
            tracing::error!(
                url, %signer, layer = claim.layer,
                "a peer has signed false checksums, and containers of this image may have read wrong bytes; \
                 `nydusctl cache ls` names them: stop them, and remove the image"
            );
        }

        // Confirmed claims are dropped. False ones stay on record, to identify their images and their signers.
        let judged = self.collections.ledger.update(listing, move |record| {
            let claims = std::mem::take(&mut record.claims)
                .into_iter()
                .filter(|claim| claim.layer != layer);
            record.claims = claims
                .map(|claim| PeerSums {
                    is_refuted: true,
                    ..claim
                })
                .collect();
        });
        if let Err(error) = judged.await {
            tracing::warn!(url, %error, "could not record the check of an image");
        }
        lock(&self.callers).remove(&url);
    }

    /// Returns the name of an image without its digest. With the commit and the selection in it, any cluster can make
    /// the image again.
    fn name_of(&self, listing: &Listing) -> Result<String, Error> {
        let address = &listing.address;
        let mut name = format!(
            "{}/{}",
            self.collections.addresses.listen,
            address.image_repository().unwrap_or_default()
        );
        if let Address::Hub { revision, .. } = address {
            name = format!(
                "{name}/{}",
                spelling::spelled_revision(listing.exact_revision.as_ref().unwrap_or(revision))
            );
        }
        if name.len() > MAX_NAME {
            return Err(Error::Invalid(format!(
                "this selection needs a name of {} characters, and that of an image has at most {MAX_NAME}; choose \
                 whole folders or files that follow each other, append `--WORD` to the revision, or copy the files \
                 with `nydusctl get`",
                name.len()
            )));
        }
        Ok(name)
    }

    /// Makes the image at a URL, and returns its name. A Nydus image of a registry has one already.
    pub(crate) async fn name_image(
        self: &Arc<Self>,
        url: &str,
        listing: &Arc<Listing>,
        caller: &Caller,
        progress: &Progress,
    ) -> Result<api::Image, Error> {
        let address = &listing.address;
        let wanted = self.collections.addresses.parse(url, &mut caller.clone())?.1;
        let reference = match (listing.shape, address) {
            (Shape::Layers { bootstrap: Some(_) }, _) => listing.url().replacen("oci://", "", 1),
            _ => {
                // A name that is refused must not cost a download.
                self.name_of(listing)?;
                let (image, listing) = self.image(listing, caller, wanted.as_ref(), progress).await?;
                format!("{}@sha256:{}", self.name_of(&listing)?, image.index.digest)
            }
        };
        Ok(api::Image {
            url: listing.url(),
            reference,
            mirror: self.collections.addresses.listen.to_string(),
        })
    }

    /// Returns the tar with the bootstrap of the image at a URL.
    pub(crate) async fn layer(self: &Arc<Self>, url: &str, caller: &mut Caller) -> Result<Bytes, Error> {
        let wanted = self.collections.addresses.parse(url, caller)?.1;
        let listing = self.collections.lister.resolve(url, caller).await?;
        let Shape::Layers {
            bootstrap: Some(bootstrap),
        } = listing.shape
        else {
            // The URL names no Nydus image, so the mirror builds one.
            return Ok(self
                .image(&listing, caller, wanted.as_ref(), &Progress::default())
                .await?
                .0
                .layer
                .bytes);
        };

        let file = listing.find(bootstrap).filter(|file| file.size <= MAX_LAYER);
        let file = file.ok_or_else(|| {
            Error::Invalid(format!(
                "{}: its bootstrap is empty, or larger than 1 GiB",
                listing.address
            ))
        })?;
        let layer = self.collections.reader.read_all(file, caller).await?;

        // A layer without gzip's magic number is a plain tar.
        if !layer.starts_with(b"\x1f\x8b") {
            return Ok(layer.into());
        }
        let unpack = move || nydus_host::input::read_stream(flate2::read::MultiGzDecoder::new(&layer[..]), MAX_LAYER);
        let tar = self.tasks.blocking(unpack).await;
        tar.map(Bytes::from).map_err(|error| {
            Error::Invalid(format!(
                "{}: its bootstrap cannot be unpacked: {error}",
                listing.address
            ))
        })
    }
}

/// Fails if no image can be made of a listing.
fn check_fits_image(listing: &Listing) -> Result<(), Error> {
    listing.require_files()?;
    if listing.address.image_repository().is_none() {
        return Err(Error::Invalid(format!(
            "{} cannot be an image; name a whole model, an artifact or an upload, and choose among a model's \
                      files with --include",
            listing.address
        )));
    }
    let files = listing.distinct().filter(|file| file.size > 0).count();
    if files > MAX_BLOBS {
        return Err(Error::Invalid(format!(
            "{} has {files} different files, and an image takes {MAX_BLOBS}; copy it with `nydusctl get`, or \
                      pack it with nydusify",
            listing.address
        )));
    }
    Ok(())
}
