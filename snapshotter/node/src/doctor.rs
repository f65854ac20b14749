//! `doctor`: checks each part of the node, and prints each problem with its fix. It changes nothing.

mod engines;
mod host;
mod image;
mod runtime;
mod services;
pub(crate) mod sharing;

use std::fmt::Display;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use nydus_control::mirror_config::MirrorConfig;
use nydus_control::socket::unshared::has_chart;
use nydus_host::text;
use nydus_node::layout::Layout;

use crate::containerd::Containerd;
use crate::kubelet::Kubelet;
use crate::node::Node;
use crate::pulls;
use crate::retirement;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Also say whether this image loads lazily here
    image: Option<String>,
    /// The mirror's configuration [default: nydus-p2p.toml beside the snapshotter's]
    #[arg(long, value_name = "FILE")]
    mirror_config: Option<PathBuf>,
}

/// What the check of one part has found.
#[derive(Debug, Default)]
struct Findings {
    /// Each with its fix.
    problems: Vec<(String, String)>,
    /// What the operator may want otherwise, each with its fix.
    advice: Vec<(String, String)>,
    notes: Vec<String>,
}

impl Findings {
    fn problem(&mut self, what: impl Display, fix: impl Display) {
        self.problems.push((what.to_string(), fix.to_string()));
    }

    fn advise(&mut self, what: impl Display, fix: impl Display) {
        self.advice.push((what.to_string(), fix.to_string()));
    }

    fn note(&mut self, text: impl Display) {
        self.notes.push(text.to_string());
    }

    /// Records an error as a problem.
    fn check<T>(&mut self, result: Result<T>, fix: impl Display) -> Option<T> {
        result.map_err(|error| self.problem(text::report(&*error), fix)).ok()
    }

    /// Prints and forgets the findings, and returns the number of problems.
    fn print(&mut self, part: &str) -> usize {
        let found = std::mem::take(self);
        if found.problems.is_empty() && (found.advice.is_empty() || !found.notes.is_empty()) {
            let line = format!("ok       {part:<12} {}", found.notes.join("; "));
            say!("{}", line.trim_end());
        }
        for (what, fix) in &found.problems {
            say!("PROBLEM  {part:<12} {what}\n{:<21} fix: {fix}", "");
        }
        for (what, fix) in &found.advice {
            say!("note     {part:<12} {what}\n{:<21} fix: {fix}", "");
        }
        found.problems.len()
    }
}

/// Names a setting as the operator changes it: by its key in a file, or by its value if the chart writes that file.
fn setting(key: &str, value: &str) -> String {
    if has_chart() {
        format!("the chart's value {value}")
    } else {
        key.to_owned()
    }
}

/// Checks each part of the node in turn, and prints its findings. Fails if there is a problem.
pub(crate) async fn run(node: &Node, options: &Options) -> Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "run this as root");
    let found = &mut Findings::default();
    let mut count = 0;
    if retirement::is_under_way() {
        let fix = "to keep Shoal, run `shoal-node install`; `journalctl -u shoal-retire` says what it waits for";
        found.problem("Shoal is being removed from this node", fix);
        found.print("containerd");
        anyhow::bail!("the other checks would only repeat that");
    }
    host::kernel(found, "/".as_ref());
    host::selinux(found);
    count += found.print("kernel");

    let fix = format!("correct {}, or install Shoal again", node.config.display());
    let Some(settings) = found.check(node.snapshotter(), fix) else {
        found.print("snapshotter");
        anyhow::bail!("the other checks need the snapshotter's configuration");
    };
    let config = &settings;

    // From here on, this process uses the registry hosts that the snapshotter has saved for nydusd.
    nydus_registry::hosts::follow(Layout::new(&config.root).hosts());
    services::snapshotter(found, config).await;
    let account = if has_chart() {
        "indexer.nodeSecret"
    } else {
        "image.index_repository_auth"
    };
    found.check(
        settings.forecaster().check_index_repository().await,
        format!("see that the repository exists, and that the account of {account} may read it"),
    );
    count += found.print("snapshotter");

    let has_containerd = !matches!(Containerd::find_if_any(node).await, Ok(None));
    let has_other_engine = pulls::engines::is_any_installed();
    if has_containerd || !has_other_engine {
        runtime::containerd(found, node, config).await;
    } else {
        found.note("none, so no image is lazy");
    }
    let hosts = nydus_registry::hosts::of_node();
    for problem in hosts.iter().flat_map(|hosts| &hosts.problems) {
        found.problem(problem, "correct that file; no restart is needed");
    }
    count += found.print("containerd");

    let kubelet = found
        .check(Kubelet::find(), "stop the kubelet that is not this node's")
        .flatten();
    runtime::kubelet(found, kubelet.as_ref(), node, config).await;
    count += found.print("kubelet");

    let template = services::nydusd(found, config).await;
    count += found.print("nydusd");

    let path = options.mirror_config.clone().unwrap_or(node.mirror_config());
    let loaded = MirrorConfig::load(&path).map_err(Into::into);
    let mirror = found.check(loaded, format!("correct {}", path.display())).flatten();
    let has_mirror = services::mirror(found, template.as_ref(), config).await;
    count += found.print("mirror");

    services::cluster(found, mirror.as_ref().filter(|_| has_mirror)).await;
    count += found.print("cluster");
    if let Some(mirror) = mirror.as_ref().filter(|_| has_mirror && has_containerd) {
        // The mirror is first told of containerd's latest pulls, so that its report covers them.
        sharing::report_pulls(node, &mirror.data_dir).await;
        sharing::print(&mirror.data_dir, options.image.as_deref()).await;
    }
    // The chart configures only containerd.
    let mut docker = None;
    if !has_chart() {
        let (problems, pulls) = engines::check(found, &settings, mirror.as_ref()).await;
        count += problems;
        docker = pulls;
    }

    host::credentials(found, &settings, template.as_ref());
    count += found.print("credentials");

    let directories = [
        Some(config.root.clone()),
        config.cache_manager.cache_dir.clone(),
        mirror.map(|mirror| mirror.data_dir),
    ];
    host::disk(found, directories.iter().flatten());
    count += found.print("disk");

    if let Some((name, template)) = options.image.as_ref().zip(template) {
        let format = image::check(found, name, template, node, &settings).await;
        if let Some(exception) = docker.zip(format).and_then(|(docker, format)| docker.exception(format)) {
            found.note(exception);
        }
        if count > 0 {
            found.note("provided that the problems above are fixed");
        }
        count += found.print("image");
    }
    ensure!(count == 0, "found {count} problem{}", if count == 1 { "" } else { "s" });
    Ok(())
}
