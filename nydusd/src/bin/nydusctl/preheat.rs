//! `nydusctl preheat`: brings an image, a model or a file onto the nodes of the cluster.

mod index;

use std::io::{self, IsTerminal as _};
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::bail;
use clap::Args;
use nydus_control::socket::collections::Line;
use nydus_control::socket::preheat::{NodeReport, Preheat, PreheatNodes, Report, State, image_of_manifest_url};
use nydus_host::space::Size;

use crate::cache::{places, terminal};
use crate::filter::Filter;
use crate::mirror::{self, Failure, Login, Place};
use crate::progress::{self, INTERVALS, percent};

pub(super) const AFTER_HELP: &str = "\
IMAGE is a name as containerd has it. URL is hf://ORG/MODEL[@REVISION][/PATH], https://… or s3://BUCKET/KEY. The \
registry, hub or server must be configured in nydus-p2p.toml.

This node reads the origin, and the others take from peers, so the credential stays here. Without --credential-file, \
an image uses Docker's config.json or else kubelet's credential providers, hf:// HF_TOKEN, and s3:// the AWS key, \
profile or role of this command.

Exit status: 0 if all wanted nodes hold all of it; else 1. Repeat the command to continue.";

#[derive(Debug, Args)]
pub(super) struct Options {
    #[arg(value_name = "IMAGE|URL", value_parser = mirror::url_of)]
    url: String,
    /// Number of nodes to preheat, including this one
    #[arg(long, value_name = "N|all", default_value = "all", value_parser = nodes)]
    nodes: Nodes,
    /// Only the node with this host name or address; can be repeated
    #[arg(long = "node", value_name = "NAME", conflicts_with_all = ["nodes", "zone"])]
    names: Vec<String>,
    /// Only nodes of this zone
    #[arg(long)]
    zone: Option<String>,
    /// Platform to take from a multi-platform image, such as linux/arm64 [default: this node's]
    #[arg(long)]
    platform: Option<String>,
    /// Build the layer indexes of an unconverted image, for lazy starts [default: if the snapshotter has
    /// enable_cluster_index]
    #[arg(long)]
    index: bool,
    #[command(flatten)]
    filter: Filter,
    #[command(flatten)]
    login: Login,
    #[command(flatten)]
    place: Place,
    /// Configuration of the snapshotter [default: /etc/nydus/config.toml]
    #[arg(long, value_name = "FILE")]
    snapshotter_config: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy)]
struct Nodes(Option<NonZeroU32>);

fn nodes(text: &str) -> Result<Nodes, &'static str> {
    if text.eq_ignore_ascii_case("all") {
        return Ok(Nodes(None));
    }
    text.parse()
        .map(|number| Nodes(Some(number)))
        .map_err(|_| "give a number from 1, or `all`")
}

/// Runs `nydusctl preheat`: asks the mirror to cache a URL on several nodes, and shows their progress. Fails if fewer
/// nodes than wanted hold it in the end.
pub(super) async fn run(options: Options, raw: bool) -> anyhow::Result<()> {
    let Options { url, names, login, .. } = options;
    let indexes = options.index || places::indexes_plain_images(options.snapshotter_config)?;
    let image = image_of_manifest_url(&url).map(|name| format!("oci://{name}"));
    let mirror = options.place.mirror()?;
    let mirror = login.log_in(mirror, image.as_ref().unwrap_or(&url)).await?;
    let url = options.filter.apply(&mirror, url).await?;

    let mut screen = Screen::new();
    let show = |line| {
        if let Line::Update(report) = line {
            screen.show(&report);
        }
    };
    let preheat = Preheat {
        url,
        nodes: options.nodes.0,
        zone: options.zone,
        platform: options.platform,
    };
    let outcome = if names.is_empty() {
        mirror.watch("/preheat", &preheat, show).await
    } else {
        mirror
            .watch("/preheat/nodes", &PreheatNodes { preheat, names }, show)
            .await
    };
    let report: Report = match outcome {
        Err(broken @ Failure::Broken(_)) => bail!("{broken}, and repeat the command to continue"),
        outcome => outcome?,
    };
    drop(screen);

    terminal::output(&if raw {
        terminal::json(&serde_json::to_value(&report)?)
    } else {
        describe(&report)
    })?;

    // The layers are indexed even if some nodes have failed.
    let indexed = if indexes {
        index::build_all(&mirror, &report).await
    } else {
        Ok(())
    };
    if report.complete() >= report.wanted {
        return indexed;
    }
    let mut causes = shortfall_causes(&report);
    causes.extend(indexed.err().map(|error| format!("{error:#}")));
    bail!(
        "only {} of {} nodes hold {}: {}",
        report.complete(),
        report.wanted,
        report.url,
        causes.join("; ")
    )
}

/// Explains why too few nodes are complete: some have not finished, or too few exist.
fn shortfall_causes(report: &Report) -> Vec<String> {
    let failures = report.nodes.iter().filter(|node| node.state != State::Complete);
    let mut causes: Vec<String> = failures
        .map(|node| format!("{}: {}", title(node), state(&node.state)))
        .collect();
    if causes.len() > 10 {
        let more = causes.split_off(10).len();
        causes.push(format!("and {more} more"));
    }

    let asked = report.nodes.iter().filter(|node| node.counts).count();
    if asked < report.wanted {
        causes.push(format!("there are only {}", terminal::count(asked as u64, "node")));
    }
    causes
}

fn title(node: &NodeReport) -> String {
    match (&*node.name, &*node.address) {
        ("", only) | (only, "") => only.to_owned(),
        (name, address) => format!("{name} ({address})"),
    }
}

fn state(state: &State) -> &str {
    match state {
        State::Running => "running",
        State::Complete => "complete",
        State::Failed(why) => why,
    }
}

/// Formats the progress of a preheat, with a row for each node. The nodes that need attention come first, then the
/// slowest.
fn describe(report: &Report) -> String {
    let mut nodes: Vec<&NodeReport> = report.nodes.iter().collect();
    nodes.sort_by_key(|node| {
        (
            node.state == State::Complete,
            node.state == State::Running,
            &node.address,
        )
    });
    let row = |node: &&NodeReport| {
        let share = if node.state == State::Complete {
            100
        } else {
            percent(node.done, report.size)
        };
        let role = if node.counts { "" } else { " (reads for the others)" };
        [
            title(node),
            Size(node.done).to_string(),
            format!("{share} %"),
            format!("{}{role}", state(&node.state)),
        ]
    };
    let url = terminal::escape(&report.url);
    let size = Size(report.size);
    let rows: Vec<_> = nodes.iter().map(row).collect();
    format!(
        "{url}: {size}, on {} of {} nodes\n{}",
        report.complete(),
        report.wanted,
        terminal::table(&rows, 1..3)
    )
}

/// Shows reports on standard error: in place on a terminal, and else now and then.
struct Screen {
    is_terminal: bool,
    last: Instant,
    lines: usize,
}

impl Screen {
    fn new() -> Self {
        Self {
            is_terminal: io::stderr().is_terminal(),
            last: Instant::now(),
            lines: 0,
        }
    }

    fn show(&mut self, report: &Report) {
        if report.nodes.is_empty() || self.last.elapsed() < if self.is_terminal { INTERVALS.0 } else { INTERVALS.1 } {
            return;
        }
        self.last = Instant::now();
        if self.is_terminal {
            self.replace(&progress::fit_terminal(&describe(report)));
        } else {
            progress::write(&(describe(report) + "\n"));
        }
    }

    fn replace(&mut self, lines: &[String]) {
        let up = "\x1b[A".repeat(std::mem::replace(&mut self.lines, lines.len()));
        progress::write(&format!("{up}{}\x1b[J", lines.concat()));
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        if self.lines > 0 {
            self.replace(&[]);
        }
    }
}
