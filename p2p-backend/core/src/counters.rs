//! The mirror's metrics. Every name begins with `nydus_p2p_`.

use nydus_scheduler::ReadCause;
use nydus_scheduler::port::Incident;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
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
pub struct ResponseLabels {
    pub kind: &'static str,
    pub code: u16,
}

/// Label: the source of bytes or responses.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct SourceLabel {
    pub source: &'static str,
}

/// Label: the name of a configured source, or of a registry.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct NameLabel {
    name: String,
}

impl NameLabel {
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned() }
    }
}

/// Labels: the name of a source, and why a file of it is not cached.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ReasonLabels {
    pub name: String,
    pub reason: &'static str,
}

/// Labels: the name of a source, and where a document of it came from.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct DocumentLabels {
    pub name: String,
    pub from: &'static str,
}

/// Label: the result of an authorization check.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct CheckLabel {
    pub result: &'static str,
}

/// Label: a scheduler incident.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct IncidentLabel {
    pub event: &'static str,
}

/// Label: why the registry was read.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct CauseLabel {
    cause: &'static str,
}

/// How long callers wait.
#[derive(Debug)]
pub(crate) struct Waits {
    family: Family<[(&'static str, &'static str); 1], Histogram>,
    pub access: Histogram,
    pub piece: Histogram,
}

impl Default for Waits {
    fn default() -> Self {
        let family: Family<_, _> = Family::new_with_constructor(|| Histogram::new(WAIT_BOUNDS));
        let access = family.get_or_create(&[("stage", "access")]).clone();
        let piece = family.get_or_create(&[("stage", "piece")]).clone();
        Self { family, access, piece }
    }
}

/// Declares the metrics, each with its help text, field, name and unit.
macro_rules! metrics {
    ($(#[doc = $help:literal] $field:ident: $type:ty = $name:literal $(in $unit:ident)?,)*) => {
        /// The counters, and the registry that prints them.
        #[derive(Debug, Default)]
        pub struct Metrics {
            registry: Registry,
            pub(crate) waits: Waits,
            $(pub $field: $type,)*
        }

        impl Metrics {
            fn register(&self, registry: &mut Registry) {
                $(match None$(.or(Some(Unit::$unit)))? {
                    Some(unit) => registry.register_with_unit($name, $help.trim(), unit, self.$field.clone()),
                    None => registry.register($name, $help.trim(), self.$field.clone()),
                })*
            }
        }
    };
}

metrics! {
    /// Requests answered, by kind and status
    requests: Family<ResponseLabels, Counter> = "requests",
    /// Bytes of bodies sent to callers
    served: Counter = "served" in Bytes,
    /// Bytes by where they came from: cache (read from our disk), peer, mirror and registry (received)
    bytes: Family<SourceLabel, Counter> = "source" in Bytes,
    /// Bytes that the indexer on this node has read, through the mirror or past it
    indexer: Counter = "indexer" in Bytes,
    /// 1 if a program that should run has lately reported to this mirror; the indexer reports to one mirror only
    programs: Family<[(&'static str, &'static str); 1], Gauge> = "program_up",
    /// 1 while the snapshotter or the indexer reports this kind of trouble
    troubles: Family<[(&'static str, &'static str); 2], Gauge> = "program_trouble",
    /// Requests sent upstream
    upstream_requests: Family<SourceLabel, Counter> = "upstream_requests",
    /// Requests upstream that failed or broke
    upstream_errors: Family<SourceLabel, Counter> = "upstream_errors",
    /// Times a caller joined a piece in flight
    joins: Counter = "joins",
    /// Blobs whose last piece was evicted
    evictions: Counter = "evictions",
    /// Bytes of evicted pieces
    evicted: Counter = "evicted" in Bytes,
    /// Bytes of pieces that were fetched again after their eviction
    refetched: Counter = "refetched" in Bytes,
    /// Bytes that data_dir takes on the disk, which the limits apply to
    allocated: Gauge = "disk_allocated" in Bytes,
    /// Blobs of which something is cached
    blobs: Gauge = "blobs",
    /// Blobs that are complete and matched their sha256
    finished: Counter = "finished_blobs",
    /// Complete blobs dropped after a digest mismatch
    digest_mismatches: Counter = "digest_mismatch_blobs",
    /// Pieces served but not cached: no space, or a disk error
    uncached: Counter = "uncached_pieces",
    /// Images that recently gave a container of this node an I/O error
    unreadable: Gauge = "unreadable_images",
    /// Pieces in memory of which only ranges were read so far
    incomplete: Gauge = "incomplete_pieces",
    /// Bytes of cached pieces
    disk_usage: Gauge = "disk_usage" in Bytes,
    /// Bytes of cached pieces that are read from nydusd's cache, and take no space here
    offloaded: Gauge = "offloaded" in Bytes,
    /// Authorization checks, by result
    checks: Family<CheckLabel, Counter> = "auth_checks",
    /// Ready members, this node included
    members: Gauge = "swarm_members",
    /// Members that this node passes over
    slow_peers: Gauge = "swarm_slow_peers",
    /// Scheduler incidents, by event
    decisions: Family<IncidentLabel, Counter> = "swarm_decisions",
    /// Pieces that registries began to send, by cause
    registry_pieces: Family<CauseLabel, Counter> = "registry_pieces",
    /// Peers put in quarantine
    quarantines: Counter = "swarm_quarantines",
    /// Bytes sent to peers
    to_peers: Counter = "swarm_sent" in Bytes,
    /// Repositories whose callers were told to bring a token and did not come back: they read past the mirror
    bypasses: Counter = "bypassed_repositories",
    /// Repositories of each registry whose last pull, within the hour, went past the mirror
    passed_by: Family<NameLabel, Gauge> = "unshared_repositories",
    /// Tags that were answered with their last known digest, because their registry was down
    stale_tags: Counter = "stale_tags",
    /// Bytes received from each source
    fetched: Family<NameLabel, Counter> = "sources_fetched" in Bytes,
    /// Bytes of each source's files sent to callers
    served_by_source: Family<NameLabel, Counter> = "sources_served" in Bytes,
    /// Documents of each source by where they came from: source, cache, stale, peer; or failed
    documents: Family<DocumentLabels, Counter> = "sources_documents",
    /// Downloads from each source that were passed through uncached, by the reason
    uncached_downloads: Family<ReasonLabels, Counter> = "sources_uncached",
}

impl Metrics {
    pub fn new() -> Self {
        let mut registry = Registry::with_prefix("nydus_p2p");
        let mut made = Self::default();
        made.register(&mut registry);
        let help = "How long callers waited for the check of their access, and for each piece that was not cached";
        registry.register_with_unit("reader_wait", help, Unit::Seconds, made.waits.family.clone());
        // The manual has two names for each of these.
        registry.register(
            "refuted_blobs",
            "As digest_mismatch_blobs",
            made.digest_mismatches.clone(),
        );
        registry.register("unkept_pieces", "As uncached_pieces", made.uncached.clone());
        made.registry = registry;
        made.start_at_zero();
        made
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
    pub fn add_source(&self, name: &str) {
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
    pub fn text(&self) -> String {
        let mut text = String::new();
        encode(&mut text, &self.registry).expect("writing to a string cannot fail");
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
            let lines = include_str!("../../../docs/operate/monitoring.md").lines();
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
        let document = include_str!("../../../docs/operate/monitoring.md");
        let types = text.lines().filter(|line| line.starts_with("# TYPE"));
        for line in types {
            let name = line.split(' ').nth(2).unwrap();
            assert!(name.starts_with("nydus_p2p_"), "{name}");
            assert!(text.contains(&format!("# HELP {name} ")), "{name}");
            let counted = if line.ends_with(" counter") { "_total" } else { "" };
            let row = format!("| `{name}{counted}");
            assert!(
                document.lines().any(|line| line.starts_with(&row)),
                "{name} is not in docs/operate/monitoring.md"
            );
        }
    }
}
