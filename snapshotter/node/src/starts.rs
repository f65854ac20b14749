//! Waits for a moment at which a restart of containerd or kubelet interrupts no pull and no container's start.
//!
//! An interrupted start fails a pod that runs only once. So does a container that ends while containerd is away,
//! because containerd then loses its exit status, and young containers are the likeliest to end.

mod pulls;

use std::time::{Duration, Instant, SystemTime};

use nydus_containerd::Message;
use nydus_host::text;

use crate::client::{self, Client};

/// Less than the five minutes for which `helm --wait` waits.
const MAX_PULL_WAIT: Duration = Duration::from_secs(180);
const MAX_WAIT: Duration = Duration::from_secs(30);
/// How long a running container counts as starting. This shrinks to nothing during the wait, so that a busy node offers
/// its best gap.
const YOUTH: Duration = Duration::from_secs(5);
/// kubelet's default timeout for a call. It has given up on a container that it has not started by then.
const ABANDONED: Duration = Duration::from_secs(120);
/// The time in which kubelet creates the container of an image that it has pulled.
const AFTER_PULL: Duration = Duration::from_secs(2);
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

/// What a restart would interrupt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Activity {
    Pull,
    Start,
}

/// Returns when no image is being pulled and no container is starting. Pulls get [`MAX_PULL_WAIT`], and starts
/// [`MAX_WAIT`] after the last of those.
pub(crate) async fn wait(containerd: &Client) {
    let begin = Instant::now();
    let mut pulled = begin;
    let mut reported = Vec::new();
    while let Some(left) = MAX_WAIT.checked_sub(pulled.elapsed()) {
        // The age up to which a container counts as starting shrinks during the wait, so that a busy node has a gap
        // too.
        let youth = YOUTH.mul_f64(left.div_duration_f64(MAX_WAIT));
        let found = async {
            // The container of a pull that has just ended is about to start.
            let has_just_pulled = pulled > begin && pulled.elapsed() < AFTER_PULL;
            if begin.elapsed() < MAX_PULL_WAIT && pulls::is_any_running(containerd).await? {
                return Ok(Some(Activity::Pull));
            }
            anyhow::Ok((has_just_pulled || is_any_starting(containerd, youth).await?).then_some(Activity::Start))
        };
        let activity = match found.await {
            Ok(Some(activity)) => activity,
            Ok(None) => return,
            // Without CRI nothing starts.
            Err(error)
                if client::is_unavailable(&error) || client::code(&error) == Some(tonic::Code::Unimplemented) =>
            {
                return;
            }
            Err(error) => {
                return say!(
                    "cannot wait for pulls and starting containers: {}",
                    text::report(&*error)
                );
            }
        };
        if activity == Activity::Pull {
            pulled = Instant::now();
        }
        if !reported.contains(&activity) {
            reported.push(activity);
            let (limit, what) = match activity {
                Activity::Pull => (MAX_PULL_WAIT, "images that are being pulled"),
                Activity::Start => (MAX_WAIT, "containers that are starting"),
            };
            say!("waiting up to {} s for {what}", limit.as_secs());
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
    // An older pod without a container is pulling its image, or cannot.
    let awaits_container = |sandbox: &Sandbox| {
        age(sandbox.created_at) < YOUTH && containers.all.iter().all(|container| container.sandbox != sandbox.id)
    };
    Ok(containers.all.iter().any(is_starting) || sandboxes.all.iter().any(awaits_container))
}
