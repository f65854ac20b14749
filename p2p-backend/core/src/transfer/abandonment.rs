//! Gives up transfers that no caller or peer waits for.
//!
//! They go on for a while, so that a caller's next try finds their bytes. But an origin that drips, or whose body has
//! no end, never runs into the stall timeout.

use std::collections::HashMap;
use std::sync::Arc;

use nydus_scheduler::Event;
use tokio::time::{Instant, sleep};

use super::Driver;
use crate::origin::error::UpstreamError;
use crate::tasks::CALLER_CHECKS;

/// Ends the downloads of each blob that is not awaited, and has been at the same piece for too long.
pub(super) async fn end_abandoned_downloads(driver: Arc<Driver>) {
    let limit = driver.upstreams.abandon_after;
    let mut unawaited_since = HashMap::new();
    loop {
        sleep(limit / CALLER_CHECKS).await;
        // Each round builds the map anew, so the clock restarts when a download advances or gains a caller.
        let before = std::mem::take(&mut unawaited_since);
        let mut state = driver.state();
        let awaited = state.inflight.awaited_blobs();

        // These are the downloads that no peer is requesting, each with its first unfinished piece.
        for (object, piece) in state.scheduler.begun_without_peers() {
            // An early reader is a caller that still waits for its authorization, and may have no subscription yet.
            if awaited.contains(&object.0) || state.has_early_reader(object) {
                continue;
            }
            let since = before.get(&(object, piece)).copied().unwrap_or_else(Instant::now);
            if since.elapsed() < limit {
                unawaited_since.insert((object, piece), since);
                continue;
            }

            tracing::debug!(digest = %object.0, piece, "slow download without a caller given up");
            let reason = "the download was slow and had no caller".into();
            // The pieces must fail, because a background fetch would claim them again if they were only released.
            let by = "scheduler".into();
            state
                .inflight
                .fail_blob(&object.0, &Arc::new(UpstreamError::GaveUp { by, reason }));
            state.scheduler.give_up(object);
            driver.feed_all(&mut state, [Event::Tick]);
            // A registry that ignores ranges may still be sending the whole blob into a temporary file.
            driver.upstreams.give_up(&object.0);
        }
    }
}
