//! Checks Docker, podman and CRI-O: whether their pulls are shared, and what Docker does with lazy images.

use nydus_node::config::Config;

use super::{Findings, MirrorConfig};
use crate::docker::{Engine, Info};
use crate::pulls::engines::{Outcome, Plan, Request, has_hub_file};

/// How this host's Docker starts an image that is lazy for others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DockerPulls {
    /// It does not use the snapshotter.
    Unpacked,
    Whole,
    Lazy,
}

impl DockerPulls {
    /// Returns what differs for an image that is lazy in this `format`.
    pub(super) fn exception(self, format: &str) -> Option<&'static str> {
        match (self, format == "Nydus") {
            (Self::Unpacked, true) => Some("but Docker cannot run it, because its storage driver is not nydus"),
            (Self::Unpacked, false) => Some("but Docker downloads it whole, because its storage driver is not nydus"),
            (Self::Whole, _) => Some("but Docker downloads it whole; see image.lazy_docker_pulls"),
            (Self::Lazy, _) => None,
        }
    }
}

/// Prints a part for each of these engines that the host has. Returns the number of problems.
pub(super) async fn check(
    found: &mut Findings,
    settings: &Config,
    mirror: Option<&MirrorConfig>,
) -> (usize, Option<DockerPulls>) {
    let plan = async {
        let request = Request::last(mirror.unwrap_or(&MirrorConfig::default()))?;
        anyhow::Ok((Plan::new(request.clone()).await?, request))
    };
    let Some((plan, request)) = found.check(plan.await, "correct that, and run this command again") else {
        return (found.print("engines"), None);
    };

    let mut count = 0;
    let mut pulls = None;
    if let Some((engine, outcome)) = Engine::find().ok().flatten().zip(plan.docker.as_ref()) {
        let info = found
            .check(engine.info().await, "read `journalctl -u docker`")
            .flatten();
        pulls = docker(found, &engine, info.as_ref(), settings);
        let has_mirror =
            |info: &Info| mirror.is_some_and(|mirror| info.has_mirror(&format!("http://{}", mirror.listen)));
        match &request {
            None if info.as_ref().is_some_and(has_mirror) => own_entry(found),
            _ => sharing(found, outcome, request.as_ref()),
        }
        count += found.print("docker");
    }
    if let Some(outcome) = &plan.podman {
        sharing(found, outcome, request.as_ref());
        count += found.print(&outcome.name.to_lowercase());
    }
    (count, pulls)
}

fn docker(found: &mut Findings, engine: &Engine, info: Option<&Info>, settings: &Config) -> Option<DockerPulls> {
    let own = found.check(engine.settings(), "correct that file, or Docker will not start again")?;
    found.note(info.map_or("not running".to_owned(), |info| {
        let store = if info.has_containerd_store() {
            "containerd"
        } else {
            "classic"
        };
        format!("{}, {store} image store", info.server_version)
    }));
    if !info.map_or(own.uses_snapshotter, Info::uses_snapshotter) {
        found.note("it does not use the snapshotter, and so runs no Nydus image");
        return Some(DockerPulls::Unpacked);
    }

    if !settings.image.lazy_docker_pulls {
        found.note("it runs Nydus images, and downloads every image whole");
        return Some(DockerPulls::Whole);
    }
    found.note("its pulls are lazy, so `docker save` of such an image succeeds, but writes no data");
    Some(DockerPulls::Lazy)
}

/// Reports on a mirror that the operator has put into `registry-mirrors`.
fn own_entry(found: &mut Findings) {
    match found.check(has_hub_file(), "correct that, and run this command again") {
        Some(true) => found.note("it shares the public images of Docker Hub"),
        Some(false) => found.problem(
            "with the mirror only in registry-mirrors, Docker 28 and newer accepts any certificate for Docker Hub",
            "run `shoal-node mirror docker.io`",
        ),
        None => {}
    }
}

/// Not to share is a choice of the operator, and so no problem. Files that have fallen behind are one.
fn sharing(found: &mut Findings, outcome: &Outcome, request: Option<&Request>) {
    match request {
        None => found.advise(
            format!("Shoal has not configured {} to pull through the mirror", outcome.name),
            "run `shoal-node mirror --all`",
        ),
        Some(request) if outcome.is_due => found.problem(
            format!(
                "the settings of {} or of the mirror have changed since it was sent there",
                outcome.name
            ),
            format!("run `{}` again", request.command()),
        ),
        Some(_) => found.note(outcome.summary()),
    }
}
