//! Indexes and manifests, for programs that only read them.
//!
//! They are lenient as Go's are, in which most images are written and run: any field may be absent or null.

use std::collections::BTreeMap;

use nydus_rafs::Digest;
use serde::{Deserialize, Deserializer};

/// An index or a manifest.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Manifest {
    #[serde(deserialize_with = "or_default")]
    pub manifests: Vec<Descriptor>,
    pub config: Option<Descriptor>,
    #[serde(deserialize_with = "or_default")]
    pub layers: Vec<Descriptor>,
    pub subject: Option<Descriptor>,
    #[serde(deserialize_with = "annotations")]
    pub annotations: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Descriptor {
    #[serde(deserialize_with = "or_default")]
    pub media_type: String,
    #[serde(deserialize_with = "or_default")]
    pub artifact_type: String,
    #[serde(deserialize_with = "or_default")]
    pub digest: String,
    /// None if it is absent or negative, which means unknown.
    #[serde(deserialize_with = "size")]
    pub size: Option<u64>,
    #[serde(deserialize_with = "or_default")]
    pub urls: Vec<String>,
    #[serde(deserialize_with = "annotations")]
    pub annotations: BTreeMap<String, String>,
    pub platform: Option<Platform>,
}

/// An image's configuration has these fields too.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Platform {
    #[serde(deserialize_with = "or_default")]
    pub os: String,
    #[serde(deserialize_with = "or_default")]
    pub architecture: String,
    #[serde(deserialize_with = "or_default")]
    pub variant: String,
    #[serde(rename = "os.features", deserialize_with = "or_default")]
    pub features: Vec<String>,
}

/// What an image's configuration says of its layers.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Configuration {
    #[serde(deserialize_with = "or_default")]
    pub rootfs: RootFs,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct RootFs {
    #[serde(deserialize_with = "or_default")]
    pub diff_ids: Vec<String>,
}

impl Descriptor {
    /// Returns its digest if that is a sha256.
    pub fn sha256(&self) -> Option<Digest> {
        self.digest.strip_prefix("sha256:")?.parse().ok()
    }

    pub fn annotation(&self, key: &str) -> Option<&str> {
        self.annotations.get(key).map(String::as_str)
    }

    /// Returns the `os.features` of an index's entry.
    pub fn features(&self) -> impl Iterator<Item = &str> {
        self.platform
            .iter()
            .flat_map(|platform| &platform.features)
            .map(String::as_str)
    }
}

/// Returns the name that images have for this machine's architecture.
pub fn host_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Reads a value that may be null.
pub fn or_default<'de, T: Deserialize<'de> + Default, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

/// Reads annotations, of which a null is an empty text.
pub fn annotations<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeMap<String, String>, D::Error> {
    let all: BTreeMap<String, Option<String>> = or_default(from)?;
    Ok(all
        .into_iter()
        .map(|(key, value)| (key, value.unwrap_or_default()))
        .collect())
}

fn size<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    Ok(Option::<serde_json::Number>::deserialize(from)?.and_then(|number| number.as_u64()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_may_be_absent_or_null() {
        let text = r#"{"manifests": null, "config": null, "layers": [
            {"size": 7, "annotations": {"a": "b", "c": null}},
            {"size": -1, "mediaType": null, "urls": null, "annotations": null, "platform": {"os.features": null}},
            {}
        ]}"#;
        let layers = serde_json::from_str::<Manifest>(text).unwrap().layers;
        let found: Vec<_> = layers.iter().map(|layer| (layer.size, layer.annotation("a"))).collect();
        assert_eq!(found, [(Some(7), Some("b")), (None, None), (None, None)]);
        assert!(serde_json::from_str::<Manifest>(r#"{"layers": 5}"#).is_err());
    }
}
