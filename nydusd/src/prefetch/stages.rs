//! What of an image is fetched before a reader asks, and in which order.
//!
//! 1. The profile: what earlier starts have read ([`learning`]).
//! 2. The blob that `optimize` made.
//! 3. The files that the mount names, or else the image's own table, which `nydusify convert` fills with what the first start will read.
//! 4. What of these exceeds the limits of a start, and whole blobs where the configuration asks for them ([`hints`]).

#[path = "bulk_list.rs"]
mod hints;
#[path = "file_list.rs"]
pub(super) mod list;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use nydus_rafs::FormatError;
use nydus_registry::Urgency;
use tokio::runtime::Handle;

use super::{Instance, compute, learning};
use crate::profile::{self, Ranks};
use crate::store::{Blob, Hint, PrefetchOptions, prefetch, stream_startup};

/// How long the image's table waits after a profile that has foreseen every read: its bytes would only compete with the start.
const TABLE_DELAY: Duration = Duration::from_secs(5);

/// Chunks by blob and position.
type Chunks = Vec<(Arc<Blob>, usize)>;

/// Begins to prefetch in the background, as far as the configuration wants it.
pub(super) fn start(instance: &Arc<Instance>, runtime: &Handle) {
    let instance = instance.clone();
    runtime.spawn(async move {
        let (stop, wanted) = (instance.stop.clone(), instance.spec.config.rafs.prefetch);
        let rest = stop.run_until_cancelled(prepare_start(&instance)).await;
        // Bulk prefetch may take hours, and ends when the image is dropped.
        drop(instance);
        let options = PrefetchOptions {
            threads: wanted.threads,
            merging_size: wanted.batch_size,
            bandwidth_rate: wanted.bandwidth_limit,
        };
        match rest {
            Some(Ok(hints)) => prefetch(hints, options, stop).await,
            Some(Err(error)) => tracing::warn!(%error, "prefetch: could not read the image's tree"),
            None => {}
        }
    });
}

/// Streams what a start needs; returns what is left to bulk prefetch.
async fn prepare_start(instance: &Arc<Instance>) -> Result<Vec<Hint>, FormatError> {
    let wanted = instance.spec.config.rafs.prefetch;
    let prepares = instance.prepares_starts() && instance.blobs.iter().any(|blob| is_incomplete(blob));
    if !prepares && !wanted.enable {
        return Ok(Vec::new());
    }
    let learned = Arc::new(compute(instance, learning::ranks).await);
    let named = || {
        let learned = learned.clone();
        compute(instance, move |instance| list::named(instance, &learned))
    };
    if prepares {
        let mut stream = Stream { instance, warm_up: true };
        let has_profile = stream.fetch(learned.clone(), 0).await;
        stream.fetch(compute(instance, list::optimized).await?.into(), wanted.bandwidth_limit).await;
        if has_profile && instance.spec.prefetch_files.is_none() && !wanted.prefetch_all {
            tokio::select! {
                () = instance.store.forecast().proves_incomplete() => {}
                () = tokio::time::sleep(TABLE_DELAY) => {}
            }
        }
        let named = named().await?;
        let ranks = compute(instance, move |instance| list::ranks(instance, &named)).await?;
        stream.fetch(ranks.into(), wanted.bandwidth_limit).await;
        stream.warm_up(&Chunks::new());
    }
    let named = named().await?;
    compute(instance, move |instance| hints::of(instance, &named)).await
}

/// The streaming for the start of one image.
struct Stream<'i> {
    instance: &'i Arc<Instance>,
    /// Still to be done.
    warm_up: bool,
}

impl Stream<'_> {
    /// Fetches the missing chunks that have a rank; returns whether there were any.
    async fn fetch(&mut self, ranks: Arc<Ranks>, rate: u64) -> bool {
        if ranks.is_empty() {
            return false;
        }
        // No bytes, but the tables of chunks. If one cannot be had now, a reader asks again.
        let tables = join_all(self.instance.blobs.iter().map(|blob| blob.fill(0..0, Urgency::Prefetch))).await;
        for error in tables.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "chunk table not loaded yet");
        }
        let chunks = compute(self.instance, move |instance| missing(instance, &ranks)).await;
        if chunks.is_empty() {
            return false;
        }
        self.warm_up(&chunks);
        let store = &self.instance.store;
        store.counters().prefetch_began.mark_once();
        stream_startup(chunks, store.forecast(), rate).await;
        store.counters().prefetch_ended.mark();
        true
    }

    /// Has token, redirect and connection obtained for the blobs for which `streamed` does not, once.
    fn warm_up(&mut self, streamed: &Chunks) {
        if !std::mem::take(&mut self.warm_up) {
            return;
        }
        let is_cold =
            |blob: &&Arc<Blob>| is_incomplete(blob) && !streamed.iter().any(|(other, _)| Arc::ptr_eq(blob, other));
        let cold = self.instance.blobs.iter().filter(is_cold).map(|blob| (blob.id().clone(), blob.info().stored_size));
        let (cold, route, stop) = (cold.collect(), self.instance.route.clone(), self.instance.stop.clone());
        tokio::spawn(async move { stop.run_until_cancelled(route.warm_up(cold)).await });
    }
}

/// Returns whether chunks may be missing: all of them, where the table is still to be fetched.
fn is_incomplete(blob: &Blob) -> bool {
    blob.progress().is_none() || blob.missing().next().is_some()
}

/// Returns the chunks with a rank that are not here, in the order in which they will be wanted.
fn missing(instance: &Instance, ranks: &Ranks) -> Chunks {
    let mut wanted = Vec::new();
    for blob in &instance.blobs {
        wanted.extend(blob.missing().filter_map(|(at, digest)| Some((*ranks.get(&profile::name(&digest))?, blob, at))));
    }
    wanted.sort_by_key(|(rank, _, at)| (*rank, *at));
    wanted.into_iter().map(|(_, blob, at)| (blob.clone(), at)).collect()
}
