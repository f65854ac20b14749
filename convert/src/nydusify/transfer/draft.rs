//! Pushes the bootstrap layer and configuration of an image, and builds its manifest.

use std::fs::File;
use std::sync::Arc;

use anyhow::Context as _;
use bytes::Bytes;
use nydus_rafs::Version;
use serde_json::{Map, Value, json};

use super::push::{Destination, EarlyUpload};
use crate::bundle::Bundle;
use crate::oci::{Annotations, Descriptor, Index, Manifest, names};

/// Marks the history entry of a bootstrap layer.
const BOOTSTRAP_COMMENT: &str = "Nydus Bootstrap Layer";

/// A pushed image that still lacks its manifest.
pub(crate) struct Draft {
    /// All layers; the bootstrap layer is last.
    pub(crate) layers: Vec<Descriptor>,
    config: Bytes,
}

impl Draft {
    /// Pushes the bootstrap layer, whose upload may have started, and the configuration with the new diff IDs. Data
    /// `layers` that are in an object store are not listed.
    pub(crate) async fn complete(
        destination: &Destination,
        mut layers: Vec<Descriptor>,
        (bundle, early): (&Bundle<Arc<File>>, Option<EarlyUpload>),
        version: Version,
        docker: bool,
        config: &mut Value,
    ) -> anyhow::Result<Self> {
        if destination.store.is_some() {
            layers.clear();
        }
        let diff_ids: Vec<String> = layers.iter().map(|layer| layer.digest.clone()).collect();

        let media_type = if docker {
            names::DOCKER_LAYER_GZIP
        } else {
            names::OCI_LAYER_GZIP
        };
        let size = bundle.out.metadata().context("measuring the bootstrap layer")?.len();
        let mut bootstrap = Descriptor::new(media_type, &format!("sha256:{}", bundle.digest), size);
        bootstrap.annotate(names::ANNOTATION_BOOTSTRAP, "true");
        bootstrap.annotate(names::ANNOTATION_FS_VERSION, version.number().to_string());
        // containerd gives a snapshotter the annotations of layers, but not the labels of the configuration.
        if let Some(value) = config["config"]["Labels"][names::LABEL_COMPLETE_AFTER].as_str() {
            bootstrap.annotate(names::ANNOTATION_COMPLETE_AFTER, value);
        }
        layers.push(bootstrap);

        extend_config(config, diff_ids, format!("sha256:{}", bundle.diff_id))?;
        let config = Bytes::from(serde_json::to_vec(config).context("writing the image's configuration")?);
        let digests = [format!("sha256:{}", bundle.digest), Descriptor::of("", &config).digest];
        tokio::try_join!(
            destination.end(&digests[0], size, &bundle.out, early),
            destination.push_bytes(&digests[1], config.clone())
        )?;
        Ok(Self { layers, config })
    }

    /// Builds the manifest, given its media type and that of the configuration.
    pub(crate) fn manifest(
        self,
        (media_type, config_type): (&str, &str),
        subject: Option<Descriptor>,
        annotations: Annotations,
    ) -> anyhow::Result<(Descriptor, Bytes)> {
        let manifest = Manifest {
            schema_version: 2,
            media_type: media_type.to_owned(),
            config: Descriptor::of(config_type, &self.config),
            layers: self.layers,
            subject,
            annotations,
        };
        let bytes = Bytes::from(serde_json::to_vec(&manifest).context("writing the manifest")?);
        Ok((Descriptor::of(media_type, &bytes), bytes))
    }
}

fn extend_config(config: &mut Value, mut diff_ids: Vec<String>, bootstrap: String) -> anyhow::Result<()> {
    diff_ids.push(bootstrap);
    let object = config
        .as_object_mut()
        .context("the image's configuration is not an object")?;
    let mut entry = json!({ "created_by": "Nydus Converter", "comment": BOOTSTRAP_COMMENT });
    // nerdctl reads the last entry's time without checking that it exists. Using the source's time keeps the image
    // reproducible.
    let created = object.get("created").filter(|created| created.is_string()).cloned();
    entry["created"] = created.unwrap_or_else(|| "1970-01-01T00:00:00Z".into());
    match object.entry("history").or_insert_with(|| json!([])) {
        Value::Array(history) => history.push(entry),
        other => *other = json!([entry]),
    }
    set_layers(object, diff_ids)
}

/// Adapts the configuration of a Nydus image whose bootstrap and blobs have become one unconverted layer.
pub(crate) fn reverse_config(config: &mut Value, diff_ids: Vec<String>) -> anyhow::Result<()> {
    let object = config
        .as_object_mut()
        .context("the image's configuration is not an object")?;
    let mut history = object
        .get_mut("history")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten();
    if let Some(entry) = history.rfind(|entry| entry["comment"] == BOOTSTRAP_COMMENT) {
        entry["created_by"] = "nydusify convert --reverse".into();
        entry["comment"] = "Unpacked Nydus image".into();
    }
    set_layers(object, diff_ids)
}

/// Sets the diff IDs. Docker refuses a history with more layers, so its surplus entries are marked as empty: those of
/// replaced bootstraps, then the oldest.
fn set_layers(config: &mut Map<String, Value>, diff_ids: Vec<String>) -> anyhow::Result<()> {
    let history = config
        .get_mut("history")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten();
    let mut layers: Vec<_> = history
        .filter(|entry| entry.is_object() && entry["empty_layer"] != true)
        .collect();
    let surplus = layers.len().saturating_sub(diff_ids.len());
    layers.pop();
    layers.sort_by_key(|entry| entry["comment"] != BOOTSTRAP_COMMENT);
    for entry in layers.into_iter().take(surplus) {
        entry["empty_layer"] = true.into();
    }
    let rootfs = config.entry("rootfs").or_insert_with(|| json!({ "type": "layers" }));
    let rootfs = rootfs
        .as_object_mut()
        .context("rootfs of the image's configuration is not an object")?;
    rootfs.insert("diff_ids".into(), diff_ids.into());
    Ok(())
}

/// Builds an index of `manifests`, with the annotations of the source's image index.
pub(crate) fn join(manifests: Vec<Descriptor>, index: Option<Index>, oci: bool) -> anyhow::Result<(String, Bytes)> {
    let docker = index
        .as_ref()
        .is_some_and(|index| index.media_type == names::DOCKER_INDEX);
    let media_type = if docker && !oci {
        names::DOCKER_INDEX
    } else {
        names::OCI_INDEX
    };
    let index = Index {
        schema_version: 2,
        media_type: media_type.to_owned(),
        manifests,
        annotations: index.map(|index| index.annotations).unwrap_or_default(),
    };
    Ok((
        media_type.to_owned(),
        serde_json::to_vec(&index).context("writing the index")?.into(),
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::extend_config;

    #[test]
    fn added_history_entry_has_time() -> anyhow::Result<()> {
        for (source, time) in [
            (
                json!({ "created": "2025-01-01T00:00:00Z", "history": [{ "created": "2024-01-01T00:00:00Z" }] }),
                "2025-01-01T00:00:00Z",
            ),
            (json!({ "created": null, "history": null }), "1970-01-01T00:00:00Z"),
            (json!({}), "1970-01-01T00:00:00Z"),
        ] {
            let mut config = source.clone();
            extend_config(&mut config, Vec::new(), "sha256:0".into())?;
            let last = config["history"]
                .as_array()
                .and_then(|history| history.last())
                .map(|entry| &entry["created"]);
            assert_eq!(last, Some(&json!(time)), "from {source}");
        }
        Ok(())
    }
}
