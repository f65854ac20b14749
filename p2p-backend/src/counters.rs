//! The mirror's metrics. Every name begins with `nydus_p2p_`.

use std::fmt::Write;

use nydus_scheduler::ReadCause;
use nydus_scheduler::port::Incident;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

/// In seconds: from a piece on a fast link to a very late registry.
const WAIT_BOUNDS: [f64; 12] = [0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0];
const INCIDENTS: [(Incident, &str); 6] = [
    (Incident::Hedge, "hedge"),
    (Incident::Silent, "silent"),
    (Incident::RegistryFallback, "registry_fallback"),
    (Incident::RegistryFallback, "alone"),
    (Incident::Referral, "referral"),
    (Incident::Lease, "lease"),
];
const CAUSES: [(ReadCause, &str); 7] = [
    (ReadCause::Home, "home"),
    (ReadCause::Lease, "lease"),
    (ReadCause::Takeover, "takeover"),
    (ReadCause::Fallback, "fallback"),
    (ReadCause::Proof, "proof"),
    (ReadCause::Relay, "relay"),
    (ReadCause::Alone, "alone"),
];

/// Labels: request kind and response status.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct ResponseLabels {
    pub(crate) kind: &'static str,
    pub(crate) code: u16,
}

/// Label: the source of bytes or responses.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct SourceLabel {
    pub(crate) source: &'static str,
}

/// Label: the name of a configured source.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct NameLabel {
    name: String,
}

impl NameLabel {
    pub(crate) fn new(name: &str) -> Self {
        Self { name: name.to_owned() }
    }
}

/// Labels: the name of a source, and why a file of it is not cached.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct ReasonLabels {
    pub(crate) name: String,
    pub(crate) reason: &'static str,
}

/// Labels: the name of a source, and where a document of it came from.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct DocumentLabels {
    pub(crate) name: String,
    pub(crate) from: &'static str,
}

/// Label: the result of an authorization check.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct CheckLabel {
    pub(crate) result: &'static str,
}

/// Label: a scheduler incident.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct IncidentLabel {
    pub(crate) event: &'static str,
}

/// Label: why the registry was read.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CauseLabel {
    cause: &'static str,
}

/// How long callers wait.
#[derive(Debug)]
pub(crate) struct Waits {
    family: Family<[(&'static str, &'static str); 1], Histogram>,
    pub(crate) access: Histogram,
    pub(crate) piece: Histogram,
}

impl Default for Waits {
    fn default() -> Self {
        let family: Family<_, _> = Family::new_with_constructor(|| Histogram::new(WAIT_BOUNDS));
        let access = family.get_or_create(&[("stage", "access")]).clone();
        let piece = family.get_or_create(&[("stage", "piece")]).clone();
        Self { family, access, piece }
    }
}

/// The counters, and the registry that prints them.
#[derive(Debug, Default)]
pub(crate) struct Metrics {
    registry: Registry,
    pub(crate) requests: Family<ResponseLabels, Counter>,
    pub(crate) served: Counter,
    pub(crate) bytes: Family<SourceLabel, Counter>,
    pub(crate) upstream_requests: Family<SourceLabel, Counter>,
    pub(crate) upstream_errors: Family<SourceLabel, Counter>,
    pub(crate) joins: Counter,
    pub(crate) evictions: Counter,
    pub(crate) evicted: Counter,
    pub(crate) refetched: Counter,
    pub(crate) allocated: Gauge,
    pub(crate) blobs: Gauge,
    pub(crate) finished: Counter,
    pub(crate) digest_mismatches: Counter,
    pub(crate) uncached: Counter,
    pub(crate) unreadable: Gauge,
    pub(crate) incomplete: Gauge,
    pub(crate) disk_usage: Gauge,
    pub(crate) offloaded: Gauge,
    pub(crate) checks: Family<CheckLabel, Counter>,
    pub(crate) members: Gauge,
    pub(crate) slow_peers: Gauge,
    pub(crate) waits: Waits,
    pub(crate) decisions: Family<IncidentLabel, Counter>,
    registry_pieces: Family<CauseLabel, Counter>,
    pub(crate) quarantines: Counter,
    pub(crate) to_peers: Counter,
    pub(crate) bypasses: Counter,
    /// Tags that were answered with their last known digest.
    pub(crate) stale_tags: Counter,
    pub(crate) fetched: Family<NameLabel, Counter>,
    pub(crate) served_by_source: Family<NameLabel, Counter>,
    pub(crate) documents: Family<DocumentLabels, Counter>,
    pub(crate) uncached_downloads: Family<ReasonLabels, Counter>,
}

impl Metrics {
    pub(crate) fn new() -> Self {
        let mut registry = Registry::with_prefix("nydus_p2p");
        let mut made = Self::default();
        made.register_traffic(&mut registry);
        made.register_cache(&mut registry);
        made.register_decisions(&mut registry);
        made.register_sources(&mut registry);
        made.registry = registry;
        made.start_at_zero();
        made
    }

    fn register_traffic(&self, registry: &mut Registry) {
        registry.register(
            "requests",
            "Requests answered, by kind and status",
            self.requests.clone(),
        );
        registry.register_with_unit(
            "served",
            "Bytes of bodies sent to callers",
            Unit::Bytes,
            self.served.clone(),
        );
        registry.register_with_unit(
            "source",
            "Bytes by where they came from: cache (read from our disk), peer, mirror and registry (received)",
            Unit::Bytes,
            self.bytes.clone(),
        );
        registry.register(
            "upstream_requests",
            "Requests sent upstream",
            self.upstream_requests.clone(),
        );
        registry.register(
            "upstream_errors",
            "Requests upstream that failed or broke",
            self.upstream_errors.clone(),
        );
        registry.register("joins", "Times a caller joined a piece in flight", self.joins.clone());
    }

    fn register_cache(&self, registry: &mut Registry) {
        registry.register(
            "evictions",
            "Blobs whose last piece was evicted",
            self.evictions.clone(),
        );
        registry.register_with_unit("evicted", "Bytes of evicted pieces", Unit::Bytes, self.evicted.clone());
        let help = "Bytes of pieces that were fetched again after their eviction";
        registry.register_with_unit("refetched", help, Unit::Bytes, self.refetched.clone());
        let help = "Bytes that data_dir takes on the disk, which the limits apply to";
        registry.register_with_unit("disk_allocated", help, Unit::Bytes, self.allocated.clone());
        registry.register("blobs", "Blobs of which something is cached", self.blobs.clone());
        registry.register(
            "finished_blobs",
            "Blobs that are complete and matched their sha256",
            self.finished.clone(),
        );

        // In both pairs the second name is that of an earlier release, which stays exported.
        for name in ["digest_mismatch_blobs", "refuted_blobs"] {
            registry.register(
                name,
                "Complete blobs dropped after a digest mismatch",
                self.digest_mismatches.clone(),
            );
        }
        for name in ["uncached_pieces", "unkept_pieces"] {
            registry.register(
                name,
                "Pieces served but not cached: no space, or a disk error",
                self.uncached.clone(),
            );
        }
        registry.register(
            "unreadable_images",
            "Images that recently gave a container of this node an I/O error",
            self.unreadable.clone(),
        );
        registry.register(
            "incomplete_pieces",
            "Pieces in memory of which only ranges were read so far",
            self.incomplete.clone(),
        );
        registry.register_with_unit(
            "disk_usage",
            "Bytes of cached pieces",
            Unit::Bytes,
            self.disk_usage.clone(),
        );
        let help = "Bytes of cached pieces that are read from nydusd's cache, and take no space here";
        registry.register_with_unit("offloaded", help, Unit::Bytes, self.offloaded.clone());
    }

    fn register_decisions(&self, registry: &mut Registry) {
        registry.register("auth_checks", "Authorization checks, by result", self.checks.clone());
        registry.register(
            "swarm_members",
            "Ready members, this node included",
            self.members.clone(),
        );
        registry.register(
            "swarm_slow_peers",
            "Members that this node passes over",
            self.slow_peers.clone(),
        );
        let help = "How long callers waited for the check of their access, and for each piece that was not cached";
        registry.register_with_unit("reader_wait", help, Unit::Seconds, self.waits.family.clone());
        registry.register(
            "swarm_decisions",
            "Scheduler incidents, by event",
            self.decisions.clone(),
        );
        registry.register(
            "registry_pieces",
            "Pieces that registries began to send, by cause",
            self.registry_pieces.clone(),
        );
        registry.register("swarm_quarantines", "Peers put in quarantine", self.quarantines.clone());
        registry.register_with_unit("swarm_sent", "Bytes sent to peers", Unit::Bytes, self.to_peers.clone());
        registry.register(
            "bypassed_repositories",
            "Repositories whose callers were told to bring a token and did not come back: they read past the mirror",
            self.bypasses.clone(),
        );
        let help = "Tags that were answered with their last known digest, because their registry was down";
        registry.register("stale_tags", help, self.stale_tags.clone());
    }

    fn register_sources(&self, registry: &mut Registry) {
        registry.register_with_unit(
            "sources_fetched",
            "Bytes received from each source",
            Unit::Bytes,
            self.fetched.clone(),
        );
        let help = "Bytes of each source's files sent to callers";
        registry.register_with_unit("sources_served", help, Unit::Bytes, self.served_by_source.clone());
        let help = "Documents of each source by where they came from: source, cache, stale, peer; or failed";
        registry.register("sources_documents", help, self.documents.clone());
        let help = "Downloads from each source that were passed through uncached, by the reason";
        registry.register("sources_uncached", help, self.uncached_downloads.clone());
    }

    /// Prometheus sees no increase in the first sample of a series.
    fn start_at_zero(&self) {
        for (_, cause) in CAUSES {
            drop(self.registry_pieces.get_or_create(&CauseLabel { cause }));
        }
        for (_, event) in INCIDENTS {
            drop(self.decisions.get_or_create(&IncidentLabel { event }));
        }
        for result in ["remembered", "granted", "denied", "unknown", "unknown_but_known_before"] {
            drop(self.checks.get_or_create(&CheckLabel { result }));
        }
        for source in ["cache", "peer", "mirror", "registry"] {
            drop(self.bytes.get_or_create(&SourceLabel { source }));
        }
        for source in ["mirror", "registry"] {
            drop(self.upstream_requests.get_or_create(&SourceLabel { source }));
            drop(self.upstream_errors.get_or_create(&SourceLabel { source }));
        }
        for kind in ["blob", "manifest"] {
            for code in [200, 429, 502, 503, 504] {
                drop(self.requests.get_or_create(&ResponseLabels { kind, code }));
            }
        }
    }

    /// The same for the series of a source.
    pub(crate) fn add_source(&self, name: &str) {
        drop(self.served_by_source.get_or_create(&NameLabel::new(name)));
        for from in ["source", "cache", "stale", "peer", "failed"] {
            drop(self.documents.get_or_create(&DocumentLabels {
                name: name.to_owned(),
                from,
            }));
        }
    }

    pub(crate) fn count_incident(&self, incident: Incident) {
        for (_, event) in INCIDENTS.into_iter().filter(|(known, _)| *known == incident) {
            self.decisions.get_or_create(&IncidentLabel { event }).inc();
        }
    }

    pub(crate) fn set_registry_pieces(&self, cause: ReadCause, total: u64) {
        let cause = CAUSES
            .into_iter()
            .find(|(known, _)| *known == cause)
            .map_or("alone", |(_, name)| name);
        let counter = self.registry_pieces.get_or_create(&CauseLabel { cause });
        counter.inc_by(total.saturating_sub(counter.get()));
    }

    /// Counts bytes accepted from peers.
    pub(crate) fn count_peers(&self, bytes: u64) {
        self.bytes.get_or_create(&SourceLabel { source: "peer" }).inc_by(bytes);
    }

    /// Encodes all metrics as OpenMetrics text.
    pub(crate) fn text(&self) -> String {
        let mut text = String::new();
        if prometheus_client::encoding::text::encode(&mut text, &self.registry).is_err() {
            // Writing into a String does not fail; a metric that cannot be encoded would be a bug.
            let _ = writeln!(text, "# could not encode");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documented_causes_and_events_start_at_zero() {
        let text = Metrics::new().text();
        for label in ["cause", "event"] {
            let lines = include_str!("../../docs/reference/metrics.md").lines();
            let rows = lines
                .skip_while(|line| !line.starts_with(&format!("| `{label}` |")))
                .skip(2);
            let values: Vec<&str> = rows.map_while(|row| row.split('`').nth(1)).collect();
            assert!(!values.is_empty());
            for value in values {
                assert!(
                    text.contains(&format!("_total{{{label}=\"{value}\"}} 0")),
                    "{value}: {text}"
                );
            }
        }
    }

    #[test]
    fn metrics_have_prefix_help_and_docs() {
        let metrics = Metrics::new();
        metrics
            .requests
            .get_or_create(&ResponseLabels {
                kind: "blob",
                code: 206,
            })
            .inc();
        metrics.bytes.get_or_create(&SourceLabel { source: "cache" }).inc_by(5);
        let text = metrics.text();
        assert!(
            text.contains("nydus_p2p_requests_total{kind=\"blob\",code=\"206\"} 1"),
            "{text}"
        );
        assert!(
            text.contains("nydus_p2p_source_bytes_total{source=\"cache\"} 5"),
            "{text}"
        );
        assert!(text.contains("nydus_p2p_disk_usage_bytes 0"), "{text}");
        let document = include_str!("../../docs/reference/metrics.md");
        let types = text.lines().filter(|line| line.starts_with("# TYPE"));
        for line in types {
            let name = line.split(' ').nth(2).unwrap();
            assert!(name.starts_with("nydus_p2p_"), "{name}");
            assert!(text.contains(&format!("# HELP {name} ")), "{name}");
            let counted = if line.ends_with(" counter") { "_total" } else { "" };
            let row = format!("| `{name}{counted}");
            assert!(
                document.lines().any(|line| line.starts_with(&row)),
                "{name} is not in docs/reference/metrics.md"
            );
        }
    }
}
