//! The registries from which containerd pulls past the mirror.
//!
//! | request | body | response |
//! | --- | --- | --- |
//! | `PUT /status/registries` | the names of the registries of containerd's images | |
//! | `GET /status/unshared` | | [`Unshared`] for the cluster |
//! | `POST /status/unshared` | the names of further registries to judge | [`Unshared`] for this node |

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// What the chart puts into the mirror's pod, into its other pods, and onto a node.
const CHART_FILES: [&str; 3] = ["/etc/shoal/mirror.json", "/etc/shoal/node.json", "/etc/nydus/chart.json"];

/// Registries, by the reason why containerd's own downloads from them are not shared.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Unshared {
    /// The mirror does not serve them.
    pub unlisted: BTreeSet<String>,
    /// The mirror is not among containerd's hosts for them.
    pub bypassed: BTreeSet<String>,
    /// containerd shows them a client certificate or headers that the mirror is not given.
    pub unlent: BTreeSet<String>,
}

impl Unshared {
    /// Returns a sentence and its fix for each reason that applies. With `has_chart`, the fixes are values of the chart.
    pub fn explain(&self, has_chart: bool) -> Vec<(String, &'static str)> {
        let (list, route) = if has_chart {
            (
                "add them to the chart's value `registries`",
                "set the chart's value `mirror.plainImages`; if that is true, the log of the node's installer says why",
            )
        } else {
            (
                "give each a [[registry]] in nydus-p2p.toml, and run `shoal-node mirror`",
                "name them to `shoal-node mirror` on each node",
            )
        };
        let names = |names: &BTreeSet<String>| Vec::from_iter(names.iter().cloned()).join(", ");
        let mut reasons = Vec::new();
        if !self.unlisted.is_empty() {
            reasons.push((format!("images of {} are not shared", names(&self.unlisted)), list));
        }
        if !self.bypassed.is_empty() {
            reasons.push((format!("ordinary images of {} are not shared", names(&self.bypassed)), route));
        }
        if !self.unlent.is_empty() {
            let lend = if has_chart {
                "set the chart's value `mirror.lendHosts`, if all programs of a node may read with these"
            } else {
                "set mirror.lend_hosts in the snapshotter's config.toml, if all programs of a node may read with these"
            };
            let what = "that need the client certificate or the headers of hosts.toml are not shared";
            reasons.push((format!("images of {} {what}", names(&self.unlent)), lend));
        }
        reasons
    }
}

/// Whether the Helm chart has installed this program, so that its files are not the operator's to edit.
pub fn has_chart() -> bool {
    CHART_FILES.iter().any(|file| Path::new(file).exists())
}
