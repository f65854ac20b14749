//! Getting pieces: each byte is requested once, however many callers wait for it.
//!
//! Missing neighbours are one [`Run`]. A piece of which a caller wants only a part is read out of order ([`Sparse`]) if it comes
//! straight from the registry. Two requests must never wait for each other through two mirrors, so a request
//! that came through a mirror does not join a run that is asking one.

mod run;
mod sparse;

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use http::{HeaderValue, Method};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::cache::blob::Verdict;
use crate::cache::inflight::{FetchGroup, PieceSubscription, Step};
use crate::cache::pieces::{Claim, Look, PIECE, PieceSource};
use crate::cache::store::Pin;
use crate::mirror::metrics::Metrics;
use crate::transfer::Driver;
use crate::transfer::upstream::{Answer, Call, Upstream, Via};
use run::Run;
pub(crate) use sparse::urgent_part;
use sparse::{Backfill, Sparse};

/// How long a piece is not written to the disk after its last bytes have come: on a busy machine whoever waits for them would wait
/// for that, too.
pub(crate) const READERS_FIRST: Duration = Duration::from_millis(4);

/// Pieces that one request asks for at most.
pub(crate) const WINDOW: u64 = 8;
/// Runs at a time; each holds about a piece of memory.
const RUNS: usize = 64;

/// On whose behalf bytes of a blob are fetched, and from where.
#[derive(Debug)]
pub(crate) struct FetchContext {
    pub(crate) registry: String,
    pub(crate) repo: String,
    /// `/v2/<repo>/blobs/<digest>`.
    pub(crate) path: String,
    pub(crate) authorization: Option<HeaderValue>,
    /// Stands for the caller, the registry and the path together.
    pub(crate) key: [u8; 32],
    pub(crate) hops: Vec<String>,
    /// Only the registry's own bytes will do.
    pub(crate) no_peer: bool,
    /// The reader compares what it gets with digests of its own.
    pub(crate) verifies: bool,
    /// Stands for the caller's token; none if it has none.
    pub(crate) caller: Option<[u8; 32]>,
    /// Nobody waits for it yet.
    pub(crate) prefetch: bool,
    /// The caller wants the whole blob, and waits longer for its first byte.
    pub(crate) whole: bool,
}

/// What a question about a manifest accepts: a registry that finds none of its types says that there is no such thing.
static ANY_MANIFEST: HeaderValue = HeaderValue::from_static(
    "application/vnd.oci.image.index.v1+json, application/vnd.docker.distribution.manifest.list.v2+json, \
     application/vnd.oci.image.manifest.v1+json, application/vnd.docker.distribution.manifest.v2+json, */*",
);

impl FetchContext {
    /// Returns the request that asks whether the caller may have the blob, and how large it is.
    pub(crate) fn question(&self) -> Call<'_> {
        Call {
            method: Method::HEAD,
            registry: &self.registry,
            repo: &self.repo,
            path: &self.path,
            range: None,
            accept: self.path.contains("/manifests/").then_some(&ANY_MANIFEST),
            authorization: self.authorization.as_ref(),
            whole: self.whole,
            takes_all: true,
            hops: &self.hops,
        }
    }

    fn request(&self, range: Range<u64>) -> Call<'_> {
        Call { method: Method::GET, range: Some(range), accept: None, ..self.question() }
    }
}

/// What fetches.
#[derive(Debug)]
pub(crate) struct Fetcher {
    pub(crate) upstream: Upstream,
    pub(crate) metrics: Arc<Metrics>,
    runs: Semaphore,
    pub(crate) backfill: Backfill,
    tasks: TaskTracker,
    stop: CancellationToken,
    /// Who gets pieces where this node is one of a swarm.
    pub(crate) driver: OnceLock<Weak<Driver>>,
}

impl Fetcher {
    pub(crate) fn new(upstream: Upstream, metrics: Arc<Metrics>, stop: CancellationToken) -> Arc<Self> {
        Arc::new(Self {
            upstream,
            metrics,
            runs: Semaphore::new(RUNS),
            backfill: Backfill::new(),
            tasks: TaskTracker::new(),
            stop,
            driver: OnceLock::new(),
        })
    }

    /// Returns who gets pieces, where this node is one of a swarm.
    pub(crate) fn swarm(&self) -> Option<Arc<Driver>> {
        self.driver.get().and_then(Weak::upgrade)
    }

    /// Waits for what it started; nothing may be started any more.
    pub(crate) async fn finish(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Starts to fetch the run of absent pieces at the beginning of `within`; the interests keep it going.
    pub(crate) fn launch(
        self: &Arc<Self>,
        pin: &Pin,
        context: &Arc<FetchContext>,
        within: Range<u64>,
    ) -> Vec<(u64, PieceSubscription)> {
        self.launch_with(pin, context, within, None)
    }

    /// As [`Fetcher::launch`], with an answer to the request for `within` from its beginning.
    pub(crate) fn launch_with(
        self: &Arc<Self>,
        pin: &Pin,
        context: &Arc<FetchContext>,
        within: Range<u64>,
        opened: Option<(Via, Answer)>,
    ) -> Vec<(u64, PieceSubscription)> {
        if let Some(driver) = self.swarm() {
            return driver.launch(pin, context, within);
        }
        let at_registry = match &opened {
            Some((via, _)) => *via == Via::Registry,
            None => {
                let no_mirror = self.upstream.mirrors(false).next().is_none();
                no_mirror || context.no_peer || pin.registry_only.load(Ordering::Relaxed)
            }
        };
        let start = within.start;
        let launch = FetchGroup::new(context.key, at_registry);
        let (claims, subscriptions) = pin.blob().claim(within, &launch);
        if claims.is_empty() {
            return Vec::new();
        }
        let numbers: Vec<u64> = claims.iter().map(Claim::piece).collect();
        // Another caller may have claimed the first pieces meanwhile; then it is an answer to another question.
        let opened = opened.filter(|_| numbers.first() == Some(&start));
        self.spawn(Run::new(self, pin, context, launch, claims, opened).go());
        numbers.into_iter().zip(subscriptions).collect()
    }

    /// Whether a range costs the link only its own bytes at first. Peers and other mirrors exchange whole pieces.
    pub(crate) fn reads_ranges(&self) -> bool {
        self.swarm().is_none() && self.upstream.mirrors(false).next().is_none()
    }

    /// Returns the bytes that are read first if the piece at `extent` is to be read out of order for a caller of `wanted`.
    pub(crate) fn sparse_part(
        &self,
        context: &FetchContext,
        wanted: &Range<u64>,
        extent: Range<u64>,
    ) -> Option<Range<u64>> {
        let part = urgent_part(context, wanted, extent.clone());
        (part != extent && !context.no_peer && self.reads_ranges()).then_some(part)
    }

    /// Starts to fetch an absent piece with its bytes `first`, to which `opened` is the answer.
    pub(crate) fn launch_sparse(
        self: &Arc<Self>,
        pin: &Pin,
        context: &Arc<FetchContext>,
        first: Range<u64>,
        opened: Option<Answer>,
    ) -> Vec<(u64, PieceSubscription)> {
        let piece = first.start / PIECE;
        let Some(memory) = self.backfill.reserve() else { return self.launch(pin, context, piece..piece + 1) };
        let (launch, wanted) = FetchGroup::sparse(context.key);
        let (claims, subscriptions) = pin.blob().claim(piece..piece + 1, &launch);
        let run = Run::new(self, pin, context, launch, claims, None);
        self.spawn(Sparse { run, first, opened, wanted, _memory: memory }.go());
        subscriptions.into_iter().map(|subscription| (piece, subscription)).collect()
    }

    /// Fetches what is missing of a blob, for nobody in particular.
    pub(crate) async fn fill(self: &Arc<Self>, pin: &Pin, context: &Arc<FetchContext>) {
        let mut piece = 0;
        while piece < pin.pieces() {
            let (number, mut subscription) = match pin.look(piece) {
                Look::Ready => {
                    piece += 1;
                    continue;
                }
                Look::Inflight(subscription) => (piece, subscription),
                Look::Absent => {
                    let mut held = self.launch(pin, context, piece..(piece + WINDOW).min(pin.pieces()));
                    match held.pop() {
                        Some((number, subscription)) => (number, subscription),
                        None => continue,
                    }
                }
            };
            let length = pin.extent(number).end - pin.extent(number).start;
            subscription.launch().want(pin.extent(number));
            match subscription.after(length).await {
                Step::Bytes(_)
                | Step::End(crate::cache::inflight::End::Stored | crate::cache::inflight::End::Abandoned) => {}
                Step::End(crate::cache::inflight::End::Unstored | crate::cache::inflight::End::Failed(_)) => return,
            }
        }
    }

    /// Runs `job`, owned by this fetcher, until it ends or the daemon stops.
    pub(crate) fn spawn(&self, job: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = job => {}
                () = stop.cancelled() => {}
            }
        });
    }

    /// Compares a complete blob with its name, in the background, if nobody has.
    pub(crate) fn prove(self: &Arc<Self>, pin: &Pin) {
        if !pin.wants_proof() {
            return;
        }
        let (fetcher, pin) = (self.clone(), pin.clone());
        self.tasks.spawn_blocking(move || fetcher.prove_now(&pin).is_some());
    }

    /// Compares a complete blob with its name, if nobody has; tells whether they match. Blocks.
    pub(crate) fn prove_now(&self, pin: &Pin) -> Option<bool> {
        let bytes = |sources: &[(PieceSource, u64)], is: fn(&PieceSource) -> bool| -> u64 {
            sources.iter().filter(|(source, _)| is(source)).map(|(_, bytes)| bytes).sum()
        };
        let matches = match pin.prove() {
            Verdict::NotNow => None,
            Verdict::Proved(sources) => {
                self.metrics.finished.inc();
                tracing::info!(
                    digest = %format_args!("sha256:{}", pin.digest()),
                    size = pin.size(),
                    from_registry = bytes(&sources, |source| *source == PieceSource::Registry),
                    from_mirrors = bytes(&sources, |source| matches!(source, PieceSource::Mirror(_))),
                    from_peers = bytes(&sources, |source| matches!(source, PieceSource::Peer(_))),
                    from_before = bytes(&sources, |source| *source == PieceSource::Earlier),
                    "blob finished"
                );
                Some(true)
            }
            Verdict::Mismatch(sources) => {
                self.metrics.digest_mismatches.inc();
                let from: Vec<String> = sources
                    .iter()
                    .map(|(source, bytes)| match source {
                        PieceSource::Registry => format!("the registry: {bytes}"),
                        PieceSource::Mirror(number) => {
                            format!("{}: {bytes}", self.upstream.name(Via::Mirror(*number), "?"))
                        }
                        PieceSource::Peer(peer) => format!("member {peer}: {bytes}"),
                        PieceSource::Earlier => format!("an earlier run: {bytes}"),
                    })
                    .collect();
                tracing::error!(
                    digest = %format_args!("sha256:{}", pin.digest()),
                    size = pin.size(),
                    from = %from.join(", "),
                    "a complete blob does not match its digest; its pieces are dropped and will be read from the registry"
                );
                Some(false)
            }
        };
        pin.store().report();
        matches
    }

    /// Keeps a piece whose bytes are all there; tells whether it is on the disk. Blocks.
    pub(crate) fn commit_now(&self, pin: &Pin, claim: Claim, source: PieceSource) -> bool {
        let piece = claim.piece();
        let length = pin.extent(piece).end - pin.extent(piece).start;
        let room = pin.store().make_room(length);
        let outcome = pin.blob().commit(claim, source, room);
        match &outcome {
            Ok(true) => {}
            Ok(false) => {
                self.metrics.uncached.inc();
                tracing::debug!(digest = %pin.digest(), piece, "no room for a piece within the quota; passed on without keeping it");
            }
            Err(error) => {
                if error.kind() == std::io::ErrorKind::StorageFull {
                    // Too late for this piece; the next ones find room.
                    pin.store().give_up(WINDOW * length);
                }
                self.metrics.uncached.inc();
                tracing::warn!(digest = %pin.digest(), piece, %error, "could not write a piece to the cache; passed on without keeping it");
            }
        }
        pin.store().report();
        matches!(outcome, Ok(true))
    }
}
