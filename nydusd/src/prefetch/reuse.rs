//! Finds an image's donors, and copies what they have before they are evicted or deleted.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::stream::{self, StreamExt as _};
use nydus_rafs::Bootstrap;
use tokio::sync::Semaphore;

use super::completion::Room;
use super::image::Image;
use crate::cache::{BLOCK, CacheDir, ChunkState, Donors, Wanted};
use crate::fetch::{ChunkRef, FetchPriority, Fetcher, Reuse, blocking};

/// The copy leaves the disk to the start for this long.
const DELAY: Duration = Duration::from_secs(2);
/// Plain bytes between two pauses.
const BATCH: u64 = 4 << 20;
/// A pause is as long as its batch, or so many times that if the image is being read.
const PAUSE_BESIDE_READERS: u32 = 4;
/// A second scan finds other donors in place of lost ones.
const PASSES: usize = 2;
/// Blobs about which the registry is asked at once.
const MAX_OFFERS: usize = 4;

/// Returns the bytes that a copy may add to a directory.
type Allowance = fn(&CacheDir) -> u64;

/// Looks for donors: other cached blobs from which the chunks that `blobs` lack can be copied. Blocks.
pub(crate) fn scan(bootstrap: &Bootstrap<Vec<u8>>, blobs: &[Arc<Fetcher>]) {
    let Some((reuse, dir)) = reuse_of(blobs).zip(blobs.first().and_then(|blob| blob.context.dir.path())) else {
        return;
    };

    let wanted = || {
        let mut wanted = Wanted::default();
        for (index, blob) in (0u16..).zip(blobs) {
            let mut add = |chunk: &_, is_missing: bool| {
                wanted.total += 1;
                wanted.chunks.extend(
                    nydus_rafs::profile::key(chunk)
                        .filter(|_| is_missing)
                        .map(|key| (key, index.into())),
                );
            };
            match blob.try_cached() {
                Some(cached) => {
                    for at in cached.all() {
                        add(cached.layout.chunk(at), cached.state(at) != ChunkState::Ready);
                    }
                }
                // The load has read them without an error.
                None => {
                    let table = bootstrap.chunks(index).unwrap_or_default();
                    for chunk in table.all() {
                        add(chunk, true);
                    }
                }
            }
            wanted
                .files
                .push(dir.join(&CacheDir::file_names(blob.id(), blob.try_cached())[0]));
        }
        wanted
    };

    // The result is announced to the cache, so that eviction spares the chunks that are yet to be copied.
    reuse.set_donors(Donors::scan(dir, reuse.repository, wanted).announced(&blobs[0].context.dir));
}

fn reuse_of(blobs: &[Arc<Fetcher>]) -> Option<&Reuse> {
    blobs.first()?.context.reuse.as_deref()
}

/// Splits a prefetch into the chunks that donors have, up to what may be ahead of a reader, and those that they lack.
/// Planned together, the gaps between the first would be fetched.
pub(super) async fn split(wanted: Vec<ChunkRef>) -> (Vec<ChunkRef>, Vec<ChunkRef>) {
    let Some((first, _)) = wanted.first() else {
        return Default::default();
    };
    let mut room = first.context.dir.max_ahead();
    if let Some(reuse) = &first.context.reuse {
        reuse.donors().await;
    }
    let (mut offered, rest): (Vec<_>, _) = wanted.into_iter().partition(|(blob, at)| blob.has_donor(*at));
    offered.retain(|(blob, at)| {
        room = room.saturating_sub(size(blob, *at));
        room > 0
    });
    (offered, rest)
}

/// Copies chunks from their donors, in order.
pub(super) async fn copy(chunks: &[ChunkRef], class: FetchPriority) {
    for run in Vec::from_iter(chunks.chunk_by(|one, next| Arc::ptr_eq(&one.0, &next.0))) {
        let blob = &run[0].0;
        for (batch, _) in batches(blob, run.iter().map(|(_, at)| *at)) {
            blob.copy_from_donors(&batch, class).await;
        }
    }
}

/// Copies all that the donors have, into the room of bulk prefetch.
pub(super) async fn after_mount(image: &Arc<Image>) {
    let Some(reuse) = reuse_of(&image.blobs) else { return };
    offer_all(&image.blobs);
    let _copying = reuse.copying.lock().await;
    copy_all(image, reuse, DELAY, CacheDir::spare_room).await;
}

/// The same with what they have gained since. After a rolling update the old version now makes room.
pub(crate) async fn before_completion(image: &Arc<Image>, room: Room) {
    let allowance = match room {
        Room::Free => CacheDir::free_room,
        Room::OfIdleData => CacheDir::spare_room,
    };
    copy_anew(image, allowance).await;
}

/// The same before a donor is deleted, in which containers may have read shared files. That frees what the copy takes.
pub(crate) async fn before_removal(image: &Arc<Image>) {
    copy_anew(image, |_| u64::MAX).await;
}

async fn copy_anew(image: &Arc<Image>, room: Allowance) {
    let Some(reuse) = reuse_of(&image.blobs) else { return };
    let _copying = reuse.copying.lock().await;
    rescan(image).await;
    copy_all(image, reuse, Duration::ZERO, room).await;
    offer_all(&image.blobs);
}

async fn rescan(image: &Arc<Image>) {
    image.compute(|image| scan(&image.bootstrap, &image.blobs)).await;
}

async fn copy_all(image: &Arc<Image>, reuse: &Reuse, mut delay: Duration, room: Allowance) {
    for _ in 0..PASSES {
        let donors = reuse.donors().await;
        if donors.is_empty() {
            return;
        }
        let held = blocking(move || donors.hold()).await;
        tokio::time::sleep(std::mem::take(&mut delay)).await;
        let has_fitted = copy_blobs(&image.blobs, room).await;
        // Closing a deleted file frees its blocks.
        blocking(move || drop(held)).await;
        offer_all(&image.blobs);
        if !has_fitted {
            return tracing::info!(
                image = image.route.place(),
                "no room to copy all that another version has cached; the rest is taken on demand"
            );
        }
        // This also frees the list of what was copied.
        rescan(image).await;
    }
}

/// Copies the absent chunks of `blobs` that other cached blobs have. Returns `false` if the room has run out.
async fn copy_blobs(blobs: &[Arc<Fetcher>], room: Allowance) -> bool {
    /// The pauses hold for all images together.
    static TURN: Semaphore = Semaphore::const_new(1);
    // The copies of an image without containers do not count as in use, and would replace each other.
    let mut left = u64::MAX;
    for blob in blobs {
        let cached = blob
            .cached()
            .await
            .inspect_err(|error| tracing::debug!(blob = %blob.id(), %error, "nothing to copy"));
        let Ok(cached) = cached else { continue };
        let reads = &blob.context.counters.reads;
        let mut reads_before = reads.get();
        for (batch, bytes) in batches(blob, cached.absent(cached.all()).filter(|&at| blob.has_donor(at))) {
            let _turn = TURN.acquire().await;
            let Some(rest) = left.min(room(&blob.context.dir)).checked_sub(bytes) else {
                return false;
            };
            left = rest;
            let began = Instant::now();
            blob.copy_from_donors(&batch, FetchPriority::Completion).await;

            // The pause leaves the disk to others, and is longer while the image is being read.
            let is_read = std::mem::replace(&mut reads_before, reads.get()) != reads_before;
            tokio::time::sleep(began.elapsed() * if is_read { PAUSE_BESIDE_READERS } else { 1 }).await;
        }
    }
    true
}

/// Makes donors of the blobs that have chunks without a fetch.
fn offer_all(blobs: &[Arc<Fetcher>]) {
    let Some(first) = blobs.first() else { return };
    let offers = Vec::from_iter(blobs.iter().filter(|blob| blob.has_chunks()).map(|blob| blob.offer()));
    first
        .context
        .spawn(stream::iter(offers).buffer_unordered(MAX_OFFERS).count());
}

/// Makes the cached blobs donors for the image's other repositories, once a new container has started.
pub(crate) async fn offer_to_others(blobs: Vec<Weak<Fetcher>>) {
    tokio::time::sleep(DELAY).await;
    let Some(top) = blobs.last().and_then(Weak::upgrade).map(|blob| blob.id().clone()) else {
        return;
    };
    let cached = blobs.iter().filter_map(Weak::upgrade).filter(|blob| blob.has_chunks());
    let offers = Vec::from_iter(cached.map(|blob| blob.offer_to_others(top.clone())));
    // Together they need one lookup of those repositories.
    futures::future::join_all(offers).await;
}

/// Returns groups of chunks, each with the disk space that it takes.
fn batches(blob: &Fetcher, chunks: impl Iterator<Item = usize>) -> Vec<(Vec<usize>, u64)> {
    let mut batches: Vec<(Vec<usize>, u64)> = Vec::new();
    for at in chunks {
        match batches.last_mut().filter(|(_, bytes)| *bytes < BATCH) {
            Some((batch, bytes)) => {
                batch.push(at);
                *bytes += size(blob, at);
            }
            None => batches.push((vec![at], size(blob, at))),
        }
    }
    batches
}

fn size(blob: &Fetcher, at: usize) -> u64 {
    blob.try_cached()
        .map_or(0, |cached| cached.layout.chunk(at).plain_len().next_multiple_of(BLOCK))
}
