//! The chart's hooks: before `helm uninstall`, and for `helm test`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, Preconditions};
use kube::{Api, Client};
use nydus_host::text;
use serde_json::json;

use super::settings::Settings;
use super::{api, installer, intent, mirror};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct Release {
    /// What the names of the release's objects begin with
    name: String,
    /// Seconds to wait for the nodes
    #[arg(long)]
    timeout: u32,
}

impl Release {
    fn object(&self, component: &str) -> String {
        format!("{}-{component}", self.name)
    }

    /// Repeats `attempt` until it succeeds, and prints each new reason why it has not.
    async fn until<T>(&self, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
        let started = Instant::now();
        let mut reported = String::new();
        loop {
            match attempt().await {
                Err(error) if started.elapsed().as_secs() < self.timeout.into() => {
                    let reason = text::report(&*error);
                    if reason != reported {
                        say!("{reason}");
                        reported = reason;
                    }
                }
                result => return result,
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Removes Shoal from all nodes, and waits for that. Helm runs a hook on one node only, so the hook restarts the
/// installer pods with the state `absent`, and they do the work.
pub(super) async fn uninstall(release: &Release, job: Option<&str>) -> Result<()> {
    let client = api::client()?;
    let installers = release.object("node");
    let sets = Api::<DaemonSet>::default_namespaced(client.clone());
    let pods = Api::<Pod>::default_namespaced(client.clone());

    // The hook's Job also runs if a rendered chart is applied as a whole, which is no uninstall.
    if let Some(job) = job
        && !release.until(async || confirm(&client, job, &installers).await).await?
    {
        return Ok(());
    }
    let container = json!({"name": "installer", "env": [{"name": "SHOAL_STATE", "value": "absent"}]});
    // All at once, so that a node that is down holds up no other.
    let patch = Patch::Strategic(json!({"spec": {
        "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": "100%"}},
        "template": {"spec": {"containers": [container]}},
    }}));
    let start = async || {
        let now = DeleteParams::background();
        unless_missing(sets.delete(&release.object("mirror"), &now).await).context("deleting the mirrors")?;
        // Helm leaves the pod of a test.
        unless_missing(pods.delete(&release.object("test"), &now).await).context("deleting the test's pod")?;
        unless_missing(sets.patch(&installers, &PatchParams::default(), &patch).await)
            .context("changing the installers")
    };
    if release.until(start).await?.is_some() {
        release.until(async || rolled_out(&client, &installers).await).await.context(
            "not every node has retired; mend or delete those nodes and uninstall again, or skip them with --no-hooks",
        )?;
    }
    say!("all nodes have retired");
    Ok(())
}

/// Returns whether the release is being uninstalled. If not, deletes the Job, which the next `kubectl apply` could not
/// change.
async fn confirm(client: &Client, name: &str, installers: &str) -> Result<bool> {
    let jobs = Api::<Job>::default_namespaced(client.clone());
    let sets = Api::<DaemonSet>::default_namespaced(client.clone());
    let job = jobs
        .get_opt(name)
        .await
        .with_context(|| format!("reading Job {name}"))?;
    let set = sets
        .get_opt(installers)
        .await
        .with_context(|| format!("reading DaemonSet {installers}"))?;
    let Some((job, set)) = job.zip(set) else {
        say!("nothing to do: {name} or {installers} does not exist");
        return Ok(false);
    };
    let Some(reason) = intent::objection(&job.metadata, &set.metadata) else {
        return Ok(true);
    };
    say!("Shoal stays, because {reason}; to remove it, set the value state=absent");
    let same_job = Preconditions {
        uid: job.metadata.uid,
        resource_version: None,
    };
    let deleted = jobs
        .delete(name, &DeleteParams::background().preconditions(same_job))
        .await;
    unless_missing(deleted).with_context(|| format!("deleting Job {name}"))?;
    Ok(false)
}

pub(super) async fn test(release: &Release, settings: &Settings) -> Result<()> {
    let client = api::client()?;
    let check = async || {
        rolled_out(&client, &release.object("node")).await?;
        let nodes = rolled_out(&client, &release.object("mirror")).await?;
        let members = mirror::members().await?;
        ensure!(
            members >= nodes,
            "this node's mirror knows {members} of {nodes} mirrors: open 4011/TCP, 4011/UDP and 4012/TCP between the \
             nodes, and see the mirror's log"
        );
        Ok(nodes)
    };
    say!(
        "{} nodes are ready, and their mirrors are one cluster",
        release.until(check).await?
    );
    let Some(snapshotter) = &settings.snapshotter else {
        return Ok(());
    };
    if snapshotter.index_repository.is_some() {
        release.until(async || mirror::check_indexer(settings).await).await?;
        say!("the indexer can use its repository");
    }
    installer::doctor(settings, None).await
}

fn unless_missing<T>(result: kube::Result<T>) -> kube::Result<Option<T>> {
    match result {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        result => result.map(Some),
    }
}

/// Returns the number of a DaemonSet's nodes if each has a ready pod of the current template.
async fn rolled_out(client: &Client, name: &str) -> Result<i32> {
    let set = Api::<DaemonSet>::default_namespaced(client.clone()).get(name).await;
    let set = set.with_context(|| format!("reading DaemonSet {name}"))?;
    let status = set.status.unwrap_or_default();
    let wanted = status.desired_number_scheduled;
    let updated = status.updated_number_scheduled.unwrap_or(0);
    ensure!(
        status.observed_generation >= set.metadata.generation,
        "{name} has not begun its rollout"
    );
    if updated == wanted && status.number_available.unwrap_or(0) == wanted {
        return Ok(wanted);
    }
    let labels = set.spec.and_then(|spec| spec.selector.match_labels).unwrap_or_default();
    let selector = labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect::<Vec<_>>()
        .join(",");
    let pods = Api::<Pod>::default_namespaced(client.clone())
        .list(&ListParams::default().labels(&selector))
        .await;
    let pods = pods.with_context(|| format!("listing the pods of {name}"))?;
    let late: BTreeSet<_> = pods
        .into_iter()
        .filter(|pod| !is_ready(pod))
        .filter_map(|pod| pod.spec?.node_name)
        .take(20)
        .collect();
    anyhow::bail!(
        "{name} has {updated} of {wanted} pods up to date; {}`kubectl -n {} logs -l {selector} --prefix --tail=-1` says why",
        if late.is_empty() {
            String::new()
        } else {
            format!("not ready on: {}; ", Vec::from_iter(late).join(", "))
        },
        client.default_namespace()
    )
}

fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    pod.metadata.deletion_timestamp.is_none()
        && conditions.any(|found| found.type_ == "Ready" && found.status == "True")
}
