//! Fetches pieces into the cache, without a caller that reads them.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use nydus_host::sync::lock;
use nydus_rafs::Digest;
use nydus_scheduler::MAX_READ_PIECES;
use nydus_scheduler::grid::PIECE;
use nydus_scheduler::protocol::Urgency;
use tokio::sync::Semaphore;

use super::Driver;
use super::context::FetchContext;
use crate::cache::inflight::{End, Step};
use crate::cache::pieces::PieceLookup;
use crate::cache::store::Pin;
use crate::origin::error::UpstreamError;

/// The blobs that are being fetched whole in the background, two at a time.
#[derive(Debug, smart_default::SmartDefault)]
pub(super) struct Fills {
    blobs: Mutex<HashSet<Digest>>,
    #[default(Semaphore::new(2))]
    turns: Semaphore,
}

/// Whether a caller or a peer waits for a fill. If none does, a slow one is given up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fill {
    Awaited,
    Background,
}

/// Fetches pieces that no caller reads.
#[derive(Debug, Clone)]
pub struct Filler {
    pub driver: Arc<Driver>,
}

impl Filler {
    /// Fetches the rest of a blob in the background, once at a time, while the disk has more than `keep_free`.
    pub(super) fn fill_later(&self, pin: &Pin, context: &FetchContext) {
        if !context.hops.is_empty() || !lock(&self.driver.fills.blobs).insert(pin.digest()) {
            return;
        }
        let own = self.clone();
        let pin = pin.clone();
        let context = Arc::new(FetchContext {
            urgency: Urgency::Prefetch,
            ..context.clone()
        });
        self.driver.tasks.spawn(async move {
            if let Ok(_turn) = own.driver.fills.turns.acquire().await {
                let has_room = || {
                    !own.driver
                        .store
                        .space()
                        .is_short_of_disk(u64::from(MAX_READ_PIECES) * PIECE)
                };
                if let Err(error) = own
                    .fill_range(&pin, &context, 0..pin.pieces(), Fill::Background, has_room)
                    .await
                {
                    tracing::debug!(path = context.path, ?error, "prefetch of a blob ended early");
                }
            }
            lock(&own.driver.fills.blobs).remove(&pin.digest());
        });
    }

    /// Fetches the missing pieces of a range into the cache, and waits until they are stored. The error is `None` if
    /// the blob does not fit, a piece could not be written, or `may_go_on` returns false.
    ///
    /// `context` must not be that of a request relayed by another mirror. Such a request may be kept from fetching a
    /// piece to avoid a deadlock, and this loop would then spin.
    pub async fn fill_range(
        &self,
        pin: &Pin,
        context: &Arc<FetchContext>,
        Range { start: mut piece, end }: Range<u64>,
        fill: Fill,
        may_go_on: impl Fn() -> bool,
    ) -> Result<(), Option<Arc<UpstreamError>>> {
        // Prefetch and whole pulls wait while the cluster is forming, or each node would read the registry itself.
        self.driver.start_gate.pass(context, pin, piece..end).await;

        while piece < end {
            let mut held = match pin.look(piece) {
                PieceLookup::Ready => {
                    piece += 1;
                    continue;
                }
                _ if !(self.driver.store.space().fits(pin.size()) && may_go_on()) => return Err(None),
                PieceLookup::Inflight(subscription) => vec![(piece, subscription)],
                PieceLookup::Absent => {
                    self.driver
                        .launch(pin, context, piece..end.min(piece + u64::from(MAX_READ_PIECES)), None)
                }
            };

            for (_, subscription) in &mut held {
                // The piece must reach this cache's own disk, even if nydusd keeps the same bytes.
                subscription.piece.require_write();
                if fill == Fill::Background {
                    // This subscription does not count as a waiting caller, so a slow download may be given up.
                    subscription.mark_as_fill();
                }
            }

            for (number, mut subscription) in held {
                match subscription.finished().await {
                    Step::End(End::Unstored) => return Err(None),
                    Step::End(End::Failed(error)) => return Err(Some(error)),
                    // A stored piece is not looked up again, because it may be evicted at once.
                    Step::End(End::Stored) if number == piece => piece += 1,
                    _ => {}
                }
            }
        }
        Ok(())
    }
}
