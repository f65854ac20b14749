//! Counts how each of kubelet's pulls has ended, and tells its pod in an Event.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use nydus_host::space::Size;
use nydus_host::text;
use nydus_node::jobs;
use nydus_node::kubernetes::{self, Pod, Severity};
use nydus_registry::registry::Reference;

use super::system_api::Sources;
use crate::snapshots::outcome::{Extent, Outcome};

/// The pauses between the attempts to create an Event, in seconds.
const RETRIES: [u64; 2] = [5, 30];

#[derive(Debug)]
pub(crate) struct Pulls {
    pub(crate) sources: Sources,
    /// Smaller images are passed over.
    pub(crate) min_size: u64,
    /// The kubeconfig and the Node.
    pub(crate) events: Option<(PathBuf, String)>,
}

impl Pulls {
    /// Takes a pull that has just succeeded. It does not wait for this.
    pub(super) fn note(self: Arc<Self>, image: Reference, pod: Option<Pod>, began: SystemTime) {
        let took = began.elapsed().unwrap_or_default();
        jobs::spawn(async move {
            if let Err(error) = Box::pin(self.report(&image, pod, began, took)).await {
                tracing::warn!(%image, error = text::report(&*error), "cannot report whether a pull was lazy");
            }
        });
    }

    async fn report(&self, image: &Reference, pod: Option<Pod>, began: SystemTime, took: Duration) -> Result<()> {
        let Some(outcome) = self.sources.snapshots.outcome(image, began, self.min_size).await? else {
            return Ok(());
        };
        self.sources.metrics.pulled(&outcome, took);
        let Some((pod, (kubeconfig, node))) = pod.zip(self.events.as_ref()) else {
            return Ok(());
        };

        let (reason, message) = describe(image, &outcome, took);
        let is_fault = outcome.reason.is_some_and(|reason| reason.is_fault());
        let severity = if is_fault { Severity::Warning } else { Severity::Normal };
        let create = || kubernetes::create_event(kubeconfig, node, Some(&pod), severity, reason, &message);
        for pause in RETRIES {
            if create().await.is_ok() {
                return Ok(());
            }
            jobs::idle(tokio::time::sleep(Duration::from_secs(pause))).await;
        }
        create().await
    }
}

/// Returns the reason and the message of an Event.
fn describe(image: &Reference, outcome: &Outcome, took: Duration) -> (&'static str, String) {
    let profile = if outcome.has_profile { "with" } else { "without" };
    let unpacked = Size(outcome.unpacked);
    let (reason, how) = match outcome.extent {
        Extent::Lazy => ("PulledLazily", format!("loads lazily, {profile} a startup profile")),
        Extent::Partly => (
            "PulledPartlyLazily",
            format!("loads lazily but for its upper {unpacked}, {profile} a startup profile"),
        ),
        Extent::Whole => ("PulledWhole", "is not lazy".to_owned()),
    };
    let time = if outcome.was_there {
        "this node had its layers already".to_owned()
    } else if outcome.is_streamed {
        format!(
            "its pull took {:.1} s, and Shoal unpacked it while it downloaded",
            took.as_secs_f64()
        )
    } else {
        format!("its pull took {:.1} s", took.as_secs_f64())
    };
    let why = match (&outcome.reason, outcome.extent) {
        (_, Extent::Lazy) => String::new(),
        // The API cuts a long message, and an error may be long.
        (Some(reason), _) => format!(" Cause: {:.400}. Remedy: {}.", reason.to_string(), reason.remedy()),
        (None, _) => " Cause: this node had unpacked those layers before. No remedy is needed.".to_owned(),
    };
    (reason, format!("{image} ({}) {how}; {time}.{why}", Size(outcome.size)))
}
