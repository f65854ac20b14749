//! Waits for a moment at which a restart of containerd or kubelet interrupts no container's start.
//!
//! An interrupted start fails a pod that runs only once. So does a container that ends while containerd is away,
//! because containerd then loses its exit status, and young containers are the likeliest to end.

use std::time::{Duration, Instant, SystemTime};

use nydus_containerd::Message;
use nydus_host::text;

use crate::client::{self, Client};

const MAX_WAIT: Duration = Duration::from_secs(30);
/// How long a running container counts as starting. This shrinks to nothing during the wait, so that a busy node offers
/// its best gap.
const YOUTH: Duration = Duration::from_secs(5);
/// kubelet's default timeout for a call. It has given up on a container that it has not started by then.
const ABANDONED: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(100);

const CREATED: i32 = 0;
const RUNNING: i32 = 1;

#[derive(Message)]
struct Containers {
    #[prost(message, repeated, tag = "1")]
    all: Vec<Container>,
}

#[derive(Message)]
struct Container {
    #[prost(string, tag = "2")]
    sandbox: String,
    #[prost(int32, tag = "6")]
    state: i32,
    #[prost(uint64, tag = "7")]
    created_at: u64,
}

#[derive(Message)]
struct Sandboxes {
    #[prost(message, repeated, tag = "1")]
    all: Vec<Sandbox>,
}

#[derive(Message)]
struct Sandbox {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(uint64, tag = "4")]
    created_at: u64,
}

/// Returns when no container is starting, or after [`MAX_WAIT`].
pub(crate) async fn wait(containerd: &Client) {
    let begin = Instant::now();
    let mut has_reported = false;
    while let Some(left) = MAX_WAIT.checked_sub(begin.elapsed()) {
        // The age up to which a container counts as starting shrinks during the wait, so that a busy node has a gap
        // too.
        match is_any_starting(containerd, YOUTH.mul_f64(left.div_duration_f64(MAX_WAIT))).await {
            Ok(true) => {}
            Ok(false) => return,
            // Without CRI nothing starts.
            Err(error)
                if client::is_unavailable(&error) || client::code(&error) == Some(tonic::Code::Unimplemented) =>
            {
                return;
            }
            Err(error) => return say!("cannot wait for starting containers: {}", text::report(&*error)),
        }
        if !std::mem::replace(&mut has_reported, true) {
            say!(
                "waiting up to {} s for containers that are starting",
                MAX_WAIT.as_secs()
            );
        }
        tokio::time::sleep(POLL).await;
    }
    say!("containers are still starting; a pod that runs only once may fail");
}

async fn is_any_starting(containerd: &Client, youth: Duration) -> anyhow::Result<bool> {
    let sandboxes: Sandboxes = containerd.call("/runtime.v1.RuntimeService/ListPodSandbox", ()).await?;
    let containers: Containers = containerd.call("/runtime.v1.RuntimeService/ListContainers", ()).await?;
    let now = SystemTime::UNIX_EPOCH.elapsed()?;
    let age = |created_at| now.abs_diff(Duration::from_nanos(created_at));
    let is_starting = |container: &Container| match container.state {
        CREATED => age(container.created_at) < ABANDONED,
        RUNNING => age(container.created_at) < youth,
        _ => false,
    };
    // An older pod without a container is pulling its image, which kubelet repeats after a failure.
    let awaits_container = |sandbox: &Sandbox| {
        age(sandbox.created_at) < YOUTH && containers.all.iter().all(|container| container.sandbox != sandbox.id)
    };
    Ok(containers.all.iter().any(is_starting) || sandboxes.all.iter().any(awaits_container))
}
