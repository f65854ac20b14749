//! What the indexer knows of each image by its digest. It is kept in a ConfigMap, so that a restart neither reads all
//! manifests again nor forgets when an index was last used.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use nydus_host::input;
use nydus_rafs::Algorithm;
use serde::{Deserialize, Serialize};

use super::Time;

/// As many fit into a ConfigMap, with two platforms each.
pub(super) const MAX_IMAGES: usize = 5000;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Record {
    /// The [`repository_id`] under which it was first read.
    pub(super) repository: String,
    /// Those that were looked for.
    pub(super) platforms: Vec<String>,
    /// The digests of the manifests that were found for them.
    pub(super) manifests: Vec<String>,
    /// That of each manifest, such as `amd64`. Empty if they are not known.
    #[serde(default)]
    pub(super) architectures: Vec<String>,
    /// The bytes of the largest one's layers.
    pub(super) size: u64,
    /// Why no index can help it.
    pub(super) unfit: Option<String>,
    pub(super) first_used: Time,
    /// When a workload has last named it, or a node has had it.
    pub(super) last_used: Time,
}

/// Stands for a repository's name, whose length a tenant chooses.
pub(super) fn repository_id(name: &str) -> String {
    hex::encode(&Algorithm::Sha256.digest(name.as_bytes()).0[..12])
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Records {
    /// As far as the indexer can tell, no image without a record was used after this.
    complete_since: Time,
    /// By the digest of the manifest or image index that a name stands for.
    images: BTreeMap<String, Record>,
}

impl Records {
    pub(super) fn new(now: Time) -> Self {
        Self {
            complete_since: now,
            images: BTreeMap::new(),
        }
    }

    pub(super) fn encode(&self) -> Result<Vec<u8>> {
        Ok(zstd::encode_all(&serde_json::to_vec(self)?[..], 3)?)
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self> {
        let json = input::read_stream(zstd::Decoder::new(bytes)?, input::MAX_LIST)?;
        Ok(serde_json::from_slice(&json)?)
    }

    pub(super) fn get(&self, digest: &str) -> Option<&Record> {
        self.images.get(digest)
    }

    /// Makes room by dropping the record that was used longest ago.
    pub(super) fn insert(&mut self, digest: String, record: Record) {
        self.images.insert(digest, record);
        let oldest = self.images.iter().min_by_key(|(_, record)| record.last_used);
        let oldest = oldest.map(|(digest, record)| (digest.clone(), record.last_used));
        if let Some((digest, last_used)) = oldest.filter(|_| self.images.len() > MAX_IMAGES) {
            self.images.remove(&digest);
            self.complete_since = self.complete_since.max(last_used);
        }
    }

    pub(super) fn mark_used(&mut self, digest: &str, now: Time) {
        if let Some(record) = self.images.get_mut(digest) {
            record.last_used = now;
        }
    }

    /// Returns when the image with this platform's manifest was last used, at the latest.
    pub(super) fn last_use_of(&self, manifest: &str) -> Time {
        let holders = self
            .images
            .values()
            .filter(|record| record.manifests.iter().any(|one| one == manifest));
        holders
            .map(|record| record.last_used)
            .max()
            .unwrap_or(self.complete_since)
    }

    pub(super) fn has_repository(&self, repository: &str) -> bool {
        self.images.values().any(|record| record.repository == repository)
    }

    /// Marks all images of these repositories.
    pub(super) fn mark_repositories_used(&mut self, repositories: &BTreeSet<String>, now: Time) {
        for record in self
            .images
            .values_mut()
            .filter(|record| repositories.contains(&record.repository))
        {
            record.last_used = now;
        }
    }

    /// Returns the other images of the repository that `digest` was first read from, the newest first.
    pub(super) fn related(&self, digest: &str, repository: &str) -> Vec<&Record> {
        let others = self.images.iter().filter(|(other, _)| *other != digest);
        let mut related = Vec::from_iter(others.map(|(_, record)| record));
        related.retain(|record| record.repository == repository && record.unfit.is_none());
        related.sort_by_key(|record| std::cmp::Reverse(record.first_used));
        related
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(number: usize, part: &str) -> String {
        format!(
            "sha256:{}",
            Algorithm::Sha256.digest(format!("{number}{part}").as_bytes())
        )
    }

    #[test]
    fn full_records_fit_a_config_map_and_forget_no_use() {
        let mut records = Records::new(1);
        for number in 0..=MAX_IMAGES {
            let time = 1_800_000_000 + 977 * number as Time;
            let record = Record {
                repository: repository_id(&number.to_string()),
                platforms: vec!["linux/amd64".into(), "linux/arm64".into()],
                manifests: vec![digest(number, "a"), digest(number, "b")],
                architectures: vec!["amd64".into(), "arm64".into()],
                size: 7919 * number as u64,
                unfit: None,
                first_used: time,
                last_used: time,
            };
            records.insert(digest(number, ""), record);
        }
        let bytes = records.encode().unwrap();
        assert!(bytes.len() < 1 << 20, "{}", bytes.len());
        assert_eq!(Records::decode(&bytes).unwrap(), records);
        assert!(records.get(&digest(0, "")).is_none());
        assert_eq!(records.last_use_of(&digest(0, "b")), 1_800_000_000);
        assert_eq!(records.last_use_of(&digest(1, "b")), 1_800_000_977);
    }
}
