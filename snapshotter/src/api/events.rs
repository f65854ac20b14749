//! Creates a Warning Event on the Node when reads of an image fail.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nydus_host::text;

use crate::daemons::Daemons;
use crate::daemons::failures::{FailedReads, failed_reads};
use crate::kubernetes;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The least time between two Events for one image and cause.
const REPEAT_INTERVAL: Duration = Duration::from_secs(300);
/// Never returns.
pub(crate) async fn report(daemons: Daemons, kubeconfig: PathBuf, node: String) {
    let (mut sent, mut warned) = (HashMap::<_, (u64, Instant)>::new(), false);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let failures = failed_reads(&daemons).await;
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
            if let Err(error) = kubernetes::create_event(&kubeconfig, &node, "ImageReadFailed", &message).await {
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
