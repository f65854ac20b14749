//! The order of prefetch after a mount.
//!
//! 1. The profile: the chunks that earlier starts have read, on this node or another.
//! 2. The blob that `optimize` made.
//! 3. The files that the mount names, or else the image's prefetch table, which `nydusify convert` fills with a
//!    predicted start.
//! 4. Bulk prefetch: the parts of these that exceed the limits of a start, and whole blobs if configured.
//!
//! Beside them, [`reuse`] copies what other versions of the image have cached.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{FutureExt as _, join, join_all};
use nydus_rafs::FormatError;

use super::forecast::Forecast;
use super::image::{BlobRange, Image};
use super::profile::{self, Ranks};
use super::{bulk, bulk_list, file_list, reuse, startup};
use crate::fetch::{Cause, ChunkRef, FetchPriority, Fetcher};

/// Delays the prefetch table while the profile predicts every read: its bytes would only compete with the start.
const TABLE_DELAY: Duration = Duration::from_secs(5);

/// The occasion of a prefetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// All stages.
    Mount,
    /// Stages 1 to 3, for the first container of an image that was idle.
    Start,
}

pub(super) async fn run(image: Arc<Image>, forecast: Arc<Forecast>, scope: Scope) {
    if image.cache_dir.is_none() {
        return;
    }
    let copy = {
        let image = image.clone();
        async move { image.stop.run_until_cancelled(reuse::after_mount(&image)).await }
    };
    join(fetch(image, forecast, scope), copy).await;
}

async fn fetch(image: Arc<Image>, forecast: Arc<Forecast>, scope: Scope) {
    let stop = image.stop.clone();
    let config = image.config;
    let rest = stop
        .run_until_cancelled(with_shared_profile(&image, &forecast, scope))
        .await;
    // Bulk prefetch may take hours, and does not need the bootstrap.
    drop(image);
    match rest {
        Some(Ok(ranges)) => bulk::run(ranges, config, stop).await,
        Some(Err(error)) => tracing::warn!(%error, "prefetch: could not read the image's tree"),
        None => {}
    }
}

/// Begins with what this node knows, and starts over if the cluster knows more.
async fn with_shared_profile(
    image: &Arc<Image>,
    forecast: &Forecast,
    scope: Scope,
) -> Result<Vec<BlobRange>, FormatError> {
    let learning = async { image.blobs.iter().any(is_incomplete) && profile::shared::learn(image).await }.shared();
    let own = tokio::select! {
        own = prefetch_startup(image, forecast, scope) => Some(own),
        true = learning.clone() => None,
    };
    match own {
        Some(own) if !learning.await => own,
        _ => prefetch_startup(image, forecast, scope).await,
    }
}

/// Prefetches what a start reads: the profile's chunks, the optimized ones, then the named files. Returns the ranges
/// for the bulk prefetch that follows.
async fn prefetch_startup(
    image: &Arc<Image>,
    forecast: &Forecast,
    scope: Scope,
) -> Result<Vec<BlobRange>, FormatError> {
    let config = image.config;
    let streams = image.prefetches_startup() && image.blobs.iter().any(is_incomplete);
    if !streams && !config.enable {
        return Ok(Vec::new());
    }

    let profile = Arc::new(image.compute(Image::profile).await);
    if streams && !profile.is_empty() {
        image.compute(Image::resume_link).await;
    }
    let named = || {
        let profile = profile.clone();
        image.compute(move |image| file_list::named(image, &profile))
    };
    if streams {
        let mut stages = Stages {
            image,
            forecast,
            has_opened_connections: false,
        };
        // The rate of 0 exempts the profile's chunks from the bandwidth limit.
        let has_profile = stages.stream(profile.clone(), Cause::Profile, 0).await;
        if has_profile {
            image.compute(Image::save_link).await;
        }
        let optimized = image.compute(file_list::optimized).await?;
        stages
            .stream(optimized.into(), Cause::Table, config.bandwidth_limit)
            .await;

        // The named files wait until a read misses the profile, or until the delay has passed.
        if has_profile && image.files.is_none() && !config.prefetch_all {
            tokio::select! {
                () = forecast.first_unexpected_miss() => {}
                () = tokio::time::sleep(TABLE_DELAY) => {}
            }
        }
        let named = named().await?;
        let ranks = image.compute(move |image| file_list::ranks(image, &named)).await?;
        stages.stream(ranks.into(), Cause::Table, config.bandwidth_limit).await;
        // If no stage had anything to fetch, the incomplete blobs still get their token and connection.
        stages.open_connections(&[]);
    }

    if scope == Scope::Start {
        return Ok(Vec::new());
    }
    let named = named().await?;
    image.compute(move |image| bulk_list::of(image, &named)).await
}

struct Stages<'i> {
    image: &'i Arc<Image>,
    forecast: &'i Forecast,
    has_opened_connections: bool,
}

impl Stages<'_> {
    /// Fetches the absent chunks that `ranks` lists, in its order; returns whether there were any.
    async fn stream(&mut self, ranks: Arc<Ranks>, cause: Cause, rate: u64) -> bool {
        if ranks.is_empty() {
            return false;
        }
        // A demand read retries a table that fails here.
        let tables = join_all(self.image.blobs.iter().map(|blob| blob.cached())).await;
        for error in tables.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "chunk table not loaded yet");
        }
        let chunks = self.image.compute(move |image| ranked(image, &ranks)).await;
        let Some((blob, _)) = chunks.first().cloned() else {
            return false;
        };

        // Chunks that other cached blobs offer are copied instead of downloaded.
        let (mut offered, chunks) = reuse::split(chunks).await;

        // Blobs that this download does not touch get their token and connection ahead of the first read.
        self.open_connections(&chunks);
        blob.context.counters.prefetch_began.mark_once();
        // The forecast tells the stream which request a reader has missed, so that it can continue there.
        join(
            startup::stream(&chunks, self.forecast, cause, rate),
            reuse::copy(&offered, FetchPriority::Startup),
        )
        .await;

        // A chunk whose copy has failed is downloaded after all.
        offered.retain(|(blob, at)| blob.try_cached().is_some_and(|cached| cached.is_missing(*at)));
        if !offered.is_empty() {
            startup::stream(&offered, self.forecast, cause, rate).await;
        }
        blob.context.counters.prefetch_ended.mark();
        true
    }

    /// Obtains token, redirect and connection for the incomplete blobs that `streamed` does not touch, once.
    fn open_connections(&mut self, streamed: &[ChunkRef]) {
        if std::mem::replace(&mut self.has_opened_connections, true) {
            return;
        }
        let is_cold =
            |blob: &&Arc<Fetcher>| is_incomplete(blob) && !streamed.iter().any(|(other, _)| Arc::ptr_eq(blob, other));
        let cold = self
            .image
            .blobs
            .iter()
            .filter(is_cold)
            .map(|blob| (blob.id().clone(), blob.info.stored_size));
        let cold = cold.collect();
        let route = self.image.route.clone();
        let stop = self.image.stop.clone();
        tokio::spawn(
            self.image
                .jobs
                .track(async move { stop.run_until_cancelled(route.warm_up(cold)).await }),
        );
    }
}

/// A blob whose chunk table is not loaded counts as incomplete.
fn is_incomplete(blob: &Arc<Fetcher>) -> bool {
    blob.try_cached().is_none() || absent(blob).next().is_some()
}

fn absent(blob: &Fetcher) -> impl Iterator<Item = (usize, profile::ChunkKey)> {
    let cached = blob.try_cached().into_iter();
    cached.flat_map(|cached| {
        cached
            .absent(cached.all())
            .filter_map(|at| Some((at, profile::key(cached.layout.chunk(at))?)))
    })
}

/// Returns the absent chunks that have a rank, in that order.
fn ranked(image: &Image, ranks: &Ranks) -> Vec<ChunkRef> {
    let mut chunks = Vec::new();
    for blob in &image.blobs {
        chunks.extend(absent(blob).filter_map(|(at, key)| Some((*ranks.get(&key)?, blob, at))));
    }
    chunks.sort_by_key(|(rank, _, at)| (*rank, *at));
    chunks.into_iter().map(|(_, blob, at)| (blob.clone(), at)).collect()
}
