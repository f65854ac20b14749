//! Other locations of a route's blobs: other repositories of the same image, or a local directory.
//!
//! They are looked up only when a read fails, stalls or is corrupt, so a healthy route pays nothing. After a failure
//! the next location is tried at once. A stalled attempt continues while the next one starts, because its location may
//! be the only one with the blob. All attempts share the read's deadline, and later reads start with the location that
//! succeeded.
//!
//! A route that is told of local copies ([`Route::prefer_local`]) looks them up before its next read, and starts with
//! them.
//!
//! Each location is a separate route, with its own mirrors, health and credential.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{BoxFuture, Fuse, FusedFuture as _, FutureExt as _};
use futures::stream::FuturesUnordered;
use nydus_host::sync::lock;
use nydus_rafs::BlobId;
use serde::{Deserialize, Serialize};
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout_at};

use super::source::{SourceRequest, SourceResponse};
use super::{Avoid, CredentialSource, Reply, Route, RouteOptions, SourceError, Urgency};
use crate::config::Backend;

/// The next location is tried after this long without a byte, or after a quarter of the deadline if that is shorter.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum interval between lookups.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(250);
/// The same for a blob with an equivalent, which is read only once the failure is known.
const EQUIVALENT_LOOKUP_INTERVAL: Duration = Duration::from_millis(25);

/// Lists the current alternatives.
pub(super) type Lookup = Arc<dyn Fn() -> BoxFuture<'static, Result<Vec<Alternative>, String>> + Send + Sync>;

/// Another location of a route's blobs.
#[derive(Debug, Clone)]
pub struct Alternative {
    config: Backend,
    blobs: Option<Vec<BlobId>>,
    credentials: Option<CredentialSource>,
    equivalents: Vec<Equivalent>,
}

/// A layer that is said to have the files of other blobs, at other offsets. Its reader must verify that.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Equivalent {
    /// Its digest, in hex.
    pub blob: String,
    /// Its stored bytes.
    pub size: u64,
    /// The IDs of those blobs.
    pub replaces: Vec<String>,
}

impl Equivalent {
    fn stands_for(&self, blob: &BlobId) -> bool {
        self.replaces.iter().any(|id| id == blob.as_str())
    }
}

/// An [`Equivalent`] at one location.
#[derive(Clone, derive_more::Debug)]
#[debug("EquivalentSource(layer: {layer:?})")]
pub struct EquivalentSource {
    /// What to read.
    pub layer: Equivalent,
    /// Whether it is not at the host of the route that lists it.
    pub is_elsewhere: bool,
    location: Arc<Other>,
    listed_by: Route,
}

impl EquivalentSource {
    /// Whether it is in a directory of this node.
    pub fn is_local(&self) -> bool {
        matches!(self.location.config, Backend::LocalFs(_))
    }

    /// Returns the route to its location, and to no other.
    pub async fn route(&self) -> Result<Route, SourceError> {
        let options = &self.listed_by.0.options;
        self.location
            .route(options, Instant::now() + options.deadline)
            .await
            .cloned()
    }
}

impl Alternative {
    /// Describes a location that holds `blobs`, or all blobs for `None`. `credentials` is called before the first read
    /// from it, and after each refusal.
    pub fn new(config: Backend, blobs: Option<Vec<BlobId>>, credentials: Option<CredentialSource>) -> Self {
        Self {
            config,
            blobs,
            credentials,
            equivalents: Vec::new(),
        }
    }

    /// Adds the equivalent layers that the location holds.
    #[must_use]
    pub fn with_equivalents(self, equivalents: Vec<Equivalent>) -> Self {
        Self { equivalents, ..self }
    }
}

/// The alternatives of one route, and which of them served last.
pub(super) struct Alternatives {
    lookup: Lookup,
    /// When the last lookup began; locked while one runs.
    last_lookup: tokio::sync::Mutex<Option<Instant>>,
    known: Mutex<Known>,
    /// The blobs that were in a local directory after the last [`Route::prefer_local`]; none without such a call.
    local: Mutex<Option<Arc<OnceCell<Vec<BlobId>>>>>,
}

#[derive(Default)]
struct Known {
    /// Each location with the blobs that it holds.
    others: Vec<(Arc<Other>, Option<Vec<BlobId>>)>,
    equivalents: Vec<(Arc<Other>, Equivalent)>,
    served: HashMap<BlobId, Place>,
    /// The first location to try for a blob that was not read yet.
    latest: Place,
}

/// An alternative, opened by its first read.
struct Other {
    config: Backend,
    credentials: Option<CredentialSource>,
    route: OnceCell<Route>,
}

#[derive(Clone, Default)]
enum Place {
    /// The backend of the route's configuration.
    #[default]
    Own,
    Other(Arc<Other>),
}

impl PartialEq for Place {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Own, Self::Own) => true,
            (Self::Other(one), Self::Other(other)) => Arc::ptr_eq(one, other),
            _ => false,
        }
    }
}

impl Alternatives {
    pub(super) fn new(lookup: Lookup) -> Self {
        Self {
            lookup,
            last_lookup: tokio::sync::Mutex::default(),
            known: Mutex::default(),
            local: Mutex::default(),
        }
    }

    /// Returns whether the reads of `blob` start with a local directory. The first call arranges that.
    pub(super) async fn start_locally(&self, blob: &BlobId) -> bool {
        let Some(local) = lock(&self.local).clone() else {
            return false;
        };
        let find = || async {
            if tokio::time::timeout(STALL_TIMEOUT, self.look_up(blob)).await.is_err() {
                tracing::warn!("the local blobs of an image were not listed in time; reading them from its backend");
            }

            // A read starts where its blob was last served, so each local blob is recorded as served by its directory.
            let Known { others, served, .. } = &mut *lock(&self.known);
            let mut found = Vec::new();
            for (other, blobs) in others
                .iter()
                .filter(|(other, _)| matches!(other.config, Backend::LocalFs(_)))
            {
                served.extend(
                    blobs
                        .iter()
                        .flatten()
                        .map(|blob| (blob.clone(), Place::Other(other.clone()))),
                );
                found.extend(blobs.iter().flatten().cloned());
            }
            found
        };
        local.get_or_init(find).await.contains(blob)
    }

    /// Returns the best location for `blob` that is not in `started`.
    fn next(&self, blob: &BlobId, avoid: Avoid, started: &[Place]) -> Option<Place> {
        let known = lock(&self.known);
        let preferred = known.served.get(blob).unwrap_or(&known.latest);
        let holders = known
            .others
            .iter()
            .filter(|(_, blobs)| blobs.as_ref().is_none_or(|blobs| blobs.contains(blob)));
        let places = std::iter::once(Place::Own).chain(holders.map(|(other, _)| Place::Other(other.clone())));
        // After corrupt data, the location that sent it comes last.
        let comes_later = |place: &Place| (place == preferred) == (avoid == Avoid::Mirrors);
        places.filter(|place| !started.contains(place)).min_by_key(comes_later)
    }

    /// Records that `place` has served `blob`; returns whether the preferred location changed. A read that only
    /// followed the preference does not change it: another may have found that location corrupt meanwhile.
    fn note_served(&self, blob: &BlobId, place: Place, was_preferred: bool) -> bool {
        let mut known = lock(&self.known);
        let moved = !was_preferred && *known.served.get(blob).unwrap_or(&known.latest) != place;
        if moved {
            known.latest = place.clone();
        }
        if moved || !known.served.contains_key(blob) {
            known.served.insert(blob.clone(), place);
        }
        moved
    }

    /// Updates the list of the image's other locations. Concurrent reads share one lookup, and the old list stays if it
    /// fails.
    async fn look_up(&self, blob: &BlobId) {
        // An equivalent layer can replace the blob, but only once this read has failed, so the wait is kept short.
        let has_equivalent = lock(&self.known)
            .equivalents
            .iter()
            .any(|(_, layer)| layer.stands_for(blob));
        let interval = if has_equivalent {
            EQUIVALENT_LOOKUP_INTERVAL
        } else {
            LOOKUP_INTERVAL
        };

        let started = Instant::now();
        let mut last_lookup = self.last_lookup.lock().await;
        // A lookup that is newer than this call makes another needless. Otherwise lookups are `interval` apart.
        match *last_lookup {
            Some(last) if last >= started => return,
            Some(last) => tokio::time::sleep_until(last + interval).await,
            None => {}
        }

        let began = Instant::now();
        match (self.lookup)().await {
            Ok(found) => {
                *last_lookup = Some(began);
                self.replace_known(found);
            }
            Err(why) => {
                // Reads that waited for this lookup do not repeat it one after another.
                *last_lookup = Some(Instant::now());
                tracing::warn!(why, "cannot look up other sources of the image");
            }
        }
    }

    /// Replaces the list of alternatives. One that is already known keeps its route.
    fn replace_known(&self, found: Vec<Alternative>) {
        let mut known = lock(&self.known);
        let mut layers = Vec::new();
        let mut others = Vec::new();
        for alternative in found {
            let config = alternative.config;
            let other = match known.others.iter().find(|(other, _)| other.config == config) {
                Some((kept, _)) => kept.clone(),
                None => Arc::new(Other {
                    config,
                    credentials: alternative.credentials,
                    route: OnceCell::new(),
                }),
            };
            layers.extend(alternative.equivalents.into_iter().map(|layer| (other.clone(), layer)));
            others.push((other, alternative.blobs));
        }
        known.others = others;
        known.equivalents = layers;
    }
}

impl Other {
    async fn route(&self, options: &RouteOptions, deadline: Instant) -> Result<&Route, SourceError> {
        let open = || async {
            let credential = match &self.credentials {
                Some(source) => {
                    let answer = timeout_at(deadline, source.current()).await;
                    Some(answer.unwrap_or_else(|_| Err("timed out".to_owned())).map_err(|why| {
                        SourceError::Config(format!("cannot get the credential of another source: {why}"))
                    })?)
                }
                None => None,
            };
            let options = RouteOptions {
                credential,
                renewal: self.credentials.clone(),
                ..options.clone()
            };
            Route::open(&self.config, options)
        };
        let opened = self.route.get_or_try_init(open).await;
        opened.inspect_err(|error| tracing::warn!(%error, "skipping another source of the image"))
    }
}

impl Route {
    /// Has reads start with the local directories among the alternatives. The next read looks them up anew.
    pub fn prefer_local(&self) {
        if let Some(alternatives) = &self.0.alternatives {
            *lock(&alternatives.local) = Some(Arc::default());
        }
    }

    /// Returns the equivalents of `blob` as of the last lookup, which every failed or stalled read makes.
    pub fn equivalents(&self, blob: &BlobId) -> Vec<EquivalentSource> {
        let Some(alternatives) = &self.0.alternatives else {
            return Vec::new();
        };
        let known = lock(&alternatives.known);
        let fitting = known.equivalents.iter().filter(|(_, layer)| layer.stands_for(blob));
        let sources = fitting.map(|(location, layer)| EquivalentSource {
            layer: layer.clone(),
            is_elsewhere: !matches!(&location.config, Backend::Registry(other) if self.host() == Some(&other.host)),
            location: location.clone(),
            listed_by: self.clone(),
        });
        sources.collect()
    }

    /// Looks up the alternatives that hold `blob`.
    pub async fn other_routes(&self, blob: &BlobId, deadline: Instant) -> Vec<Self> {
        let Some(alternatives) = &self.0.alternatives else {
            return Vec::new();
        };
        // The known ones are still worth trying.
        let _late = timeout_at(deadline, alternatives.look_up(blob)).await;
        let mut seen = vec![Place::Own];
        let mut routes = Vec::new();
        while let Some(Place::Other(other)) = alternatives.next(blob, Avoid::Nothing, &seen) {
            routes.extend(other.route(&self.0.options, deadline).await.ok().cloned());
            seen.push(Place::Other(other));
        }
        routes
    }

    /// Tries the configured backend and its alternatives until one succeeds. Returns the configured backend's error if
    /// that was tried; the others are logged. Bytes that `is_valid` rejects are returned only if no location has better
    /// ones.
    pub(super) async fn request_any(
        &self,
        blob: &BlobId,
        request: &SourceRequest<'_>,
        urgency: Urgency,
        is_valid: &(dyn Fn(&[u8]) -> bool + Sync),
    ) -> Result<Reply, SourceError> {
        let began = Instant::now();
        let budget = self.budget(urgency);
        let deadline = began + budget;
        let Some(alternatives) = &self.0.alternatives else {
            return self.request_own(blob, request, urgency, deadline).await;
        };

        // If a local directory has the blob, this makes it the first location to try.
        alternatives.start_locally(blob).await;

        // The caller sees the bytes of the first attempt only: those of two at once would be mixed.
        let flowing = AtomicBool::new(false);
        let note = |_: &[u8]| flowing.store(true, Ordering::Relaxed);
        let show = |bytes: &[u8]| {
            note(bytes);
            request.show(bytes);
        };
        let first = request.with_progress(&show);
        let later = request.with_progress(&note);

        let mut started = Vec::new();
        let mut running = FuturesUnordered::new();
        let mut lookup = std::pin::pin!(Fuse::terminated());
        let mut failure = None;
        let mut rejected = None;
        // Whether to look up more locations once the known ones are started.
        let mut outdated = true;
        loop {
            // Each pass starts one more location, after an attempt has failed or stalled. Stalled attempts go on.
            let in_time = Instant::now() < deadline;
            match alternatives.next(blob, request.avoid(), &started) {
                Some(place) if in_time || started.is_empty() => {
                    let watched = if started.is_empty() { &first } else { &later };
                    running.push(self.request_at(place.clone(), blob, watched, urgency, deadline));
                    started.push(place);
                }
                None if in_time && outdated && lookup.is_terminated() => {
                    lookup.set(timeout_at(deadline, alternatives.look_up(blob)).fuse());
                    outdated = false;
                }
                _ => {}
            }
            if running.is_empty() && lookup.is_terminated() {
                return rejected.ok_or_else(|| failure.expect("an attempt was started, and none has succeeded"));
            }

            let stalled = self.wait_for_stall(request, &flowing, began, budget);
            tokio::select! {
                Some((place, outcome)) = running.next() => match outcome {
                    Ok((reply, route))
                        if matches!(&reply.response, SourceResponse::Bytes { bytes, .. } if !is_valid(bytes)) =>
                    {
                        tracing::debug!(%blob, source = route.place(), "a source of the image sent corrupt data");
                        rejected = Some(reply);
                    }
                    Ok((reply, route)) => {
                        // Later reads start at this location. A read that only followed the preference does not renew
                        // it, because another read may have found that location corrupt meanwhile.
                        let was_preferred = request.avoid() == Avoid::Nothing && place == started[0];
                        if alternatives.note_served(blob, place, was_preferred) {
                            tracing::info!(image = self.place(), source = route.place(), "image source changed");
                        }
                        return Ok(reply);
                    }
                    Err(error) if place == Place::Own || failure.is_none() => failure = Some(error),
                    Err(_) => {}
                },
                _ = &mut lookup => {}
                () = stalled, if !running.is_empty() => outdated = true,
            }
        }
    }

    /// Reads from one location. Returns that location with the outcome, and with a reply the route that gave it.
    async fn request_at(
        &self,
        place: Place,
        blob: &BlobId,
        request: &SourceRequest<'_>,
        urgency: Urgency,
        deadline: Instant,
    ) -> (Place, Result<(Reply, Self), SourceError>) {
        let route = match &place {
            Place::Own => Ok(self),
            Place::Other(other) => other.route(&self.0.options, deadline).await,
        };
        let outcome = match route {
            Ok(route) => route
                .request_own(blob, request, urgency, deadline)
                .await
                .map(|reply| (reply, route.clone())),
            Err(error) => Err(error),
        };
        (place, outcome)
    }

    /// Returns when the running attempts are too slow, so that another location should be tried beside them.
    /// The attempts set `flowing` whenever bytes arrive.
    async fn wait_for_stall(
        &self,
        request: &SourceRequest<'_>,
        flowing: &AtomicBool,
        began: Instant,
        budget: Duration,
    ) {
        // A request that a mirror has queued is not stalled.
        if let Some((_, priority)) = request.deferrable().filter(|_| self.uses_mirror()) {
            priority.raised().await;
        }
        loop {
            tokio::time::sleep(STALL_TIMEOUT.min(budget / 4)).await;
            // A slow transfer must not use up the whole deadline.
            if !flowing.swap(false, Ordering::Relaxed) || began.elapsed() >= budget / 2 {
                break;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::LocalFs;

    fn directory(path: &std::path::Path) -> Backend {
        Backend::LocalFs(LocalFs {
            dir: path.to_str().unwrap().to_owned(),
            ..LocalFs::default()
        })
    }

    fn route(own: &Backend, listed: &Arc<Mutex<Vec<Alternative>>>, lookups: &Arc<Mutex<u32>>) -> Route {
        let listed = listed.clone();
        let lookups = lookups.clone();
        let source = CredentialSource::new(|| async { Ok(crate::credentials::Credential::Anonymous) })
            .with_alternatives(move || {
                *lock(&lookups) += 1;
                std::future::ready(Ok(lock(&listed).clone()))
            });
        Route::open(
            own,
            RouteOptions {
                renewal: Some(source),
                ..RouteOptions::default()
            },
        )
        .unwrap()
    }

    #[tokio::test]
    async fn alternatives_are_used_only_after_failure() {
        let [own, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [here, there, unlisted] = ["here", "there", "unlisted"].map(|name| name.parse::<BlobId>().unwrap());
        std::fs::write(own.path().join("here"), "own").unwrap();
        for name in ["there", "unlisted"] {
            std::fs::write(other.path().join(name), "alt").unwrap();
        }
        let (listed, lookups) = Default::default();
        let route = route(&directory(own.path()), &listed, &lookups);
        let read = async |blob| route.read(blob, 0..3, Urgency::Demand).await;
        assert_eq!(read(&here).await.unwrap(), "own");
        assert_eq!(*lock(&lookups), 0);

        read(&there).await.unwrap_err();
        lock(&listed).push(Alternative::new(
            directory(other.path()),
            Some(vec![there.clone()]),
            None,
        ));
        assert_eq!(read(&there).await.unwrap(), "alt", "a failure is not cached");
        assert_eq!(route.size(&there).await.unwrap(), 3);
        assert_eq!(
            route
                .stream(&there, Urgency::Demand)
                .await
                .unwrap()
                .next()
                .await
                .unwrap()
                .unwrap(),
            "alt"
        );
        assert_eq!(read(&here).await.unwrap(), "own");
        assert_eq!(*lock(&lookups), 2);

        let error = read(&unlisted).await.unwrap_err().to_string();
        assert!(error.contains(own.path().to_str().unwrap()), "{error}");
    }

    #[tokio::test]
    async fn preferred_local_blobs_come_first_until_lost() {
        let [own, local] = ["own", "alt"].map(|text| {
            let dir = tempfile::tempdir().unwrap();
            for name in ["listed", "unlisted"] {
                std::fs::write(dir.path().join(name), text).unwrap();
            }
            dir
        });
        let listed = vec![Alternative::new(
            directory(local.path()),
            Some(vec!["listed".parse().unwrap()]),
            None,
        )];
        let route = route(&directory(own.path()), &Arc::new(Mutex::new(listed)), &Arc::default());
        route.prefer_local();
        let read = async |blob: &str| route.read(&blob.parse().unwrap(), 0..3, Urgency::Demand).await.unwrap();
        assert_eq!(read("listed").await, "alt");
        assert_eq!(read("unlisted").await, "own");
        std::fs::write(local.path().join("listed"), "").unwrap();
        assert_eq!(read("listed").await, "own");
    }

    #[tokio::test]
    async fn corrupt_sources_give_way_to_valid_one() {
        let blob: BlobId = "b".parse().unwrap();
        let [own, others @ ..] = ["own", "bad", "yes", "odd"].map(|text| {
            let dir = tempfile::tempdir().unwrap();
            std::fs::write(dir.path().join("b"), text).unwrap();
            dir
        });
        let listed = others
            .iter()
            .map(|dir| Alternative::new(directory(dir.path()), None, None))
            .collect();
        let route = route(&directory(own.path()), &Arc::new(Mutex::new(listed)), &Arc::default());
        let priority = Urgency::Demand.into();
        let served = route
            .read_again(&blob, 0..3, Urgency::Demand, &priority, &|bytes| bytes == b"yes")
            .await;
        assert_eq!(served.unwrap().bytes, "yes");
        route
            .read_again(&blob, 0..3, Urgency::Demand, &priority, &|_| false)
            .await
            .unwrap();
        assert_eq!(route.read(&blob, 0..3, Urgency::Demand).await.unwrap(), "yes");
    }

    #[tokio::test]
    async fn last_source_is_preferred_unless_corrupt() {
        let [own, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let blob: BlobId = "b".parse().unwrap();
        std::fs::write(other.path().join("b"), "alt").unwrap();
        let listed = Arc::new(Mutex::new(vec![Alternative::new(directory(other.path()), None, None)]));
        let route = route(&directory(own.path()), &listed, &Arc::default());
        let read = async |avoid| {
            route
                .read_from(&blob, 0..3, Urgency::Demand, avoid)
                .await
                .unwrap()
                .bytes
        };
        assert_eq!(read(Avoid::Nothing).await, "alt");
        std::fs::write(own.path().join("b"), "own").unwrap();
        assert_eq!(read(Avoid::Nothing).await, "alt");
        assert_eq!(read(Avoid::Mirrors).await, "own");
    }
}
