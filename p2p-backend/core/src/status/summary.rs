//! What a node says of itself.

use std::collections::HashMap;
use std::time::Instant;

use nydus_control::socket::status::{Traffic, Troubles};
use nydus_control::socket::unshared::Unshared;
use serde::{Deserialize, Serialize};

use super::RECENT;
use crate::counters::Metrics;
use crate::names::{Key, MAX_BLOBS, MAX_NAMES, Name, shortened};

/// Of an encoded one.
pub(crate) const MAX_BYTES: usize = 3 << 20;
const MAX_PROBLEMS: usize = 8;
pub(super) const MAX_UNREADABLE: usize = 3;
pub(super) const MAX_SLOW_PEERS: usize = 64;
pub(super) const MAX_TRANSFERS: usize = 64;

/// JSON, so that releases can add to it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Summary {
    pub name: String,
    pub(super) traffic: Traffic,
    pub stored: u64,
    pub room: u64,
    pub(super) problems: Vec<String>,
    /// Those of an indexer on this node, which are among the problems too.
    pub(super) indexer: Option<Troubles>,
    /// The cluster should have an indexer, and this node has none.
    pub(super) misses_indexer: bool,
    /// Some images whose reads have failed, which is then the first problem. They may be private.
    pub unreadable: Vec<String>,
    /// The addresses of the members that it passes over.
    pub(super) slow_peers: Vec<String>,
    pub unshared: Unshared,
    pub names: Vec<Name>,
    /// The cached bytes of its largest blobs.
    pub held: HashMap<Key, u64>,
    pub fetching: Vec<Fetching>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Fetching {
    pub blob: Key,
    pub(super) is_prefetch: bool,
    pub(super) reads_origin: bool,
}

impl Summary {
    /// Cuts a peer's to the limits.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut summary: Self = serde_json::from_slice(bytes).ok()?;
        summary.problems.truncate(MAX_PROBLEMS);
        summary.unreadable.truncate(MAX_UNREADABLE);
        summary.fetching.truncate(MAX_TRANSFERS);
        summary.slow_peers.truncate(MAX_SLOW_PEERS);
        summary.names.truncate(MAX_NAMES);
        for text in summary.problems.iter_mut() {
            *text = text.chars().take(1000).collect();
        }
        let texts = summary.names.iter_mut().map(|name| &mut name.text);
        for text in texts.chain(&mut summary.unreadable).chain([&mut summary.name]) {
            *text = shortened(text);
        }
        let named: usize = summary.names.iter().map(|name| name.blobs.len()).sum();
        (named.max(summary.held.len()) <= MAX_BLOBS).then_some(summary)
    }
}

type Symptom = (fn(&Metrics) -> u64, &'static str);
/// Counters that stay still on a healthy node. `COUNT` stands for the value.
const SYMPTOMS: [Symptom; 4] = [
    (
        |all| all.quarantines.get(),
        "has quarantined a peer for wrong data; its log names that peer",
    ),
    (
        |all| all.digest_mismatches.get(),
        "has dropped a blob that did not match its digest; its log names the sources",
    ),
    (
        |all| all.uncached.get(),
        "could not cache what it served; check its quota, free space and disk",
    ),
    (
        |all| all.stale_tags.get(),
        "has answered tags with their last known digest in an outage (COUNT since its start), so pods may run older \
         images; its log names them",
    ),
];

/// The last value of each, and when it has last risen.
#[derive(Debug, Default)]
pub(super) struct Symptoms([(u64, Option<Instant>); SYMPTOMS.len()]);

impl Symptoms {
    /// Returns those that have recently risen.
    pub(super) fn observe(&mut self, metrics: &Metrics) -> Vec<String> {
        let recent = SYMPTOMS
            .iter()
            .zip(&mut self.0)
            .filter_map(|((count, text), (last, risen))| {
                if std::mem::replace(last, count(metrics)) < *last {
                    *risen = Some(Instant::now());
                }
                risen
                    .filter(|risen| risen.elapsed() < RECENT)
                    .map(|_| text.replace("COUNT", &last.to_string()))
            });
        recent.collect()
    }
}
