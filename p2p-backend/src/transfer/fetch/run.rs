//! Neighbouring pieces, read in order with one request.
//!
//! A run asks the mirrors in order, then the registry; where one breaks off, the next continues at that byte. It ends
//! early when no caller waits for what it still has to get, but not within a piece: a caller that hangs up and comes back
//! would otherwise never get further.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;

use super::{FetchContext, Fetcher, READERS_FIRST};
use crate::cache::inflight::FetchGroup;
use crate::cache::pieces::{Claim, PieceSource};
use crate::cache::store::Pin;
use crate::transfer::upstream::{Answer, UpstreamError, Via};
use nydus_registry::registry::head::{content_range, length, no_blob};

/// One request upstream, and its continuations.
pub(super) struct Run {
    pub(super) fetcher: Arc<Fetcher>,
    pub(super) pin: Pin,
    pub(super) context: Arc<FetchContext>,
    pub(super) launch: Arc<FetchGroup>,
    /// Neighbours, in order; the first may have begun. After a whole answer there may be gaps.
    pub(super) claims: VecDeque<Claim>,
    /// What the first upstream has answered already.
    opened: Option<(Via, Answer)>,
    /// The upstream sends the whole blob or nothing: take all of it, once.
    asked_whole: bool,
}

/// Why a run stopped listening to one upstream.
enum Stop {
    /// All pieces are there, or no caller wants the others.
    Done,
    /// This one is of no use any more.
    Next(UpstreamError),
}

impl Run {
    pub(super) fn new(
        fetcher: &Arc<Fetcher>,
        pin: &Pin,
        context: &Arc<FetchContext>,
        launch: Arc<FetchGroup>,
        claims: Vec<Claim>,
        opened: Option<(Via, Answer)>,
    ) -> Self {
        let (fetcher, pin, context) = (fetcher.clone(), pin.clone(), context.clone());
        Self { fetcher, pin, context, launch, claims: claims.into(), opened, asked_whole: false }
    }

    pub(super) async fn go(mut self) {
        let fetcher = self.fetcher.clone();
        let _urgent = self.context.verifies.then(|| fetcher.backfill.hold_back());
        let Some(Ok(_permit)) = self.unless_left(fetcher.runs.acquire()).await else { return };
        let at_registry = self.launch.at_registry.load(Ordering::Relaxed);
        let mut sources: VecDeque<Via> =
            if at_registry { VecDeque::new() } else { fetcher.upstream.mirrors(false).collect() };
        // The registry twice: a connection that broke says little about the next one.
        sources.extend([Via::Registry, Via::Registry]);
        if let Some((via @ Via::Mirror(_), _)) = self.opened {
            sources.retain(|other| *other != via);
            sources.push_front(via);
        }
        let mut last = None;
        while let Some(via) = sources.pop_front() {
            if via == Via::Registry {
                self.launch.at_registry.store(true, Ordering::Relaxed);
            }
            let before = self.left();
            match self.listen(via).await {
                Stop::Done => return,
                Stop::Next(error) => {
                    let name = fetcher.upstream.name(via, &self.context.registry);
                    tracing::debug!(by = name, %error, path = self.context.path, "an upstream gave nothing or broke off");
                    // As long as the registry gives something, it may break off.
                    if via == Via::Registry && self.left() < before && sources.is_empty() {
                        sources.push_back(via);
                    }
                    let hopeless = match &error {
                        UpstreamError::Refused { .. } | UpstreamError::Busy { .. } => true,
                        // A second silence would outlast every caller's patience.
                        UpstreamError::Silent { .. } => self.left() == before,
                        _ => false,
                    };
                    last = Some(error);
                    if via == Via::Registry && hopeless {
                        break;
                    }
                }
            }
        }
        if let Some(error) = last {
            let error = Arc::new(error);
            for claim in self.claims.drain(..) {
                claim.fail(error.clone());
            }
        }
    }

    fn left(&self) -> u64 {
        self.claims.iter().map(|claim| claim.inflight().missing()).sum()
    }

    fn wanted(&self) -> bool {
        self.asked_whole || self.claims.iter().any(|claim| claim.inflight().wanted())
    }

    /// Waits for `work` as long as a caller waits for this run.
    async fn unless_left<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let left = async {
            while self.wanted() {
                self.launch.left.notified().await;
            }
        };
        tokio::select! {
            done = work => Some(done),
            () = left => None,
        }
    }

    /// Takes bytes from `via` until there are no more to take.
    async fn listen(&mut self, via: Via) -> Stop {
        let fetcher = self.fetcher.clone();
        let context = self.context.clone();
        let Some((first, last)) = self.claims.front().zip(self.claims.back()) else { return Stop::Done };
        let start = self.pin.extent(first.piece()).start + first.inflight().got();
        let range = start..self.pin.extent(last.piece()).end;
        let call = context.request(range.clone());
        let mut answer = match self.opened.take() {
            Some((from, answer)) if from == via => answer,
            _ => match self.unless_left(fetcher.upstream.send(via, &call)).await {
                None => return Stop::Done,
                Some(Err(error)) => return Stop::Next(error),
                Some(Ok(answer)) => answer,
            },
        };
        let mut at = match self.accept(via, &answer, &range) {
            Ok(at) => at,
            Err(error) => return Stop::Next(error),
        };
        if answer.status == StatusCode::OK {
            self.take_whole();
        }
        loop {
            let Some(front) = self.claims.front() else { return Stop::Done };
            if front.inflight().got() == 0 && !self.wanted() {
                return Stop::Done;
            }
            let bytes = match fetcher.upstream.next(&mut answer).await {
                Ok(Some(bytes)) => bytes,
                Ok(None) => return Stop::Next(self.invalid(via, "ended the body early".into())),
                Err(error) => return Stop::Next(error),
            };
            self.take(via, &mut at, bytes).await;
        }
    }

    /// Checks the head of the answer to a request for `range`; returns at which byte of the blob its body begins.
    pub(super) fn accept(&self, via: Via, answer: &Answer, range: &Range<u64>) -> Result<u64, UpstreamError> {
        if answer.brings_all() {
            // The rest of the blob would be sent again, from its beginning, for a later caller.
            let (fetcher, pin, context) = (self.fetcher.clone(), self.pin.clone(), self.context.clone());
            self.fetcher.spawn(async move { fetcher.fill(&pin, &context).await });
        }
        let (size, invalid) = (self.pin.size(), |reason| Err(self.invalid(via, reason)));
        if let Some(reason) = no_blob(&answer.headers) {
            return invalid(format!("answers a range {reason}"));
        }
        match answer.status {
            StatusCode::PARTIAL_CONTENT => match content_range(&answer.headers) {
                // A larger blob of this name is another one; an answer that does not tell is as good as its bytes.
                Some((got, total)) if total.is_none_or(|total| total == size) && got.start == range.start => {
                    Ok(got.start)
                }
                got => invalid(format!("answers range {range:?} of {size} bytes with {got:?}")),
            },
            StatusCode::OK if length(&answer.headers).is_none_or(|length| length == size) => Ok(0),
            StatusCode::OK => invalid("answers a range with something that is not the blob".into()),
            status => invalid(format!("answers a range with {status}")),
        }
    }

    pub(super) fn invalid(&self, via: Via, reason: String) -> UpstreamError {
        UpstreamError::Invalid { by: self.fetcher.upstream.name(via, &self.context.registry).to_owned(), reason }
    }

    /// A host that ignores ranges is listened to once, to the end: the next range would cost the same again.
    fn take_whole(&mut self) {
        if self.pin.size() > 0 && !self.asked_whole {
            self.asked_whole = true;
            let mut claims: Vec<Claim> = self.claims.drain(..).collect();
            claims.extend(self.pin.blob().claim_all(&self.launch));
            claims.sort_by_key(Claim::piece);
            self.claims = claims.into();
        }
    }

    /// Puts bytes that begin at offset `at` of the blob where they belong.
    async fn take(&mut self, via: Via, at: &mut u64, mut bytes: Bytes) {
        while let Some(front) = self.claims.front()
            && !bytes.is_empty()
        {
            let place = self.pin.extent(front.piece()).start + front.inflight().got();
            let skip = place.saturating_sub(*at).min(bytes.len() as u64);
            if skip > 0 {
                let _ = bytes.split_to(usize::try_from(skip).unwrap_or(usize::MAX));
                *at += skip;
                continue;
            }
            let take = front.inflight().missing().min(bytes.len() as u64);
            front.inflight().push(bytes.split_to(usize::try_from(take).unwrap_or(usize::MAX)));
            *at += take;
            if front.inflight().missing() == 0
                && let Some(claim) = self.claims.pop_front()
            {
                self.commit(via, claim).await;
            }
        }
    }

    pub(super) async fn commit(&self, via: Via, claim: Claim) {
        let source = match via {
            Via::Registry => PieceSource::Registry,
            Via::Mirror(number) => PieceSource::Mirror(number),
        };
        let (fetcher, pin) = (self.fetcher.clone(), self.pin.clone());
        let patience = if self.claims.is_empty() { READERS_FIRST } else { Duration::ZERO };
        let write = move || {
            std::thread::sleep(patience);
            fetcher.commit_now(&pin, claim, source)
        };
        let kept = self.fetcher.tasks.spawn_blocking(write).await;
        if let Err(error) = kept {
            // The claim went with the thread, and gave the piece back.
            tracing::error!(%error, "the thread that writes a piece died");
        }
        self.fetcher.prove(&self.pin);
    }
}
