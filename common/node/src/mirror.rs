//! The snapshotter's calls on the control socket of the node's mirror.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use axum::body::Bytes;
use axum::http::Method;
use nydus_control::client::{Client, Error};
use nydus_control::socket::layers::{Announcement, Claim, Layers, StoredBlob, StoredImage};
use nydus_control::socket::providers::POLL_LIMIT;
use nydus_control::socket::unshared::Pull;
use nydus_rafs::{Algorithm, Sha256};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::AsyncWriteExt as _;

/// Against a mirror that hangs while a pull waits. The mirror itself limits how long it asks its peers.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// For a call that reads a whole blob, or asks the registry.
const LONG_TIMEOUT: Duration = Duration::from_secs(3600);
/// Bytes of an index in one call.
const PART: u64 = 16 << 20;

/// How soon a lookup of layer indexes needs its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IndexLookup {
    Urgent,
    /// The lookup has the long timeout.
    Background,
}

/// Cheap to clone.
#[derive(Debug, Clone)]
pub struct MirrorClient {
    client: Client,
    data_dir: PathBuf,
}

impl MirrorClient {
    pub fn at(data_dir: &Path) -> Self {
        Self {
            client: Client::mirror(data_dir).with_timeout(LONG_TIMEOUT),
            data_dir: data_dir.to_owned(),
        }
    }

    /// Whether an error only says that no mirror runs.
    pub fn is_absent(error: &anyhow::Error) -> bool {
        matches!(error.downcast_ref(), Some(Error::Connect(_)))
    }

    async fn call(&self, method: Method, path: &str, body: Bytes) -> Result<Bytes> {
        let answer = self.client.call(method, path, body).await;
        Ok(answer
            .with_context(|| format!("{path} on the control socket in {}", self.data_dir.display()))?
            .1)
    }

    async fn post<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<T> {
        let answer = self.call(Method::POST, path, json(body)?).await?;
        Ok(serde_json::from_slice(&answer)?)
    }

    pub(super) async fn set_registries(&self, registries: &BTreeSet<String>) -> Result<()> {
        self.call(Method::PUT, "/status/registries", json(registries)?)
            .await
            .map(drop)
    }

    pub(super) async fn set_pulls(&self, pulls: &[&Pull]) -> Result<()> {
        self.call(Method::PUT, "/status/pulls", json(&pulls)?).await.map(drop)
    }

    /// Waits for containerd to get the manifest of an image from the mirror.
    pub async fn next_pull(&self) -> Result<Option<Announcement>> {
        tokio::time::timeout(2 * POLL_LIMIT, self.post("/pulls/next", &())).await?
    }

    /// Returns the cluster's startup profile of `REGISTRY/REPOSITORY`, or nothing.
    pub async fn profile(&self, repository: &str) -> Result<Bytes> {
        let path = format!("/profiles/{repository}");
        tokio::time::timeout(LOOKUP_TIMEOUT, self.call(Method::GET, &path, Bytes::new())).await?
    }

    /// Returns the mirror's claim for the index of a layer, if it has one.
    pub async fn claim_of(&self, layer: &str, lookup: IndexLookup) -> Result<Option<Claim>> {
        let claims = self.find_at("/indexes/find", vec![layer.to_owned()], lookup).await?;
        Ok(claims.into_iter().flatten().next())
    }

    /// Returns what the cluster knows of each layer, for a pull from `registry`. An index has file contents, so not
    /// every registry that names a layer gets it.
    pub async fn find_for_pull(&self, layers: Vec<String>, registry: &str) -> Result<Vec<Option<Claim>>> {
        let route = format!("/indexes/find?registry={registry}");
        self.find_at(&route, layers, IndexLookup::Urgent).await
    }

    async fn find_at(&self, route: &str, layers: Vec<String>, lookup: IndexLookup) -> Result<Vec<Option<Claim>>> {
        let is_urgent = lookup == IndexLookup::Urgent;
        let asked = Layers { layers, is_urgent };
        let limit = if is_urgent { LOOKUP_TIMEOUT } else { LONG_TIMEOUT };
        match tokio::time::timeout(limit, self.post(route, &asked)).await {
            Ok(found) => found.context("asking the mirror for layer indexes (see mirror.data_dir)"),
            Err(_) => bail!("the lookup of layer indexes has timed out after {limit:?}; the node is busy"),
        }
    }

    /// Writes an index to a new file.
    pub async fn fetch(&self, claim: &Claim, path: PathBuf) -> Result<()> {
        let mut file = tokio::fs::File::create_new(path).await?;
        let mut hash = Sha256::default();
        for start in (0..claim.size).step_by(PART as usize) {
            let route = format!("/indexes/content/{start}/{}", claim.size.min(start + PART));
            let bytes = self.call(Method::GET, &route, json(claim)?).await?;
            hash.update(&bytes);
            file.write_all(&bytes).await?;
        }
        ensure!(
            hash.finish().to_string() == claim.sha256,
            "the layer index of sha256:{} is damaged",
            claim.layer
        );
        Ok(file.flush().await?)
    }

    /// Hands over an index that this node has built.
    pub async fn publish(&self, layer: &str, diff_id: &str, index: Vec<u8>) -> Result<()> {
        let route = format!(
            "/indexes/{layer}/{diff_id}/{}/{}",
            Algorithm::Sha256.digest(&index),
            index.len()
        );
        self.call(Method::PUT, &route, index.into()).await.map(drop)
    }

    pub async fn refute(&self, claim: &Claim) -> Result<()> {
        self.call(Method::POST, "/indexes/refute", json(claim)?).await.map(drop)
    }

    /// Returns a number that changes when the mirror may have lost what it was handed.
    pub async fn epoch(&self) -> Result<u64> {
        self.post("/store/epoch", &()).await
    }

    /// Returns whether the mirror needs the blob's sums.
    pub async fn share_blob(&self, blob: &StoredBlob) -> Result<bool> {
        self.post("/store/blobs", blob).await
    }

    /// Returns whether the registry has said if the image is public.
    pub async fn share_image(&self, image: &StoredImage) -> Result<bool> {
        self.post("/store/images", image).await
    }
}

fn json(body: &impl Serialize) -> Result<Bytes> {
    Ok(serde_json::to_vec(body)?.into())
}
