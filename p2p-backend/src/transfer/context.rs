//! The caller and options of a blob or manifest fetch.

use http::HeaderValue;
use nydus_rafs::Digest;
use nydus_scheduler::Access;
use nydus_scheduler::protocol::Urgency;

use super::upstream::Call;

/// The suffix of a cluster node's id in hop lists.
pub(crate) const CLUSTER_HOP: &str = "+cluster";

/// A registry that finds none of its types in Accept answers 404.
static ANY_MANIFEST: HeaderValue = HeaderValue::from_static(
    "application/vnd.oci.image.index.v1+json, application/vnd.docker.distribution.manifest.list.v2+json, \
     application/vnd.oci.image.manifest.v1+json, application/vnd.docker.distribution.manifest.v2+json, */*",
);

#[derive(Debug, Clone)]
pub(crate) struct FetchContext {
    pub(crate) access: Access,
    /// The hash of `access`.
    pub(crate) key: [u8; 32],
    /// From `/v2/` on.
    pub(crate) path: String,
    pub(crate) authorization: Option<HeaderValue>,
    /// The mirrors that the request came through.
    pub(crate) hops: Vec<String>,
    /// See [`Reader`](nydus_scheduler::port::Reader) for both.
    pub(crate) no_peer: bool,
    pub(crate) verifies: bool,
    /// The caller wants the whole blob, and waits longer for its first byte.
    pub(crate) whole: bool,
    pub(crate) urgency: Urgency,
}

impl FetchContext {
    /// For a read that no local caller asked for.
    pub(super) fn for_peers(access: Access) -> Self {
        let repo = access.origin.split_once('/').unwrap_or_default().1;
        let path = format!("/v2/{repo}/blobs/sha256:{}", access.object.0);
        let (key, authorization, hops, no_peer, verifies, whole) = Default::default();
        Self { access, key, path, authorization, hops, no_peer, verifies, whole, urgency: Urgency::Demand }
    }

    pub(crate) fn digest(&self) -> Digest {
        self.access.object.0
    }

    pub(crate) fn registry(&self) -> &str {
        self.call().registry
    }

    pub(super) fn is_relayed_by_cluster(&self) -> bool {
        self.hops.iter().any(|hop| hop.ends_with(CLUSTER_HOP))
    }

    /// Returns the GET of the whole.
    pub(crate) fn call(&self) -> Call<'_> {
        let (registry, repo) = self.access.origin.split_once('/').unwrap_or_default();
        Call {
            registry,
            repo,
            path: &self.path,
            accept: self.path.contains("/manifests/").then_some(&ANY_MANIFEST),
            authorization: self.authorization.as_ref(),
            whole: self.whole,
            hops: &self.hops,
            ..Call::default()
        }
    }
}
