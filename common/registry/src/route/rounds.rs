//! The retry loop of a read: source order, backoff and deadline.

use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, TryFutureExt as _};
use nydus_host::backoff::doubling;
use nydus_rafs::BlobId;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout};

use super::health::FailureCost;
use super::source::{RetryAction, RouteSource, SourceRequest, SourceResponse};
use super::sources::Sources;
use super::{Reply, Route, SourceError, Urgency};
use crate::error::Failure;
use crate::http::HttpError;
use crate::registry::RegistryError;

/// The initial and the maximum backoff between rounds.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// Rounds with a malformed response before the failure is final.
const MALFORMED_ROUNDS: u32 = 4;
/// Rounds of a prefetch: no reader is waiting, and a demand read retries anyway.
const PREFETCH_ROUNDS: u32 = 2;

/// The request for a late answer begins after this fraction of the first-byte timeout.
const LATE_DELAY_DIVISOR: u32 = 10;

/// What a read carries from one round to the next.
struct RetryState {
    urgency: Urgency,
    /// The time that a request spends in a mirror's queue is added to it.
    deadline: Instant,
    /// The error to report if the read gives up.
    last_error: Option<RegistryError>,
    may_drop_token: bool,
}

/// How the sources have failed in one round.
#[derive(Default)]
struct Round {
    /// The number of the registry's hosts that may yet serve the blob, including those that are down now.
    hosts_not_refusing: usize,
    refusals: Vec<Failure>,
    malformed_responses: usize,
    /// The first host that stayed silent, or paused in its body.
    late: Option<Arc<RouteSource>>,
    /// The hosts that may have refused an expired token, and when each was asked.
    token_suspects: Vec<(Arc<RouteSource>, Instant)>,
    /// The hosts that may hide the blob from this credential.
    hiding: Vec<Arc<str>>,
    has_host_failed: bool,
}

impl Round {
    fn new(sources: &[Arc<RouteSource>]) -> Self {
        Self {
            hosts_not_refusing: sources.iter().filter(|source| source.refusal_is_final).count(),
            ..Self::default()
        }
    }

    /// Records whether `error` points to a late host, an expired token or a hidden blob.
    fn note_symptoms(&mut self, source: &Arc<RouteSource>, error: &RegistryError, sent: Instant, may_drop_token: bool) {
        let is_late = matches!(
            error,
            RegistryError::Http(HttpError::Silent { .. } | HttpError::Stalled { .. })
        );
        if is_late && !source.is_mirror() {
            self.late.get_or_insert(source.clone());
        }
        // Not every registry refuses an expired token with 401.
        if source.refusal_is_final && may_drop_token && matches!(error.status().map(u16::from), Some(400 | 403 | 404)) {
            self.token_suspects.push((source.clone(), sent));
        }
        if source.may_hide(error) {
            self.hiding.push(Arc::clone(source.name()));
        }
    }
}

impl Route {
    /// Tries the sources in rounds until one succeeds, one fails permanently, or the deadline passes.
    pub(super) async fn read_with_retry(
        &self,
        sources: &Arc<Sources>,
        blob: &BlobId,
        request: &SourceRequest<'_>,
        urgency: Urgency,
        mut deadline: Instant,
    ) -> Result<Reply, SourceError> {
        if !request.is_verified() && sources.admitted(request).is_empty() {
            let error = SourceError::Config(format!(
                "blob {blob} has no chunk digests, so no mirror may serve it: convert the image with nydusify, or let \
                 the node reach {} itself",
                sources.place
            ));
            self.log(blob, &error, urgency);
            return Err(error);
        }

        let began = Instant::now();
        // In a long outage, reads fail early instead of each waiting for its full deadline.
        if sources
            .down_since()
            .is_some_and(|since| began.duration_since(since) >= self.0.options.outage)
        {
            deadline = deadline.min(began + self.0.options.outage_wait);
        }

        // The attempts of a round are short, so one patient request runs beside them for a host that is only slow.
        let outcome = tokio::select! {
            biased;
            outcome = self.rounds(sources, blob, request, urgency, deadline) => outcome,
            Some(reply) = self.wait_for_late_host(sources, blob, request, deadline),
                if urgency == Urgency::Demand => Ok(reply),
        };
        outcome.map_err(|failure| {
            let error = failure.into_error(sources.kind, sources.place.to_string(), blob.clone(), began.elapsed());
            self.log(blob, &error, urgency);
            error
        })
    }

    /// A host that scans or fetches a blob first, or pauses within it, outlasts each attempt of the rounds, which are
    /// short because a connection may be dead. So one request waits beside them until the deadline.
    async fn wait_for_late_host(
        &self,
        sources: &Sources,
        blob: &BlobId,
        request: &SourceRequest<'_>,
        deadline: Instant,
    ) -> Option<Reply> {
        let SourceRequest::Bytes { range, .. } = request else {
            return None;
        };

        // This waits until a round has found a host silent.
        let is_admitted = |late: &Option<Arc<RouteSource>>| late.as_ref().is_some_and(|late| request.admits(late));
        let source = sources.late.subscribe().wait_for(is_admitted).await.ok()?.clone()?;
        // A host that has recovered answers the rounds first.
        tokio::time::sleep(source.client.http().timeouts().first_byte / LATE_DELAY_DIVISOR).await;
        let digest = format!("sha256:{blob}");
        let limit = deadline.saturating_duration_since(Instant::now());
        let read = source
            .client
            .open_range_within(&sources.repository, &digest, range.clone(), limit)
            .and_then(|body| body.read(range.end - range.start))
            .boxed()
            .await;
        let bytes = read
            .inspect_err(|error| tracing::debug!(%blob, %error, "no late answer either"))
            .ok()?;
        sources.end_outage();
        self.0.options.counters.arrived(request.length(), false);
        Some(Reply::direct(SourceResponse::exact(bytes), Arc::clone(source.name())))
    }

    /// Tries each chosen source once per round, with a backoff between the rounds.
    async fn rounds(
        &self,
        sources: &Arc<Sources>,
        blob: &BlobId,
        request: &SourceRequest<'_>,
        urgency: Urgency,
        deadline: Instant,
    ) -> Result<Reply, Failure> {
        let mut retry = RetryState {
            urgency,
            deadline,
            last_error: None,
            may_drop_token: true,
        };
        let mut backoff = doubling(BACKOFF);
        let mut malformed = 0;
        for number in 1_u32.. {
            // Sources that are down are probed only while there are reads.
            sources.note_traffic();
            let credentials = sources.credentials_seen();
            let mut round = match self.try_sources(sources, blob, request, &mut retry).await? {
                ControlFlow::Break(reply) => return Ok(reply),
                ControlFlow::Continue(round) => round,
            };

            // Once per read, old tokens that may have caused a refusal are dropped, and the round is repeated.
            round
                .token_suspects
                .retain(|(source, sent)| source.client.drop_old_tokens(*sent));
            if !round.token_suspects.is_empty() {
                retry.may_drop_token = false;
                continue;
            }

            // A denial takes precedence over other refusals, because a newer credential may overcome it.
            let refusal = round
                .refusals
                .into_iter()
                .min_by_key(|failure| !matches!(failure, Failure::Denied(_)));
            if matches!(refusal, Some(Failure::Denied(_)))
                && sources.has_newer_credential(credentials, retry.deadline).await
            {
                continue;
            }

            // A 404 may only hide the blob from an expired password, so other credentials are tried at those hosts.
            if refusal.is_some() && sources.uncover(blob, &round.hiding, credentials, retry.deadline).await {
                continue;
            }

            // A refusal is final only when no host is left that may yet serve the blob.
            if let Some(refusal) = refusal.filter(|_| round.hosts_not_refusing == 0) {
                return Err(refusal);
            }

            // A read gives up before its deadline if all remaining hosts keep sending malformed responses, or if it is
            // only a prefetch.
            malformed +=
                u32::from(round.malformed_responses > 0 && round.malformed_responses >= round.hosts_not_refusing);
            // After a long outage, new reads get a shorter deadline.
            sources.begin_or_continue_outage();
            let is_exhausted =
                malformed >= MALFORMED_ROUNDS || (urgency == Urgency::Prefetch && number >= PREFETCH_ROUNDS);
            if is_exhausted && let Some(error) = retry.last_error {
                return Err(Failure::Unavailable(error));
            }

            let wait =
                Self::wait_between_rounds(sources, request, backoff.delay(), retry.deadline, &mut retry.last_error)?;
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                () = sources.revived() => {}
            }
        }
        unreachable!("the rounds end by a return")
    }

    /// Runs one round. Breaks with the first answer; without one, returns how the sources have failed.
    async fn try_sources(
        &self,
        sources: &Arc<Sources>,
        blob: &BlobId,
        request: &SourceRequest<'_>,
        retry: &mut RetryState,
    ) -> Result<ControlFlow<Reply, Round>, Failure> {
        let admitted = sources.admitted(request);
        let chosen = Sources::choose_among(&admitted, request.avoid());
        let count = chosen.len();
        let mut round = Round::new(&admitted);

        for (index, source) in chosen.into_iter().enumerate() {
            let now = Instant::now();
            // A slow source must leave time for the next one.
            let is_last = index + 1 == count;
            let limit = retry.deadline.saturating_duration_since(now) / if is_last { 1 } else { 2 };
            let (outcome, queued) = attempt(&source, &sources.repository, blob, request, limit).await;
            // The time that a prefetch spends in a mirror's queue does not count against the deadline.
            retry.deadline += queued;
            let succeeded = matches!(outcome, Ok(Ok(_)));
            let counters = &self.0.options.counters;
            counters.attempt(request.length(), now.elapsed(), succeeded);

            let error = match outcome {
                Ok(Ok(answer)) => {
                    self.note_success(sources, &source, request);
                    let reply = Reply {
                        response: answer,
                        source: Arc::clone(source.name()),
                        from_mirror: source.is_mirror(),
                    };
                    return Ok(ControlFlow::Break(reply));
                }
                Ok(Err(error)) => error,
                Err(_) => {
                    source.failed(FailureCost::Timeout);
                    let silent = HttpError::Silent {
                        host: source.name().to_string(),
                        proxy: None,
                        limit: now.elapsed(),
                    };
                    retry.last_error = retry.last_error.take().or(Some(silent.into()));
                    if is_last || limit.is_zero() {
                        return Err(Failure::Deadline(retry.last_error.take()));
                    }
                    continue;
                }
            };

            tracing::debug!(source = %source.name(), %blob, %error, "blob source request failed");
            // The error may point to a slow host, an expired token or a hidden blob, which are handled after the round.
            round.note_symptoms(&source, &error, now, retry.may_drop_token);
            match source.classify(&error, retry.urgency) {
                RetryAction::Retry => {}
                RetryAction::RetryBriefly => round.malformed_responses += 1,
                // A mirror stops a read only to shed a prefetch, whose load must not move on to the registry.
                RetryAction::Stop(failure) if !source.refusal_is_final => return Err(failure(error)),
                // One host has refused for good, but the undecided ones may still have the blob.
                RetryAction::Stop(failure) => {
                    round.refusals.push(failure(error.clone()));
                    round.hosts_not_refusing = round.hosts_not_refusing.saturating_sub(1);
                    if round.hosts_not_refusing == 0 {
                        break;
                    }
                }
            }
            // The first host's error is kept, because in a closed network the later hosts always fail.
            if !round.has_host_failed {
                retry.last_error = Some(error);
            }
            round.has_host_failed |= source.refusal_is_final;
        }

        // A host that stayed silent may only be slow, so `wait_for_late_host` sends it a request with a long timeout.
        if round.late.is_some() {
            sources.late.send_replace(round.late.take());
        }
        Ok(ControlFlow::Continue(round))
    }

    /// Returns how long to wait before the next round. Fails with the `last` error if the deadline leaves no time
    /// for another round.
    fn wait_between_rounds(
        sources: &Sources,
        request: &SourceRequest<'_>,
        backoff: Duration,
        deadline: Instant,
        last: &mut Option<RegistryError>,
    ) -> Result<Duration, Failure> {
        let now = Instant::now();
        let (pause, response) = sources.pause(request, now);
        let left = deadline.saturating_duration_since(now);
        if pause >= left || left < BACKOFF.0 {
            return Err(match last.take().or(response) {
                Some(error) if pause > Duration::ZERO => Failure::Unavailable(error),
                last => Failure::Deadline(last),
            });
        }
        // The backoff shrinks towards the deadline: a source may recover in the last seconds.
        Ok(jittered(backoff).min(left / 2).max(pause))
    }

    /// Records an answer in the health of the sources and in the metrics.
    fn note_success(&self, sources: &Sources, source: &RouteSource, request: &SourceRequest<'_>) {
        source.succeeded();
        sources.late.send_if_modified(|late| late.take().is_some());
        sources.end_outage();
        self.0.options.counters.arrived(request.length(), source.is_mirror());
    }
}

/// Tries one source for at most `limit`. Also returns the time excluded from the limit, in which a mirror could queue
/// the request.
async fn attempt(
    source: &RouteSource,
    repository: &str,
    blob: &BlobId,
    request: &SourceRequest<'_>,
    limit: Duration,
) -> (Result<Result<SourceResponse, RegistryError>, Elapsed>, Duration) {
    let began = Instant::now();
    let mut asking = pin!(source.send(repository, blob, request));
    let Some((range, priority)) = request.deferrable().filter(|_| source.is_mirror()) else {
        return (timeout(limit, asking).await, Duration::ZERO);
    };

    // A mirror may queue a prefetch, so the limit starts only when a reader waits for it and raises its priority.
    tokio::select! {
        biased;
        answer = &mut asking => return (Ok(answer), began.elapsed()),
        () = priority.raised() => {}
    }
    let queued = began.elapsed();
    // A separate request tells the mirror so. The first stays open, which keeps the bytes in flight.
    let raised = async {
        tokio::select! {
            biased;
            answer = &mut asking => answer,
            () = Box::pin(source.raise(repository, blob, range.clone())) => asking.await,
        }
    };
    (timeout(limit, raised).await, queued)
}

/// Returns a time between half of `wait` and `wait`, so that readers do not retry in lockstep.
fn jittered(wait: Duration) -> Duration {
    use std::hash::{BuildHasher as _, RandomState};
    // The keys of a hasher are random enough to keep readers apart.
    let random = RandomState::new().hash_one(0) % 512;
    wait / 2 + wait * u32::try_from(random).unwrap_or(0) / 1024
}
