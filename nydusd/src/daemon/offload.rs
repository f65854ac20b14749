//! Serves the node's mirror the pieces that the cache has byte for byte ([`nydus_control::offload`]).

mod stored_blob;

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use nydus_control::offload::{Inquiry, Listing, Message, Name, PIECE, Presence, Request};
use nydus_rafs::{Algorithm, BlobId};

use super::Daemon;
use crate::instance::{Instance, Spec};
use stored_blob::StoredBlob;

impl Daemon {
    fn offload_name(&self) -> Name {
        Name::of(&self.0.settings.session.mountpoint)
    }

    /// Returns `spec` with the socket announced to the mirrors of this machine.
    pub(super) fn offering_cache(&self, spec: &Spec) -> Spec {
        let mut spec = spec.clone();
        if self.offload_name().announce(&mut spec.config.backend) {
            self.0.has_local_mirror.store(true, Ordering::Relaxed);
        }
        spec
    }

    /// Listens if there is such a mirror. Call it when the images are in the namespace: before, the mirror would be
    /// told that their pieces are gone.
    pub(super) fn serve_mirror(&self) {
        if !self.0.has_local_mirror.load(Ordering::Relaxed) {
            return;
        }
        let daemon = Arc::downgrade(&self.0);
        let images = move || {
            daemon
                .upgrade()
                .map(|daemon| daemon.namespace.all())
                .ok_or(io::ErrorKind::NotConnected)
        };
        let serving = self.offload_name().serve_messages(move |message| match message {
            Message::Request(request) => respond(&images()?, request),
            Message::Inquiry(inquiry) => report_presence(&images()?, &inquiry),
        });
        let serving = self.0.ending.clone().run_until_cancelled_owned(serving);
        self.0.offloading.call_once(|| drop(self.0.runtime.spawn(serving)));
    }
}

/// It loads no image: one that fetches pieces is loaded.
fn report_presence(images: &[Arc<Instance>], inquiry: &Inquiry) -> io::Result<Vec<u8>> {
    let blob: BlobId = inquiry.blob.parse().map_err(io::Error::other)?;
    let mut loaded = images.iter().filter_map(|image| image.loaded());
    let cached = loaded.find_map(|image| StoredBlob::of(&image, &blob));
    let mut answers = Vec::new();
    for piece in &inquiry.pieces {
        let stored = extent(*piece)?;
        answers.push(
            cached
                .as_ref()
                .map_or(Presence::Absent, |cached| cached.presence(stored)),
        );
    }
    Ok(serde_json::to_vec(&answers)?)
}

fn extent(piece: u64) -> io::Result<Range<u64>> {
    let end = piece
        .saturating_add(1)
        .checked_mul(PIECE)
        .ok_or(io::ErrorKind::InvalidInput)?;
    Ok(end - PIECE..end)
}

/// Answers a request for a blob's cached data: lists its whole pieces, or returns one piece. A piece that is absent or
/// fails its checksum yields no bytes.
fn respond(images: &[Arc<Instance>], request: Request) -> io::Result<Vec<u8>> {
    let (Request::List { blob, .. } | Request::Read { blob, .. }) = &request;
    let blob: BlobId = blob.parse().map_err(io::Error::other)?;
    let mut images: Vec<_> = images
        .iter()
        .filter(|image| image.blob_sizes().any(|(id, _)| *id == blob))
        .collect();
    // Images of one blob differ at most in deleted files, so one is enough, and no other is loaded.
    images.sort_by_key(|image| image.loaded().is_none());
    let Some(image) = images.first() else {
        let nothing = Listing {
            pieces: Some(Vec::new()),
            ..Listing::default()
        };
        return Ok(if matches!(request, Request::List { .. }) {
            serde_json::to_vec(&nothing)?
        } else {
            Vec::new()
        });
    };

    let cached = || -> io::Result<Option<StoredBlob>> {
        let loaded = image.load().map_err(io::Error::other)?;
        Ok(StoredBlob::of(&loaded, &blob))
    };
    match request {
        Request::List { unless_version, .. } => {
            let dir = &image.store().context.dir;
            // An ondemand blob has no size of its own, and its data is in the image's other blobs.
            let is_ondemand = image.blob_sizes().any(|(id, size)| *id == blob && size == 0);
            let holders = || {
                image
                    .blob_sizes()
                    .map(|(id, _)| id)
                    .filter(|id| is_ondemand || **id == blob)
            };

            // The allocated size serves as a version, so that the mirror is not sent an unchanged list again.
            let version = holders().map(|id| dir.allocated(id)).sum();

            // This tells the mirror that its own copy of the blob is worth keeping.
            let evicts = holders().any(|id| dir.history().has_evicted(id));
            let mut pieces = None;
            if unless_version != Some(version) {
                let stored = cached()?.map(|cached| cached.ranges()).unwrap_or_default();
                let whole = stored
                    .into_iter()
                    .map(|stored| stored.start.div_ceil(PIECE)..stored.end / PIECE);
                pieces = Some(whole.filter(|pieces| !pieces.is_empty()).collect());
            }
            Ok(serde_json::to_vec(&Listing {
                version,
                pieces,
                evicts,
            })?)
        }
        Request::Read { piece, sum, .. } => {
            let stored = extent(piece)?;
            let bytes = cached()?.and_then(|cached| cached.read(stored));
            Ok(bytes
                .filter(|bytes| Algorithm::Blake3.digest(bytes).0 == sum)
                .unwrap_or_default())
        }
    }
}
