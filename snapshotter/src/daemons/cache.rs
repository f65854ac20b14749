//! Tells each nydusd the limits of its cache, when each image completes, and how many containers each image has: it
//! evicts images without any first.
//!
//! One task for each daemon sends what differs from the database, so reports arrive in order and no call waits for
//! them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use nydus_host::backoff::doubling;
use nydus_host::space::Limits;
use nydusd::api::cache::{CacheChange, CacheReport};
use nydusd::api::client::{Client, ClientError};
use nydusd::config::Template;
use tokio::sync::watch;

use super::Report;
use super::daemon::{Daemon, State, image_at};
use crate::jobs;
use crate::meta::{Instance, Meta};
use crate::repositories::Repositories;
use crate::status::SnapshotError;
use crate::{blocking, labels};

/// An image takes at most 70 bytes, and nydusd accepts 51,200.
const IMAGES_PER_REQUEST: usize = 700;
/// First and longest delay after a failure.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// How long a scrape waits for nydusd. Prometheus waits 10 s by default.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(2);

/// What a daemon knows, or is being sent.
#[derive(Debug, Default)]
pub(super) struct Reported {
    limits: bool,
    /// With each image's `complete_after`.
    pub(super) containers: HashMap<u64, (u32, Option<u32>)>,
}

#[derive(Debug, thiserror::Error)]
enum ReportError {
    #[error("{}", .0.full_text())]
    Records(#[from] SnapshotError),
    #[error(transparent)]
    Call(#[from] ClientError),
}

/// How far an image is from needing no registry, the worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Completeness {
    /// It is in use, and its completion has failed.
    Blocked,
    Lazy,
    Complete,
}

pub(crate) struct CacheReports {
    meta: Arc<Meta>,
    repositories: Arc<Repositories>,
    /// These two are the template's.
    limits: Limits,
    complete_after: Option<u32>,
    /// Signals that a daemon may have to be told something.
    pub(super) unreported: watch::Sender<()>,
}

impl CacheReports {
    pub(super) fn new(meta: Arc<Meta>, repositories: Arc<Repositories>, template: &Template) -> Self {
        let extensions = template.extensions();
        Self {
            meta,
            repositories,
            limits: extensions.cache_limits.unwrap_or_default(),
            complete_after: extensions.complete_after,
            unreported: watch::Sender::default(),
        }
    }

    /// Reports the new numbers of containers in the background.
    pub(crate) fn containers_changed(&self) {
        self.unreported.send_replace(());
    }

    /// Returns the limits of the template.
    pub(crate) fn limits(&self) -> Limits {
        self.limits
    }

    /// Returns after how many seconds of use an image is fetched whole. Follows the current template, which a mounted
    /// image may not have. Blocks.
    pub(crate) fn complete_after(&self, image: u64) -> Result<Option<u32>, SnapshotError> {
        let wishes = self.meta.sharers(image)?.complete_after;
        if wishes.is_empty() {
            let record = self.meta.by_id(image)?;
            let labelled = record.and_then(|record| labels::complete_after(&record.labels)?.ok());
            return Ok(labelled.unwrap_or(self.complete_after));
        }
        let time = |wish: &Option<String>| {
            wish.as_deref()
                .and_then(|text| labels::parse_complete_after(text).ok())
                .unwrap_or(self.complete_after)
        };
        // The earliest counts, so that no image keeps another lazy, or its layer indexes unchecked.
        Ok(wishes.iter().filter_map(time).min())
    }

    /// Returns whether each image of `reports` is complete, by name. Two snapshots have one name after a tag has moved.
    /// Blocks.
    pub(crate) fn completeness(
        &self,
        reports: &[(String, CacheReport)],
    ) -> Result<BTreeMap<String, Completeness>, SnapshotError> {
        let mut all = BTreeMap::new();
        for (instance, own) in self.by_instance(reports)? {
            let name = instance.image.unwrap_or_else(|| format!("snapshot {}", instance.id));
            let worst = all.entry(name).or_insert(own);
            *worst = own.min(*worst);
        }
        Ok(all)
    }

    /// The same for each mounted image. Blocks.
    pub(crate) fn by_instance(
        &self,
        reports: &[(String, CacheReport)],
    ) -> Result<Vec<(Instance, Completeness)>, SnapshotError> {
        let mut all = Vec::new();
        for (daemon, report) in reports {
            for (mountpoint, is_complete) in report.directories.iter().flat_map(|directory| &directory.complete) {
                let Some((instance, _)) = image_at(&self.meta, daemon, mountpoint)? else {
                    continue;
                };
                let own = match is_complete {
                    true => Completeness::Complete,
                    false if report.cannot_complete.contains_key(mountpoint) => Completeness::Blocked,
                    false => Completeness::Lazy,
                };
                all.push((instance, own));
            }
        }
        Ok(all)
    }

    /// Tells a daemon after each change which images are in use, so that it evicts the others first. Never returns.
    pub(super) async fn keep_reporting(self: &Arc<Self>, daemon: &Daemon) {
        let mut unreported = self.unreported.subscribe();
        let mut images = self.repositories.changes();
        let mut backoff = doubling(RETRY_DELAYS);
        let mut warned = false;
        let mut have_images_changed = true;
        loop {
            match self.report_changes(daemon, have_images_changed).await {
                Ok(()) => {
                    backoff = doubling(RETRY_DELAYS);
                    warned = false;
                    let change = async {
                        tokio::select! {
                            changed = unreported.changed() => changed.map(|()| false),
                            changed = images.changed() => changed.map(|()| true),
                        }
                    };
                    have_images_changed = jobs::idle(change).await.expect("`self` has the senders");
                }
                Err(error) => {
                    // It is unknown what has arrived, so the next attempt sends everything.
                    daemon.lock().reported = Reported::default();
                    let delay = backoff.delay();
                    // Shorter failures are part of every failover.
                    if delay == RETRY_DELAYS.1 && daemon.alive() && !std::mem::replace(&mut warned, true) {
                        tracing::warn!(
                            daemon = daemon.name,
                            %error,
                            "cannot tell nydusd which images are in use; retrying"
                        );
                    }
                    tokio::select! {
                        () = tokio::time::sleep(delay) => {}
                        _ = unreported.changed() => {}
                    }
                }
            }
        }
    }

    /// Sends a daemon what it does not know yet: the cache limits, and for each image the number of its containers and
    /// the time after which it is fetched whole.
    async fn report_changes(self: &Arc<Self>, daemon: &Daemon, have_images_changed: bool) -> Result<(), ReportError> {
        let (images, mut known) = {
            let state = daemon.lock();
            (
                Vec::from_iter(state.mounted.keys().copied()),
                state.reported.containers.clone(),
            )
        };
        if have_images_changed {
            known.clear();
        }
        let count = move |this: &Self| -> Result<Vec<_>, SnapshotError> {
            let counts = this.meta.containers(&images)?.into_iter().map(|keys| keys.len() as u32);
            let with_time = |(image, count): (u64, u32)| match known.get(&image) {
                Some(state) if state.0 == count => Ok((image, *state)),
                _ => Ok((image, (count, this.complete_after(image)?))),
            };
            images.into_iter().zip(counts).map(with_time).collect()
        };
        let mut changed = blocking::on(self, count).await?;
        // Noted before they are sent, so that a mount or a new process in the meantime has them sent again.
        let limits = {
            let State { mounted, reported, .. } = &mut *daemon.lock();
            changed.retain(|(image, state)| reported.containers.insert(*image, *state) != Some(*state));
            reported.containers.retain(|image, _| mounted.contains_key(image));
            !std::mem::replace(&mut reported.limits, true)
        };
        let changed: Vec<_> = changed
            .into_iter()
            .map(|(image, (count, after))| (daemon.path_of(image), count, after))
            .collect();
        for request in requests(limits.then(|| self.limits), &changed) {
            match daemon.client().change_cache(&request).await {
                // Upstream's nydusd does not evict.
                Err(error) if error.is_not_found() => break,
                result => result?,
            }
        }
        Ok(())
    }
}

/// Returns the cache counters of the daemons that respond, by name.
pub(crate) async fn all_counters(daemons: Vec<Report>) -> Vec<(String, CacheReport)> {
    let calls = daemons
        .into_iter()
        .filter(|daemon| daemon.pid.is_some())
        .map(|daemon| async move {
            let client = Client::new(daemon.socket).with_timeout(SCRAPE_TIMEOUT);
            // Without the files: in dedicated mode, every daemon would list the same directory.
            let report = client.get::<CacheReport>("/api/v1/cache?contents=false").await;
            let report = report.inspect_err(|error| tracing::debug!(daemon = daemon.name, %error, "no cache metrics"));
            Some((daemon.name, report.ok()?))
        });
    futures::future::join_all(calls).await.into_iter().flatten().collect()
}

/// The limits come last, so that a lower quota evicts by the current numbers.
fn requests(limits: Option<Limits>, images: &[(String, u32, Option<u32>)]) -> Vec<CacheChange> {
    let parts = images.chunks(IMAGES_PER_REQUEST).map(|part| CacheChange {
        limits: None,
        containers: part.iter().map(|(path, count, _)| (path.clone(), *count)).collect(),
        complete_after: part.iter().map(|(path, _, after)| (path.clone(), *after)).collect(),
    });
    parts
        .chain(limits.map(|limits| CacheChange {
            limits: Some(limits),
            ..CacheChange::default()
        }))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_images_fit_the_body_limit() {
        let containers: Vec<_> = (0..5000)
            .map(|number| (format!("/{}", u64::MAX - number), u32::MAX, Some(u32::MAX)))
            .collect();
        let all = requests(Some(Limits::default()), &containers);
        assert!(
            all.iter()
                .all(|request| serde_json::to_vec(request).expect("JSON").len() <= 51_200)
        );
        assert_eq!(all.iter().map(|request| request.containers.len()).sum::<usize>(), 5000);
        assert_eq!(all.last().and_then(|request| request.limits), Some(Limits::default()));
        assert_eq!(requests(None, &[]), []);
    }
}
