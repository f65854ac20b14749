//! Hands the images of containerd's content store to the mirror, which may not read that directory.
//!
//! The mirror gets names and sums, and reads the bytes from this process ([`nydus_control::offload`]). Only what was
//! pulled is shared, and of that what containerd's labels keep from its garbage collection.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use nydus_control::offload::{Listing, Name, PIECE, Request};
use nydus_control::socket::layers::{StoredBlob, StoredImage};
use nydus_host::buffer::Buffer;
use nydus_host::{input, text, uncached};
use nydus_node::containerd::{Containerd, Image};
use nydus_node::jobs;
use nydus_node::mirror::MirrorClient;
use nydus_node::names::was_pulled;
use nydus_rafs::{Algorithm, Digest};
use nydus_registry::registry::{MAX_MANIFEST, Reference};
use tokio::sync::watch;

use super::skipped::indexing::Indexing;
use crate::blocking;
use crate::meta::Meta;

/// After a change of containerd's images, so that the container starts first.
const DELAY: Duration = Duration::from_secs(5);
/// Everything is handed over again after this time: the mirror may have evicted it.
const REPEAT: Duration = Duration::from_secs(3600);
/// How often the mirror is asked whether it has lost something, and a failure is retried.
const RETRY: Duration = Duration::from_secs(30);
/// Indexes, manifests and blobs of one image.
const MAX_PARTS: usize = 4096;
const CHILD: &str = "containerd.io/gc.ref.content.";

pub(crate) struct Sharing {
    pub(crate) mirror: MirrorClient,
    pub(crate) meta: Arc<Meta>,
    pub(crate) indexing: Arc<Indexing>,
    /// None if the blobs are only indexed.
    pub(crate) name: Option<Name>,
}

/// What was handed over since a time.
struct Done {
    since: Instant,
    /// The mirror's, at that time.
    epoch: u64,
    images: HashSet<(String, nydus_node::containerd::Target)>,
}

impl Done {
    fn since(epoch: u64) -> Self {
        Self {
            since: Instant::now(),
            epoch,
            images: HashSet::new(),
        }
    }
}

impl Sharing {
    /// Keeps offering the images of containerd's content store to the mirror. Never returns. `changes` has containerd
    /// after each change of its images.
    pub(crate) async fn run(self, mut changes: watch::Receiver<Option<Containerd>>) {
        // The mirror may not read the content store, so this process serves it the bytes.
        if let Some(name) = self.name {
            let meta = self.meta.clone();
            tokio::spawn(name.serve(move |request| respond(&meta, request)));
        }
        let mut done = Done::since(0);
        let mut is_complete = true;
        loop {
            match tokio::time::timeout(RETRY, jobs::idle(changes.changed())).await {
                Ok(Ok(())) => is_complete = false,
                Ok(Err(_)) => return,
                Err(_) => {}
            }

            // The delay lets the container of a new image start first.
            tokio::time::sleep(DELAY).await;
            is_complete &= !changes.has_changed().unwrap_or(false);
            let Some(containerd) = changes.borrow_and_update().clone() else {
                continue;
            };
            let round = async {
                // Nothing is read on a node without a mirror.
                let epoch = self.mirror.epoch().await?;
                // All is offered again if the mirror may have lost it, which changes its epoch, or may have evicted it
                // by now.
                if done.epoch != epoch || done.since.elapsed() >= REPEAT {
                    done = Done::since(epoch);
                } else if is_complete {
                    return Ok(true);
                }
                self.share_all(&containerd, &mut done).await
            };
            is_complete = round.await.unwrap_or_else(|error: anyhow::Error| {
                tracing::debug!(error = text::report(&*error), "cannot share containerd's images yet");
                false
            });
        }
    }

    /// Offers the mirror each pulled image that is not `done` yet. Returns whether nothing is left to do.
    async fn share_all(&self, containerd: &Containerd, done: &mut Done) -> Result<bool> {
        let Some(store) = containerd.blob_directory().await? else {
            return Ok(true);
        };
        let mut is_complete = true;
        let mut silent = HashSet::new();
        for Image { name, target } in containerd.images().await? {
            let key = (name, target);
            let Some(reference) = key.0.parse::<Reference>().ok().filter(|_| !done.images.contains(&key)) else {
                continue;
            };
            let labels = containerd.labels(&key.1.namespace, &key.1.digest).await?;
            if was_pulled(&key.0, &reference, &labels) {
                let image = describe(containerd, &store, &reference, &key.1, labels).await?;
                self.share_blobs(&store, &image).await?;
                // Without a `name`, blobs are only indexed. `share_image` is false if the registry has not said whether
                // the image is public. Such a registry is not asked again in this round.
                let is_recorded = self.name.is_none()
                    || (!silent.contains(&image.registry) && self.mirror.share_image(&image).await?);
                if !is_recorded {
                    silent.insert(image.registry);
                    is_complete = false;
                    continue;
                }
                tracing::debug!(image = key.0, "image of the content store shared");
            }
            done.images.insert(key);
        }
        Ok(is_complete)
    }

    /// Queues an image's blobs for indexing, and tells the mirror that it can read them from this process.
    async fn share_blobs(&self, store: &Path, image: &StoredImage) -> Result<()> {
        for (digest, size) in &image.blobs {
            self.indexing.index_if_unknown(digest, store).await?;
            // Without a name under which this process serves them, the blobs are only indexed.
            let Some(daemon) = self.name else { continue };
            let blob = StoredBlob {
                digest: digest.clone(),
                size: *size,
                daemon,
                sums: None,
            };
            let path = store.join(digest);
            let share = async {
                // The mirror answers whether it needs the checksums of the blob's pieces. Only then is the file read
                // for them.
                if self.mirror.share_blob(&blob).await? {
                    let sums = Some(blocking::spawn(move || sums(&path)).await??);
                    self.mirror.share_blob(&StoredBlob { sums, ..blob }).await?;
                }
                anyhow::Ok(())
            };
            match share.await {
                Err(error) if MirrorClient::is_absent(&error) => return Err(error),
                Err(error) => tracing::warn!(
                    digest,
                    error = text::report(&*error),
                    "a blob of containerd's content store is not shared"
                ),
                Ok(()) => {}
            }
        }
        Ok(())
    }
}

/// Collects the manifests and blobs of an image that the content store has. Follows the labels by which containerd
/// keeps the children of an index or manifest.
async fn describe(
    containerd: &Containerd,
    store: &Path,
    reference: &Reference,
    target: &nydus_node::containerd::Target,
    labels: HashMap<String, String>,
) -> Result<StoredImage> {
    let mut manifests = Vec::new();
    let mut blobs = BTreeMap::new();
    let mut seen = HashSet::new();
    let mut waiting = vec![(target.digest.clone(), Some(labels))];
    while let Some((digest, labels)) = waiting.pop().filter(|_| seen.len() < MAX_PARTS) {
        let Some(hex) = nydus_node::labels::hex_of(&digest).filter(|hex| seen.insert(hex.clone())) else {
            continue;
        };
        let Ok(found) = tokio::fs::metadata(store.join(&hex)).await else {
            continue;
        };
        let labels = match labels {
            Some(labels) => labels,
            None => containerd.labels(&target.namespace, &digest).await?,
        };
        let children: Vec<_> = labels.into_iter().filter(|(key, _)| key.starts_with(CHILD)).collect();
        if children.is_empty() {
            blobs.insert(hex, found.len());
        } else if found.len() <= MAX_MANIFEST as u64 {
            manifests.extend(tokio::fs::read_to_string(store.join(&hex)).await.ok());
            waiting.extend(children.into_iter().map(|(_, child)| (child, None)));
        }
    }
    Ok(StoredImage {
        registry: reference.registry().to_owned(),
        repository: reference.repository().to_owned(),
        tag: reference
            .tag()
            .filter(|_| reference.digest().is_none())
            .map(str::to_owned),
        manifests,
        blobs: blobs.into_iter().collect(),
    })
}

fn read_piece((file, size): &(File, u64), piece: u64) -> io::Result<Vec<u8>> {
    let start = piece.saturating_mul(PIECE);
    let mut bytes = vec![0; size.saturating_sub(start).min(PIECE) as usize];
    let read = uncached::read(file, &uncached::Direct::open(file), &mut bytes, start);
    Buffer::release_unused();
    read.map(|()| bytes)
}

fn sums(path: &Path) -> io::Result<Vec<[u8; 32]>> {
    let file = input::open(path)?;
    (0..file.1.div_ceil(PIECE))
        .map(|piece| Ok(Algorithm::Blake3.digest(&read_piece(&file, piece)?).0))
        .collect()
}

/// Answers the mirror's request for a blob of the content store: lists its pieces, or reads one. A piece that is
/// missing or lacks the requested checksum gives an empty answer.
fn respond(meta: &Meta, request: Request) -> io::Result<Vec<u8>> {
    let (Request::List { blob, .. } | Request::Read { blob, .. }) = &request;
    let digest: Digest = blob.parse().map_err(io::Error::other)?;
    let store = meta.content_store().map_err(io::Error::other)?;
    let file = match input::open(&store.ok_or(io::ErrorKind::Unsupported)?.join(digest.to_string())) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        file => Some(file?),
    };
    match request {
        Request::List { .. } => {
            let pieces = Vec::from_iter(file.map(|(_, size)| 0..size.div_ceil(PIECE)));
            // `evicts` keeps the mirror from freeing pieces whose sums this process has not confirmed.
            Ok(serde_json::to_vec(&Listing {
                version: 0,
                pieces: Some(pieces),
                evicts: true,
            })?)
        }
        Request::Read { piece, sum, .. } => {
            let bytes = file.map(|file| read_piece(&file, piece)).transpose()?;
            Ok(bytes
                .filter(|bytes| Algorithm::Blake3.digest(bytes).0 == sum)
                .unwrap_or_default())
        }
    }
}
