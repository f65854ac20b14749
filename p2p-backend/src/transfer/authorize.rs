//! Letting callers in: the registry is asked for their right while the first pieces are on their way already.
//!
//! A caller whom nobody knows wants the first pieces of what it asks for *ahead* of its being let in: they are got, and nobody is
//! given a byte of them. Whether it may have them is what the swarm wants [checked](Driver::check): if the registry is just being
//! read with the same right, that tells, and else it is asked with HEAD. What comes from members before the size of the blob is known
//! waits here, a group at most.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nydus_rafs::Digest;
use tokio::sync::oneshot;

use super::peer_requests::Arrived;
use super::registry_reads::Read;
use super::{Driver, DriverState, Wanted, narrow, origin};
use crate::cache::inflight::PieceSubscription;
use crate::cache::pieces::{Look, PIECE};
use crate::cache::store::Pin;
use crate::transfer::fetch::FetchContext;
use crate::transfer::upstream::UpstreamError;
use nydus_scheduler::grid::{GROUP, group_of};
use nydus_scheduler::port::{Caller, Event, Order, Reader, ReaderId, Verdict};
use nydus_scheduler::protocol::{Origin, Urgency};
use nydus_scheduler::{Object, grid};

/// How often it is looked whether the size of a blob is known.
const SIZE_LOOKED_FOR: Duration = Duration::from_millis(20);

/// Whether a caller may have a blob; its size, if that was told.
pub(super) type Admission = Result<Option<u64>, Arc<UpstreamError>>;

/// That pieces are got for a caller who is not let in yet; they are not wanted any more when it is dropped.
#[derive(Debug)]
pub(crate) struct Ahead {
    driver: Arc<Driver>,
    digest: Digest,
    want: ReaderId,
    within: Range<u64>,
}

impl Drop for Ahead {
    fn drop(&mut self) {
        self.driver.unwant(self.want);
        let mut state = self.driver.state();
        if state.is_ahead(&self.digest) {
            return;
        }
        let (object, left) = (Object(self.digest), state.take_early(&self.digest));
        self.driver.feed_all(&mut state, left.into_iter().map(|((_, piece), _)| Event::Lost { object, piece }));
    }
}

impl Ahead {
    /// Takes over what has come and what is on its way, now that the caller is let in and the size is known.
    pub(crate) fn take_over(self, pin: &Pin, context: &Arc<FetchContext>) -> Vec<(u64, PieceSubscription)> {
        self.driver.unpack(pin);
        let (mut held, mut next) = (Vec::new(), self.within.start);
        let end = self.within.end.min(pin.pieces());
        while next < end {
            match pin.look(next) {
                Look::Ready => next += 1,
                Look::Inflight(subscription) => {
                    held.push((next, subscription));
                    next += 1;
                }
                Look::Absent => {
                    let launched = self.driver.launch(pin, context, next..end);
                    // Somebody else may have been first; whoever reads will see.
                    next = launched.last().map_or(end, |(piece, _)| piece + 1);
                    held.extend(launched);
                }
            }
        }
        held
    }
}

impl DriverState {
    /// Whether somebody waits to be let in to a blob.
    pub(super) fn is_ahead(&self, digest: &Digest) -> bool {
        self.wants.values().any(|wanted| wanted.admission.is_some() && wanted.digest == *digest)
    }

    /// Keeps a piece that came before the size of its blob is known; false if nobody waits for that.
    pub(super) fn keep_early(&mut self, digest: Digest, piece: u32, arrived: Arrived) -> bool {
        let waits = self.is_ahead(&digest);
        if waits {
            tracing::debug!(%digest, piece, "a piece waits for its caller");
            self.early.insert((digest, piece), arrived);
        }
        waits
    }

    fn take_early(&mut self, digest: &Digest) -> Vec<((Digest, u32), Arrived)> {
        self.early.extract_if(|(of, _), _| of == digest).collect()
    }

    /// Notes how large a blob is, for those who wait to be let in.
    pub(super) fn sized(&mut self, digest: &Digest, size: u64) {
        for wanted in self.wants.values_mut().filter(|wanted| wanted.digest == *digest) {
            wanted.size = Some(size);
        }
    }

    /// Tells one who waits whether it may.
    pub(super) fn admit(&mut self, want: ReaderId, admission: Admission) {
        if let Some(wanted) = self.wants.get_mut(&want)
            && let Some(waiting) = wanted.admission.take()
        {
            wanted.admitted = admission.is_ok();
            // Who is gone needs no answer.
            let _ = waiting.send(admission);
        }
    }
}

impl Driver {
    /// Finds out whether a caller may have a blob, and its size; `first` is the part that it wants first, if that is to be got
    /// meanwhile.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        context: &Arc<FetchContext>,
        digest: Digest,
        first: Range<u64>,
    ) -> Result<(Option<u64>, Ahead), Arc<UpstreamError>> {
        let pin = self.store.held(&digest);
        let mut within = ahead(&first, pin.as_ref());
        if self.wants_proof() && !context.verifies {
            // It would be a part, and read from the registry by every node for itself.
            within.end = within.start;
        }
        let (sender, answer) = oneshot::channel();
        let ahead = {
            let mut state = self.state();
            state.next += 1;
            let want = ReaderId(state.next);
            let waiting =
                Wanted { digest, context: context.clone(), admission: Some(sender), admitted: false, size: None };
            state.wants.insert(want, waiting);
            let content = Event::Want {
                want,
                object: Object(digest),
                size: pin.as_ref().map(|pin| pin.size()),
                origin: origin(&context.registry, &context.repo),
                pieces: narrow(within.start).unwrap_or(0)..narrow(within.end).unwrap_or(0),
                urgency: Urgency::Demand,
                order: Order::InOrder,
                reader: Reader { caller: context.caller, verifies: context.verifies, no_peer: context.no_peer },
            };
            self.feed_all(&mut state, [content]);
            Ahead { driver: self.clone(), digest, want, within }
        };
        match answer.await {
            Ok(admission) => Ok((admission?, ahead)),
            Err(_) => {
                Err(Arc::new(UpstreamError::Invalid { by: "the swarm".into(), reason: "this node is ending".into() }))
            }
        }
    }

    /// Asks whether a caller may have an object, and how large it is.
    pub(super) fn check(self: &Arc<Self>, state: &mut DriverState, caller: Caller, object: Object, place: Origin) {
        let same = |wanted: &&Wanted| {
            let context = &wanted.context;
            wanted.digest == object.0 && context.caller == caller && origin(&context.registry, &context.repo) == place
        };
        let mut peer_requests = state.wants.values().filter(same);
        // Whom the server has let in is let in for as long as it reads.
        if peer_requests.clone().any(|wanted| wanted.admitted) {
            state.events.push_back(Event::Checked { caller, object, origin: place, verdict: Verdict::Granted });
            return;
        }
        // Nobody can be asked for who is gone, and nobody hears what would be said.
        let Some(context) = peer_requests.next().map(|wanted| wanted.context.clone()) else {
            state.events.push_back(Event::Checked { caller, object, origin: place, verdict: Verdict::Unknown });
            return;
        };
        let own = self.clone();
        self.spawn(async move {
            let tells = |read: &&Read| read.tells(&object.0, caller, &place);
            let reading = own.state().reading.values().find(tells).map(Read::told);
            if let Some(told) = reading
                && let Some(verdict) = told.await
            {
                // The swarm may have left that read, and then does not know what was said on it.
                own.feed(Event::Checked { caller, object, origin: place, verdict });
                return;
            }
            let mut call = context.question();
            call.takes_all = own.takes_unranged(&object.0);
            let known = own.store.held(&object.0).filter(|_| !own.size_is_claimed(&object.0)).map(|pin| pin.size());
            let mut probed = own.fetcher.upstream.probe(&call, None, context.no_peer, known).await;
            if matches!(probed, Err(UpstreamError::Unsized { .. })) && !call.takes_all {
                if own.hears_size(object).await {
                    own.feed(Event::Checked { caller, object, origin: place, verdict: Verdict::Granted });
                    return;
                }
                call.takes_all = true;
                probed = own.fetcher.upstream.probe(&call, None, context.no_peer, known).await;
            }
            let mut state = own.state();
            let verdict = match probed {
                Ok(probed) => {
                    own.learn_size(&mut state, object, probed.size);
                    Verdict::Granted
                }
                Err(error) => {
                    let verdict = if error.is_refusal() { Verdict::Denied } else { Verdict::Unknown };
                    state.errors.insert(object.0, Arc::new(error));
                    verdict
                }
            };
            own.feed_all(&mut state, [Event::Checked { caller, object, origin: place, verdict }]);
        });
    }

    /// Whether this node is to take a blob from the registry if that sends it undivided.
    pub(crate) fn takes_unranged(&self, digest: &Digest) -> bool {
        self.state().scheduler.takes_unranged(Object(*digest))
    }

    /// Waits until a member has said how large a blob is that the registry gives without a word about that. False if pieces come and nobody
    /// says it, or nobody waits for it any more.
    async fn hears_size(&self, object: Object) -> bool {
        if self.wants_proof() {
            return false;
        }
        let end = Instant::now() + self.fetcher.upstream.whole_blob();
        self.feed(Event::SizeUnknown { object });
        loop {
            {
                let state = self.state();
                if state.scheduler.undoubted_size(&object).is_some() {
                    return true;
                }
                let come = state.early.keys().any(|(digest, _)| *digest == object.0);
                if come || !state.is_ahead(&object.0) || Instant::now() >= end {
                    return false;
                }
            }
            tokio::time::sleep(SIZE_LOOKED_FOR).await;
        }
    }

    /// Takes the registry's word for the size of a blob.
    pub(super) fn learn_size(&self, state: &mut DriverState, object: Object, size: u64) {
        state.sized(&object.0, size);
        self.feed_all(state, [Event::Sized { object, size }]);
    }

    /// The same, where a member's word was all that there was; tells whether it was.
    pub(crate) fn confirm_size(&self, digest: Digest, size: u64) {
        let mut state = self.state();
        if state.scheduler.size_is_claimed(&Object(digest)) {
            self.learn_size(&mut state, Object(digest), size);
        }
    }

    /// Whether the size of a blob is a member's word.
    pub(crate) fn size_is_claimed(&self, digest: &Digest) -> bool {
        self.state().scheduler.size_is_claimed(&Object(*digest))
    }

    /// Keeps what came of a blob before its size was known.
    fn unpack(self: &Arc<Self>, pin: &Pin) {
        let mut state = self.state();
        let digest = pin.digest();
        for ((_, piece), arrived) in state.take_early(&digest) {
            self.keep_in(&mut state, pin, piece, Some(arrived));
        }
        self.feed_all(&mut state, []);
    }
}

/// Returns the pieces that are got for somebody who wants the bytes `first` and is not let in yet: those of one group that are not here,
/// and where nothing says that there are more, one.
fn ahead(first: &Range<u64>, pin: Option<&Pin>) -> Range<u64> {
    let start = first.start / PIECE;
    let wanted = match (pin, first.end) {
        (Some(pin), end) => end.min(pin.size()),
        (None, end) if end <= u64::from(grid::MOST_PIECES) * PIECE => end,
        (None, _) => first.start + 1,
    };
    let group = narrow(start).map_or(0, |piece| u64::from((group_of(piece) + 1) * GROUP));
    let end = wanted.div_ceil(PIECE).min(group);
    let absent = |piece: &u64| pin.is_none_or(|pin| matches!(pin.look(*piece), Look::Absent));
    let start = (start..end).find(absent).unwrap_or(end);
    start..(start..end).find(|piece| !absent(piece)).unwrap_or(end)
}
