//! Checks Shoal's own services. The mirror is judged by its ports, because it may run in a pod.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use nydus_control::socket::status::RECENT_FAILURE;
use nydus_control::socket::unshared::has_chart;
use nydus_host::text;
use nydus_registry::config::Mirror;
use nydus_registry::hosts::host_of;
use nydus_registry::overview::Diagnosis;
use nydus_snapshotter::config::{Config, find_program};
use nydus_snapshotter::docker::HUB;
use nydus_snapshotter::layout::Layout;
use nydusd::api::cache::CacheReport;
use nydusd::api::failures::Failure;
use nydusd::config::Template;
use serde::Deserialize;

use super::{Findings, setting};
use crate::client::Client;
use crate::install::SNAPSHOTTER_UNIT;
use crate::{http, journal, pulls, service};

const RESTART_MIRROR: &str =
    "read its log and restart it: `journalctl -u nydus-p2p` and `systemctl restart nydus-p2p`, or its pod";

const RENEW_CREDENTIAL: &str = "log in again as root; on Kubernetes, pull the image with a valid secret in a pod \
     that has `imagePullPolicy: Always`, or set snapshotter.watchSecrets; with a credential provider, read the \
     snapshotter's log";

/// Checks that the snapshotter answers, starts at boot, and can restart without harm to containers.
pub(super) async fn snapshotter(found: &mut Findings, config: &Config) {
    let answer = Client::at(&config.address)
        .impatient()
        .ping_snapshotter()
        .await
        .context("it does not answer");
    found.check(
        answer,
        "run `systemctl restart nydus-snapshotter`, and read `journalctl -u nydus-snapshotter`",
    );
    if found.check(service::is_disabled(SNAPSHOTTER_UNIT), "read `systemctl status`") == Some(true) {
        found.problem(
            "it will not start at the next boot",
            "run `systemctl enable nydus-snapshotter`",
        );
    }
    if config.end_on_close {
        found.problem(
            "its restart takes the files of running containers away",
            format!(
                "set {}",
                setting("cleanup_on_close = false", "snapshotter.config.cleanup_on_close=false")
            ),
        );
    }
}

/// Looks where the snapshotter does, which is installed beside this program.
pub(super) fn program(configured: Option<&Path>, name: &str) -> Option<PathBuf> {
    let own = std::env::current_exe().ok();
    find_program(
        configured.unwrap_or(Path::new(name)),
        own.as_deref(),
        std::env::var_os("PATH").as_deref(),
    )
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
    // An earlier release has no such route, and a daemon that is down has its own finding.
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
    let runs = program(config.nydusd.as_deref(), "nydusd").context("its program is missing");
    let runs = runs.and_then(|program| service::output(Command::new(program).arg("--version")));
    found.check(runs, "install Shoal again, or correct daemon.nydusd_path");
    // An earlier release lists its daemons only on the system API, which is optional.
    let own_socket = Layout::new(&config.root).own_socket();
    let socket = config.system.as_ref().map_or(&own_socket, |(socket, _)| socket);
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
        let template = Template::load(&config.template)?;
        template.resolve()?;
        anyhow::Ok(template)
    };
    let path = config.template.display();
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
    // An earlier release has no such route.
    let failures = http::get_unix(&daemon.api_socket, "/api/v1/metrics/failures")
        .await
        .ok();
    let failures: Vec<Failure> = failures.and_then(|list| text::from_json(list).ok()).unwrap_or_default();
    for Failure {
        cause,
        count,
        error,
        age,
        ..
    } in failures.iter().filter(|failure| failure.age < RECENT_FAILURE)
    {
        let fix = match cause.as_str() {
            "denied" => RENEW_CREDENTIAL.into(),
            _ => format!("make the registry serve the image again, and read {}", log.display()),
        };
        found.problem(
            format!("containers got {count} I/O errors, the last {age} s ago: {error}"),
            fix,
        );
    }
}

/// Returns the mirrors of a valid template.
pub(super) fn mirrors(template: &Template) -> Vec<Mirror> {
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
    for url in all.iter().flat_map(Mirror::ping).filter(|url| url.scheme() == "http") {
        let address = format!("{}:{}", url.host_str().unwrap_or_default(), url.port().unwrap_or(80));
        // As for nydusd, a status below 500 is healthy.
        match http::get_tcp(&address, url.path()).await {
            Err(error) if http::status(&error).is_none_or(|status| status >= 500) => found.problem(
                format!("nydusd bypasses it: {}", text::report(&*error)),
                format!(
                    "{RESTART_MIRROR}; or remove it from `mirrors` in {}",
                    setting(&config.template.display().to_string(), "snapshotter.nydusdConfig")
                ),
            ),
            _ => found.note(url),
        }
    }
    !all.is_empty() && found.problems.is_empty()
}

/// The keys of the mirror's configuration that the checks need.
#[derive(Debug, Deserialize)]
#[serde(default)]
pub(crate) struct MirrorConfig {
    pub(crate) listen: SocketAddr,
    metrics_listen: SocketAddr,
    pub(crate) data_dir: PathBuf,
    swarm: Option<toml::Table>,
    default_registry: String,
    registry: Vec<Registry>,
}

#[derive(Debug, Deserialize)]
struct Registry {
    name: String,
}

impl Default for MirrorConfig {
    fn default() -> Self {
        Self {
            listen: pulls::ADDRESS,
            metrics_listen: (Ipv4Addr::LOCALHOST, 4002).into(),
            data_dir: "/var/lib/nydus-p2p".into(),
            swarm: None,
            default_registry: String::new(),
            registry: Vec::new(),
        }
    }
}

impl MirrorConfig {
    pub(crate) fn load(path: &Path) -> Result<Option<Self>> {
        let parsed = journal::read(path)?.map(|file| text::from_toml(&file)).transpose();
        parsed.with_context(|| format!("{} is invalid", path.display()))
    }

    /// Loads a file with which the mirror can start. Without a file it has its defaults.
    pub(crate) fn checked(path: &Path) -> Result<Self> {
        // The chart's file is only an extract, for a mirror in a pod.
        if let Some(program) = program(None, "nydus-p2p").filter(|_| path.exists() && !has_chart()) {
            let checked = service::output(Command::new(program).arg("--check-config").arg("--config").arg(path));
            checked.context("the mirror would not start with its configuration")?;
        }
        Ok(Self::load(path)?.unwrap_or_default())
    }

    pub(super) fn url(&self) -> String {
        format!("http://{}", self.listen)
    }

    /// Returns the registries that the mirror serves by name.
    pub(crate) fn registries(&self) -> BTreeSet<String> {
        let listed = self.registry.iter().map(|entry| Self::canonical(&entry.name));
        // A name becomes that of a folder.
        listed
            .chain([HUB.to_owned()])
            .filter(|name| pulls::registry_name(name).is_ok())
            .collect()
    }

    pub(crate) fn default_registry(&self) -> Option<String> {
        Some(Self::canonical(&self.default_registry)).filter(|name| !name.is_empty())
    }

    /// Returns a registry's name as engines write it.
    pub(crate) fn canonical(name: &str) -> String {
        let name = name.trim().to_lowercase();
        if host_of(&name) == host_of(HUB) {
            HUB.to_owned()
        } else {
            name
        }
    }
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
