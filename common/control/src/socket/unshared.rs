//! The registries from which containerd pulls past the mirror.
//!
//! | request | body | response |
//! | --- | --- | --- |
//! | `PUT /status/registries` | the names of the registries of containerd's images | |
//! | `PUT /status/pulls` | containerd's recent [`Pull`]s | |
//! | `GET /status/unshared` | | [`Unshared`] for the cluster |
//! | `POST /status/unshared` | the names of further registries to judge | [`Unshared`] for this node |

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

/// What the chart puts into the mirror's pod, into its other pods, and onto a node.
const CHART_FILES: [&str; 3] = [
    "/etc/shoal/mirror.json",
    "/etc/shoal/node.json",
    "/etc/nydus/chart.json",
];

/// The last manifest that containerd has downloaded from a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pull {
    /// As in the image's name.
    pub registry: String,
    /// Without the registry.
    pub repository: String,
    /// `sha256:` and the hex digits.
    pub digest: String,
    /// When it arrived.
    pub time: SystemTime,
}

/// Registries, by the reason why containerd's own downloads from them are not shared.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Unshared {
    /// The mirror does not serve them.
    pub unlisted: BTreeSet<String>,
    /// The mirror is not among containerd's hosts for them.
    pub bypassed: BTreeSet<String>,
    /// containerd shows them a client certificate or headers that the mirror is not given.
    pub unlent: BTreeSet<String>,
    /// Their `hosts.toml` has k3s's `rewrite`, and so is left alone.
    pub rewritten: BTreeSet<String>,
    /// A recent pull went past the mirror, with the account in containerd's configuration.
    pub with_account: BTreeSet<String>,
    /// A recent pull went past it, with a login that the client keeps for the registry's own name.
    pub with_login: BTreeSet<String>,
    /// A recent pull has not asked it.
    pub unasked: BTreeSet<String>,
    /// A recent pull went past it after this failure of the mirror.
    pub failed: BTreeMap<String, String>,
}

impl Unshared {
    /// Explains why images are not shared through the mirror: returns a sentence and its fix for each reason that
    /// applies. With `has_chart`, the fixes are values of the Helm chart.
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
            reasons.push((
                format!("ordinary images of {} are not shared", names(&self.bypassed)),
                route,
            ));
        }

        let lend = if has_chart {
            "set the chart's value `mirror.lendHosts`, if all programs of a node may read with these"
        } else {
            "set mirror.lend_hosts in the snapshotter's config.toml, if all programs of a node may read with these"
        };
        if !self.unlent.is_empty() {
            let what = "that need the client certificate or the headers of hosts.toml are not shared";
            reasons.push((format!("images of {} {what}", names(&self.unlent)), lend));
        }
        if !self.rewritten.is_empty() {
            let what = format!(
                "ordinary images of {} are not shared, because hosts.toml has `rewrite`",
                names(&self.rewritten)
            );
            reasons.push((
                what,
                "name the site's cache by an endpoint with a path, and remove `rewrite`",
            ));
        }

        let passes = [
            (
                &self.with_account,
                "with the logins in containerd's registry.configs",
                lend,
            ),
            (
                &self.with_login,
                "because the client had no login for it, as nerdctl, ctr and Docker never have",
                "use a lazy image or a pull secret, or lend the mirror an account with [registry.lend]",
            ),
            (
                &self.unasked,
                "without asking it",
                "give ctr `--hosts-dir /etc/containerd/certs.d`; for Docker, run `shoal-node mirror` again; for other \
                 clients, check that the mirror answers",
            ),
        ];
        for (registries, why, fix) in passes.into_iter().filter(|(registries, ..)| !registries.is_empty()) {
            reasons.push((
                format!("recent pulls from {} went past the mirror, {why}", names(registries)),
                fix,
            ));
        }
        for (registry, cause) in &self.failed {
            let what = format!("recent pulls from {registry} went past the mirror, which failed: {cause}");
            reasons.push((
                what,
                "if that lasts, check the mirror's route, proxy and CAs; its log has more",
            ));
        }
        reasons
    }
}

/// Whether the Helm chart has installed this program, so that its files are not the operator's to edit.
pub fn has_chart() -> bool {
    CHART_FILES.iter().any(|file| Path::new(file).exists())
}
