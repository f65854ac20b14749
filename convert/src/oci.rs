//! The OCI documents that the converter reads and writes.
//!
//! Only the needed parts are typed. The image configuration stays JSON, because all of it but two lists must be
//! preserved.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use nydus_rafs::Algorithm;
use nydus_registry::image::{annotations, or_default};
use serde::{Deserialize, Serialize};

/// Media types and annotation keys.
pub(crate) mod names {
    /// OCI manifest.
    pub(crate) const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
    /// OCI index.
    pub(crate) const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
    /// OCI image configuration.
    pub(crate) const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
    /// OCI layer, gzip.
    pub(crate) const OCI_LAYER_GZIP: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
    /// Configuration of a Nydus image that shares an index with its original.
    pub(crate) const NYDUS_CONFIG: &str = "application/vnd.nydus.image.config.v1+json";
    /// Artifact type of the Nydus manifests in such an index.
    pub(crate) const NYDUS_MANIFEST: &str = "application/vnd.nydus.image.manifest.v1+json";
    /// Artifact type of a CNCF ModelPack model.
    pub(crate) const MODEL_MANIFEST: &str = "application/vnd.cncf.model.manifest.v1+json";
    /// Docker manifest.
    pub(crate) const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
    /// Docker index.
    pub(crate) const DOCKER_INDEX: &str = "application/vnd.docker.distribution.manifest.list.v2+json";
    /// Docker image configuration.
    pub(crate) const DOCKER_CONFIG: &str = "application/vnd.docker.container.image.v1+json";
    /// Uncompressed Docker layer, as in archives.
    pub(crate) const DOCKER_LAYER: &str = "application/vnd.docker.image.rootfs.diff.tar";
    /// Docker layer, gzip.
    pub(crate) const DOCKER_LAYER_GZIP: &str = "application/vnd.docker.image.rootfs.diff.tar.gzip";
    /// Nydus blob.
    pub(crate) const NYDUS_BLOB: &str = "application/vnd.oci.image.layer.nydus.blob.v1";
    /// Marks a blob layer.
    pub(crate) const ANNOTATION_BLOB: &str = "containerd.io/snapshot/nydus-blob";
    /// On a blob layer: the digest of the original layer that it references.
    pub(crate) const ANNOTATION_REF: &str = "containerd.io/snapshot/nydus-ref";
    /// Marks the bootstrap layer.
    pub(crate) const ANNOTATION_BOOTSTRAP: &str = "containerd.io/snapshot/nydus-bootstrap";
    /// On the bootstrap layer, from [`LABEL_COMPLETE_AFTER`]: overrides `complete_after`.
    pub(crate) const ANNOTATION_COMPLETE_AFTER: &str = "containerd.io/snapshot/nydus-complete-after";
    /// containerd warns of labels of an image in its own namespace.
    pub(crate) const LABEL_COMPLETE_AFTER: &str = "shoal.complete-after";
    /// On the bootstrap layer: the ID of the prefetch blob.
    pub(crate) const ANNOTATION_PREFETCH_BLOB: &str = "containerd.io/snapshot/nydus-separated-blob-with-prefetch-files";
    /// On the bootstrap layer: the digests of the blobs that commits have added, separated by commas.
    pub(crate) const ANNOTATION_COMMIT_BLOBS: &str = "containerd.io/snapshot/nydus-commit-blobs";
    /// RAFS version, on the bootstrap layer and the manifest.
    pub(crate) const ANNOTATION_FS_VERSION: &str = "containerd.io/snapshot/nydus-fs-version";
    /// Digest of the source manifest.
    pub(crate) const ANNOTATION_SOURCE_DIGEST: &str = "containerd.io/snapshot/nydus-source-digest";
    /// Name of the source image.
    pub(crate) const ANNOTATION_SOURCE_REFERENCE: &str = "containerd.io/snapshot/nydus-source-reference";
    /// Version of the builder.
    pub(crate) const ANNOTATION_BUILDER: &str = "containerd.io/snapshot/nydus-builder-version";

    /// Returns the media types of a manifest and its configuration, Docker's or OCI's.
    pub(crate) fn manifest_and_config(docker: bool) -> (&'static str, &'static str) {
        match docker {
            true => (DOCKER_MANIFEST, DOCKER_CONFIG),
            false => (OCI_MANIFEST, OCI_CONFIG),
        }
    }
}

/// A reference to a blob or manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Descriptor {
    /// Media type.
    #[serde(default, deserialize_with = "or_default")]
    pub media_type: String,
    /// Digest, with its algorithm.
    pub digest: String,
    /// Size in bytes.
    pub size: u64,
    /// Alternative download URLs.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "or_default")]
    pub urls: Vec<String>,
    /// Annotations.
    #[serde(
        default,
        skip_serializing_if = "Annotations::is_empty",
        deserialize_with = "annotations"
    )]
    pub annotations: Annotations,
    /// Platform, in indexes.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "stated_platform"
    )]
    pub platform: Option<Platform>,
    /// Artifact type, in indexes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub artifact_type: Option<String>,
}

/// Annotations, by key.
pub(crate) type Annotations = BTreeMap<String, String>;

/// Reads a descriptor's platform. One without an architecture states nothing, and containerd takes one without a system
/// for its own.
fn stated_platform<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Platform>, D::Error> {
    let mut fields: serde_json::Map<String, serde_json::Value> = or_default(deserializer)?;
    fields.retain(|_, value| !value.is_null() && value.as_str() != Some(""));
    if !fields.contains_key("architecture") {
        return Ok(None);
    }
    fields.entry("os").or_insert_with(|| Platform::host().os.into());
    serde_json::from_value(fields.into()).map_err(serde::de::Error::custom)
}

impl Descriptor {
    /// Creates a descriptor from a digest and size.
    pub(crate) fn new(media_type: &str, digest: &str, size: u64) -> Self {
        Self {
            media_type: media_type.to_owned(),
            digest: digest.to_owned(),
            size,
            urls: Vec::new(),
            annotations: Annotations::new(),
            platform: None,
            artifact_type: None,
        }
    }

    /// Creates the descriptor of `bytes`.
    pub(crate) fn of(media_type: &str, bytes: &[u8]) -> Self {
        let digest = format!("sha256:{}", Algorithm::Sha256.digest(bytes));
        Self::new(media_type, &digest, bytes.len() as u64)
    }

    /// Creates the descriptor of a data layer, which the snapshotter does not download.
    pub(crate) fn blob(digest: &str, size: u64) -> Self {
        let mut blob = Self::new(names::NYDUS_BLOB, digest, size);
        blob.annotate(names::ANNOTATION_BLOB, "true");
        blob
    }

    /// Sets an annotation.
    pub(crate) fn annotate(&mut self, key: &str, value: impl Into<String>) {
        self.annotations.insert(key.into(), value.into());
    }

    /// Returns whether this describes an index.
    pub(crate) fn is_index(&self) -> bool {
        self.media_type == names::OCI_INDEX || self.media_type == names::DOCKER_INDEX
    }

    /// Returns whether this is a foreign layer, as in old Windows images, which the registry need not hold.
    pub(crate) fn is_foreign(&self) -> bool {
        self.media_type.contains("foreign") || self.media_type.contains("nondistributable")
    }

    /// Returns whether this is a blob or bootstrap layer of a nydus image.
    pub(crate) fn is_nydus(&self) -> bool {
        self.media_type == names::NYDUS_BLOB
            || self.annotations.contains_key(names::ANNOTATION_BLOB)
            || self.annotations.contains_key(names::ANNOTATION_BOOTSTRAP)
    }
}

/// For messages about a layer.
impl fmt::Display for Descriptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "layer {}", self.digest)?;
        if self.is_foreign() {
            let place = self
                .urls
                .first()
                .map_or_else(|| "elsewhere".to_owned(), |url| format!("at {url}"));
            write!(
                f,
                " is a foreign layer, as in Windows images: it is stored {place}, and may be missing from the \
                 registry; select other platforms with --platform"
            )?;
        }
        Ok(())
    }
}

/// A manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Manifest {
    /// Always 2.
    pub schema_version: u32,
    /// Media type of this document.
    #[serde(default, skip_serializing_if = "String::is_empty", deserialize_with = "or_default")]
    pub media_type: String,
    /// The image configuration.
    pub config: Descriptor,
    /// The layers, lowest first.
    #[serde(deserialize_with = "or_default")]
    pub layers: Vec<Descriptor>,
    /// The manifest that this one belongs to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<Descriptor>,
    /// Annotations.
    #[serde(
        default,
        skip_serializing_if = "Annotations::is_empty",
        deserialize_with = "annotations"
    )]
    pub annotations: Annotations,
}

/// A list of manifests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Index {
    /// Always 2.
    pub schema_version: u32,
    /// Media type of this document.
    #[serde(default, skip_serializing_if = "String::is_empty", deserialize_with = "or_default")]
    pub media_type: String,
    /// The manifests.
    pub manifests: Vec<Descriptor>,
    /// Annotations.
    #[serde(
        default,
        skip_serializing_if = "Annotations::is_empty",
        deserialize_with = "annotations"
    )]
    pub annotations: Annotations,
}

/// The platform of a manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Platform {
    /// CPU architecture, by its Go name.
    pub architecture: String,
    /// Operating system.
    pub os: String,
    /// CPU variant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variant: Option<String>,
    /// Operating system version.
    #[serde(rename = "os.version", default, skip_serializing_if = "Option::is_none")]
    pub os_version: Option<String>,
    /// Operating system features.
    #[serde(
        rename = "os.features",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "or_default"
    )]
    pub os_features: Vec<String>,
}

/// An invalid platform.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid platform `{0}`: expected a form like `linux/amd64` or `linux/arm64/v8`")]
pub struct InvalidPlatform(String);

impl FromStr for Platform {
    type Err = InvalidPlatform;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim().to_ascii_lowercase();
        let parts: Vec<&str> = text.split('/').collect();
        let usable = |part: &&str| {
            !part.is_empty()
                && part
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
        };
        if !parts.iter().all(usable) {
            return Err(InvalidPlatform(text));
        }
        let host = Self::host();
        let of = |os: &str, architecture: &str, variant: Option<&str>| Self {
            architecture: architecture.to_owned(),
            os: os.to_owned(),
            variant: variant.map(str::to_owned),
            os_version: None,
            os_features: Vec::new(),
        };
        let platform = match parts[..] {
            // A single word is an operating system or an architecture.
            [os @ ("linux" | "windows" | "darwin" | "macos" | "freebsd")] => of(os, &host.architecture, None),
            [architecture] if is_architecture(architecture) => of(&host.os, architecture, None),
            [os, architecture] => of(os, architecture, None),
            [os, architecture, variant] => of(os, architecture, Some(variant)),
            _ => return Err(InvalidPlatform(text)),
        };
        Ok(platform.normalized())
    }
}

fn is_architecture(text: &str) -> bool {
    let known = [
        "386", "amd64", "arm", "arm64", "loong64", "mips64le", "ppc64le", "riscv64", "s390x",
    ];
    let other = ["i386", "x86_64", "x86-64", "aarch64", "armhf", "armel"];
    known.contains(&text) || other.contains(&text)
}

impl fmt::Display for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.os, self.architecture)?;
        self.variant.iter().try_for_each(|variant| write!(f, "/{variant}"))
    }
}

impl Platform {
    /// Returns the platform of this machine.
    pub fn host() -> Self {
        Self {
            architecture: nydus_registry::image::host_architecture().to_owned(),
            os: "linux".to_owned(),
            variant: None,
            os_version: None,
            os_features: Vec::new(),
        }
    }

    /// Normalizes the platform as containerd does.
    #[must_use]
    pub(crate) fn normalized(&self) -> Self {
        let os = match self.os.to_ascii_lowercase().as_str() {
            "macos" => "darwin".to_owned(),
            os => os.to_owned(),
        };
        let architecture = self.architecture.to_ascii_lowercase();
        let variant = self.variant.as_deref().unwrap_or_default().to_ascii_lowercase();
        let (architecture, variant) = match (architecture.as_str(), variant.as_str()) {
            ("i386", _) => ("386", ""),
            ("amd64" | "x86_64" | "x86-64", "v1" | "") => ("amd64", ""),
            ("x86_64" | "x86-64", variant) => ("amd64", variant),
            ("arm64" | "aarch64", "8" | "v8" | "") => ("arm64", ""),
            ("aarch64", variant) => ("arm64", variant),
            ("armhf", _) => ("arm", "v7"),
            ("armel", _) => ("arm", "v6"),
            ("arm", "" | "7") => ("arm", "v7"),
            ("arm", "5") => ("arm", "v5"),
            ("arm", "6") => ("arm", "v6"),
            ("arm", "8") => ("arm", "v8"),
            other => other,
        };
        let variant = Some(variant.to_owned()).filter(|variant| !variant.is_empty());
        Self {
            architecture: architecture.to_owned(),
            os,
            variant,
            ..self.clone()
        }
    }

    /// Ranks `offered` for this platform, lower being better; `None` if it does not run here.
    pub(crate) fn distance(&self, offered: &Self) -> Option<u32> {
        let wanted = self.normalized();
        let offered = offered.normalized();
        if wanted.os != offered.os || wanted.architecture != offered.architecture {
            return None;
        }
        // A CPU runs code for earlier variants.
        let generation = |platform: &Self| match &platform.variant {
            Some(variant) => variant.strip_prefix('v')?.parse::<u32>().ok(),
            None if platform.architecture == "arm64" => Some(8),
            None => Some(1),
        };
        match (generation(&wanted), generation(&offered)) {
            (Some(wanted), Some(offered)) if offered <= wanted => Some(wanted - offered),
            // Without a requested variant, any variant is the last resort.
            _ if self.variant.is_none() => Some(u32::MAX),
            _ => (wanted.variant == offered.variant).then_some(0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn platform(text: &str) -> Platform {
        text.parse().unwrap()
    }

    #[test]
    fn descriptor_may_have_nulls_and_a_partial_platform() {
        for (platform, expected) in [
            ("{}", None),
            ("null", None),
            (r#"{"os": "", "architecture": null}"#, None),
            (r#"{"architecture": "arm64"}"#, Some("linux/arm64")),
        ] {
            let text = format!(r#"{{"digest": "d", "size": 1, "annotations": {{"a": null}}, "platform": {platform}}}"#);
            let descriptor: Descriptor = serde_json::from_str(&text).unwrap();
            assert_eq!(
                descriptor.platform.map(|platform| platform.to_string()).as_deref(),
                expected
            );
            assert_eq!(descriptor.annotations["a"], "");
        }
    }

    #[test]
    fn null_lists_are_empty() {
        let text = r#"{"digest": "d", "size": 1, "urls": null, "platform": {"os": "linux", "architecture": "amd64", "os.features": null}}"#;
        let expected = Descriptor {
            platform: Some(platform("linux/amd64")),
            ..Descriptor::new("", "d", 1)
        };
        assert_eq!(serde_json::from_str::<Descriptor>(text).unwrap(), expected);
    }

    #[test]
    fn platforms_normalize_like_containerd() {
        for (text, name) in [
            ("linux/amd64/v1", "linux/amd64"),
            ("Linux/x86_64", "linux/amd64"),
            ("linux/arm", "linux/arm/v7"),
            ("linux/armhf", "linux/arm/v7"),
            ("linux/armel", "linux/arm/v6"),
            ("linux/arm/6", "linux/arm/v6"),
            ("linux/aarch64", "linux/arm64"),
            ("linux/arm64/v8", "linux/arm64"),
            ("linux/i386", "linux/386"),
            ("macos/arm64", "darwin/arm64"),
            ("s390x", "linux/s390x"),
        ] {
            assert_eq!(platform(text).to_string(), name, "{text}");
        }
        assert_eq!(platform("linux"), Platform::host().normalized());
        for bad in ["", "vax", "linux/", "linux/a/b/c", "linux/a b"] {
            assert!(bad.parse::<Platform>().is_err(), "{bad}");
        }
    }

    fn nearest<'o>(wanted: &str, offered: &[&'o str]) -> Option<&'o str> {
        let distance = |offered: &&'o str| Some((platform(wanted).distance(&platform(offered))?, *offered));
        offered
            .iter()
            .filter_map(distance)
            .min_by_key(|(distance, _)| *distance)
            .map(|(_, offered)| offered)
    }

    #[test]
    fn nearest_runnable_platform_wins() {
        assert_eq!(
            nearest("linux/arm", &["linux/arm/v5", "linux/arm/v7", "linux/arm64"]),
            Some("linux/arm/v7")
        );
        assert_eq!(
            nearest("linux/arm/v6", &["linux/arm/v5", "linux/arm/v7"]),
            Some("linux/arm/v5")
        );
        assert_eq!(
            nearest("linux/amd64", &["linux/amd64/v2", "linux/amd64"]),
            Some("linux/amd64")
        );
        assert_eq!(nearest("linux/amd64", &["linux/amd64/v3"]), Some("linux/amd64/v3"));
        assert_eq!(
            nearest("linux/amd64/v3", &["linux/amd64", "linux/amd64/v2", "linux/amd64/v4"]),
            Some("linux/amd64/v2")
        );
        assert_eq!(nearest("linux/arm/v5", &["linux/arm/v7"]), None);
    }

    #[test]
    fn foreign_layer_message_names_url() {
        let mut layer = Descriptor::new(
            "application/vnd.docker.image.rootfs.foreign.diff.tar.gzip",
            "sha256:1",
            1,
        );
        layer.urls = vec!["https://r.example/layer".to_owned()];
        assert!(layer.to_string().contains("at https://r.example/layer"), "{layer}");
        layer.media_type = names::OCI_LAYER_GZIP.to_owned();
        assert_eq!(layer.to_string(), "layer sha256:1");
    }
}
