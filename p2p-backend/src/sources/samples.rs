//! Notices that a file was replaced by one with the same `ETag`.
//!
//! nginx and Apache make it of a file's size and time, which a reproducible build keeps the same. So a random part of
//! what a caller would get is compared with the source's.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use bytes::BytesMut;
use futures::{TryStreamExt as _, stream};
use http::StatusCode;
use http::header::ETAG;
use nydus_backend_core::cache::document::Document;
use nydus_backend_core::cache::store::Pin;
use nydus_backend_core::origin::error::UpstreamError;
use nydus_backend_core::transfer::context::FetchContext;
use nydus_backend_core::transfer::range_reader::RangeReader;
use nydus_backend_core::transfer::readers::PieceSubscriptions;
use nydus_backend_core::transfer::{Driver, refutation};
use nydus_backend_core::upstream::{Call, Upstreams};
use nydus_scheduler::Object;
use nydus_scheduler::grid::PIECE;
use nydus_scheduler::port::Upstream;
use nydus_scheduler::protocol::Sum;
use rand::seq::IteratorRandom as _;

/// Bytes that are compared. A file of settings has no more.
const LENGTH: u64 = 4096;
/// The hex digits of MD5, the shortest hash that servers use.
const HASH_DIGITS: usize = 32;

/// Whether nothing but an `ETag` that is no hash names the content of a file.
pub(super) fn is_weakly_named(document: &Document) -> bool {
    let etag = document.header(ETAG.as_str()).unwrap_or_default();
    let mut runs = etag.split(|letter: char| !letter.is_ascii_hexdigit());
    document.object().is_some_and(|object| !object.has_hash()) && runs.all(|run| run.len() < HASH_DIGITS)
}

/// The cluster's copy of a file, as it was at some time.
pub(super) struct CachedCopy {
    driver: Arc<Driver>,
    pin: Pin,
    mismatches: u64,
}

impl CachedCopy {
    pub(super) fn of(driver: &Arc<Driver>, pin: &Pin) -> Self {
        Self {
            driver: driver.clone(),
            pin: pin.clone(),
            mismatches: pin.mismatches.load(Ordering::SeqCst),
        }
    }

    /// Does nothing if it was dropped already, because that would end the downloads of the new file.
    pub(super) async fn drop_everywhere(&self, file: &str) {
        if self.pin.mismatches.load(Ordering::SeqCst) == self.mismatches {
            tracing::warn!(
                file,
                "the file was replaced by one with the same ETag; dropping the old one"
            );
            refutation::drop_everywhere(&self.driver, &self.pin).await;
        }
    }

    /// Passes on the `body` of `range`, which the source may still be sending in several reads. Its end is held back if
    /// the source has another beginning by then, because the rest would be of a new file.
    pub(super) fn confirm(
        self,
        body: Body,
        range: Range<u64>,
        upstreams: Arc<Upstreams>,
        context: FetchContext,
        limit: Duration,
    ) -> Body {
        let head = range.start..range.end.min(range.start + LENGTH);
        let check = async move |sent: BytesMut| {
            let current = of_source(&upstreams, &context, head, self.pin.size());
            match tokio::time::timeout(limit, current).await {
                Ok(Ok(Some(current))) if current != sent => {
                    self.drop_everywhere(&context.path).await;
                    Err(axum::Error::new("the file was replaced while it was being sent"))
                }
                // A source that has sent the whole file need not stay up.
                _ => Ok(()),
            }
        };
        let state = (
            body.into_data_stream(),
            range.end - range.start,
            BytesMut::new(),
            Some(check),
        );
        Body::from_stream(stream::try_unfold(state, async |mut state| {
            let (body, left, sent, check) = &mut state;
            let Some(bytes) = body.try_next().await? else {
                return Ok::<_, axum::Error>(None);
            };
            sent.extend_from_slice(&bytes[..bytes.len().min(LENGTH as usize - sent.len())]);
            *left = left.saturating_sub(bytes.len() as u64);
            if let Some(check) = check.take_if(|_| *left == 0) {
                check(sent.split()).await?;
            }
            Ok(Some((bytes, state)))
        }))
    }

    /// Passes on the `body` that the source has sent for the whole file, and drops this copy if a piece differs.
    pub(super) fn compare(self, body: Body, file: &str) -> Body {
        let sums: HashMap<u64, Sum> = self.pin.ready_pieces().into_iter().collect();
        let state = (
            self,
            file.to_owned(),
            sums,
            body.into_data_stream(),
            0,
            blake3::Hasher::new(),
        );
        Body::from_stream(stream::try_unfold(state, async |mut state| {
            let (copy, file, sums, body, at, hash) = &mut state;
            let Some(bytes) = body.try_next().await? else {
                return Ok::<_, axum::Error>(None);
            };
            let mut rest = &bytes[..];
            while !rest.is_empty() && !sums.is_empty() && *at < copy.pin.size() {
                let piece = *at / PIECE;
                let end = copy.pin.extent(piece).end;
                let (part, further) = rest.split_at(rest.len().min((end - *at) as usize));
                hash.update(part);
                *at += part.len() as u64;
                rest = further;
                if *at == end && sums.remove(&piece).is_some_and(|sum| hash.finalize() != sum) {
                    copy.drop_everywhere(file).await;
                    sums.clear();
                }
                if *at == end {
                    hash.reset();
                }
            }
            Ok(Some((bytes, state)))
        }))
    }
}

/// Compares a random part of `range` in the cluster's copy of a file with the source's.
pub(super) async fn differs(
    driver: &Arc<Driver>,
    upstreams: &Upstreams,
    pin: &Pin,
    context: &Arc<FetchContext>,
    range: Range<u64>,
) -> Result<bool, Arc<UpstreamError>> {
    // Another download may be running, here or on a peer, and its old beginning would be joined with the new rest.
    let is_begun = range.start == 0 && pin.stored() < pin.size() && (pin.ready(0).is_some() || driver.has_peers());
    let head = is_begun.then(|| 0..range.end.min(LENGTH));
    let parts = choose(driver, pin, range).into_iter().chain(head);
    let outcomes = parts.map(|part| part_differs(driver, upstreams, pin, context, part));
    Ok(futures::future::try_join_all(outcomes).await?.contains(&true))
}

async fn part_differs(
    driver: &Arc<Driver>,
    upstreams: &Upstreams,
    pin: &Pin,
    context: &Arc<FetchContext>,
    part: Range<u64>,
) -> Result<bool, Arc<UpstreamError>> {
    let cached = async {
        let subscriptions = PieceSubscriptions::new();
        let mut reader = RangeReader::new(
            driver.clone(),
            pin.clone(),
            context.clone(),
            part.clone(),
            subscriptions,
        );
        let mut all = BytesMut::new();
        while let Some(bytes) = reader.next().await? {
            all.extend_from_slice(&bytes);
        }
        Ok::<_, Arc<UpstreamError>>(all)
    };
    let current = async { Ok(of_source(upstreams, context, part.clone(), pin.size()).await?) };
    let (cached, current) = futures::future::try_join(cached, current).await?;
    Ok(current.is_some_and(|current| current != cached))
}

/// Returns the part to compare; none if all of `range` is about to come from the source.
fn choose(driver: &Driver, pin: &Pin, range: Range<u64>) -> Option<Range<u64>> {
    let random = &mut rand::rng();
    let pieces = || range.start / PIECE..range.end.div_ceil(PIECE);
    // Only a piece that was fetched earlier can be old. A peer may have one of which this node does not know.
    let is_cached = |piece: &u64| pin.ready(*piece).is_some() || driver.has_holder(Object(pin.digest()), *piece);
    let piece = pieces().filter(is_cached).choose(random);
    let piece = piece.or_else(|| pieces().choose(random).filter(|_| driver.has_peers()))?;
    let extent = pin.extent(piece);
    let first = extent.start.max(range.start);
    let end = extent.end.min(range.end);
    let start = (first..=end.saturating_sub(LENGTH).max(first)).choose(random)?;
    Some(start..end.min(start + LENGTH))
}

/// Returns none if the source ignores ranges, and would send much more.
async fn of_source(
    upstreams: &Upstreams,
    context: &FetchContext,
    part: Range<u64>,
    size: u64,
) -> Result<Option<BytesMut>, UpstreamError> {
    let call = Call {
        range: Some(part.clone()),
        size: Some(size),
        ..context.call()
    };
    let mut answer = upstreams.send(Upstream::Registry, &call).await?;
    if answer.status != StatusCode::PARTIAL_CONTENT && part != (0..size) {
        return Ok(None);
    }
    let mut all = BytesMut::new();
    while (all.len() as u64) < part.end - part.start
        && let Some(bytes) = upstreams.next(&mut answer).await?
    {
        all.extend_from_slice(&bytes);
    }
    Ok(Some(all))
}
