//! Admits a request: by a fresh grant, else by the registry's answer, else during an outage by a stale grant.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, FutureExt, Shared, WeakShared};
use http::StatusCode;
use nydus_control::offload::Name;
use nydus_host::sync::lock;
use nydus_scheduler::Authorization;
use nydus_scheduler::protocol::Urgency;

use super::failure::Failure;
use super::outage::{ANONYMOUS_TOKEN, Outages};
use super::public::PublicRecords;
use crate::cache::store::Store;
use crate::counters::{CheckLabel, Metrics};
use crate::origin::error::UpstreamError;
use crate::services::Services;
use crate::settings::Settings;
use crate::tasks::Tasks;
use crate::transfer::Driver;
use crate::transfer::context::FetchContext;
use crate::transfer::readers::Held;
use crate::upstream::Upstreams;

/// Interval between checks at a registry that timed out.
const RECHECK: Duration = Duration::from_secs(5);
/// Registries that are remembered as silent. With `*`, callers choose the names.
const MAX_SILENT: usize = 1024;

type Check = BoxFuture<'static, Result<(u64, Held), Arc<UpstreamError>>>;
/// Running checks by access, hops, `no_peer` and urgency: two mirrors that ask each other must not share one, and a demand does not
/// wait for the check of a prefetch to start its pieces.
type Checks = BTreeMap<([u8; 32], Vec<String>, bool, Urgency), WeakShared<Check>>;

/// A request for a blob, or for a manifest by its digest.
pub(super) struct ContentRequest {
    pub(super) context: Arc<FetchContext>,
    pub(super) head: bool,
    /// Identifies the caller's credential, which outlives its tokens.
    pub(super) mark: Option<[u8; 32]>,
    /// The caller, if it is this node's nydusd.
    pub(super) daemon: Option<Name>,
    /// The size, if another front end has admitted the caller.
    pub(super) admitted: Option<u64>,
    /// A range has the rest of the blob fetched.
    pub(super) prefetches: bool,
}

/// Authorizes requests for blobs and manifests.
#[derive(Debug)]
pub(super) struct Admission {
    driver: Arc<Driver>,
    store: Arc<Store>,
    upstreams: Arc<Upstreams>,
    metrics: Arc<Metrics>,
    tasks: Tasks,
    outages: Arc<Outages>,
    records: Arc<PublicRecords>,
    headers_within: Duration,
    checks: Mutex<Checks>,
    /// Registries whose last request timed out, and when.
    silent: Mutex<HashMap<String, Instant>>,
}

impl Admission {
    pub(super) fn new(
        services: &Services,
        settings: &Settings,
        outages: &Arc<Outages>,
        records: &Arc<PublicRecords>,
    ) -> Arc<Self> {
        Arc::new(Self {
            driver: services.driver.clone(),
            store: services.store.clone(),
            upstreams: services.upstreams.clone(),
            metrics: services.metrics.clone(),
            tasks: services.tasks.clone(),
            outages: outages.clone(),
            records: records.clone(),
            headers_within: settings.timeouts.headers,
            checks: Mutex::default(),
            silent: Mutex::default(),
        })
    }

    /// Returns the size of the content if the caller may read it, and the pieces of the bytes `first` that are in flight by then.
    pub(super) async fn admit(
        self: &Arc<Self>,
        content: &ContentRequest,
        first: Option<Range<u64>>,
    ) -> Result<(u64, Held), Failure> {
        let ContentRequest { context, mark, admitted, .. } = content;
        if let Some(size) = admitted {
            return Ok((*size, Held::new()));
        }
        let count = |result| self.metrics.checks.get_or_create(&CheckLabel { result }).inc();
        let known = self.driver.auth_cache(|cache, now| match cache.lookup(&context.access, now) {
            Authorization::Unknown => match cache.lookup(&context.access.by(ANONYMOUS_TOKEN), now) {
                Authorization::Fresh(size) | Authorization::Stale(size) => {
                    Authorization::Stale(size).max(cache.lookup(&context.access.by(*mark), now))
                }
                Authorization::Unknown => cache.lookup(&context.access.by(*mark), now),
            },
            known => known,
        });
        let mut stale = match known {
            Authorization::Fresh(Some(size)) => {
                count("remembered");
                self.outages.probe_content(context, size);
                return Ok((size, Held::new()));
            }
            Authorization::Fresh(size) | Authorization::Stale(size) => {
                size.or_else(|| self.store.held(&context.digest()).map(|pin| pin.size()))
            }
            Authorization::Unknown => None,
        };
        if stale.is_none() && lock(&self.silent).contains_key(context.registry()) {
            stale = self.records.public_size(context).await;
        }
        if let Some(size) = stale.filter(|_| self.is_silent(content)) {
            count("unknown_but_known_before");
            return Ok((size, Held::new()));
        }
        let waits_for_whole = context.whole && stale.is_none();
        let checked = self.check_in_time(content, first, waits_for_whole).await;
        if stale.is_none() && checked.as_ref().is_err_and(|error| !error.is_refusal()) {
            stale = self.records.public_size(context).await;
        }
        match (checked, stale) {
            (Ok(granted), _) => {
                count("granted");
                self.outages.probe_content(context, granted.0);
                Ok(granted)
            }
            (Err(error), _) if error.is_refusal() => {
                count("denied");
                // A 401 concerns the token, missing or expired, and not the credential.
                let is_about_token = matches!(*error, UpstreamError::Refused { status: StatusCode::UNAUTHORIZED, .. });
                if mark.is_some() && !is_about_token && context.credential.authorization.is_some() {
                    self.driver.auth_cache(|cache, _| cache.revoke(&context.access.by(*mark)));
                }
                Err(Failure::Upstream(error))
            }
            (Err(error), Some(size)) => {
                if error.is_timeout() {
                    self.note_silence(context.registry());
                }
                count("unknown_but_known_before");
                tracing::debug!(%error, path = context.path, "registry unavailable; using a stale grant");
                Ok((size, Held::new()))
            }
            (Err(error), None) => {
                count("unknown");
                Err(if let UpstreamError::Busy { .. } | UpstreamError::Unlisted { .. } = *error {
                    Failure::Upstream(error)
                } else {
                    Failure::Unchecked(error)
                })
            }
        }
    }

    /// Times out with the headers timeout, unless the caller wants the whole blob and has no grant to fall back on.
    async fn check_in_time(
        self: &Arc<Self>,
        content: &ContentRequest,
        first: Option<Range<u64>>,
        waits_for_whole: bool,
    ) -> <Check as Future>::Output {
        let begun = Instant::now();
        let limit = self.headers_within;
        let check = self.check(content, first.clone());
        if !waits_for_whole {
            let silent = |_| UpstreamError::Silent { by: content.context.registry().to_owned(), limit };
            return tokio::time::timeout(limit, check).await.map_err(silent)?;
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

    /// Records that a request to `registry` has timed out.
    pub(super) fn note_silence(&self, registry: &str) {
        let mut silent = lock(&self.silent);
        if silent.len() >= MAX_SILENT {
            silent.clear();
        }
        silent.insert(registry.to_owned(), Instant::now());
    }

    /// Whether the registry's last check timed out. Stale grants are then used at once, and it is asked again in the background.
    fn is_silent(self: &Arc<Self>, content: &ContentRequest) -> bool {
        match lock(&self.silent).get_mut(content.context.registry()) {
            None => return false,
            Some(asked) if asked.elapsed() < RECHECK => return true,
            Some(asked) => *asked = Instant::now(),
        }
        self.tasks.spawn(
            self.driver.authorizer().check_in_background(content.context.access.object, self.check(content, None)),
        );
        true
    }

    /// Callers share a check, so that only the first fetches pieces before the registry has answered.
    fn check(self: &Arc<Self>, content: &ContentRequest, first: Option<Range<u64>>) -> Shared<Check> {
        let this = self.clone();
        let context = content.context.clone();
        let mark = content.mark;
        let mut checks = lock(&self.checks);
        let key = (context.key, context.hops.clone(), context.no_peer, context.urgency);
        if let Some(check) = checks.get(&key).and_then(WeakShared::upgrade) {
            return check;
        }
        let own_key = key.clone();
        let check = async move {
            let answer = this.driver.authorizer().authorize(&context, first).await;
            if answer.as_ref().err().is_none_or(|error| error.is_refusal()) {
                lock(&this.silent).remove(context.registry());
            }
            if let (Ok(_), Some(mark)) = (&answer, mark) {
                this.driver.auth_cache(|cache, now| cache.extend_to_mark(&context.access, mark, now));
            }
            lock(&this.checks).remove(&own_key);
            answer
        };
        let check = check.boxed().shared();
        checks.retain(|_, other| other.upgrade().is_some());
        checks.extend(check.downgrade().map(|weak| (key, weak)));
        check
    }
}
