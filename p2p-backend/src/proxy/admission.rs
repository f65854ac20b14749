//! Whether a caller may have what it asks for, as the registry says.
//!
//! A right that is not remembered is asked for upstream with the caller's own Authorization. If nothing of the blob is
//! here yet, the question is the request for the bytes that are wanted first, so that they cost no further round trip;
//! else it is a HEAD. In a swarm the question is asked beside the transfer of these bytes (`driver/admitting.rs`).
//! Callers who ask the same at the same time share one question.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{self, BoxFuture, FutureExt, Shared, WeakShared};
use http::{HeaderValue, Method, StatusCode};
use nydus_rafs::Digest;

use super::{Proxy, lock};
use crate::cache::inflight::PieceSubscription;
use crate::cache::pieces::PIECE;
use crate::mirror::metrics::Checked;
use crate::proxy::allow::{Caller, Claimed, Known};
use crate::proxy::failure::Failure;
use crate::proxy::range::is_behind;
use crate::proxy::request::ParsedRequest;
use crate::transfer::fetch::{FetchContext, WINDOW};
use crate::transfer::upstream::{Call, UpstreamError};

/// After this time a registry that was silent is asked again.
const SILENCE: Duration = Duration::from_secs(5);

/// Pieces on their way that nobody has taken yet.
pub(super) type Held = Vec<(u64, PieceSubscription)>;

/// That somebody may have a blob.
#[derive(Debug, Clone)]
pub(super) struct Granted {
    size: u64,
    /// For each who asked: nobody's pieces may end because another one wants others.
    held: Held,
}

type Question = Shared<BoxFuture<'static, Result<Granted, Arc<UpstreamError>>>>;
pub(super) type WeakQuestion = WeakShared<BoxFuture<'static, Result<Granted, Arc<UpstreamError>>>>;

/// A blob or manifest that is asked for, on somebody's behalf.
pub(super) struct ContentRequest<'a> {
    pub(super) parsed: &'a ParsedRequest,
    pub(super) registry: &'a str,
    pub(super) repo: &'a str,
    pub(super) digest: &'a Digest,
    pub(super) path: String,
    pub(super) caller: Caller,
    /// Stands for its credential, if it has one that stays.
    pub(super) mark: Option<Caller>,
    /// It is a whole blob that is wanted.
    pub(super) whole: bool,
}

impl<'a> ContentRequest<'a> {
    pub(super) fn what(&self) -> Claimed<'_> {
        Claimed { registry: self.registry, repo: self.repo, digest: self.digest }
    }

    pub(super) fn call<'b>(&'b self, accept: Option<&'b HeaderValue>) -> Call<'b> {
        Call {
            method: Method::GET,
            registry: self.registry,
            repo: self.repo,
            path: &self.path,
            range: None,
            accept,
            authorization: self.parsed.authorization.as_ref(),
            whole: self.whole,
            takes_all: true,
            hops: &self.parsed.hops,
        }
    }

    /// Returns the same on behalf of the same caller, for a fetch that outlives the request.
    pub(super) fn context(&self, key: [u8; 32]) -> Arc<FetchContext> {
        Arc::new(FetchContext {
            registry: self.registry.to_owned(),
            repo: self.repo.to_owned(),
            path: self.path.clone(),
            authorization: self.parsed.authorization.clone(),
            key,
            hops: self.parsed.hops.clone(),
            no_peer: self.parsed.no_peer,
            verifies: self.parsed.verifies,
            caller: self.parsed.authorization.is_some().then_some(self.caller),
            prefetch: false,
            whole: self.whole,
        })
    }
}

impl Proxy {
    /// Returns the size of a blob if the caller may have it; takes no longer than a caller waits for headers, unless that wants the whole
    /// blob and the registry takes its time.
    ///
    /// `first` is where the bytes begin and end that are wanted of the blob, if they are wanted. Those that are on their
    /// way already come along.
    pub(super) async fn admit(
        self: &Arc<Self>,
        content: &ContentRequest<'_>,
        first: Option<Range<u64>>,
    ) -> Result<(u64, Held), Failure> {
        let now = Instant::now();
        let known = {
            let rights = lock(&self.rights);
            match (rights.known(&content.caller, content.what(), now), &content.mark) {
                (Known::Nothing, Some(mark)) => rights.known_by_mark(mark, content.what(), now),
                (known, _) => known,
            }
        };
        let count = |result| self.metrics.checks.get_or_create(&Checked { result }).inc();
        if let Known::Fresh(size) = known {
            count("remembered");
            return Ok((size, Held::new()));
        }
        if let Known::Stale(size) = known
            && self.is_silent(content)
        {
            count("unknown_but_known_before");
            return Ok((size, Held::new()));
        }
        let limit = self.headers_within;
        let (begun, patience) = (Instant::now(), self.fetcher.upstream.whole_blob());
        let asked = if content.whole {
            match self.question(content, first.clone()).await {
                // Somebody less patient had asked.
                Err(error) if matches!(*error, UpstreamError::Silent { .. }) && begun.elapsed() < patience / 2 => {
                    Ok(self.question(content, first).await)
                }
                answer => Ok(answer),
            }
        } else {
            tokio::time::timeout(limit, self.question(content, first)).await
        };
        let silent = || Err(Arc::new(UpstreamError::Silent { by: content.registry.to_owned(), limit }));
        match asked.unwrap_or_else(|_| silent()) {
            Ok(Granted { size, held }) => {
                count("granted");
                Ok((size, held))
            }
            Err(error) if error.is_refusal() => {
                count("denied");
                let mut rights = lock(&self.rights);
                rights.revoke(&content.caller, content.what());
                // A 401 is about the token, missing or expired, and not about the credential.
                let is_about_token = matches!(*error, UpstreamError::Refused { status: StatusCode::UNAUTHORIZED, .. });
                if let Some(mark) = content.mark.filter(|_| !is_about_token && content.parsed.authorization.is_some()) {
                    rights.revoke(&mark, content.what());
                }
                drop(rights);
                Err(Failure::Upstream(error))
            }
            Err(error) => match known {
                Known::Stale(size) => {
                    if error.is_silence() {
                        lock(&self.silent).insert(content.registry.to_owned(), Instant::now());
                    }
                    count("unknown_but_known_before");
                    tracing::debug!(%error, path = content.path, "the registry cannot say who may read; an earlier grant stands");
                    Ok((size, Held::new()))
                }
                Known::Fresh(_) | Known::Nothing => {
                    count("unknown");
                    Err(match &*error {
                        UpstreamError::Busy { .. } => Failure::Upstream(error),
                        _ => Failure::Unchecked(error),
                    })
                }
            },
        }
    }

    /// Returns whether the registry left the last question unanswered: callers with a remembered right are served at once then. From time
    /// to time it is asked again in the background.
    fn is_silent(self: &Arc<Self>, content: &ContentRequest<'_>) -> bool {
        let again = match lock(&self.silent).get_mut(content.registry) {
            Some(asked) if asked.elapsed() < SILENCE => false,
            Some(asked) => {
                *asked = Instant::now();
                true
            }
            None => return false,
        };
        if again {
            let question = self.question(content, None);
            self.fetcher.spawn(question.map(drop));
        }
        true
    }

    /// Asks upstream about a wish; callers who ask the same share one question.
    fn question(self: &Arc<Self>, content: &ContentRequest<'_>, first: Option<Range<u64>>) -> Question {
        // Two mirrors that ask each other must not wait for each other: what came another way is another question.
        let key = {
            let mut key = blake3::Hasher::new();
            key.update(&lock(&self.rights).key(&content.caller, content.what()));
            key.update(content.parsed.hops.join(",").as_bytes()).update(&[u8::from(content.parsed.no_peer)]);
            *key.finalize().as_bytes()
        };
        let mut questions = lock(&self.questions);
        if let Some(question) = questions.get(&key).and_then(WeakShared::upgrade) {
            return question;
        }
        // It may have been answered since this caller looked.
        if let Known::Fresh(size) = lock(&self.rights).known(&content.caller, content.what(), Instant::now()) {
            return future::ready(Ok(Granted { size, held: Held::new() })).boxed().shared();
        }
        let question = self.parsed(key, content, first);
        questions.retain(|_, other| other.upgrade().is_some());
        if let Some(weak) = question.downgrade() {
            questions.insert(key, weak);
        }
        question
    }

    fn parsed(self: &Arc<Self>, key: [u8; 32], content: &ContentRequest<'_>, first: Option<Range<u64>>) -> Question {
        let context = content.context(lock(&self.rights).key(&content.caller, content.what()));
        let (server, digest, callers) = (self.clone(), *content.digest, [Some(content.caller), content.mark]);
        async move {
            let answer = server.look_up(&context, digest, first).await;
            if answer.as_ref().map_or_else(|error| error.is_refusal(), |_| true) {
                lock(&server.silent).remove(&context.registry);
            }
            // What a member said of its size is the swarm's to remember, until the registry says it.
            if let Ok(granted) = &answer
                && !server.fetcher.swarm().is_some_and(|driver| driver.size_is_claimed(&digest))
            {
                let what = Claimed { registry: &context.registry, repo: &context.repo, digest: &digest };
                let mut rights = lock(&server.rights);
                for caller in callers.iter().flatten() {
                    rights.grant(caller, what, granted.size, Instant::now());
                }
            }
            // After the grant: a later caller finds either this question or the right.
            lock(&server.questions).remove(&key);
            answer
        }
        .boxed()
        .shared()
    }

    /// Has the swarm or the registry say whether a blob may be read, and how large it is.
    async fn look_up(
        self: &Arc<Self>,
        context: &Arc<FetchContext>,
        digest: Digest,
        first: Option<Range<u64>>,
    ) -> Result<Granted, Arc<UpstreamError>> {
        let driver = self.fetcher.swarm();
        // What is here already would be moved for nothing; and bytes are asked of mirrors whose word does not count.
        let at_once = driver.is_none() && (self.fetcher.upstream.all_trusted() || context.no_peer);
        let part = first.clone().filter(|_| at_once && !self.store.has(&digest)).map(|first| {
            let pieces = window(&first);
            let start = pieces.start * PIECE;
            self.fetcher.sparse_part(context, &first, start..start + PIECE).unwrap_or(start..pieces.end * PIECE)
        });
        // Who wants the registry's own bytes has been let in before, as a rule.
        if let Some((driver, first)) = driver.clone().zip(first).filter(|_| !context.no_peer) {
            let (size, ahead) = driver.admit(context, digest, first.clone()).await?;
            // What the swarm remembers may have no size; and that there is no more than a member says is for the registry to say.
            if let Some(size) = size.filter(|size| !(is_behind(&first, *size) && driver.size_is_claimed(&digest))) {
                let held = match self.store.pin(digest, size) {
                    Some(pin) => ahead.take_over(&pin, context),
                    None => Held::new(),
                };
                return Ok(Granted { size, held });
            }
        }
        // A member's word for the size is not the registry's.
        let told = driver.as_ref().is_some_and(|driver| driver.size_is_claimed(&digest));
        let known = self.store.held(&digest).filter(|_| !told).map(|pin| pin.size());
        let mut question = context.question();
        // Another member may be the one who takes what comes undivided; but somebody has to know the size.
        question.takes_all = driver.as_ref().is_none_or(|driver| driver.takes_unranged(&digest));
        let mut probed = self.fetcher.upstream.probe(&question, part.clone(), context.no_peer, known).await;
        if matches!(probed, Err(UpstreamError::Unsized { .. })) && !question.takes_all {
            question.takes_all = true;
            probed = self.fetcher.upstream.probe(&question, None, context.no_peer, known).await;
        }
        let probed = probed.map_err(Arc::new)?;
        if let Some(driver) = driver {
            driver.confirm_size(digest, probed.size);
        }
        let held = match (probed.opened, part) {
            (Some(opened), Some(part)) => self.begin(context, digest, probed.size, part, opened).await,
            _ => Held::new(),
        };
        Ok(Granted { size: probed.size, held })
    }
}

/// Returns the pieces that are asked for first by who wants the bytes `wanted`.
fn window(wanted: &Range<u64>) -> Range<u64> {
    let first = wanted.start / PIECE;
    first..(first + WINDOW).min(wanted.end.div_ceil(PIECE)).max(first + 1)
}
