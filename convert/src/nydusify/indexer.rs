//! `nydusify indexer`: indexes the images that a Kubernetes cluster names, into a repository of the cluster's own.
//!
//! | file | job |
//! | --- | --- |
//! | `cluster` | asks the API server for workloads and nodes, and keeps the key and the records there |
//! | `catalog` | has the state of each image's name, and decides what is done next |
//! | `records` | what outlasts a restart: the manifests of each image, and when it was last used |
//! | `registries` | opens the listed registries, and no other |
//! | `repository` | finds out whether the index repository takes pushes, and is private |
//! | `following` | decides which repositories are followed, and lists their tags |
//! | `tags` | finds the new ones among those |
//! | `requests` | lets a pipeline ask for an image, and wait for its index |
//! | `signer` | the loops that check and index images |
//! | `profiling` | attaches the starts that nodes have recorded |
//! | `health` | tells the node's mirror what is wrong, for the status page and the alerts |
//! | `report`, `prune` | what an operator asks for |

mod catalog;
mod cluster;
mod following;
mod health;
mod profiling;
mod prune;
mod records;
mod registries;
mod report;
mod repository;
mod requests;
mod signer;
mod tags;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use anyhow::Context as _;
use nydus_host::space::Size;
use nydus_host::{input, text};
use nydus_registry::registry::Reference;
use serde::{Deserialize, Deserializer};

pub use self::prune::Prune;
pub use self::report::status;
pub use self::requests::Ask;
pub use self::signer::run;

/// Seconds since 1970.
type Time = u64;

const MINUTE: u64 = 60;
const HOUR: u64 = 3600;

fn now() -> Time {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// What the chart passes to the indexer.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Settings {
    /// Its Secret and ConfigMaps have this name with an ending.
    name: String,
    #[serde(deserialize_with = "repository")]
    repository: Reference,
    /// That repository takes private images even if anyone can read it.
    #[serde(default)]
    allow_public: bool,
    /// By their names in images.
    registries: BTreeMap<String, registries::Entry>,
    /// Has the format of Docker's `config.json`.
    account: PathBuf,
    /// Repositories whose new tags are indexed.
    follow: Vec<String>,
    /// Besides those of the nodes.
    platforms: Vec<String>,
    min_size: Size,
    /// Indexes that are unused for so long are deleted once a day.
    prune_after: Option<String>,
    /// The size of the work directory, and of the parser's.
    disk: Size,
    /// The `data_dir` of the node's mirror.
    mirror_dir: PathBuf,
    /// Shared with the parser.
    sockets: PathBuf,
    work_dir: PathBuf,
    metrics_port: u16,
}

impl Settings {
    /// Reads them from JSON.
    ///
    /// # Errors
    ///
    /// If the file is missing or invalid.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let context = || format!("reading {}, which the chart gives to the indexer's pod", path.display());
        text::from_json(input::read(path, input::MAX_CONFIG).with_context(context)?).with_context(context)
    }
}

fn repository<'de, D: Deserializer<'de>>(from: D) -> Result<Reference, D::Error> {
    Reference::of_repository(&String::deserialize(from)?).map_err(serde::de::Error::custom)
}
