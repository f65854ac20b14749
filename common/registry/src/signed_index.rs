//! The artifact with the signed layer indexes of an image. It refers to the image's manifest.
//!
//! It has a layer for each index, whose annotations say what the index describes and carry its signature, and one for
//! each blob of recompressed chunks. A signature states a fact about one layer, which holds in any image. The last
//! layers may have the files that the image is predicted to read at its start, the notes of that prediction, and its
//! startup profile, each with a signature of its own. Nothing else in the artifact is trusted.

mod keys;
pub mod related;

use std::collections::{BTreeMap, BTreeSet};

use nydus_rafs::{Algorithm, Digest};
use serde_json::{Value, json};

use crate::image::{Descriptor, Manifest};
pub use keys::{KeyError, PublicKey, SigningKey};

/// Also the type of its configuration, from which older registries take it.
pub const ARTIFACT_TYPE: &str = "application/vnd.shoal.layer-indexes.v1+json";
pub(crate) const INDEX_TYPE: &str = "application/vnd.shoal.layer-index.v1+zstd";
pub(crate) const CHUNKS_TYPE: &str = "application/vnd.shoal.layer-chunks.v1";
const STARTUP_TYPE: &str = "application/vnd.shoal.startup-files.v1";
const NOTES_TYPE: &str = "application/vnd.shoal.prediction-notes.v1+zstd";
const PROFILE_TYPE: &str = "application/vnd.shoal.startup-profile.v1";
/// The annotation of a referrer that replaces earlier ones, which stay listed. It counts the replacements.
pub const REVISION: &str = "vnd.shoal.revision";
/// The annotation of the artifact with [`PublicKey::id`].
pub const KEY: &str = "vnd.shoal.index.key";
const IMAGE: &str = "vnd.shoal.index.image";
/// The [tags of its layers](related::layer_tag), with commas between them.
const TAGS: &str = "vnd.shoal.index.tags";
const LAYER: &str = "vnd.shoal.index.layer";
const DIFF_ID: &str = "vnd.shoal.index.diff-id";
const CHUNKS: &str = "vnd.shoal.index.chunks";
const SIGNATURE: &str = "vnd.shoal.index.signature";
/// Artifacts of one image that are read.
const MAX_CANDIDATES: usize = 4;

/// A blob of the artifact.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Blob {
    pub digest: Digest,
    pub size: u64,
}

/// What one signature covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Statement {
    pub layer: Digest,
    pub diff_id: Digest,
    pub index: Blob,
    /// Is read in place of a layer that has no ranges.
    pub chunks: Option<Blob>,
}

impl Blob {
    pub fn of_bytes(bytes: &[u8]) -> Self {
        Self {
            digest: Algorithm::Sha256.digest(bytes),
            size: bytes.len() as u64,
        }
    }

    fn of(descriptor: &Descriptor) -> Option<Self> {
        Some(Self {
            digest: descriptor.sha256()?,
            size: descriptor.size?,
        })
    }

    fn descriptor(self, media_type: &str) -> Value {
        json!({"mediaType": media_type, "digest": format!("sha256:{}", self.digest), "size": self.size})
    }

    fn signed(self, media_type: &str, key: &SigningKey, message: &str) -> Value {
        let mut descriptor = self.descriptor(media_type);
        descriptor["annotations"] = json!({SIGNATURE: key.sign(message)});
        descriptor
    }

    /// Returns an artifact's blob of this type, if one of `keys` has signed the `message` about it.
    fn verified(artifact: &Manifest, kind: &str, keys: &[PublicKey], message: impl Fn(Self) -> String) -> Option<Self> {
        let descriptor = artifact.layers.iter().find(|blob| blob.media_type == kind)?;
        let blob = Self::of(descriptor)?;
        let signature = descriptor.annotation(SIGNATURE)?;
        keys.iter()
            .any(|key| key.has_signed(&message(blob), signature))
            .then_some(blob)
    }
}

impl Statement {
    fn message(&self) -> String {
        let Self { layer, diff_id, .. } = self;
        let line = |name, Blob { digest, size }| format!("{name} sha256:{digest} {size}\n");
        let chunks = self.chunks.map(|chunks| line("chunks", chunks));
        let blobs = line("index", self.index) + &chunks.unwrap_or_default();
        format!("shoal layer index 1\nlayer sha256:{layer}\ndiff-id sha256:{diff_id}\n{blobs}")
    }

    fn descriptors(&self, key: &SigningKey) -> impl Iterator<Item = Value> {
        let digests = [(LAYER, self.layer), (DIFF_ID, self.diff_id)]
            .into_iter()
            .chain(self.chunks.map(|it| (CHUNKS, it.digest)));
        let mut annotations: BTreeMap<_, _> = digests
            .map(|(name, digest)| (name, format!("sha256:{digest}")))
            .collect();
        annotations.insert(SIGNATURE, key.sign(&self.message()));
        let mut index = self.index.descriptor(INDEX_TYPE);
        index["annotations"] = json!(annotations);
        [index]
            .into_iter()
            .chain(self.chunks.map(|chunks| chunks.descriptor(CHUNKS_TYPE)))
    }

    /// Returns all that an artifact says about layers, as far as one of `keys` has signed it.
    pub fn all_verified(artifact: &Manifest, keys: &[PublicKey]) -> Vec<Self> {
        let layers = artifact.layers.iter().filter_map(|index| digest_in(index, LAYER));
        layers
            .filter_map(|layer| Self::verified(artifact, layer, keys))
            .collect()
    }

    /// Returns what an artifact says about a layer, if one of `keys` has signed that.
    pub fn verified(artifact: &Manifest, layer: Digest, keys: &[PublicKey]) -> Option<Self> {
        let index = artifact
            .layers
            .iter()
            .find(|index| digest_in(index, LAYER) == Some(layer))?;
        let chunks = match index.annotation(CHUNKS) {
            Some(digest) => Some(Blob::of(artifact.layers.iter().find(|blob| blob.digest == digest)?)?),
            None => None,
        };
        let statement = Self {
            layer,
            diff_id: digest_in(index, DIFF_ID)?,
            index: Blob::of(index)?,
            chunks,
        };
        let signature = index.annotation(SIGNATURE)?;
        keys.iter()
            .any(|key| key.has_signed(&statement.message(), signature))
            .then_some(statement)
    }
}

fn digest_in(index: &Descriptor, annotation: &str) -> Option<Digest> {
    index.annotation(annotation)?.strip_prefix("sha256:")?.parse().ok()
}

/// The files that an image reads at its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StartupFiles<'i> {
    /// The digest of the image's manifest.
    pub image: &'i str,
    /// Their paths, one a line.
    pub list: Blob,
    /// What the prediction has found in each file, so that the next version's need not read it.
    pub notes: Option<Blob>,
}

impl<'i> StartupFiles<'i> {
    fn message(image: &str, part: &str, Blob { digest, size }: Blob) -> String {
        format!("shoal startup files 1\nimage {image}\n{part} sha256:{digest} {size}\n")
    }

    fn descriptors(self, key: &SigningKey) -> impl Iterator<Item = Value> {
        let parts = [
            (STARTUP_TYPE, "list", Some(self.list)),
            (NOTES_TYPE, "notes", self.notes),
        ];
        parts.into_iter().filter_map(move |(kind, part, blob)| {
            Some(blob?.signed(kind, key, &Self::message(self.image, part, blob?)))
        })
    }

    /// Returns those of an artifact, if one of `keys` has signed them for this image.
    pub fn verified(artifact: &Manifest, image: &'i str, keys: &[PublicKey]) -> Option<Self> {
        let verified = |kind, part| Blob::verified(artifact, kind, keys, |blob| Self::message(image, part, blob));
        Some(Self {
            image,
            list: verified(STARTUP_TYPE, "list")?,
            notes: verified(NOTES_TYPE, "notes"),
        })
    }
}

/// The chunks that a start of an image has read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StartupProfile<'i> {
    /// The digest of the image's manifest.
    pub image: &'i str,
    /// In the format of [`nydus_rafs::profile`].
    pub blob: Blob,
    /// The artifact's [`REVISION`].
    pub revision: u64,
}

impl<'i> StartupProfile<'i> {
    fn message(image: &str, Blob { digest, size }: Blob) -> String {
        format!("shoal startup profile 1\nimage {image}\nprofile sha256:{digest} {size}\n")
    }

    /// Returns that of an artifact, if one of `keys` has signed it for this image.
    pub fn verified(artifact: &Manifest, image: &'i str, keys: &[PublicKey]) -> Option<Self> {
        let blob = Blob::verified(artifact, PROFILE_TYPE, keys, |blob| Self::message(image, blob))?;
        let revision = revision(artifact.layers.iter().find_map(|layer| layer.annotation(REVISION)));
        (blob.size <= nydus_rafs::profile::MAX_SIZE).then_some(Self { image, blob, revision })
    }
}

/// Parses the annotation [`REVISION`].
pub fn revision(annotation: Option<&str>) -> u64 {
    annotation.and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Returns the configuration of a key's artifacts. One request for this blob tells whether a repository has any.
pub fn config(key: &PublicKey) -> Vec<u8> {
    json!({KEY: key.id()}).to_string().into()
}

/// Returns the OCI manifest that attaches signed layers and a startup profile to `subject`. It has no time, so a
/// repetition gives the same bytes.
pub fn manifest(
    subject: &Value,
    statements: &[Statement],
    startup: Option<StartupFiles<'_>>,
    profile: Option<StartupProfile<'_>>,
    key: &SigningKey,
) -> Vec<u8> {
    let config = Blob::of_bytes(&config(&key.public()));
    let mut layers = Vec::from_iter(statements.iter().flat_map(|statement| statement.descriptors(key)));
    layers.extend(startup.into_iter().flat_map(|files| files.descriptors(key)));
    let mut annotations = json!({KEY: key.public().id()});
    if let Some(StartupProfile { image, blob, revision }) = profile {
        // Replaced referrers stay listed, so the revision tells readers which one is the newest.
        annotations[REVISION] = revision.to_string().into();
        let mut layer = blob.signed(PROFILE_TYPE, key, &StartupProfile::message(image, blob));
        layer["annotations"][REVISION] = annotations[REVISION].clone();
        layers.push(layer);
    }

    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "artifactType": ARTIFACT_TYPE,
        "config": config.descriptor(ARTIFACT_TYPE),
        "layers": layers,
        "subject": subject,
        "annotations": annotations,
    });
    manifest.to_string().into()
}

/// Rewrites a [`manifest`] for another repository than its image's, since registries collect an artifact whose subject
/// they lack. An annotation names the image, or two images with the same layers would lose their artifacts together.
pub fn without_subject(manifest: &[u8], layer_tags: &BTreeSet<String>) -> serde_json::Result<Vec<u8>> {
    let mut manifest: Value = serde_json::from_slice(manifest)?;
    let subject = manifest.as_object_mut().and_then(|fields| fields.remove("subject"));
    manifest["annotations"][IMAGE] = subject.unwrap_or_default()["digest"].take();
    manifest["annotations"][TAGS] = Vec::from_iter(layer_tags.iter().cloned()).join(",").into();
    serde_json::to_vec(&manifest)
}

/// Returns the digest of the image that an artifact claims to be of, in either form.
pub fn image_of(artifact: &Manifest) -> &str {
    let subject = artifact.subject.as_ref().map(|subject| &subject.digest);
    subject.or(artifact.annotations.get(IMAGE)).map_or("", String::as_str)
}

/// Returns the tags that [`without_subject`] has listed.
pub fn layer_tags(artifact: &Manifest) -> BTreeSet<String> {
    let listed = artifact
        .annotations
        .get(TAGS)
        .into_iter()
        .flat_map(|tags| tags.split(','));
    listed
        .filter(|tag| tag.starts_with(related::LAYER_TAG))
        .map(str::to_owned)
        .collect()
}

/// Returns the tag that keeps the artifact from the garbage collection of a registry without the referrers API.
pub fn tag(subject: &str, key_id: &str) -> String {
    format!("{}.{key_id}.index", subject.replace(':', "-"))
}

/// Returns the subject and the key's ID of a [`tag`].
pub fn parse_tag(tag: &str) -> Option<(String, &str)> {
    let (hex, key_id) = tag.strip_prefix("sha256-")?.strip_suffix(".index")?.split_once('.')?;
    Some((format!("sha256:{hex}"), key_id))
}

/// The artifacts among the referrers of an image.
#[derive(Debug, Default)]
pub struct Candidates {
    /// Of those that may have one of the keys, the likeliest first.
    pub digests: Vec<String>,
    /// The key that some other one names.
    pub other_key: Option<String>,
}

impl Candidates {
    pub fn among(referrers: &[Descriptor], keys: &[PublicKey]) -> Self {
        let mut found = Self::default();
        let mut entries = Vec::from_iter(referrers);
        entries.sort_by_key(|entry| revision(entry.annotation(REVISION)));
        for entry in entries {
            let digest = entry.digest.clone();
            match entry.annotation(KEY) {
                Some(id) if keys.iter().any(|key| key.id() == id) => found.digests.insert(0, digest),
                Some(id) => found.other_key = Some(format!("{id:.16}")),
                // Not every registry lists annotations.
                None => found.digests.push(digest),
            }
            found.digests.truncate(MAX_CANDIDATES);
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::keys::tests::key;
    use super::*;

    const STATEMENT: Statement = Statement {
        layer: Digest([0x11; 32]),
        diff_id: Digest([0x22; 32]),
        index: Blob {
            digest: Digest([0x33; 32]),
            size: 5001,
        },
        chunks: Some(Blob {
            digest: Digest([0x44; 32]),
            size: 6001,
        }),
    };

    #[test]
    fn signed_text_is_stable() {
        let [layer, tar, index, chunks] = ["1", "2", "3", "4"].map(|digit| format!("sha256:{}", digit.repeat(64)));
        assert_eq!(
            STATEMENT.message(),
            format!("shoal layer index 1\nlayer {layer}\ndiff-id {tar}\nindex {index} 5001\nchunks {chunks} 6001\n")
        );
    }

    #[test]
    fn startup_files_are_signed_for_one_image() {
        let files = StartupFiles {
            image: "sha256:ab",
            list: STATEMENT.index,
            notes: STATEMENT.chunks,
        };
        let digest = "3".repeat(64);
        assert_eq!(
            StartupFiles::message(files.image, "list", files.list),
            format!("shoal startup files 1\nimage sha256:ab\nlist sha256:{digest} 5001\n")
        );
        let honest = String::from_utf8(manifest(&json!({}), &[], Some(files), None, &key(1))).unwrap();
        let read = |text: &str, image, signer| {
            StartupFiles::verified(&serde_json::from_str(text).unwrap(), image, &[key(signer).public()])
        };
        assert_eq!(read(&honest, files.image, 1), Some(files));
        assert_eq!(read(&honest, files.image, 2), None);
        assert_eq!(read(&honest, "sha256:cd", 1), None);
        assert_eq!(read(&honest.replace(&digest, &"9".repeat(64)), files.image, 1), None);
    }

    #[test]
    fn profile_is_signed_for_one_image() {
        let profile = StartupProfile {
            image: "sha256:ab",
            blob: STATEMENT.index,
            revision: 2,
        };
        let honest = String::from_utf8(manifest(&json!({}), &[], None, Some(profile), &key(1))).unwrap();
        let read = |text: &str, image, signer| {
            StartupProfile::verified(&serde_json::from_str(text).unwrap(), image, &[key(signer).public()])
        };
        assert_eq!(read(&honest, profile.image, 1), Some(profile));
        assert_eq!(
            [read(&honest, profile.image, 2), read(&honest, "sha256:cd", 1)],
            [None; 2]
        );
        assert_eq!(
            read(&honest.replace(&"3".repeat(64), &"9".repeat(64)), profile.image, 1),
            None
        );
    }

    #[test]
    fn latest_revision_is_the_first_candidate() {
        let entry = |revision: &u8| {
            let annotations = json!({KEY: key(1).public().id(), REVISION: revision.to_string()});
            json!({"mediaType": "a/b", "digest": format!("sha256:{revision:064}"), "size": 1, "annotations": annotations})
        };
        let listed = [3, 10, 0, 1, 2, 4].map(|revision| serde_json::from_value(entry(&revision)).unwrap());
        let found = Candidates::among(&listed, &[key(1).public()]);
        assert_eq!(
            found.digests,
            [10, 4, 3, 2].map(|revision| format!("sha256:{revision:064}"))
        );
    }

    #[test]
    fn signature_covers_every_field() {
        let honest = String::from_utf8(manifest(&json!({}), &[STATEMENT], None, None, &key(1))).unwrap();
        let read = |text: &str, keys: &[PublicKey]| {
            let artifact = serde_json::from_str(text).unwrap();
            [STATEMENT.layer, Digest([0x99; 32])]
                .into_iter()
                .find_map(|layer| Statement::verified(&artifact, layer, keys))
        };
        let keys = [key(2).public(), key(1).public()];
        assert_eq!(
            [read(&honest, &keys), read(&honest, &keys[..1])],
            [Some(STATEMENT), None]
        );
        let digests = ["1", "2", "3", "4"].map(|digit| honest.replace(&digit.repeat(64), &"9".repeat(64)));
        let others = ["5001", "6001", CHUNKS, SIGNATURE].map(|part| honest.replace(part, "7"));
        for forged in digests.iter().chain(&others) {
            assert_eq!(read(forged, &keys), None, "{forged}");
        }
    }
}
