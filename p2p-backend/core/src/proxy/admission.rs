//! Admits a request: by a fresh grant, else by the registry's answer, else during an outage by a stale grant. For a
//! manifest or a whole blob no grant is fresh, and a slow registry is no outage.

mod decision;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, FutureExt, Shared, WeakShared};
use nydus_control::offload::Name;
use nydus_host::lru::Lru;
use nydus_host::sync::lock;
use nydus_scheduler::protocol::Urgency;

use super::failure::Failure;
use super::outage::{ANONYMOUS_TOKEN, Outages};
use super::public::PublicRecords;
use super::reachability::Reachability;
use crate::cache::store::Store;
use crate::counters::{CheckLabel, Metrics};
use crate::origin::error::UpstreamError;
use crate::services::Services;
use crate::settings::Settings;
use crate::tasks::Tasks;
use crate::transfer::Driver;
use crate::transfer::context::FetchContext;
use crate::transfer::readers::PieceSubscriptions;
use crate::upstream::refusal::Revocation;
use crate::upstream::{DOWN_FOR, Upstreams, WAIT_WHILE_DOWN};
use decision::{Decision, Facts, RegistryAnswer};

/// Interval between checks at a registry that timed out.
const RECHECK: Duration = Duration::from_secs(5);
/// Registries that are remembered as silent. With `*`, callers choose the names.
const MAX_SILENT: usize = 1024;

type Check = BoxFuture<'static, Result<(u64, PieceSubscriptions), Arc<UpstreamError>>>;
/// Running checks by access, hops, `no_peer` and urgency: two mirrors that ask each other must not share one, and a
/// demand does not wait for the check of a prefetch to start its pieces.
///
/// A check that revalidates also has the time at which it began, so that no later caller shares it.
type Checks = BTreeMap<([u8; 32], Vec<String>, bool, Urgency, Option<Instant>), WeakShared<Check>>;

/// A request for a blob, or for a manifest by its digest.
pub(crate) struct ContentRequest {
    pub context: Arc<FetchContext>,
    pub head: bool,
    /// Identifies the caller's credential, which outlives its tokens.
    pub mark: Option<[u8; 32]>,
    /// The caller, if it is this node's nydusd.
    pub daemon: Option<Name>,
    /// The caller downloads what a node without Shoal would have on its disk already.
    pub(super) is_snapshotter: bool,
    /// The size, if another front end has admitted the caller.
    pub admitted: Option<u64>,
    /// A range has the rest of the blob fetched.
    pub(super) prefetches: bool,
    /// The caller asks the registry itself if the mirror fails.
    pub(super) can_bypass_mirror: bool,
}

impl ContentRequest {
    /// Returns a HEAD request of the mirror itself.
    pub(crate) fn head(context: FetchContext) -> Self {
        Self {
            context: Arc::new(context),
            head: true,
            mark: None,
            daemon: None,
            is_snapshotter: false,
            admitted: None,
            prefetches: false,
            can_bypass_mirror: false,
        }
    }
}

/// Authorizes requests for blobs and manifests.
#[derive(Debug)]
pub(crate) struct Admission {
    driver: Arc<Driver>,
    store: Arc<Store>,
    upstreams: Arc<Upstreams>,
    metrics: Arc<Metrics>,
    tasks: Tasks,
    outages: Arc<Outages>,
    records: Arc<PublicRecords>,
    reachability: Arc<Reachability>,
    headers_within: Duration,
    checks: Mutex<Checks>,
    /// Registries whose last request timed out, and when.
    timed_out_registries: Mutex<Lru<String, Instant, MAX_SILENT>>,
    /// Their repositories that have left a revalidation unanswered, and when. One says nothing about the others.
    down_repositories: Mutex<Lru<(String, String), Instant, MAX_SILENT>>,
}

fn repository_of(context: &FetchContext) -> (String, String) {
    (context.registry().to_owned(), context.call().repo.to_owned())
}

impl Admission {
    pub(crate) fn new(
        services: &Services,
        settings: &Settings,
        outages: &Arc<Outages>,
        records: &Arc<PublicRecords>,
        reachability: &Arc<Reachability>,
    ) -> Arc<Self> {
        Arc::new(Self {
            driver: services.driver.clone(),
            store: services.store.clone(),
            upstreams: services.upstreams.clone(),
            metrics: services.metrics.clone(),
            tasks: services.tasks.clone(),
            outages: outages.clone(),
            records: records.clone(),
            reachability: reachability.clone(),
            headers_within: settings.timeouts.headers,
            checks: Mutex::default(),
            timed_out_registries: Mutex::default(),
            down_repositories: Mutex::default(),
        })
    }

    /// Returns the size of the content if the caller may read it, and the pieces of the bytes `first` that are in
    /// flight by then.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        content: &ContentRequest,
        first: Option<Range<u64>>,
    ) -> Result<(u64, PieceSubscriptions), Failure> {
        let admitted = self.authorize(content, first).await?;
        // The grant may come from the check of another caller with the same password or token.
        if let Some(mark) = content.mark {
            self.driver
                .auth_cache(|cache, now| cache.share_with_mark(&content.context.access, mark, now));
        }
        Ok(admitted)
    }

    async fn authorize(
        self: &Arc<Self>,
        content: &ContentRequest,
        first: Option<Range<u64>>,
    ) -> Result<(u64, PieceSubscriptions), Failure> {
        let context = &content.context;

        // Another front end has already authorized the caller.
        if let Some(size) = &content.admitted {
            return Ok((*size, PieceSubscriptions::new()));
        }
        let cached = self.store.pin_if_awake(&context.digest()).map(|pin| pin.size());
        let facts = |registry, public_size| self.facts(content, registry, cached, public_size);

        // A fresh grant saves asking the registry.
        let mut known = facts(RegistryAnswer::Unasked, None);
        if let Decision::FreshGrant(size) = known.decide()
            && !context.revalidates
        {
            self.count_check("remembered");
            // A background probe learns whether the content is public, which matters in a later outage.
            self.outages.probe_content(context, size);
            return Ok((size, PieceSubscriptions::new()));
        }

        // If the registry's last check timed out, a stale grant or the cluster's record of a public image applies at
        // once, so that not every request waits for a timeout.
        if known.size_granted_in_outage().is_none() && lock(&self.timed_out_registries).contains_key(context.registry())
        {
            known.public_size = self.records.public_size(context).await;
        }
        let in_outage = Facts {
            registry: RegistryAnswer::Failed,
            ..known
        };
        if let Decision::StaleGrant(size) = in_outage.decide()
            && !context.revalidates
            && self.is_silent(content)
        {
            self.count_check("unknown_but_known_before");
            return Ok((size, PieceSubscriptions::new()));
        }

        let limit = self.patience(context, known.size_granted_in_outage().is_some());
        let checked = self.check_in_time(content, first, limit).await;
        let answer = match &checked {
            Ok((size, _)) => RegistryAnswer::Granted(*size),
            Err(error) if error.is_refusal() => RegistryAnswer::Refused,
            Err(_) => RegistryAnswer::Failed,
        };
        // A refusal of another request may have ended the caller's grants meanwhile.
        known = facts(answer, known.public_size);

        // The registry has failed and the caller has no grant, but the image may be recorded as public.
        if known.decide() == Decision::Unknown {
            known.public_size = self.records.public_size(context).await;
        }

        self.conclude(context, checked, known.decide())
    }

    /// Returns how long a caller waits for the registry; none for as long as a whole blob may take to begin.
    fn patience(&self, context: &FetchContext, has_grant: bool) -> Option<Duration> {
        let is_down = || {
            lock(&self.down_repositories)
                .get(&repository_of(context))
                .is_some_and(|at| at.elapsed() < DOWN_FOR)
        };
        match (context.revalidates, has_grant) {
            (_, false) if context.whole => None,
            (true, true) if is_down() => Some(WAIT_WHILE_DOWN),
            (true, _) => Some(self.upstreams.revalidation()),
            (false, _) => Some(self.headers_within),
        }
    }

    /// Adds the grants that apply to the caller at this moment to what else is known.
    fn facts(
        &self,
        content: &ContentRequest,
        registry: RegistryAnswer,
        cached: Option<u64>,
        public_size: Option<u64>,
    ) -> Facts {
        let ContentRequest { context, mark, .. } = content;
        self.driver.auth_cache(|cache, now| {
            let [own, mark, anonymous] = [context.access.caller, *mark, ANONYMOUS_TOKEN]
                .map(|caller| cache.lookup(&context.access.by(caller), now));
            Facts {
                registry,
                own,
                mark,
                anonymous,
                cached,
                public_size,
            }
        })
    }

    /// Carries out the decision that follows a check at the registry.
    ///
    /// Returns the size of the content, and subscriptions to those of the caller's first pieces that are in flight.
    fn conclude(
        &self,
        context: &Arc<FetchContext>,
        checked: <Check as Future>::Output,
        decision: Decision,
    ) -> Result<(u64, PieceSubscriptions), Failure> {
        match (checked, decision) {
            (Ok(granted), _) => {
                self.count_check("granted");
                // A background probe learns whether the content is public, which matters in a later outage.
                self.outages.probe_content(context, granted.0);
                Ok(granted)
            }
            (Err(error), Decision::Refused) => {
                self.count_check("denied");
                Err(Failure::Upstream(error))
            }
            (Err(error), Decision::StaleGrant(size)) => {
                // Further requests then use their stale grants without waiting.
                if error.is_timeout() {
                    lock(&self.timed_out_registries).insert(context.registry().to_owned(), Instant::now());
                }
                self.count_check("unknown_but_known_before");
                tracing::debug!(%error, path = context.path, "registry unavailable; using a stale grant");
                Ok((size, PieceSubscriptions::new()))
            }
            (Err(error), _) => {
                self.count_check("unknown");
                match *error {
                    // A rate limit and a registry that is not configured keep their own status. `Unchecked` gives 503.
                    UpstreamError::Busy { .. } | UpstreamError::Unlisted { .. } => Err(Failure::Upstream(error)),
                    _ => Err(Failure::Unchecked(error)),
                }
            }
        }
    }

    fn count_check(&self, result: &'static str) {
        self.metrics.checks.get_or_create(&CheckLabel { result }).inc();
    }

    /// Takes from a caller what the registry's answer to its own request ends.
    pub(super) fn note_refusal(&self, context: &FetchContext, mark: Option<[u8; 32]>, error: &UpstreamError) {
        let revocation = Revocation::of(error, context.credential.authorization.as_ref());
        self.driver
            .auth_cache(|cache, now| revocation.apply(cache, &context.access, mark, now));
    }

    /// Checks the caller's access at the registry. Without a `limit`, that of a whole blob applies.
    async fn check_in_time(
        self: &Arc<Self>,
        content: &ContentRequest,
        first: Option<Range<u64>>,
        limit: Option<Duration>,
    ) -> <Check as Future>::Output {
        // A caller that can ask the registry itself fails at once if the mirror's last connection has timed out.
        if content.can_bypass_mirror {
            self.reachability.check(content.context.registry())?;
        }

        let begun = Instant::now();
        let check = self.check(content, first.clone());
        if let Some(limit) = limit {
            let context = &content.context;
            let silent = |_| UpstreamError::silent(context.registry(), limit);
            let checked = tokio::time::timeout(limit, check)
                .await
                .unwrap_or_else(|late| Err(silent(late).into()));
            let has_waited = context.revalidates && limit == self.upstreams.revalidation();
            if has_waited && checked.as_ref().is_err_and(|error| error.is_timeout()) {
                self.note_down(context.registry(), context.call().repo);
            }
            return checked;
        }

        let is_early = || begun.elapsed() < self.upstreams.whole_blob() / 2;
        match check.await {
            // The shared check belonged to a caller with a shorter timeout.
            Err(error) if matches!(*error, UpstreamError::Silent { .. }) && is_early() => {
                self.check(content, first).await
            }
            answer => answer,
        }
    }

    /// Records that `registry` has been silent about `repo` for longer than a slow one would be.
    pub(super) fn note_down(&self, registry: &str, repo: &str) {
        lock(&self.timed_out_registries).insert(registry.to_owned(), Instant::now());
        lock(&self.down_repositories).insert((registry.to_owned(), repo.to_owned()), Instant::now());
    }

    /// Whether the registry's last check timed out. Stale grants are then used at once, and it is asked again in the
    /// background.
    fn is_silent(self: &Arc<Self>, content: &ContentRequest) -> bool {
        match lock(&self.timed_out_registries).get_mut(content.context.registry()) {
            None => return false,
            Some(asked) if asked.elapsed() < RECHECK => return true,
            Some(asked) => *asked = Instant::now(),
        }
        self.tasks.spawn(
            self.driver
                .authorizer()
                .check_in_background(content.context.access.object, self.check(content, None)),
        );
        true
    }

    /// Starts or joins the check of a caller's access at the registry. Callers share it, so that only the first fetches
    /// pieces before the registry has answered.
    fn check(self: &Arc<Self>, content: &ContentRequest, first: Option<Range<u64>>) -> Shared<Check> {
        let this = self.clone();
        let context = content.context.clone();
        let mark = content.mark;
        let mut checks = lock(&self.checks);

        // Two mirrors that ask each other must not share a check, and a demand must not wait for that of a prefetch.
        let began = context.revalidates.then(Instant::now);
        let key = (
            context.key,
            context.hops.clone(),
            context.no_peer,
            context.urgency,
            began,
        );
        if let Some(check) = checks.get(&key).and_then(WeakShared::upgrade) {
            return check;
        }

        // The scheduler would answer a reader with the verdict of a check that began before this caller arrived.
        checks.retain(|_, other| other.upgrade().is_some());
        let is_second = context.revalidates && checks.keys().any(|other| other.0 == context.key);
        let first = first.filter(|_| !is_second);

        let own_key = key.clone();
        let check = async move {
            let answer = this.driver.authorizer().authorize(&context, first).await;
            // A peer may have vouched for a public blob, so success says nothing of the registry.
            if let Err(error) = &answer {
                this.reachability.note(context.registry(), Some(error));
            }
            if answer.as_ref().err().is_none_or(|error| error.is_refusal()) {
                lock(&this.timed_out_registries).remove(context.registry());
                lock(&this.down_repositories).remove(&repository_of(&context));
            }
            match (&answer, mark) {
                // The mark identifies the credential, so its grant still serves when an outage prevents new tokens.
                (Ok(_), Some(mark)) => {
                    this.driver
                        .auth_cache(|cache, now| cache.extend_to_mark(&context.access, mark, now));
                }
                (Ok(_), None) => {}
                (Err(error), _) => this.note_refusal(&context, mark, error),
            }
            lock(&this.checks).remove(&own_key);
            answer
        };

        // The table holds weak references, so that a check ends when its last caller leaves.
        let check = check.boxed().shared();
        checks.extend(check.downgrade().map(|weak| (key, weak)));
        check
    }
}
