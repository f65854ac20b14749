//! Creates Warning Events when reads of an image fail: on the Node, and on each of its pods that has the image.
//!
//! nydusd does not know which container has read. But all containers of an image share its cache, so the others would
//! fail alike.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures::future::join_all;
use nydus_control::socket::status::RECENT_FAILURE;
use nydus_host::text;
use nydus_node::containerd::{CRI_NAMESPACE, namespace_of};
use nydus_node::kubernetes::{self, Pod, Severity};

use crate::blocking;
use crate::daemons::Daemons;
use crate::daemons::failures::{FailedReads, failed_reads};
use crate::meta::Meta;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The least time between two Events of one [`Topic`].
const REPEAT_INTERVAL: Duration = Duration::from_secs(300);

/// What an Event is about.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Topic {
    /// None for the Node.
    pod: Option<Pod>,
    image: String,
    cause: String,
}

/// The Events of the last [`REPEAT_INTERVAL`].
#[derive(Default)]
struct Outbox {
    /// When each was due, and its message until the API has taken it.
    events: HashMap<Topic, (Instant, Option<String>)>,
    has_warned: bool,
}

impl Outbox {
    fn add(&mut self, pod: Option<Pod>, failed: &FailedReads, message: String) {
        let topic = Topic {
            pod,
            image: failed.image.clone(),
            cause: failed.cause.clone(),
        };
        self.events.entry(topic).or_insert((Instant::now(), Some(message)));
    }

    async fn send(&mut self, kubeconfig: &Path, node: &str) {
        let send = async |(topic, (_, unsent)): (&Topic, &mut (Instant, Option<String>))| {
            if let Some(message) = unsent {
                kubernetes::create_event(
                    kubeconfig,
                    node,
                    topic.pod.as_ref(),
                    Severity::Warning,
                    "ImageReadFailed",
                    message,
                )
                .await?;
            }
            *unsent = None;
            anyhow::Ok(())
        };
        let sending = Vec::from_iter(self.events.iter_mut().map(send));
        let failure = join_all(sending).await.into_iter().find_map(Result::err);
        if let Some(error) = failure.as_ref().filter(|_| !self.has_warned) {
            tracing::warn!(
                error = text::report(&**error),
                "cannot create an Event; retrying: remote.auth.kubeconfig_path must allow `create` on events in \
                 all namespaces"
            );
        }
        self.has_warned = failure.is_some();
        self.events.retain(|_, (due, _)| due.elapsed() < REPEAT_INTERVAL);
    }
}

/// Never returns.
pub(crate) async fn report(daemons: Daemons, meta: Arc<Meta>, kubeconfig: PathBuf, node: String) {
    let mut outbox = Outbox::default();
    let mut reported = HashSet::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let before = std::mem::take(&mut reported);
        let failures = failed_reads(&daemons).await;
        for failed in failures.into_iter().filter(|failed| failed.age < RECENT_FAILURE) {
            let state = (failed.image.clone(), failed.cause.clone(), failed.count);
            // A pod that has come since the last failure is not concerned.
            if !before.contains(&state)
                && let Err(error) = add_events(&mut outbox, &failed, &daemons, &meta).await
            {
                tracing::debug!(error = text::report(&*error), "cannot find the pods of an image yet");
                continue;
            }
            reported.insert(state);
        }
        outbox.send(&kubeconfig, &node).await;
    }
}

/// Queues an Event about failed reads for the Node, and one for each pod on the image's layers.
async fn add_events(outbox: &mut Outbox, failed: &FailedReads, daemons: &Daemons, meta: &Arc<Meta>) -> Result<()> {
    let cause = &failed.cause;
    let whole = format!(
        "Containers of {} got I/O errors ({cause}, {} so far): {}",
        failed.image, failed.count, failed.error
    );
    outbox.add(None, failed, whole.clone());

    let Some(containerd) = daemons.repositories().client().await else {
        return Ok(());
    };
    let ids = failed.snapshots.clone();
    let (keys, is_shared) = blocking::on(meta, move |meta| {
        let mut is_shared = false;
        for id in &ids {
            is_shared |= meta.repositories(*id)?.len() > 1;
        }
        Ok((meta.containers(&ids)?.concat(), is_shared))
    })
    .await?;
    // The name and the error may be those of another tenant's repository.
    let message = if is_shared {
        format!(
            "Containers on this pod's image layers got I/O errors ({cause}): {}",
            explain(cause)
        )
    } else {
        whole
    };
    for id in keys.iter().filter_map(|key| container_of(key)) {
        if let Some(pod) = Pod::of(&containerd.container_labels(CRI_NAMESPACE, id).await?) {
            outbox.add(Some(pod), failed, message.clone());
        }
    }
    Ok(())
}

fn explain(cause: &str) -> &'static str {
    match cause {
        "denied" => "the registry has denied access; check the pull secret",
        "missing" => "the registry no longer has a layer",
        "unavailable" => "the registry does not answer",
        "corrupt" => "the registry has sent damaged data",
        _ => "see the Events of the Node",
    }
}

/// Returns the container of a snapshot of CRI. An image volume's key ends in `SANDBOX/IMAGE`, and belongs to that
/// sandbox.
fn container_of(key: &str) -> Option<&str> {
    let is_id = |part: &&str| part.len() == 64 && part.bytes().all(|byte| byte.is_ascii_hexdigit());
    key.split('/')
        .find(is_id)
        .filter(|_| namespace_of(key) == Some(CRI_NAMESPACE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_belongs_to_its_sandbox() {
        let [id, image] = ["a", "b"].map(|digit| digit.repeat(64));
        assert_eq!(container_of(&format!("k8s.io/7/{id}")), Some(&*id));
        assert_eq!(
            container_of(&format!("k8s.io/7//run/containerd/cri/image-volumes/{id}/{image}")),
            Some(&*id)
        );
        assert_eq!(container_of(&format!("default/7/{id}")), None);
    }
}
