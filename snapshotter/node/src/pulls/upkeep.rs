//! Keeps the files of `shoal-node mirror` up to date on a host.
//!
//! They hide the operator's certificates and settings, and so repeat them. The last request is therefore planned again
//! and again, as the chart's installer does. That restarts nothing, and leaves containerd's configuration alone.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nydus_control::socket::unshared::has_chart;
use nydus_host::text;
use nydus_node::registries;

use super::{Plan, engines, handover};
use crate::containerd::Containerd;
use crate::journal::{Lock, Reader};
use crate::node::Node;
use crate::records::{self, Journal, Selection};
use crate::retirement;
use crate::service;

const INTERVAL: Duration = Duration::from_secs(20);

/// Has `program` run [`renew`] regularly, so that an upgraded program does it, and no memory stays in use. Never returns.
pub(crate) fn repeat(program: &Path) -> ! {
    let mut said = String::new();
    loop {
        std::thread::sleep(INTERVAL);
        let outcome = service::output(Command::new(program).args(["reapply", "pulls"]));
        let lines = outcome.unwrap_or_else(|error| text::report(&*error));
        if lines != said {
            lines.lines().for_each(|line| say!("{line}"));
            said = lines;
        }
    }
}

/// Brings the files up to date with the operator's, and tells the mirror what no snapshotter tells it.
pub(crate) async fn renew(node: &Node) -> Result<()> {
    if has_chart() || retirement::is_under_way() || !super::is_any_routed()? {
        return Ok(());
    }
    // A mistake in one engine's files must not hold up the others.
    let of_engines = engines::renew(node).await;
    let of_hosts = renew_hosts(node).await;
    let told = tell_mirror(node).await;
    of_engines.and(of_hosts).and(told)
}

async fn renew_hosts(node: &Node) -> Result<()> {
    // Most runs change nothing, and must not make another run wait.
    let (is_current, unusable) = plan_hosts(node, |plan| Ok((plan.hosts.is_empty(), plan.unusable))).await?;
    if is_current {
        return unusable.map_or(Ok(()), Err);
    }
    let _lock = Lock::take()?;
    let apply = |mut plan: Plan<'_>| {
        plan.hosts_journal.apply(Reader::Hosts, &plan.hosts)?;
        plan.hosts_journal.remove_empty_directories()?;
        plan.hosts_journal.settle(Reader::Hosts)?;
        plan.port.or(plan.unusable).map_or(Ok(()), Err)
    };
    plan_hosts(node, apply).await
}

/// Plans the `hosts.toml` files for the last request, and hands the plan to `take`.
async fn plan_hosts<T>(node: &Node, take: impl FnOnce(Plan<'_>) -> Result<T>) -> Result<T> {
    let journal = records::open()?;
    let others = engines::Plan::renewal(&node.mirror()?).await?;
    let mut selection = journal.kept.pulls.clone().unwrap_or_else(|| Selection {
        mirror: others.mirror(),
        ..Selection::default()
    });
    selection.docker = others.hosts_files;
    let containerd = routed_containerd(&journal)?;
    let dump = containerd.as_ref().map(Containerd::dump).transpose()?;
    take(Plan::new(&selection, containerd.as_ref().zip(dump.as_ref()), &journal)?)
}

/// Returns the containerd that was sent to the mirror. It need not run now.
fn routed_containerd(journal: &Journal) -> Result<Option<Containerd>> {
    let service = journal.kept.pulls.as_ref().and(journal.kept.containerd.clone());
    let found = service.map(|service| Containerd::of(service, None)).transpose();
    found.context("inspecting containerd; if its program has moved, repeat your `shoal-node mirror`")
}

async fn tell_mirror(node: &Node) -> Result<()> {
    handover::send(node, false).await?;
    let journal = records::open()?;
    match routed_containerd(&journal)?.filter(|_| !journal.kept.has_snapshotter) {
        Some(containerd) => registries::report(&containerd.socket, &node.mirror()?.data_dir).await,
        None => Ok(()),
    }
}
