//! Checks Shoal's own services. The mirror is judged by its ports, because it may run in a pod.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result};
use nydus_control::mirror_config::MirrorConfig;
use nydus_control::socket::status::RECENT_FAILURE;
use nydus_host::text;
use nydus_node::config::Config;
use nydus_node::layout::Layout;
use nydus_registry::config::MirrorEntry;
use nydus_registry::overview::Diagnosis;
use nydusd_api::cache::CacheReport;
use nydusd_api::config::Template;
use nydusd_api::failures::Failure;
use serde::Deserialize;

use super::{Findings, setting};
use crate::client::Client;
use crate::http;
use crate::node::SNAPSHOTTER_UNIT;
use crate::service;

const RESTART_MIRROR: &str =
    "read its log and restart it: `journalctl -u nydus-p2p` and `systemctl restart nydus-p2p`, or its pod";

const RENEW_CREDENTIAL: &str = "log in again as root; on Kubernetes, pull the image with a valid secret in a pod \
     that has `imagePullPolicy: Always`, or set snapshotter.watchSecrets; with a credential provider, read the \
     snapshotter's log";

/// Checks that the snapshotter answers, starts at boot, and can restart without harm to containers.
pub(super) async fn snapshotter(found: &mut Findings, config: &Config) {
    let answer = Client::at(&config.address).impatient().ping_snapshotter().await;
    let fix = "run `systemctl restart nydus-snapshotter`, and read `journalctl -u nydus-snapshotter`";
    found.check(answer.context("it does not answer"), fix);
    if found.check(service::is_disabled(SNAPSHOTTER_UNIT), "read `systemctl status`") == Some(true) {
        found.problem(
            "it will not start at the next boot",
            "run `systemctl enable nydus-snapshotter`",
        );
    }
    if config.cleanup_on_close {
        let setting = setting("cleanup_on_close = false", "snapshotter.config.cleanup_on_close=false");
        let fix = format!("set {setting}");
        found.problem("its restart takes the files of running containers away", fix);
    }
}

/// An entry of the snapshotter's list of daemons.
#[derive(Deserialize)]
struct Daemon {
    id: String,
    api_socket: PathBuf,
    reference: usize,
    /// By snapshot.
    #[serde(default)]
    instances: BTreeMap<String, MountedImage>,
}

#[derive(Deserialize)]
struct MountedImage {
    image_id: String,
}

/// Reports the images in use whose completion has failed.
async fn incomplete_images(found: &mut Findings, daemon: &Daemon) {
    // A daemon that is down has its own finding.
    let Ok(report) = http::get_unix(&daemon.api_socket, "/api/v1/cache?contents=false").await else {
        return;
    };
    let report: Result<CacheReport> = text::from_json(report).map_err(Into::into);
    let Some(report) = found.check(report, "restart the snapshotter") else {
        return;
    };
    for (mountpoint, why) in &report.cannot_complete {
        // A dedicated daemon has its one image at the root.
        let image = match mountpoint.trim_matches('/') {
            "" => daemon.instances.values().next(),
            snapshot => daemon.instances.get(snapshot),
        };
        let name = image.map_or(mountpoint, |image| &image.image_id);
        found.problem(
            format!("{name} cannot complete, and would fail in an outage of its registry: {why}"),
            "remove that cause, and nydusd goes on; on a busy disk, kubelet removes unused images within 5 minutes",
        );
    }
}

/// Checks nydusd's program, its running daemons and its template. Returns the template, if it is valid.
pub(super) async fn nydusd(found: &mut Findings, config: &Config) -> Option<Template> {
    let runs = nydus_node::programs::companion(&config.daemon.nydusd_path).context("its program is missing");
    let runs = runs.and_then(|program| service::output(Command::new(program).arg("--version")));
    found.check(runs, "install Shoal again, or correct daemon.nydusd_path");
    let socket = &Layout::new(&config.root).own_socket();
    // A snapshotter that is down has its own finding.
    if let Ok(list) = http::get_unix(socket, "/api/v1/daemons").await {
        let daemons: Vec<Daemon> = found.check(text::from_json(list).map_err(Into::into), "restart the snapshotter")?;
        for daemon in daemons.iter().filter(|daemon| daemon.reference > 0) {
            check_daemon(found, daemon, config).await;
        }
        found.note(format!(
            "{} images mounted",
            daemons.iter().map(|daemon| daemon.reference).sum::<usize>()
        ));
    } else {
        found.note("failed reads were not checked, because the snapshotter did not list its daemons");
    }
    let load = || {
        let template = Template::load(&config.daemon.nydusd_config)?;
        template.resolve()?;
        anyhow::Ok(template)
    };
    let path = config.daemon.nydusd_config.display();
    found.check(
        load().context("its template is invalid"),
        format!("correct {path}, and restart the snapshotter"),
    )
}

/// Checks that a nydusd answers, and reports its incomplete images and recently failed reads.
async fn check_daemon(found: &mut Findings, daemon: &Daemon, config: &Config) {
    let answer = http::get_unix(&daemon.api_socket, "/api/v1/daemon").await;
    let log = config.root.join("logs").join(&daemon.id).join("nydusd.log");
    let fix = format!("read {}, and run `systemctl restart nydus-snapshotter`", log.display());
    found.check(
        answer.with_context(|| format!("the daemon {} does not answer", daemon.id)),
        fix,
    );
    incomplete_images(found, daemon).await;
    // A daemon that is down has its own finding.
    let failures = http::get_unix(&daemon.api_socket, "/api/v1/metrics/failures")
        .await
        .ok();
    let failures: Vec<Failure> = failures.and_then(|list| text::from_json(list).ok()).unwrap_or_default();
    for failure in failures.iter().filter(|failure| failure.age < RECENT_FAILURE) {
        let Failure { count, error, age, .. } = failure;
        let fix = match failure.cause.as_str() {
            "denied" => RENEW_CREDENTIAL.into(),
            _ => format!("make the registry serve the image again, and read {}", log.display()),
        };
        let what = format!("containers got {count} I/O errors, the last {age} s ago: {error}");
        found.problem(what, fix);
    }
}

/// Returns the mirrors of a valid template.
pub(super) fn mirrors(template: &Template) -> Vec<MirrorEntry> {
    template
        .backend("mirrors")
        .and_then(|list| serde_json::from_value(list.clone()).ok())
        .unwrap_or_default()
}

/// Returns whether a mirror is in use and healthy.
pub(super) async fn mirror(found: &mut Findings, template: Option<&Template>, config: &Config) -> bool {
    let all = template.map(mirrors).unwrap_or_default();
    if all.is_empty() {
        found.note("none: nydusd reads from the registries");
    }
    for url in all
        .iter()
        .flat_map(MirrorEntry::ping)
        .filter(|url| url.scheme() == "http")
    {
        let address = format!("{}:{}", url.host_str().unwrap_or_default(), url.port().unwrap_or(80));
        // As for nydusd, a status below 500 is healthy.
        match http::get_tcp(&address, url.path()).await {
            Err(error) if http::status(&error).is_none_or(|status| status >= 500) => {
                let path = config.daemon.nydusd_config.display().to_string();
                let place = setting(&path, "snapshotter.nydusdConfig");
                let fix = format!("{RESTART_MIRROR}; or remove it from `mirrors` in {place}");
                found.problem(format!("nydusd bypasses it: {}", text::report(&*error)), fix);
            }
            _ => found.note(url),
        }
    }
    !all.is_empty() && found.problems.is_empty()
}

/// Checks the mirror's cluster, if it has one.
pub(super) async fn cluster(found: &mut Findings, mirror: Option<&MirrorConfig>) {
    let Some(mirror) = mirror else {
        return found.note("not checked without a mirror");
    };
    let status = match http::get_tcp(&mirror.metrics_listen.to_string(), "/swarm/status").await {
        Err(error) if mirror.swarm.is_none() && http::status(&error).is_some() => return found.note("none"),
        other => other.and_then(|body| Ok(text::from_json::<Diagnosis>(body)?)),
    };
    let Some(Diagnosis { status, problems }) =
        found.check(status.context("the mirror is in no cluster"), RESTART_MIRROR)
    else {
        return;
    };
    for problem in &problems {
        let (what, fix) = problem.rsplit_once("; ").unwrap_or((
            problem,
            "check swarm.seeds, the cluster key, and that the ports of swarm.listen are open",
        ));
        found.problem(what, fix);
    }
    if problems.is_empty() && status.standing != "ready" {
        found.problem(
            format!("this node is {}", status.standing),
            "wait a moment; if it stays so, read `nydusctl swarm status`",
        );
    }
    found.note(format!("{} members", status.members));
}
