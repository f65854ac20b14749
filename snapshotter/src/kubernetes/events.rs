//! Creates a Warning Event on the Node when reads of an image fail.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, PostParams};
use nydus_host::text;

use crate::daemons::Daemons;
use crate::daemons::failures::FailedReads;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The least time between two Events for one image and cause.
const REPEAT_INTERVAL: Duration = Duration::from_secs(300);
const API_TIMEOUT: Duration = Duration::from_secs(10);
/// Characters of a message; the API accepts 1 KiB.
const MAX_MESSAGE: usize = 900;

/// Never returns.
pub(crate) async fn report(daemons: Daemons, kubeconfig: PathBuf, node: String) {
    let (mut sent, mut warned) = (HashMap::<_, (u64, Instant)>::new(), false);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let failures = daemons.failed_reads().await;
        let key = |failed: &FailedReads| (failed.image.clone(), failed.cause.clone());
        sent.retain(|known, (_, at)| at.elapsed() < REPEAT_INTERVAL || failures.iter().any(|it| key(it) == *known));
        for failed in failures {
            if sent
                .get(&key(&failed))
                .is_some_and(|(count, at)| *count == failed.count || at.elapsed() < REPEAT_INTERVAL)
            {
                continue;
            }
            let FailedReads { image, cause, count, error, .. } = &failed;
            let message = format!("Containers of {image} got I/O errors ({cause}, {count} so far): {error}");
            if let Err(error) = create(&kubeconfig, &node, "ImageReadFailed", &message).await {
                if !std::mem::replace(&mut warned, true) {
                    tracing::warn!(
                        error = text::report(&*error),
                        "cannot create an Event; retrying: remote.auth.kubeconfig_path must allow `create` on events in `default`"
                    );
                }
                break;
            }
            warned = false;
            sent.insert(key(&failed), (failed.count, Instant::now()));
        }
    }
}

/// Creates a Warning on the Node.
pub(crate) async fn create(kubeconfig: &Path, node: &str, reason: &str, message: &str) -> anyhow::Result<()> {
    let now = Some(Time(Timestamp::now()));
    let named = |text: &str| Some(text.to_owned());
    let event = Event {
        metadata: ObjectMeta { generate_name: Some(format!("{node}.")), ..ObjectMeta::default() },
        // kubelet too uses the name as UID, and `kubectl describe node` looks for it.
        involved_object: ObjectReference {
            kind: named("Node"),
            name: named(node),
            uid: named(node),
            ..ObjectReference::default()
        },
        type_: named("Warning"),
        reason: named(reason),
        message: Some(text::printable(message).chars().take(MAX_MESSAGE).collect()),
        source: Some(EventSource { component: named("nydus-snapshotter"), host: named(node) }),
        count: Some(1),
        first_timestamp: now.clone(),
        last_timestamp: now,
        ..Event::default()
    };
    let create = async {
        Api::namespaced(super::client(kubeconfig).await?, "default").create(&PostParams::default(), &event).await?;
        Ok(())
    };
    tokio::time::timeout(API_TIMEOUT, create).await?
}
