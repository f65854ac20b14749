//! The demo's result table.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nydus_tests::node::Node;
use nydus_tests::node::runner::Runner;
use nydus_tests::registry::throttling_proxy::{ThrottlingProxy, Traffic};

/// Bytes that a node fetched, by cause and source.
#[derive(Debug, Clone, Copy, Default)]
struct Lazy {
    demand: u64,
    prefetch: u64,
    from_mirrors: u64,
}

/// One run.
#[derive(Debug)]
pub(crate) struct Row {
    name: String,
    pull: Option<Duration>,
    pull_bytes: u64,
    answer: Duration,
    bytes: u64,
    requests: u64,
    lazy: Option<Lazy>,
}

impl Lazy {
    fn since(&self, before: &Self) -> Self {
        Self {
            demand: self.demand - before.demand,
            prefetch: self.prefetch - before.prefetch,
            from_mirrors: self.from_mirrors - before.from_mirrors,
        }
    }
}

impl Row {
    /// Optionally pulls, then runs, and records the change of all counters.
    pub(crate) async fn measure(
        what: &str,
        (label, command): &(&'static str, Vec<String>),
        runner: &Runner,
        throttle: &ThrottlingProxy,
        node: Option<&Node>,
        image: &str,
        pull: bool,
    ) -> Result<Self> {
        let name = format!("{what}, {label}");
        let begin = Instant::now();
        let before = throttle.traffic();
        let lazy_before = node.map(lazy).transpose()?.unwrap_or_default();
        let mut pulled = None;
        if pull {
            runner.pull(image).await.with_context(|| format!("pulling {image}"))?;
            pulled = Some(begin.elapsed());
        }
        let at_pull = throttle.traffic() - before;
        let output = runner
            .run(image, command)
            .await
            .with_context(|| format!("running {command:?} in {image}"))?;
        let answer = begin.elapsed();
        let traffic = throttle.traffic() - before;
        println!("    {name}: {:.2} s: {}", answer.as_secs_f64(), output.trim());
        let lazy = node.map(lazy).transpose()?.map(|now| now.since(&lazy_before));
        Ok(Self {
            name,
            pull: pulled,
            pull_bytes: at_pull.bytes,
            answer,
            bytes: traffic.bytes,
            requests: traffic.requests,
            lazy,
        })
    }
}

impl Row {
    /// Pulls and runs on one cluster member. Its registry bytes come from its mirror's counters, because other nodes
    /// share the link.
    pub(crate) async fn of_member(
        name: String,
        command: &[String],
        runner: &Runner,
        node: &Node,
        image: &str,
    ) -> Result<Self> {
        let bytes = || node.mirror.metric(r#"nydus_p2p_source_bytes_total{source="registry"}"#);
        let requests = || {
            node.mirror
                .metric(r#"nydus_p2p_upstream_requests_total{source="registry"}"#)
        };
        let before = (bytes()?, requests()?, lazy(node)?);
        let begin = Instant::now();
        runner.pull(image).await.with_context(|| format!("pulling {image}"))?;
        let pull = begin.elapsed();
        let pull_bytes = bytes()? - before.0;
        runner
            .run(image, command)
            .await
            .with_context(|| format!("running {command:?} in {image}"))?;
        let answer = begin.elapsed();
        println!("    {name}: {:.2} s", answer.as_secs_f64());
        Ok(Self {
            name,
            pull: Some(pull),
            pull_bytes,
            answer,
            bytes: bytes()? - before.0,
            requests: requests()? - before.1,
            lazy: Some(lazy(node)?.since(&before.2)),
        })
    }

    /// Returns a row for the traffic of all members.
    pub(crate) fn of_all(name: String, answer: Duration, before: Traffic, after: Traffic) -> Self {
        let traffic = after - before;
        Self {
            name,
            pull: None,
            pull_bytes: 0,
            answer,
            bytes: traffic.bytes,
            requests: traffic.requests,
            lazy: None,
        }
    }
}

/// Reads the counters of a node's nydusd and mirror.
fn lazy(node: &Node) -> Result<Lazy> {
    let from = |source: &str| {
        node.mirror
            .metric(&format!("nydus_p2p_source_bytes_total{{source={source:?}}}"))
    };
    let mut counted = Lazy {
        from_mirrors: from("mirror")? + from("peer")?,
        ..Lazy::default()
    };
    for daemon in node.nydusd("/api/v1/daemon")? {
        for mount in daemon["backend_collection"]
            .as_object()
            .into_iter()
            .flatten()
            .map(|(mount, _)| mount)
        {
            let number = |path: &str, key: &str| -> Result<u64> {
                let answers = node.nydusd(&format!("/api/v1/metrics/{path}?id={mount}"))?;
                Ok(answers.iter().filter_map(|answer| answer[key].as_u64()).sum())
            };
            let prefetch = number("blobcache", "prefetch_data_amount")?;
            counted.prefetch += prefetch;
            counted.demand += number("backend", "read_amount_total")?.saturating_sub(prefetch);
        }
    }
    Ok(counted)
}

#[derive(Debug, Default)]
pub(crate) struct Table {
    rows: Vec<Row>,
}

impl Table {
    pub(crate) fn extend(&mut self, rows: Vec<Row>) {
        self.rows.extend(rows);
    }

    pub(crate) fn print(&self) {
        println!(
            "{}",
            line(
                "",
                [
                    "pull",
                    "answer",
                    "at pull",
                    "registry",
                    "requests",
                    "demand",
                    "prefetch",
                    "other node"
                ]
            )
        );
        println!("{}", line("", ["s", "s", "MB", "MB", "", "MB", "MB", "MB"]));
        for row in &self.rows {
            let pull = row
                .pull
                .map_or_else(|| "-".to_owned(), |time| format!("{:.2}", time.as_secs_f64()));
            let lazy = |pick: fn(Lazy) -> u64| row.lazy.map_or_else(|| "-".to_owned(), |lazy| mb(pick(lazy)));
            let answer = format!("{:.2}", row.answer.as_secs_f64());
            let requests = row.requests.to_string();
            let at_pull = mb(row.pull_bytes);
            let registry = mb(row.bytes);
            let demand = lazy(|lazy| lazy.demand);
            let prefetch = lazy(|lazy| lazy.prefetch);
            let mirrors = lazy(|lazy| lazy.from_mirrors);
            let cells = [
                &pull, &answer, &at_pull, &registry, &requests, &demand, &prefetch, &mirrors,
            ];
            println!("{}", line(&row.name, cells.map(String::as_str)));
        }
        println!(
            "pull: duration of the pull; answer: from the start of the pull (or run) until the command exits;\n\
             registry: registry egress in that time, including the pull; demand, prefetch: what nydusd fetched\n\
             for a waiting read, or in advance; other node: what this node's mirror got from other nodes;\n\
             swarm: per node what its mirror read from the registry, together the total egress."
        );
    }
}

fn line(name: &str, cells: [&str; 8]) -> String {
    let cells: String = cells.iter().map(|cell| format!("{cell:>12}")).collect();
    format!("{name:<26}{cells}")
}

fn mb(bytes: u64) -> String {
    format!("{:.1}", bytes as f64 / 1e6)
}

/// Formats a size for a sentence.
pub(crate) fn megabytes(bytes: u64) -> String {
    format!("{} MB", mb(bytes))
}
