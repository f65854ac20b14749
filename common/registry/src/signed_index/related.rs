//! Finds the artifacts of other versions of an image. A signature is about one layer, so theirs serve for the layers that
//! have not changed.
//!
//! The index repository has a tag for each large layer. Beside the images nothing may add a tag, because retention rules
//! count them. There the versions are guessed from the tags that the repository has.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bytes::Bytes;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use nydus_rafs::{Algorithm, Digest};
use tokio::time::Instant;

use super::{ARTIFACT_TYPE, Blob, Candidates, PublicKey, Statement, config, parse_tag, tag};
use crate::image::Manifest;
use crate::registry::{Client, Reference, RegistryError};

pub(super) const LAYER_TAG: &str = "layer-";
/// The largest layers, under which an artifact is found.
const MAX_LANDMARKS: usize = 3;
/// A layer with less than this fraction of the largest one's bytes is none of them.
const LANDMARK_FRACTION: u64 = 16;
/// The other versions that are looked at, and as many artifacts that have a tag.
const MAX_GUESSES: usize = 4;
/// The search ends when the layers without an index have fewer bytes.
const SMALL_REST: u64 = 8 << 20;

/// An image without an artifact.
#[derive(Debug, Clone)]
pub struct Release<'r> {
    pub name: &'r Reference,
    /// Such as `amd64`.
    pub architecture: &'r str,
    /// The lowest first.
    pub layers: Vec<Blob>,
    pub keys: &'r [PublicKey],
}

/// Returns the layers under which an artifact is found again: the largest, and the lowest unless that is small.
pub fn landmarks(layers: &[Blob]) -> BTreeSet<Digest> {
    let mut by_size = layers.to_vec();
    by_size.sort_by_key(|layer| (Reverse(layer.size), layer.digest));
    by_size.dedup();
    let least = by_size.first().map_or(0, |largest| largest.size / LANDMARK_FRACTION);
    let candidates = by_size.iter().take(MAX_LANDMARKS).chain(layers.first());
    candidates
        .filter(|layer| layer.size >= least)
        .map(|layer| layer.digest)
        .collect()
}

/// Returns the tag, in the index repository, of the latest artifact that has a layer of this image's repository.
///
/// A registry may claim to have any layer, so the index of one repository's layer must not be found for another.
pub fn layer_tag(image: &Reference, layer: Digest, key: &PublicKey) -> String {
    let name = format!("{}/{}@sha256:{layer}", image.registry(), image.repository());
    let hash = Algorithm::Sha256.digest(name.as_bytes()).to_string();
    format!("{LAYER_TAG}{hash:.32}.{}.index", key.id())
}

impl Release<'_> {
    /// Returns the tags under which the index repository may have artifacts of its layers.
    pub fn layer_tags(&self) -> BTreeSet<String> {
        let landmarks = landmarks(&self.layers);
        let of_key = |key| landmarks.iter().map(move |layer| layer_tag(self.name, *layer, key));
        self.keys.iter().flat_map(of_key).collect()
    }

    /// Returns the bytes of its lowest layers for which an artifact has valid signatures.
    pub fn bytes_signed_by(&self, artifact: &Manifest) -> u64 {
        let is_signed = |layer: &&Blob| Statement::verified(artifact, layer.digest, self.keys).is_some();
        total(self.layers.iter().take_while(is_signed))
    }

    /// Returns the tags of the artifacts among `tags`, and those of the versions that are nearest to this one.
    fn guess(&self, tags: Vec<String>) -> (Vec<String>, Vec<String>) {
        let (mut artifacts, mut versions): (Vec<_>, Vec<_>) =
            tags.into_iter().partition(|tag| tag.starts_with("sha256-"));
        let ids = Vec::from_iter(self.keys.iter().map(PublicKey::id));
        artifacts.retain(|tag| parse_tag(tag).is_some_and(|(_, id)| ids.iter().any(|own| own == id)));
        artifacts.truncate(MAX_GUESSES);

        let own = self.name.tag().unwrap_or("latest");
        versions.retain(|tag| tag != own);
        versions.sort_by_cached_key(|tag| by_numbers(tag));
        // A release follows the tags below its own. Those above fill what remains.
        let below = versions.partition_point(|tag| by_numbers(tag) < by_numbers(own));
        let nearest = versions.split_off(below.saturating_sub(MAX_GUESSES));
        (artifacts, nearest.into_iter().take(MAX_GUESSES).collect())
    }
}

fn total<'b>(blobs: impl Iterator<Item = &'b Blob>) -> u64 {
    blobs.fold(0, |sum, blob| blob.size.saturating_add(sum))
}

/// Orders tags by their words first, so that `9-slim` is nearer to `10-slim` than `10-full` is, and then by their numbers.
fn by_numbers(tag: &str) -> (String, Vec<u64>) {
    let words = tag.chars().filter(char::is_ascii_alphabetic).collect();
    let numbers = tag.split(|letter: char| !letter.is_ascii_digit());
    (words, numbers.filter_map(|number| number.parse().ok()).collect())
}

impl Client {
    /// Returns the artifacts that other versions in `repository` have, as far as they are found until `deadline`; `None`
    /// if none of the keys has any there, which costs one request for each.
    pub async fn related_artifacts(
        &self,
        repository: &str,
        release: &Release<'_>,
        deadline: Instant,
    ) -> Result<Option<Vec<Bytes>>, RegistryError> {
        let digest = |key| format!("sha256:{}", Blob::of_bytes(&config(key)).digest);
        let configs = Vec::from_iter(release.keys.iter().map(digest));
        let asks = Vec::from_iter(configs.iter().map(|config| self.has_blob(repository, config)));
        if !try_join_all(asks).await?.contains(&true) {
            return Ok(None);
        }

        let mut found = Vec::new();
        let search = self.search_related(repository, release, &mut found);
        match tokio::time::timeout_at(deadline, search).await {
            Ok(Err(error)) if found.is_empty() => Err(error),
            _ => Ok(Some(found)),
        }
    }

    async fn search_related(
        &self,
        repository: &str,
        release: &Release<'_>,
        found: &mut Vec<Bytes>,
    ) -> Result<(), RegistryError> {
        let (artifacts, versions) = release.guess(self.tags(repository).await?);
        let mut searches = FuturesUnordered::new();
        for tag in &artifacts {
            searches.push(self.manifest_bytes(repository, tag).boxed());
        }
        for tag in &versions {
            searches.push(self.artifact_of_version(repository, tag, release).boxed());
        }
        let enough = total(release.layers.iter()).saturating_sub(SMALL_REST);
        let mut outcome = Ok(());
        while let Some(searched) = searches.next().await {
            // One version that a policy withholds must not hide the others.
            let Ok(Some(bytes)) = searched else {
                outcome = outcome.and(searched.map(drop));
                continue;
            };
            let signed = serde_json::from_slice(&bytes).map_or(0, |artifact| release.bytes_signed_by(&artifact));
            found.push(bytes);
            if signed > enough {
                break;
            }
        }
        outcome
    }

    /// Returns the artifact of the version with this tag, if that has the release's lowest layer.
    async fn artifact_of_version(
        &self,
        repository: &str,
        version: &str,
        release: &Release<'_>,
    ) -> Result<Option<Bytes>, RegistryError> {
        let parse = |bytes: &[u8]| serde_json::from_slice::<Manifest>(bytes).unwrap_or_default();
        let mut image = self.manifest(repository, version).await?;
        if image.is_index() {
            let entries = parse(&image.bytes).manifests;
            let mut entries = entries
                .iter()
                .filter_map(|entry| Some((entry.platform.as_ref()?, entry)));
            let Some((_, entry)) = entries.find(|(it, _)| it.os == "linux" && it.architecture == release.architecture)
            else {
                return Ok(None);
            };
            image = self.manifest(repository, &entry.digest).await?;
        }
        let lowest = parse(&image.bytes).layers.first().and_then(|layer| layer.sha256());
        if lowest != release.layers.first().map(|layer| layer.digest) {
            return Ok(None);
        }

        let listed = self.referrers(repository, &image.digest, Some(ARTIFACT_TYPE)).await?;
        let target = Candidates::among(&listed, release.keys).digests.into_iter().next();
        match target.or_else(|| Some(tag(&image.digest, &release.keys.first()?.id()))) {
            Some(target) => self.manifest_bytes(repository, &target).await,
            None => Ok(None),
        }
    }

    async fn manifest_bytes(&self, repository: &str, target: &str) -> Result<Option<Bytes>, RegistryError> {
        Ok(self.find_manifest(repository, target).await?.map(|found| found.bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::super::keys::tests::key;
    use super::*;

    #[test]
    fn largest_layers_are_landmarks() {
        let of = |sizes: &[u8]| {
            let blob = |size: &u8| Blob {
                digest: Digest([*size; 32]),
                size: u64::from(*size),
            };
            let found = landmarks(&Vec::from_iter(sizes.iter().map(blob)));
            Vec::from_iter(found.iter().map(|digest| digest.0[0]))
        };
        assert_eq!(of(&[40, 160, 9, 160]), [40, 160]);
        assert_eq!(of(&[2, 1, 3, 4, 5]), [2, 3, 4, 5]);
        assert_eq!(of(&[9, 160]), [160]);
        assert!(of(&[]).is_empty());
    }

    #[test]
    fn tag_of_a_layer_is_of_one_repository() {
        let of = |name: &str| layer_tag(&name.parse().unwrap(), Digest([1; 32]), &key(1).public());
        assert_eq!(of("app:1"), of("docker.io/library/app:2"));
        assert!(of("one.example/app") != of("other.example/app") && of("app") != of("other"));
        assert!(crate::registry::is_tag(&of("app")) && parse_tag(&of("app")).is_none());
    }

    #[test]
    fn nearest_versions_of_the_same_kind_are_guessed() {
        let keys = [key(1).public()];
        let guess = |name: &str, tags: Vec<String>| {
            let release = Release {
                name: &name.parse().unwrap(),
                architecture: "amd64",
                layers: Vec::new(),
                keys: &keys,
            };
            release.guess(tags)
        };
        let artifacts = [1, 2].map(|seed| tag("sha256:ab", &key(seed).public().id()));
        let versions = (1..=20).flat_map(|minor| ["full", "slim"].map(|kind| format!("v1.{minor}-{kind}")));
        let tags = Vec::from_iter(versions.chain(artifacts.clone()));
        let (own, nearest) = guess("app:v1.12-slim", tags.clone());
        assert_eq!(own, artifacts[..1]);
        assert_eq!(nearest, [8, 9, 10, 11].map(|minor| format!("v1.{minor}-slim")));
        assert_eq!(
            guess("app:v1.2-full", tags).1,
            [1, 3, 4, 5].map(|minor| format!("v1.{minor}-full"))
        );
    }
}
