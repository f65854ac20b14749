//! Fetches a whole image when its registry takes seconds for each answer. A start has dozens of misses in a row, and an
//! ordinary pull waits only once.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use nydus_control::jobs::idle;
use nydus_host::load;
use nydus_registry::Route;
use nydus_registry::http::Bulk;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::cache::{BLOCK, ChunkState, ranges};
use crate::fetch::{Cause, Fetcher, LATE_ANSWER, ReadError, SLOW_ANSWER};

/// Stored bytes of a request.
const REQUEST: u64 = 6 << 20;
/// Requests of the process. With the next wait so far away, all that memory allows are sent together.
const MAX_REQUESTS: usize = 32;
static REQUESTS: Semaphore = Semaphore::const_new(MAX_REQUESTS);
/// A start waits for about 32 answers in a row. For each second of an answer, a link of 16 MiB/s brings so much meanwhile.
const BYTES_PER_SECOND: f64 = (512 << 20) as f64;
/// Between two measurements.
const PAUSE: Duration = Duration::from_secs(10);

/// Times the registry whenever readers have waited for long. A mirror, a peer or a full link may be the cause instead.
pub(super) async fn watch(blobs: Vec<Arc<Fetcher>>, route: Route) {
    let Some(largest) = blobs.iter().max_by_key(|blob| blob.info.stored_size) else {
        return;
    };
    let delays = &largest.context.delays;
    let size: f64 = blobs.iter().map(|blob| blob.info.stored_size as f64).sum();
    let least = Duration::from_secs_f64(size / BYTES_PER_SECOND).clamp(SLOW_ANSWER, LATE_ANSWER);
    loop {
        idle(delays.stalled(least)).await;
        let crowding = load::crowding();
        let timed = idle(route.time_registry(largest.id(), largest.info.stored_size)).await;
        let delay = timed.map(|timed| registrys_share(timed, crowding.max(load::crowding())));
        if let Some(delay) = delay.filter(|delay| *delay >= least) {
            tracing::info!(
                image = route.place(),
                ?delay,
                "the registry is slow to answer; fetching the whole image"
            );
            delays.set(delay);
            if let Err(error) = fetch_all(&blobs).await {
                // A demand read retries, and reports the error.
                tracing::debug!(%error, "cannot fetch the whole image");
            }
            delays.set(Duration::ZERO);
        }
        idle(tokio::time::sleep(PAUSE)).await;
    }
}

/// Returns the part of a request's time that cannot be the wait for a processor, which `crowding` tasks share. A busy
/// node that fetched everything at once would overload its mirror, and then pass it by.
fn registrys_share(timed: Duration, crowding: u32) -> Duration {
    timed.saturating_sub(SLOW_ANSWER * (crowding - 1))
}

/// Ends early when the cache has no more room, or when the answers are quick again or fail.
async fn fetch_all(blobs: &[Arc<Fetcher>]) -> Result<(), ReadError> {
    let mut room = blobs.first().map_or(0, |blob| blob.context.dir.spare_room());
    let mut requests = Vec::new();
    // The upper layers have the application.
    for blob in blobs.iter().rev() {
        let cached = blob.cached().await?;
        let wanted = cached
            .all()
            .filter(|&at| cached.state(at) != ChunkState::Ready)
            .map_while(|at| {
                room = room.checked_sub(cached.layout.chunk(at).plain_len().next_multiple_of(BLOCK))?;
                Some(at)
            });
        let groups = ranges::group(wanted.collect(), |&at| cached.span([at]), REQUEST);
        requests.extend(groups.into_iter().map(|group| (blob.clone(), group)));
    }

    let were_slow = stream::iter(requests).map(|(blob, group)| async move {
        let _turn = REQUESTS.acquire().await;
        let began = Instant::now();
        let fetched = Bulk::fixed().of(blob.prefetch_group(group, Cause::Whole, None)).await;
        // One failure must not end the other requests, which have waited as long.
        let fetched =
            fetched.inspect_err(|error| tracing::debug!(%error, "a part of the image is left to its readers"));
        fetched.is_ok() && began.elapsed() >= SLOW_ANSWER
    });
    // Chunks that have arrived meanwhile, or that a peer has, are quick too. So only a whole round counts.
    let mut were_slow = were_slow.buffer_unordered(MAX_REQUESTS);
    let mut others = 0;
    while others < MAX_REQUESTS
        && let Some(was_slow) = were_slow.next().await
    {
        others = if was_slow { 0 } else { others + 1 };
    }
    Ok(())
}
