//! The JSON of `POST /preheat` on the mirror's control socket: a [`Preheat`], answered by
//! [`Line`](super::collections::Line)s of [`Report`]s. `POST /preheat/nodes` takes a [`PreheatNodes`].

use serde::{Deserialize, Serialize};

/// Brings what is at a URL onto nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Preheat {
    pub url: String,
    /// `None`: all.
    #[serde(default)]
    pub nodes: Option<std::num::NonZeroU32>,
    #[serde(default)]
    pub zone: Option<String>,
    /// `OS/ARCHITECTURE[/VARIANT]`; `None`: that of the node that is asked.
    #[serde(default)]
    pub platform: Option<String>,
}

/// A [`Preheat`] of certain nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PreheatNodes {
    pub preheat: Preheat,
    /// Host names or addresses.
    pub names: Vec<String>,
}

/// How far a [`Preheat`] has come.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// With the commit or digest.
    pub url: String,
    pub size: u64,
    /// The number of nodes that are to hold it.
    pub wanted: usize,
    /// The node that reads the origin, then those that were asked.
    pub nodes: Vec<NodeReport>,
    /// The blobs of an unconverted image, in the result.
    pub plain_blobs: Vec<String>,
}

impl Report {
    /// Returns the number of wanted nodes that hold all of it.
    pub fn complete(&self) -> usize {
        self.nodes
            .iter()
            .filter(|node| node.counts && node.state == State::Complete)
            .count()
    }
}

/// One node of a [`Report`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// Its host name, once it has answered.
    pub name: String,
    pub address: String,
    /// False for a reading node that is outside the zone, or is not named.
    pub counts: bool,
    pub done: u64,
    pub state: State,
}

/// The state of a [`NodeReport`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Running,
    Complete,
    Failed(String),
}

/// Returns the name of the image for `http[s]://REGISTRY/v2/REPOSITORY/manifests/TAG|DIGEST`, the form of Dragonfly's
/// preheat jobs.
pub fn image_of_manifest_url(url: &str) -> Option<String> {
    let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"))?;
    let (registry, path) = rest.split(['?', '#']).next()?.split_once('/')?;
    let (repository, revision) = path.strip_prefix("v2/")?.rsplit_once("/manifests/")?;
    let revision = revision.replace("%3A", ":").replace("%3a", ":");
    let separator = if revision.contains(':') { '@' } else { ':' };
    // In a name, any other host would stand for an account on Docker Hub.
    let is_registry = registry.contains(['.', ':']) || registry == "localhost";
    (is_registry && !revision.contains('/')).then(|| format!("{registry}/{repository}{separator}{revision}"))
}
