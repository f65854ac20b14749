//! The JSON with which the snapshotter shares unconverted images. Digests are sha256 in hex.
//!
//! | request | body | response |
//! | --- | --- | --- |
//! | `POST /indexes/find` | [`Layers`] | a [`Claim`] or `null` for each. A pull adds `?registry=HOST` |
//! | `GET /indexes/content/START/END` | a [`Claim`] | these bytes of the index; the caller checks its sha256 |
//! | `PUT /indexes/LAYER/DIFF_ID/SHA256/SIZE` | the index that this node has built | 204 |
//! | `POST /indexes/refute` | a [`Claim`] | 204 |
//! | `POST /pulls/next` | | the next [`Announcement`], or `null`. It is polled as for [`providers`](super::providers) |
//! | `POST /store/epoch` | | a number that changes with each start of the mirror, and each prune |
//! | `POST /store/blobs` | [`StoredBlob`] | whether the mirror needs its `sums` |
//! | `POST /store/images` | [`StoredImage`] | whether the registry has answered |

use serde::{Deserialize, Serialize};

use crate::offload::Name;

/// Bytes of an index, which is enough for a layer of about 6 GiB.
pub const MAX_INDEX: u64 = 256 << 20;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layers {
    pub layers: Vec<String>,
    /// A pull waits for the answer.
    pub is_urgent: bool,
}

/// The mirror has just given the manifest of an image to containerd.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    /// `REGISTRY/REPOSITORY@DIGEST`.
    pub image: String,
    pub manifest: String,
    /// It has a bootstrap.
    pub is_converted: bool,
}

/// A node's word about the index of a layer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    pub layer: String,
    pub diff_id: String,
    /// Of the index.
    pub sha256: String,
    pub size: u64,
    /// None if this node has built it, or trusts the key of its publisher.
    pub signer: Option<String>,
    /// This node's mirror has all of it.
    pub is_held: bool,
}

/// A blob of containerd's content store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredBlob {
    pub digest: String,
    pub size: u64,
    /// From where its pieces can be read.
    pub daemon: Name,
    /// The BLAKE3 hashes of its pieces.
    pub sums: Option<Vec<[u8; 32]>>,
}

/// An image that containerd has pulled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredImage {
    pub registry: String,
    pub repository: String,
    pub tag: Option<String>,
    /// The text of its indexes and manifests, the one that it is named by first.
    pub manifests: Vec<String>,
    /// The digests and sizes of the configurations and layers that containerd keeps.
    pub blobs: Vec<(String, u64)>,
}
