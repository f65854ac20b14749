//! Prometheus metrics, with upstream's names where the meaning is the same.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use nydus_host::processes::Process;
use nydusd_api::cache::{CacheReport, DirectoryReport};
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use crate::daemons::Report;
use crate::daemons::cache::Completeness;
use crate::daemons::failures::FailedReads;
use crate::snapshots::cache::Cache;
use crate::snapshots::outcome::{Extent, Outcome};

/// The content type of [`Metrics::text`].
pub(super) const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Upper bounds of the buckets, in milliseconds.
const BOUNDS: [f64; 10] = [1.0, 5.0, 10.0, 50.0, 100.0, 500.0, 1_000.0, 5_000.0, 10_000.0, 20_000.0];
/// The same for pulls, in seconds.
const PULL_BOUNDS: [f64; 9] = [1.0, 2.0, 5.0, 10.0, 20.0, 50.0, 100.0, 200.0, 500.0];

/// An operation whose duration is recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    /// Prepare and View.
    Prepare,
    /// Mounts.
    Mounts,
    /// Remove.
    Remove,
    /// Cleanup.
    Cleanup,
}

type Label = [(&'static str, &'static str); 1];

impl Operation {
    fn label(self) -> Label {
        let name = match self {
            Self::Prepare => "PREPARE",
            Self::Mounts => "MOUNTS",
            Self::Remove => "REMOVE",
            Self::Cleanup => "CLEANUP",
        };
        [("snapshot_operation", name)]
    }
}

/// The metrics that accumulate between scrapes.
#[derive(Debug)]
pub(crate) struct Metrics {
    started: Instant,
    durations: Family<Label, Histogram>,
    pulls: Family<PullLabels, Histogram>,
}

type PullLabels = [(&'static str, &'static str); 3];

fn pull_labels(extent: Extent, has_profile: bool, is_streamed: bool) -> PullLabels {
    let outcome = match extent {
        Extent::Lazy => "lazy",
        Extent::Partly => "partly_lazy",
        Extent::Whole => "whole",
    };
    [
        ("outcome", outcome),
        ("profile", if has_profile { "true" } else { "false" }),
        ("streamed", if is_streamed { "true" } else { "false" }),
    ]
}

impl Default for Metrics {
    fn default() -> Self {
        let durations: Family<_, _> = Family::new_with_constructor(|| Histogram::new(BOUNDS));
        // Every series exists from the first scrape on.
        for operation in [
            Operation::Prepare,
            Operation::Mounts,
            Operation::Remove,
            Operation::Cleanup,
        ] {
            drop(durations.get_or_create(&operation.label()));
        }
        let pulls: Family<_, _> = Family::new_with_constructor(|| Histogram::new(PULL_BOUNDS));
        for extent in [Extent::Lazy, Extent::Partly, Extent::Whole] {
            for has_profile in [false, extent != Extent::Whole] {
                drop(pulls.get_or_create(&pull_labels(extent, has_profile, false)));
                drop(pulls.get_or_create(&pull_labels(extent, has_profile, extent != Extent::Lazy)));
            }
        }
        Self {
            started: Instant::now(),
            pulls,
            durations,
        }
    }
}

impl Metrics {
    /// Records the duration of an operation.
    pub(crate) fn took(&self, operation: Operation, duration: Duration) {
        self.durations
            .get_or_create(&operation.label())
            .observe(duration.as_secs_f64() * 1_000.0);
    }

    pub(super) fn pulled(&self, outcome: &Outcome, duration: Duration) {
        let labels = pull_labels(outcome.extent, outcome.has_profile, outcome.is_streamed);
        self.pulls.get_or_create(&labels).observe(duration.as_secs_f64());
    }

    /// Returns all metrics as OpenMetrics text.
    pub(super) fn text(
        &self,
        daemons: &[Report],
        counters: &[(String, CacheReport)],
        failures: &[FailedReads],
        complete: &BTreeMap<String, Completeness>,
        cache: &Cache,
        process: Usage,
    ) -> String {
        let mut registry = Registry::default();
        let help = "Duration of snapshot operations, in milliseconds";
        registry.register(
            "snapshotter_snapshot_operation_elapsed_milliseconds",
            help,
            self.durations.clone(),
        );
        let help = "Duration of kubelet's pulls of large images, by their outcome";
        registry.register("snapshotter_pull_duration_seconds", help, self.pulls.clone());
        register_usage(&mut registry, daemons, cache, &process);
        let uptime = ConstGauge::new(self.started.elapsed().as_secs_f64());
        registry.register("snapshotter_run_time_seconds", "Time since the start", uptime);
        register_deletions(&mut registry, cache);
        register_memory(&mut registry, daemons);
        register_cache(&mut registry, counters);
        register_completeness(&mut registry, complete);
        register_failures(&mut registry, failures);

        let mut text = String::new();
        encode(&mut text, &registry).expect("writing to a string cannot fail");
        // The encoder writes `le="5.0"`, which Prometheus 2 stores as a different series than `le="5"`.
        BOUNDS.iter().chain(&PULL_BOUNDS).fold(text, |text, bound| {
            text.replace(&format!("le=\"{bound}.0\""), &format!("le=\"{bound}\""))
        })
    }
}

fn register_usage(registry: &mut Registry, daemons: &[Report], cache: &Cache, process: &Usage) {
    let running = daemons.iter().filter(|daemon| daemon.pid.is_some()).count();
    let images: usize = daemons.iter().map(|daemon| daemon.images.len()).sum();
    for (name, help, value) in [
        ("nydusd_counts", "Running nydusd processes", running as u64),
        ("nydusd_images", "Mounted images", images as u64),
        (
            "snapshotter_cache_usage_kilobytes",
            "Disk usage of the chunk cache",
            cache.total() / 1024,
        ),
        (
            "snapshotter_memory_usage_kilobytes",
            "Resident memory",
            process.memory_kb,
        ),
        ("snapshotter_thread_counts", "Threads", process.threads),
        ("snapshotter_fd_counts", "Open descriptors", process.descriptors),
    ] {
        registry.register(name, help, ConstGauge::new(value));
    }
}

fn register_deletions(registry: &mut Registry, cache: &Cache) {
    // The encoder appends `_total` to the names of counters.
    let (deleted, failed) = cache.counts();
    let help = "Cache files deleted";
    registry.register("snapshotter_cache_blobs_deleted", help, ConstCounter::new(deleted));
    let help = "Cache files that could not be deleted";
    let failed = ConstCounter::new(failed);
    registry.register("snapshotter_cache_blob_deletion_errors", help, failed);
}

fn register_memory(registry: &mut Registry, daemons: &[Report]) {
    let memory = Family::<_, Gauge>::default();
    for daemon in daemons {
        let Some(pid) = daemon.pid else { continue };
        let resident = Usage::of(pid).memory_kb.cast_signed();
        memory
            .get_or_create(&[("daemon_id", daemon.name.clone())])
            .set(resident);
    }
    registry.register("nydusd_rss_kilobytes", "Resident memory of each nydusd", memory);
}

/// Replaces the characters that would break a label's value, which the encoder does not escape.
fn label_value(text: &str) -> String {
    text.replace(|c: char| c.is_control() || c == '"' || c == '\\', "?")
}

fn register_completeness(registry: &mut Registry, complete: &BTreeMap<String, Completeness>) {
    let gauges = |wanted: Completeness| {
        let family = Family::<_, Gauge>::default();
        for (image, state) in complete {
            let labels = [("image", label_value(image))];
            family.get_or_create(&labels).set((*state == wanted).into());
        }
        family
    };

    let help = "1 if the completion of an image in use has failed";
    registry.register("nydusd_image_cannot_complete", help, gauges(Completeness::Blocked));
    let help = "1 if the node's cache has all of a mounted image";
    registry.register("nydusd_image_complete", help, gauges(Completeness::Complete));
}

fn register_failures(registry: &mut Registry, failures: &[FailedReads]) {
    let failed = Family::<_, Counter>::default();
    for reads in failures {
        let labels = [
            ("image", label_value(&reads.image)),
            ("cause", label_value(&reads.cause)),
        ];
        failed.get_or_create(&labels).inc_by(reads.count);
    }
    let help = "Reads that gave a container an I/O error";
    registry.register("nydusd_failed_reads", help, failed);
}

fn register_cache(registry: &mut Registry, reports: &[(String, CacheReport)]) {
    let by_daemon = |value: &dyn Fn(&CacheReport) -> u64| {
        let family = Family::<_, Counter>::default();
        for (daemon, report) in reports {
            let labels = [("daemon_id", daemon.clone())];
            family.get_or_create(&labels).inc_by(value(report));
        }
        family
    };
    let sum = |value: fn(&DirectoryReport) -> u64| by_daemon(&|report| report.directories.iter().map(value).sum());

    let help = "Disk space freed by eviction and pruning";
    registry.register("nydusd_cache_evicted_bytes", help, sum(|dir| dir.evicted_bytes));
    let help = "Data fetched again after its eviction";
    registry.register("nydusd_cache_refetched_bytes", help, sum(|dir| dir.refetched_bytes));
    let help = "Data fetched but not cached, for lack of room";
    registry.register("nydusd_cache_uncached_bytes", help, sum(|dir| dir.uncached_bytes));
    let help = "Data copied from another version of an image instead of fetched";
    registry.register("nydusd_cache_reused_bytes", help, by_daemon(&|it| it.reused_bytes));

    let directories = reports.iter().flat_map(|(_, report)| &report.directories);
    if let Some(quota) = directories.filter_map(|directory| directory.limits.quota).min() {
        let help = "Quota of the node's chunk cache";
        registry.register("nydusd_cache_quota_bytes", help, ConstGauge::new(quota));
    }
}

/// The resource usage of a process.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Usage {
    /// Resident memory, KiB.
    pub memory_kb: u64,
    /// Threads.
    pub threads: u64,
    /// Open descriptors.
    pub descriptors: u64,
}

impl Usage {
    /// A process that has ended uses nothing.
    pub(crate) fn of(pid: i32) -> Self {
        let read = |process: Process| {
            let status = process.status()?;
            Ok(Self {
                memory_kb: status.vmrss.unwrap_or(0),
                threads: status.threads,
                descriptors: process.descriptors()? as u64,
            })
        };
        Process::of(pid).and_then(read).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_parse_and_buckets_accumulate() {
        let metrics = Metrics::default();
        metrics.took(Operation::Mounts, Duration::from_millis(7));
        metrics.took(Operation::Mounts, Duration::from_secs(60));
        let pid = Some(std::process::id().cast_signed());
        let path = std::path::PathBuf::new();
        let daemon = Report {
            name: "shared".into(),
            pid,
            socket: path.clone(),
            mountpoint: path,
            images: vec![1, 2],
        };
        let text = metrics.text(
            &[daemon],
            &[],
            &[],
            &BTreeMap::new(),
            &Cache::new("/nonexistent".into(), true),
            Usage::of(std::process::id().cast_signed()),
        );
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let (name, value) = line.rsplit_once(' ').expect("two words");
            assert!(!name.is_empty());
            value.parse::<f64>().expect("a number");
        }
        for sample in [
            "snapshotter_snapshot_operation_elapsed_milliseconds_count{snapshot_operation=\"CLEANUP\"} 0\n",
            "snapshotter_cache_blobs_deleted_total 0\n",
            "snapshotter_cache_blob_deletion_errors_total 0\n",
            "nydusd_counts 1\n",
            "nydusd_images 2\n",
            "nydusd_rss_kilobytes{daemon_id=\"shared\"} ",
        ] {
            assert!(text.contains(&format!("\n{sample}")), "{sample} is missing in {text}");
        }
        let bucket = |le: &str| {
            let name = format!("_bucket{{le=\"{le}\",snapshot_operation=\"MOUNTS\"}} ");
            text.lines()
                .find_map(|line| line.split_once(&name).map(|(_, value)| value.to_owned()))
                .expect("there")
        };
        assert_eq!(
            (
                bucket("5").as_str(),
                bucket("10").as_str(),
                bucket("20000").as_str(),
                bucket("+Inf").as_str()
            ),
            ("0", "1", "1", "2")
        );
    }
}
