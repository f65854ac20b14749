//! Finds out how an image without Nydus layers can be lazy. The snapshotter acts on that, and `doctor` forecasts it.
//!
//! | file | job |
//! | --- | --- |
//! | `way` | decides what becomes of a layer: lazy in which way, or unpacked |
//! | `reason` | has the reasons for which a layer is unpacked, and their remedies |
//! | `forecast` | predicts that decision for `doctor` |
//! | `manifest`, `layers` | read the image that is being pulled |
//! | `signed` | finds the indexes that its publisher has signed |
//! | `apart` | finds such indexes in the index repository |
//! | `earlier` | finds such indexes for its lower layers, if only other versions have any |
//! | `attached` | finds a Nydus image in its image index or among its referrers |
//! | `cluster` | finds the indexes that other nodes have built |

pub mod apart;
pub mod attached;
pub mod cluster;
mod earlier;
pub mod forecast;
pub mod layers;
pub mod manifest;
pub mod reason;
pub mod signed;
pub mod way;

use std::time::Duration;

use anyhow::{Result, bail};
use futures::future::{FutureExt as _, try_join_all};
use nydus_rafs::BlobId;
use nydus_registry::signed_index::PublicKey;
use nydus_registry::{Route, RouteOptions};

use crate::index_repository::IndexRepository;
pub use reason::NotLazy;

/// With fewer bytes left to download, unpacking is as fast.
pub const MIN_REMAINING: u64 = 8 << 20;
/// For each request to the registry while a pull waits.
pub const READ_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Options {
    pub index_keys: Vec<PublicKey>,
    pub index_repository: Option<IndexRepository>,
    pub estargz: bool,
    pub cluster_index: bool,
    pub(crate) index_detect: bool,
    pub(crate) referrer_detect: bool,
}

impl Options {
    /// Whether a layer without a table of contents can be lazy at all.
    pub fn has_way_for_any_layer(&self) -> bool {
        self.uses_signatures() || self.detects() || self.cluster_index
    }

    /// Whether the node looks for a Nydus image that is attached to an unconverted one.
    pub fn detects(&self) -> bool {
        self.index_detect || self.referrer_detect
    }

    pub fn uses_signatures(&self) -> bool {
        !self.index_keys.is_empty() || self.index_repository.is_some()
    }

    /// Returns the keys that the node trusts now. Blocks.
    pub fn keys(&self) -> Vec<PublicKey> {
        let of_repository = self.index_repository.iter().flat_map(IndexRepository::keys);
        self.index_keys.iter().copied().chain(of_repository).collect()
    }
}

/// Returns the options of a route whose requests end after `deadline`.
pub fn within(deadline: Duration) -> RouteOptions {
    RouteOptions {
        deadline,
        prefetch_deadline: deadline,
        ..RouteOptions::default()
    }
}

/// Fails unless nydusd will be able to read all `blobs`, and in ranges: containerd's credentials and CAs do not reach
/// it. The check reads a byte of the first blob, which should be a small one.
pub async fn check_readable(route: &Route, blobs: Vec<String>) -> Result<()> {
    let blobs: Vec<BlobId> = blobs.iter().map(|blob| blob.parse()).collect::<Result<_, _>>()?;
    let Some((first, others)) = blobs.split_first() else {
        return Ok(());
    };
    let sizes = try_join_all(Vec::from_iter(others.iter().map(|blob| route.size(blob))));
    // Only a read follows the redirect to the registry's storage.
    let read = route.read_from(first, 1..2, nydus_registry::Urgency::Demand, Default::default());
    // In an outage the mirror answers for blobs that no node may have. A download then fails at the pull, and not in
    // the container.
    let (_, (), served) = tokio::try_join!(sizes, route.confirm(first), read.map(Ok))?;
    // Its size is asked for only now: a mirror would have the read wait for that answer.
    if served.as_ref().is_ok_and(|served| !served.ignores_ranges) || route.size(first).await? <= 2 {
        return Ok(());
    }
    served?;
    bail!("its registry ignores ranges")
}
