//! Reading from the registry, as the home of a group or in its stead.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use http::{Method, StatusCode};
use nydus_rafs::Digest;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::inflight::Owner;
use super::{Driver, DriverState, narrow};
use crate::cache::inflight::{FetchGroup, InflightPiece};
use crate::cache::store::Pin;
use crate::cluster::SignedAttestation;
use crate::proxy::request::is_repo;
use crate::transfer::fetch::{FetchContext, READERS_FIRST};
use crate::transfer::upstream::{Answer, Call, UpstreamError, Via};
use nydus_registry::registry::head::{content_range, length, no_blob};
use nydus_scheduler::Object;
use nydus_scheduler::grid::PIECE;
use nydus_scheduler::port::{Caller, Credential, Event, ReadEnd, RegistryReadId, Verdict};
use nydus_scheduler::protocol::Origin;

/// How often the swarm hears that bytes come.
const STEP: u64 = 64 << 10;

/// A request that is out.
#[derive(Debug)]
pub(super) struct Read {
    pub(super) task: AbortHandle,
    pub(super) digest: Digest,
    pub(super) pieces: Range<u32>,
    caller: Caller,
    origin: Origin,
    /// What the registry said about that, once it has.
    said: watch::Receiver<Option<Verdict>>,
}

impl Read {
    /// Whether its answer tells if `caller` may have the blob.
    pub(super) fn tells(&self, digest: &Digest, caller: Caller, origin: &Origin) -> bool {
        self.digest == *digest && self.caller == caller && self.origin == *origin
    }

    /// Waits for that answer; none if it ends without one.
    pub(super) fn told(&self) -> impl Future<Output = Option<Verdict>> + Send + use<> {
        let mut said = self.said.clone();
        async move { said.wait_for(Option::is_some).await.ok().and_then(|said| *said) }
    }
}

/// A request that is to be made.
struct Plan {
    reading: RegistryReadId,
    object: Object,
    size: Option<u64>,
    registry: String,
    repo: String,
    pieces: Range<u32>,
    /// The beginning of the first piece, which came before.
    begun: Vec<Bytes>,
    /// Whether all of the blob is taken if no part is given.
    all: bool,
    /// Whose token it is read with.
    context: Option<Arc<FetchContext>>,
    said: watch::Sender<Option<Verdict>>,
}

/// How a request went that did not fail.
enum Outcome {
    /// All pieces are here.
    Read,
    /// The registry would send all of the blob instead.
    Undivided,
}

impl Driver {
    #[expect(clippy::too_many_arguments, reason = "they are the fields of one output")]
    pub(super) fn read(
        self: &Arc<Self>,
        state: &mut DriverState,
        reading: RegistryReadId,
        object: Object,
        size: Option<u64>,
        origin: &Origin,
        pieces: Range<u32>,
        offset: u32,
        credential: Credential,
        all: bool,
    ) {
        let context = match credential {
            Credential::Own => None,
            Credential::Caller(caller) => {
                // A token is shown to the registry that its owner named, and to no other.
                let of = |context: &&Arc<FetchContext>| {
                    context.caller == Some(caller) && *super::origin(&context.registry, &context.repo) == **origin
                };
                let found = state.wants.values().map(|wanted| &wanted.context).find(of).cloned();
                if found.is_none() {
                    // The caller is gone, and its token with it.
                    state.events.push_back(Event::ReadEnded { reading, end: ReadEnd::Denied });
                    return;
                }
                found
            }
        };
        let Some((registry, repo)) = origin.split_once('/').filter(|(_, repo)| is_repo(repo)) else {
            state.events.push_back(Event::ReadEnded { reading, end: ReadEnd::Failed });
            return;
        };
        let (registry, repo) = (registry.to_owned(), repo.to_owned());
        let range = pieces.clone();
        tracing::debug!(digest = %object.0, ?pieces, ?credential, "reading the registry");
        let inflight = state.inflight.inflight(&object.0, pieces.start).filter(|_| offset > 0);
        let begun = inflight.map(|inflight| inflight.segments()).unwrap_or_default();
        let (sender, said) = watch::channel(None);
        let caller = context.as_ref().and_then(|context| context.caller);
        let plan = Plan { reading, object, size, registry, repo, pieces, begun, all, context, said: sender };
        let own = self.clone();
        let task = self.spawn(async move {
            let outcome = own.carry_reading_out(&plan).await;
            let mut state = own.state();
            let end = match outcome {
                Ok(Outcome::Read) => ReadEnd::Finished,
                Ok(Outcome::Undivided) => ReadEnd::RangesIgnored,
                Err(error) => {
                    let end = match &error {
                        UpstreamError::Refused { status, .. } if [401, 403, 404].contains(&status.as_u16()) => {
                            ReadEnd::Denied
                        }
                        UpstreamError::Busy { retry_after, .. } => {
                            ReadEnd::RateLimited(retry_after.unwrap_or(std::time::Duration::from_secs(1)))
                        }
                        // Another 4xx is about this object, such as a range behind its end.
                        UpstreamError::Invalid { .. } | UpstreamError::Refused { .. } => ReadEnd::Invalid,
                        _ => ReadEnd::Failed,
                    };
                    // Members may ask for anything; what is told to nobody is not remembered.
                    if state.wants.values().any(|wanted| wanted.digest == plan.object.0) {
                        state.errors.insert(plan.object.0, Arc::new(error));
                    }
                    end
                }
            };
            state.reading.remove(&plan.reading);
            own.feed_all(&mut state, [Event::ReadEnded { reading: plan.reading, end }]);
            if end == ReadEnd::Denied {
                plan.said.send_replace(Some(Verdict::Denied));
            }
            state.inflight.give_back(Owner::Read(plan.reading), |_, _| None);
        });
        let origin = origin.clone();
        state.reading.insert(reading, Read { task, digest: object.0, pieces: range, caller, origin, said });
    }

    async fn carry_reading_out(self: &Arc<Self>, plan: &Plan) -> Result<Outcome, UpstreamError> {
        let upstream = &self.fetcher.upstream;
        let invalid = |reason: String| UpstreamError::Invalid { by: plan.registry.clone(), reason };
        let path = format!("/v2/{}/blobs/sha256:{}", plan.repo, plan.object.0);
        let begun: u64 = plan.begun.iter().map(|bytes| bytes.len() as u64).sum();
        let from = u64::from(plan.pieces.start) * PIECE + begun;
        let to = u64::from(plan.pieces.end) * PIECE;
        let to = plan.size.map_or(to, |size| size.min(to));
        let call = Call {
            method: Method::GET,
            registry: &plan.registry,
            repo: &plan.repo,
            path: &path,
            range: Some(from..to),
            accept: None,
            authorization: plan.context.as_ref().and_then(|context| context.authorization.as_ref()),
            whole: plan.context.as_ref().is_some_and(|context| context.whole),
            takes_all: plan.all,
            hops: &[],
        };
        let mut answer = upstream.send(Via::Registry, &call).await?;
        if let Some(reason) = no_blob(&answer.headers) {
            return Err(invalid(format!("answers a range {reason}")));
        }
        if answer.ignores_range(&(from..to)) {
            tracing::debug!(digest = %plan.object.0, pieces = ?plan.pieces, "the registry sends the whole blob, which another member takes");
            if let Some(size) = length(&answer.headers) {
                self.learn_size(&mut self.state(), plan.object, size);
                plan.said.send_replace(Some(Verdict::Granted));
            }
            return Ok(Outcome::Undivided);
        }
        let (start, size) = match answer.status {
            StatusCode::PARTIAL_CONTENT => match content_range(&answer.headers) {
                Some((got, total)) if got.start == from => (from, total.or(plan.size)),
                got => return Err(invalid(format!("answers the range from {from} with {got:?}"))),
            },
            StatusCode::OK => (0, length(&answer.headers).or(plan.size)),
            status => return Err(invalid(format!("answers a range with {status}"))),
        };
        let digest = plan.object.0;
        if let Some(size) = size {
            self.confirm_size(digest, size);
        }
        let Some(size) = size.filter(|size| plan.size.is_none_or(|known| known == *size)) else {
            return Err(invalid(format!("says {size:?} where the blob has {:?} bytes", plan.size)));
        };
        let pin = self
            .store
            .pin(digest, size)
            .ok_or_else(|| invalid("disagrees with others about the size of the blob".into()))?;
        if plan.size.is_none() {
            self.learn_size(&mut self.state(), plan.object, size);
        }
        if answer.brings_all() {
            self.take_all(plan, &pin);
        }
        let end = pin.pieces().min(u64::from(plan.pieces.end));
        let mut at = start;
        let mut rest = Bytes::new();
        for piece in u64::from(plan.pieces.start)..end {
            self.receive_piece(plan, &pin, piece, &mut answer, &mut at, &mut rest).await?;
        }
        Ok(Outcome::Read)
    }

    /// Brings all of a blob into the cache that the registry sends where a part was asked for: it would send it again.
    fn take_all(self: &Arc<Self>, plan: &Plan, pin: &Pin) {
        self.feed(Event::RangesIgnored { object: plan.object });
        let digest = plan.object.0;
        let context = plan.context.clone().unwrap_or_else(|| {
            Arc::new(FetchContext {
                registry: plan.registry.clone(),
                repo: plan.repo.clone(),
                path: format!("/v2/{}/blobs/sha256:{digest}", plan.repo),
                authorization: None,
                key: digest.0,
                hops: Vec::new(),
                no_peer: false,
                verifies: true,
                caller: None,
                prefetch: false,
                whole: true,
            })
        });
        let (own, pin) = (self.clone(), pin.clone());
        self.spawn(async move { own.fetcher.fill(&pin, &context).await });
    }

    /// Takes the bytes of one piece; `at` is where the next ones belong, `rest` those that came already.
    async fn receive_piece(
        self: &Arc<Self>,
        plan: &Plan,
        pin: &Pin,
        piece: u64,
        answer: &mut Answer,
        at: &mut u64,
        rest: &mut Bytes,
    ) -> Result<(), UpstreamError> {
        let Some(number) = narrow(piece) else { return Ok(()) };
        let (extent, digest) = (pin.extent(piece), plan.object.0);
        let inflight = self.inflight(plan.reading, pin, number);
        // Of what the registry sends, whoever fills the piece meanwhile: that is what we sign.
        let mut hash = blake3::Hasher::new();
        // A host that ignores ranges sends it again.
        for bytes in plan.begun.iter().filter(|_| *at > extent.start) {
            hash.update(bytes);
        }
        let mut told = 0;
        while *at < extent.end {
            if rest.is_empty() {
                *rest = self.fetcher.upstream.next(answer).await?.ok_or_else(|| UpstreamError::Invalid {
                    by: plan.registry.clone(),
                    reason: "ended the body early".into(),
                })?;
                self.limits.source.take(rest.len() as u64).await;
            }
            // A host that ignores ranges sends what is before it, too.
            let skip = extent.start.saturating_sub(*at).min(rest.len() as u64);
            if skip > 0 {
                let _ = rest.split_to(usize::try_from(skip).unwrap_or(usize::MAX));
                *at += skip;
                continue;
            }
            let take = (extent.end - *at).min(rest.len() as u64);
            let bytes = rest.split_to(usize::try_from(take).unwrap_or(usize::MAX));
            let place = *at - extent.start;
            *at += take;
            if let Some(inflight) = &inflight {
                inflight.go_on(place, &bytes);
            }
            let got = *at - extent.start;
            let at_once = told == 0;
            // Of its end the swarm hears below.
            if told == 0 || (got >= told + STEP && *at < extent.end) {
                told = got;
                let got = u32::try_from(got).unwrap_or(u32::MAX);
                self.feed(Event::ReadBytes { reading: plan.reading, piece: number, got });
                plan.said.send_replace(Some(Verdict::Granted));
            }
            if *at == extent.end {
                self.let_readers_go_first(at_once).await;
            }
            hash.update(&bytes);
        }
        let sum = *hash.finalize().as_bytes();
        if let Some(inflight) = &inflight {
            inflight.know(sum);
        }
        if inflight.is_none() && pin.ready(piece).is_some_and(|(stored, _)| stored != sum) {
            // What a member gave, or what lies here from an earlier life, is not what the registry has.
            pin.drop_piece(piece);
            self.feed(Event::Corrupt { object: plan.object, pieces: std::iter::once(number).collect() });
            return Ok(());
        }
        if let Some(node) = self.node() {
            self.attestations.note(&digest, number, SignedAttestation::sign(node.identity(), &digest, number, sum));
        }
        self.feed(Event::ReadPiece { reading: plan.reading, piece: number, sum });
        Ok(())
    }

    /// Lets those have the last bytes of a piece who wait for them: its hash and signature take longer than the rest of their way.
    async fn let_readers_go_first(&self, at_once: bool) {
        // A caller that slept until now wakes up on this processor, which the system expects to be free in a moment.
        if at_once && !self.wants_proof() && self.state().uploads.is_empty() {
            tokio::time::sleep(READERS_FIRST).await;
        } else {
            tokio::task::yield_now().await;
        }
    }

    /// Returns where the bytes of a piece go; none if it is here already, or the request is over.
    fn inflight(&self, reading: RegistryReadId, pin: &Pin, piece: u32) -> Option<Arc<InflightPiece>> {
        let mut state = self.state();
        if !state.reading.contains_key(&reading) {
            // Stopped a moment ago, and its task runs on until it waits: nobody would give back what it claimed now.
            return None;
        }
        let digest = pin.digest();
        if state.inflight.inflight(&digest, piece).is_none() {
            // For others: nobody here has claimed it.
            let launch = FetchGroup::new([0; 32], true);
            let within = u64::from(piece)..u64::from(piece) + 1;
            let claim = pin.blob().claim(within, &launch).0.pop()?;
            state.inflight.insert(&digest, claim, Owner::Read(reading));
        }
        state.inflight.inflight(&digest, piece)
    }
}
