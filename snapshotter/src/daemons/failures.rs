//! Collects the failed reads of all daemons, by image and cause.

use std::collections::BTreeMap;
use std::time::Duration;

use nydusd_api::client::Client;
use nydusd_api::failures::Failure;

use super::Daemons;
use super::daemon::image_at;
use crate::blocking;
use crate::meta::Meta;
use crate::status::SnapshotError;

/// How long a daemon has to respond. Prometheus waits 10 s by default.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The reads of one image that failed for one cause, since its nydusd started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FailedReads {
    pub(crate) image: String,
    /// The snapshots with that name whose reads have failed.
    pub(crate) snapshots: Vec<u64>,
    pub(crate) cause: String,
    pub(crate) count: u64,
    /// The last one.
    pub(crate) error: String,
    /// Seconds since the last one.
    pub(crate) age: u64,
}

/// Collects the failed reads of all daemons. Omits daemons that do not respond.
pub(crate) async fn failed_reads(daemons: &Daemons) -> Vec<FailedReads> {
    let calls = daemons
        .report()
        .into_iter()
        .filter(|daemon| daemon.pid.is_some())
        .map(|daemon| async move {
            let failures = Client::new(daemon.socket).with_timeout(TIMEOUT).failures().await;
            let failures =
                failures.inspect_err(|error| tracing::debug!(daemon = daemon.name, %error, "no failure metrics"));
            failures
                .unwrap_or_default()
                .into_iter()
                .map(move |failure| (daemon.name.clone(), failure))
        });
    let failures: Vec<_> = futures::future::join_all(calls).await.into_iter().flatten().collect();
    if failures.is_empty() {
        return Vec::new();
    }
    blocking::on(&daemons.inner.meta, |meta| by_image(meta, failures))
        .await
        .unwrap_or_else(|error| {
            tracing::warn!(
                error = error.full_text(),
                "cannot name the images whose reads have failed"
            );
            Vec::new()
        })
}

/// Sums the failures by image name and cause. Two snapshots have one name after a tag has moved.
fn by_image(meta: &Meta, failures: Vec<(String, Failure)>) -> Result<Vec<FailedReads>, SnapshotError> {
    let mut all = BTreeMap::new();
    for (daemon, failure) in failures {
        let Some((instance, _)) = image_at(meta, &daemon, &failure.mountpoint)? else {
            continue;
        };
        let image = instance.image.unwrap_or_else(|| format!("snapshot {}", instance.id));
        let new = FailedReads {
            image: image.clone(),
            snapshots: Vec::new(),
            cause: failure.cause.clone(),
            count: 0,
            error: failure.error,
            age: failure.age,
        };
        let known = all.entry((image, failure.cause)).or_insert(new);
        known.snapshots.push(instance.id);
        known.count += failure.count;
        known.age = known.age.min(failure.age);
    }
    Ok(all.into_values().collect())
}
