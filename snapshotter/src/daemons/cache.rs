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
use nydus_node::jobs;
use nydusd_api::cache::{CacheChange, CacheReport, Completion};
use nydusd_api::client::{Client, ClientError};
use nydusd_api::config::Template;
use tokio::sync::watch;

use super::Report;
use super::daemon::{Daemon, State, image_at};
use super::schedule::Schedule;
use crate::blocking;
use crate::meta::{Instance, Meta};
use crate::repositories::Repositories;
use crate::status::SnapshotError;

/// An image takes at most 105 bytes, and nydusd accepts 51,200.
const IMAGES_PER_REQUEST: usize = 480;
/// First and longest delay after a failure.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// How long a scrape waits for nydusd. Prometheus waits 10 s by default.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(2);

/// A daemon's report without the files: in dedicated mode, every daemon would list the same directory.
pub(super) const COUNTERS: &str = "/api/v1/cache?contents=false";

/// What a daemon knows, or is being sent.
#[derive(Debug, Default)]
pub(super) struct Reported {
    limits: bool,
    pub(super) images: HashMap<u64, ImageState>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ImageState {
    containers: u32,
    complete_after: Option<u32>,
    completion: Completion,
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
    schedule: Arc<Schedule>,
    /// The template's.
    limits: Limits,
    /// Signals that a daemon may have to be told something.
    pub(super) unreported: watch::Sender<()>,
}

impl CacheReports {
    pub(super) fn new(
        meta: Arc<Meta>,
        repositories: Arc<Repositories>,
        schedule: Arc<Schedule>,
        template: &Template,
    ) -> Self {
        Self {
            meta,
            repositories,
            schedule,
            limits: template.extensions().cache_limits.unwrap_or_default(),
            unreported: watch::Sender::default(),
        }
    }

    /// Reports the new numbers of containers, and the stages of completions, in the background.
    pub(crate) fn containers_changed(&self) {
        self.unreported.send_replace(());
    }

    /// Returns the limits of the template.
    pub(crate) fn limits(&self) -> Limits {
        self.limits
    }

    /// Signals each mount, and each change of the containers.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.unreported.subscribe()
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
                state.reported.images.clone(),
            )
        };
        if have_images_changed {
            known.clear();
        }
        let count = move |this: &Self| -> Result<Vec<_>, SnapshotError> {
            let counts = this.meta.containers(&images)?.into_iter().map(|keys| keys.len() as u32);
            let describe = |(image, containers): (u64, u32)| {
                let complete_after = match known.get(&image) {
                    Some(state) if state.containers == containers => state.complete_after,
                    _ => this.schedule.complete_after(image)?,
                };
                let state = ImageState {
                    containers,
                    complete_after,
                    completion: this.schedule.stage(image),
                };
                Ok((image, state))
            };
            images.into_iter().zip(counts).map(describe).collect()
        };
        let mut changed = blocking::on(self, count).await?;
        // Noted before they are sent, so that a mount or a new process in the meantime has them sent again.
        let limits = {
            let State { mounted, reported, .. } = &mut *daemon.lock();
            changed.retain(|(image, state)| reported.images.insert(*image, *state) != Some(*state));
            reported.images.retain(|image, _| mounted.contains_key(image));
            !std::mem::replace(&mut reported.limits, true)
        };
        let changed: Vec<_> = changed
            .into_iter()
            .map(|(image, state)| (daemon.path_of(image), state))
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
            let report = client.get::<CacheReport>(COUNTERS).await;
            let report = report.inspect_err(|error| tracing::debug!(daemon = daemon.name, %error, "no cache metrics"));
            Some((daemon.name, report.ok()?))
        });
    futures::future::join_all(calls).await.into_iter().flatten().collect()
}

/// The limits come last, so that a lower quota evicts by the current numbers.
fn requests(limits: Option<Limits>, images: &[(String, ImageState)]) -> Vec<CacheChange> {
    let parts = images.chunks(IMAGES_PER_REQUEST).map(|part| CacheChange {
        limits: None,
        containers: part.iter().map(|(path, it)| (path.clone(), it.containers)).collect(),
        complete_after: part
            .iter()
            .map(|(path, it)| (path.clone(), it.complete_after))
            .collect(),
        completion: part.iter().map(|(path, it)| (path.clone(), it.completion)).collect(),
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
        let longest = ImageState {
            containers: u32::MAX,
            complete_after: Some(u32::MAX),
            completion: Completion::Waiting,
        };
        let containers: Vec<_> = (0..5000)
            .map(|number| (format!("/{}", u64::MAX - number), longest))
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
