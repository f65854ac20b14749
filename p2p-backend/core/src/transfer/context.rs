//! The caller and options of a blob or manifest fetch.

use http::HeaderValue;
use nydus_rafs::Digest;
use nydus_scheduler::Access;
use nydus_scheduler::protocol::Urgency;

use crate::origin::{Credential, Origin, split_hash};
use crate::scope;
use crate::upstream::Call;

/// The end of an open-ended range of a blob of unknown size.
pub(crate) const ENDLESS: u64 = u64::MAX / 2;
/// The suffix of a cluster node's id in hop lists.
pub const CLUSTER_HOP: &str = "+cluster";

#[derive(Debug, Clone)]
pub struct FetchContext {
    pub access: Access,
    /// The hash of `access`.
    pub key: [u8; 32],
    /// At the upstream.
    pub path: String,
    /// The types to accept for a manifest; none for a blob.
    pub manifest_types: Option<HeaderValue>,
    pub credential: Credential,
    /// The mirrors that the request came through.
    pub hops: Vec<String>,
    /// See [`Reader`](nydus_scheduler::port::Reader) for both.
    pub no_peer: bool,
    pub verifies: bool,
    /// The caller wants the whole blob, and waits longer for its first byte.
    pub whole: bool,
    /// No earlier grant admits the caller while the registry answers, and no peer's word does.
    pub revalidates: bool,
    /// The caller uses containerd's resolver, and so compares a whole blob with its digest itself.
    pub is_containerd: bool,
    /// No local caller waits for it.
    pub is_for_peers: bool,
    /// The caller has many such requests open, and adapts their number to the link.
    pub is_bulk: bool,
    pub urgency: Urgency,
}

impl FetchContext {
    /// For an anonymous read of a blob, without options; none if the origin is malformed.
    pub fn new(access: Access) -> Option<Self> {
        let path = Origin::parse(&access.origin).blob_path(&scope::stated(&access.origin, access.object))?;
        let (key, manifest_types, credential, hops, no_peer, verifies, whole) = Default::default();
        let urgency = Urgency::Demand;
        Some(Self {
            access,
            key,
            path,
            manifest_types,
            credential,
            hops,
            no_peer,
            verifies,
            whole,
            revalidates: false,
            is_containerd: false,
            is_for_peers: false,
            is_bulk: false,
            urgency,
        })
    }

    /// Whether the caller is a nydusd whose container waits for a few bytes, as it does during its start.
    pub(super) fn is_for_start(&self) -> bool {
        self.verifies && self.urgency == Urgency::Demand && !self.whole && !self.is_bulk
    }

    /// Returns the name of the object in the cache.
    pub fn digest(&self) -> Digest {
        self.access.object.0
    }

    /// Returns the digest by which the caller and the origin know the object.
    pub(crate) fn stated_digest(&self) -> Digest {
        scope::stated(&self.access.origin, self.access.object)
    }

    /// Returns the origin without the hash of a scoped object.
    pub fn origin(&self) -> &str {
        split_hash(&self.access.origin).0
    }

    pub fn registry(&self) -> &str {
        self.call().registry
    }

    pub(super) fn is_relayed_by_cluster(&self) -> bool {
        self.hops.iter().any(|hop| hop.ends_with(CLUSTER_HOP))
    }

    /// Returns the GET of the whole.
    pub fn call(&self) -> Call<'_> {
        let (registry, repo) = self.origin().split_once('/').unwrap_or_default();
        Call {
            registry,
            repo,
            path: &self.path,
            blob: self.manifest_types.is_none().then_some(self.digest()),
            accept: self.manifest_types.as_ref(),
            authorization: self.credential.authorization.as_ref(),
            credential: Some(&self.credential),
            whole: self.whole,
            revalidates: self.revalidates,
            is_containerd: self.is_containerd,
            is_for_peers: self.is_for_peers,
            hops: &self.hops,
            ..Call::default()
        }
    }
}
