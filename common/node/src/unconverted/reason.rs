//! The reasons for which a layer is unpacked, in the words of the log, the pod's Event and `shoal-node doctor`.

use std::io;

use anyhow::{Context as _, Result};
use nydus_host::{input, private, text};
use serde::{Deserialize, Serialize};

use super::MIN_REMAINING;
use super::manifest::hex;
use crate::layout::Layout;

/// The reason for which an image is unpacked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum NotLazy {
    #[error("it is neither a Nydus nor an eStargz image, and experimental.enable_cluster_index is off")]
    Off,
    #[error("its layer sha256:{0} is no ordinary gzip layer")]
    NotGzip(String),
    #[error("less than {} MiB of downloads would be saved", MIN_REMAINING >> 20)]
    Small,
    #[error("no node has offered an index of its layer sha256:{0}")]
    NoIndex(String),
    #[error("its layer indexes are too large for the downloads that they would save")]
    LargeIndexes,
    #[error("nydusd has just failed to reach its registry")]
    Unreachable,
    #[error("its credential provider takes a service account's token, so its password cannot be renewed")]
    Unrenewable,
    #[error("{0}")]
    Failed(String),
    #[error("it is Shoal's own image, which must run without the mirror")]
    OwnImage,
    #[error("no signed index is attached to it")]
    Unsigned,
    #[error("its index is signed with the key {0:?}, which is not in image.index_keys")]
    OtherKey(String),
    #[error("the index of its layer sha256:{0} has no valid signature of a key in image.index_keys")]
    BadSignature(String),
    #[error("only a pull with its secret can look for a signed index")]
    Unasked,
    #[error(
        "the runtime handler {0:?} has a snapshotter of its own, which needs all layers in containerd's content store"
    )]
    ForeignHandler(String),
    #[error("its layers are in containerd's content store already")]
    Stored,
    #[error("its base is unpacked on this node without its compressed layers, which a lazy mount would download again")]
    DiscardedBase,
    #[error("no signed index is attached to it, and {0} has none")]
    NotIndexed(String),
    #[error("the index repository {0}: {1}")]
    IndexRepository(String, String),
    #[error("only its lower layers have an index")]
    OnlyLower,
    #[error("it has a 32-bit program, which may fail on the inode numbers of a lazy image")]
    Program32,
    #[error("it is the bootstrap of a Nydus image")]
    Bootstrap,
    #[error("Docker must be able to save it, unless image.lazy_docker_pulls is set")]
    Docker,
    #[error("containerd has not said which image the layer is of")]
    Unlabelled,
}

impl From<anyhow::Error> for NotLazy {
    fn from(error: anyhow::Error) -> Self {
        error
            .downcast()
            .unwrap_or_else(|error| Self::Failed(text::report(&*error)))
    }
}

impl NotLazy {
    /// Whether something is broken.
    pub fn is_fault(&self) -> bool {
        matches!(
            self,
            Self::Failed(_) | Self::IndexRepository(..) | Self::BadSignature(_)
        )
    }

    /// Returns what the owner of a pod can do.
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::NotIndexed(_) => {
                "other nodes start it lazily once the indexer has reached it, for which `nydusify indexer request` \
                 waits; if they do not, your operator finds the cause in `nydusify indexer status`"
            }
            Self::Off | Self::Unsigned | Self::NotGzip(_) | Self::OtherKey(_) | Self::BadSignature(_) => {
                "ask your operator for Shoal's indexer, sign it with `nydusify index` and a key of the nodes, or convert \
                 it with `nydusify convert`"
            }
            Self::OnlyLower => {
                "before a rollout, wait for this version's index with `nydusify indexer request`, or make it with \
                 `nydusify index`"
            }
            Self::ForeignHandler(_) => "convert it with `nydusify convert`",
            Self::Program32 => "build it without such programs, or convert it with `nydusify convert`",
            Self::Unrenewable => "let the identity of the nodes read it",
            Self::NoIndex(_) => "none is needed, because the next nodes get an index from this one",
            Self::Small
            | Self::LargeIndexes
            | Self::Stored
            | Self::DiscardedBase
            | Self::OwnImage
            | Self::Bootstrap
            | Self::Docker => "none is needed, because lazy loading would gain nothing",
            Self::Failed(_) | Self::IndexRepository(..) | Self::Unreachable | Self::Unasked | Self::Unlabelled => {
                "ask your operator to run `shoal-node doctor` with this image on the pod's node"
            }
        }
    }

    /// Keeps the reason in the snapshot of the first unpacked layer, and so for as long as the image. Blocks.
    pub fn save(&self, layout: &Layout, id: u64, manifest: &str) -> Result<()> {
        let path = layout.snapshot(id).join(file_name(manifest)?);
        private::write(&path, serde_json::to_vec(self)?).with_context(|| format!("writing {}", path.display()))
    }

    /// Returns why this node has unpacked the image with that manifest digest, if it has. Blocks.
    pub fn saved(layout: &Layout, manifest: &str) -> Result<Option<Self>> {
        let name = file_name(manifest)?;
        let snapshots = match layout.snapshots().read_dir() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            snapshots => snapshots.context("listing the snapshots")?,
        };
        for snapshot in snapshots {
            let path = snapshot?.path().join(&name);
            if path.exists() {
                let bytes =
                    input::read(&path, input::MAX_STATE).with_context(|| format!("reading {}", path.display()))?;
                // A crash may have cut it short.
                return Ok(serde_json::from_slice(&bytes).ok());
            }
        }
        Ok(None)
    }
}

fn file_name(manifest: &str) -> Result<String> {
    Ok(format!("not-lazy-{}", hex(manifest)?))
}
