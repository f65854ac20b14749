//! `nydusctl top`: the mirror's status page in a terminal, with the images of this node's nydusd.

use std::io::{self, IsTerminal as _, Write as _};
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use nydus_control::socket::status::{Cluster, Node, NodeState, Traffic};
use nydus_control::socket::unshared::{Unshared, has_chart};
use nydus_host::space::Size;
use nydusd_api::failures::Failure;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::cache::places::{Flags, Places};
use crate::cache::survey::{Image, Survey};
use crate::cache::terminal::{self, count, escape, table};
use crate::mirror::{self, MirrorSocket};
use crate::progress::{fit_terminal, percent, speed};

const INTERVAL: Duration = Duration::from_secs(2);
/// Longer than the mirror waits for its peers.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Of each table, on a terminal.
const MAX_ROWS: usize = 8;

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Print all rows once, as without a terminal
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    places: Flags,
}

#[derive(Default)]
struct Sample {
    cluster: Option<Cluster>,
    unshared: Unshared,
    /// With the bytes in nydusd's cache.
    images: Vec<(Image, u64)>,
    /// From nydusd itself, so that they show without a mirror or a snapshotter.
    failures: Vec<Failure>,
    notes: Vec<String>,
}

async fn ask(mirror: &MirrorSocket) -> anyhow::Result<(Cluster, Unshared)> {
    let cluster: Cluster = get(mirror, "/status").await?;
    let mut unshared: Unshared = get(mirror, "/status/unshared").await?;
    // Without a cluster, only the registries that were sent to the mirror are expected there.
    if cluster.nodes.iter().all(|node| node.address.is_empty()) {
        unshared.unlisted.clear();
        unshared.bypassed.clear();
        unshared.rewritten.clear();
    }
    Ok((cluster, unshared))
}

async fn get<T: DeserializeOwned>(mirror: &MirrorSocket, path: &str) -> anyhow::Result<T> {
    let response = async { mirror::whole(mirror.get(path, &[], 0).await?).await };
    let Ok(body) = tokio::time::timeout(TIMEOUT, response).await else {
        anyhow::bail!("the mirror does not answer within {TIMEOUT:?}; see the log of nydus-p2p");
    };
    Ok(serde_json::from_slice(&body?)?)
}

async fn sample(places: &Places, mirror: Option<&MirrorSocket>) -> Sample {
    let asked = futures::future::OptionFuture::from(mirror.map(ask));
    let (cluster, mut survey) = tokio::join!(asked, Survey::take(places));
    let failures = survey.failures().await;
    let (images, mut notes) = survey.into_images();
    let cluster = cluster.and_then(|cluster| cluster.inspect_err(|error| notes.insert(0, error.to_string())).ok());
    let (cluster, unshared) = cluster.unzip();
    Sample {
        cluster,
        unshared: unshared.unwrap_or_default(),
        images,
        failures,
        notes,
    }
}

/// Runs `nydusctl top`: prints one sample, or on a terminal redraws the screen until it is interrupted.
pub(super) async fn run(Options { once, places }: Options, sock: Option<PathBuf>, raw: bool) -> anyhow::Result<()> {
    let mut places = Places::find(places, sock)?;
    let mirror = places.mirror.take().map(|dir| MirrorSocket::at(&dir));
    let mut now = sample(&places, mirror.as_ref()).await;
    if once || raw || !io::stdout().is_terminal() {
        let images = now.images.iter().map(|(image, cached)| {
            json!({
                "names": image.names, "size": image.size, "cached": cached,
                "complete": image.complete, "containers": image.containers,
            })
        });
        let images: Vec<_> = images.collect();
        let all = json!({
            "cluster": now.cluster,
            "unshared": now.unshared,
            "images": images,
            "failures": now.failures,
            "notes": now.notes,
        });
        terminal::output(&if raw {
            terminal::json(&all)
        } else {
            draw(&now, None, usize::MAX)
        })?;
        anyhow::ensure!(now.notes.is_empty(), "the result is incomplete: see the notes");
        return Ok(());
    }

    // Rates come from the difference to the earlier sample.
    let mut earlier = None;
    loop {
        let screen = fit_terminal(&(draw(&now, earlier.as_ref(), MAX_ROWS) + "\n\nCtrl-C quits.")).concat();
        write!(io::stdout(), "\x1b[H{screen}\x1b[J").and_then(|()| io::stdout().flush())?;
        tokio::time::sleep(INTERVAL).await;
        let last = std::mem::replace(&mut now, sample(&places, mirror.as_ref()).await).cluster;

        // A large cluster is polled less often, so a report may repeat. A rate needs two different ones.
        if last.as_ref().map(|it| it.time) != now.cluster.as_ref().map(|it| it.time) {
            earlier = last;
        }
    }
}

/// Returns a table with at most `most` rows, and nothing without rows.
fn section<const N: usize>(
    head: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
    numbers: std::ops::Range<usize>,
    most: usize,
) -> String {
    let mut rows: Vec<_> = [head.map(String::from)].into_iter().chain(rows).collect();
    let more = (rows.len() - 1).saturating_sub(most);
    rows.truncate(most.saturating_add(1));
    let more = if more > 0 {
        format!("\n({more} more: see --once)")
    } else {
        String::new()
    };
    if rows.len() > 1 {
        format!("\n\n{}{more}", table(&rows, numbers))
    } else {
        String::new()
    }
}

/// Renders one screen of `nydusctl top`: notes, the cluster, failed reads and this node's images.
fn draw(sample: &Sample, earlier: Option<&Cluster>, most: usize) -> String {
    let reasons = sample.unshared.explain(has_chart());
    let unshared = reasons.into_iter().map(|(what, fix)| [what, fix.to_owned()]);
    let unshared = section(["NOT COUNTED ABOVE", "FIX"], unshared, 0..0, most);
    let note = |note: &String| format!("Note: {}\n", escape(note));
    let notes: String = sample.notes.iter().map(note).collect();

    let unknown = |known: Option<String>| known.unwrap_or_else(|| "-".into());
    let images = sample.images.iter().map(|(image, cached)| {
        let complete = image.complete.map(|is| if is { "yes" } else { "no" }.to_owned());
        let size = image.size.map(|size| Size(size).to_string());
        let containers = image.containers.map(|it| it.to_string());
        [
            unknown(size),
            Size(*cached).to_string(),
            unknown(containers),
            unknown(complete),
            unknown(image.names.first().cloned()),
        ]
    });
    let images = section(
        ["SIZE", "NYDUSD", "CONTAINERS", "COMPLETE", "IMAGE ON THIS NODE"],
        images,
        0..3,
        most,
    );

    let draw = |cluster| draw_cluster(cluster, earlier, !sample.failures.is_empty(), most);
    let cluster = sample.cluster.as_ref().map(draw).unwrap_or_default();
    let failures = sample.failures.iter().map(|it| {
        [
            it.count.to_string(),
            format!("{} s ago", it.age),
            it.cause.clone(),
            it.error.clone(),
        ]
    });
    let failures = section(
        ["FAILED READS", "LAST", "CAUSE", "ERROR ON THIS NODE"],
        failures,
        0..2,
        most,
    );

    format!("{notes}{cluster}{unshared}{failures}{images}")
        .trim_matches('\n')
        .to_owned()
}

fn draw_cluster(cluster: &Cluster, earlier: Option<&Cluster>, reads_fail: bool, most: usize) -> String {
    let problems = cluster
        .problems
        .iter()
        .map(|problem| [node_name(cluster, problem.node), problem.text.clone()]);
    [
        draw_headline(cluster, reads_fail),
        section(["NODE", "PROBLEM"], problems, 0..0, most),
        draw_transfers(cluster, most),
        draw_items(cluster, most),
        draw_nodes(cluster, earlier, most),
    ]
    .concat()
}

fn node_name(cluster: &Cluster, node: usize) -> String {
    cluster
        .nodes
        .get(node)
        .map(|node| node.name.clone())
        .unwrap_or_default()
}

/// Says whether the cluster is healthy, how much it has served, and from where.
fn draw_headline(cluster: &Cluster, reads_fail: bool) -> String {
    let Cluster { nodes, problems, .. } = cluster;
    let up = nodes.iter().filter(|node| node.state == NodeState::Ready).count();
    let verdict = match problems.len() {
        0 if reads_fail => "Reads fail".into(),
        0 => "Healthy".into(),
        number => count(number as u64, "problem"),
    };
    let unasked = if cluster.unasked > 0 {
        format!(", {} more not asked", cluster.unasked)
    } else {
        String::new()
    };

    let nodes = count(nodes.len() as u64, "node");
    format!(
        "{verdict}: {up} of {nodes} up{unasked}\n{}",
        draw_traffic(&cluster.traffic)
    )
}

/// Returns two sums: what the mirrors have received, and what they have given to their nodes.
fn draw_traffic(traffic: &Traffic) -> String {
    let Traffic {
        served,
        peers,
        origin,
        indexer,
        since,
        ..
    } = *traffic;
    let mut difference = match served.checked_sub(traffic.cost()) {
        Some(saved) => format!("+ saved {} ({} %)", Size(saved), percent(saved, served)),
        None => format!("- fetched ahead {}", Size(traffic.cost() - served)),
    };
    if indexer > 0 {
        difference = format!("+ indexer {} {difference}", Size(indexer));
    }
    if since > 0 {
        let since = UNIX_EPOCH + Duration::from_secs(since.min(u32::MAX.into()));
        difference += &format!(", since {}", humantime::format_rfc3339_seconds(since));
    }
    let [received, served, peers, origin] = [origin.saturating_add(peers), served, peers, origin].map(Size);
    format!("Received {received} = origin {origin} + peers {peers}\nServed {served} = origin {origin} {difference}")
}

fn draw_transfers(cluster: &Cluster, most: usize) -> String {
    let transfers = cluster.transfers.iter().map(|it| {
        let held = if it.size > 0 {
            format!("{} %", percent(it.held, it.size))
        } else {
            "-".into()
        };
        let from = if it.reads_origin { "origin" } else { "peers" };
        let priority = if it.is_prefetch { "prefetch" } else { "demand" };
        [
            node_name(cluster, it.node),
            held,
            from.into(),
            priority.into(),
            it.name.clone().unwrap_or_default(),
        ]
    });
    section(["NODE", "HELD", "FROM", "PRIORITY", "TRANSFER"], transfers, 1..2, most)
}

/// Shows how many nodes hold each item, whole or in part.
fn draw_items(cluster: &Cluster, most: usize) -> String {
    let items = cluster.items.iter().map(|item| {
        let whole = item.held.iter().filter(|(_, bytes)| *bytes >= item.size).count();
        // Node 0 is this node.
        let here = item
            .held
            .iter()
            .find(|(node, _)| *node == 0)
            .map_or(0, |(_, bytes)| percent(*bytes, item.size));
        let size = Size(item.size).to_string();
        let partly = item.held.len() - whole;
        [
            size,
            whole.to_string(),
            partly.to_string(),
            format!("{here} %"),
            item.name.clone().unwrap_or_default(),
        ]
    });
    section(
        ["SIZE", "WHOLE ON", "IN PART", "HERE", "IMAGE, MODEL OR FILE"],
        items,
        0..4,
        most,
    )
}

/// Shows each node's traffic. A node has a rate only if it was ready in the `earlier` sample.
fn draw_nodes(cluster: &Cluster, earlier: Option<&Cluster>, most: usize) -> String {
    let received = |node: &Node| node.traffic.peers.saturating_add(node.traffic.origin);
    let rate = |node: &Node| {
        let before = earlier?
            .nodes
            .iter()
            .find(|it| it.address == node.address && it.state == NodeState::Ready)?;
        Some(speed(
            received(node).saturating_sub(received(before)),
            Duration::from_millis(cluster.time.saturating_sub(earlier?.time)),
        ))
    };

    let rows = cluster.nodes.iter().map(|node| {
        let Traffic {
            peers, origin, sent, ..
        } = node.traffic;
        let figure = |bytes| {
            if node.state == NodeState::Ready || node.room > 0 {
                Size(bytes).to_string()
            } else {
                "-".into()
            }
        };
        let [stored, peers, origin, sent] = [node.stored, peers, origin, sent].map(figure);
        let state = format!("{:?}", node.state).to_lowercase();
        [
            node.name.clone(),
            state,
            stored,
            rate(node).unwrap_or_else(|| "-".into()),
            peers,
            origin,
            sent,
            node.zone.clone(),
        ]
    });
    section(
        ["NODE", "STATE", "CACHE", "RECEIVING", "PEERS", "ORIGIN", "SENT", "ZONE"],
        rows,
        2..7,
        most,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_adds_up() {
        let drawn = |served: u64| {
            draw_traffic(&Traffic {
                served: served << 20,
                peers: 64 << 20,
                origin: 32 << 20,
                ..Traffic::default()
            })
        };
        let received = "Received 96.0 MiB = origin 32.0 MiB + peers 64.0 MiB";
        assert_eq!(
            drawn(128),
            format!("{received}\nServed 128.0 MiB = origin 32.0 MiB + saved 96.0 MiB (75 %)")
        );
        assert_eq!(
            drawn(2),
            format!("{received}\nServed 2.0 MiB = origin 32.0 MiB - fetched ahead 30.0 MiB")
        );
    }
}
