//! Converts a template for upstream's fscache mode (`"type": "bootstrap"`) into a version 1 document, which FUSE
//! serves.

use serde_json::{Map, Value, json};

use super::ConfigError;

/// The keys below `config`, and their places in version 1.
const KEYS: [(&str, &str); 6] = [
    ("backend_type", "device.backend.type"),
    ("backend_config", "device.backend.config"),
    ("external_backends", "device.external_backends"),
    ("cache_config", "device.cache.config"),
    ("prefetch_config", "fs_prefetch"),
    ("id", "device.id"),
];

pub(super) fn is_template(document: &Value) -> bool {
    document.get("type").is_some() && ["device", "version"].iter().all(|key| document.get(key).is_none())
}

/// Translates a template for upstream's fscache driver into a version 1 document for FUSE. Keys without a counterpart
/// stay at the top: Shoal's own work there, and the others are reported as unknown.
pub(super) fn convert(document: &Value) -> Result<Value, ConfigError> {
    if document["type"] != "bootstrap" {
        return Err(ConfigError::key(
            "type",
            "must be `bootstrap` in a template for fscache",
        ));
    }
    let (Some(top), Some(config)) = (document.as_object(), document["config"].as_object()) else {
        return Err(ConfigError::key(
            "config",
            "is missing: it must be a table with `backend_type`",
        ));
    };
    // EROFS serves extended attributes unasked.
    let mut converted =
        json!({"device": {"backend": {"config": {}}, "cache": {"type": "blobcache"}}, "enable_xattr": true});
    let mut rest: Map<_, _> = top.clone();
    rest.retain(|key, _| !["type", "id", "domain_id", "config"].contains(&key.as_str()));
    for (key, value) in config.iter().filter(|(_, value)| !value.is_null()) {
        match KEYS.iter().find(|(name, _)| name == key) {
            Some((_, place)) => *place.split('.').fold(&mut converted, |table, part| &mut table[part]) = value.clone(),
            None if matches!(key.as_str(), "cache_type" | "metadata_path") => {}
            None => drop(rest.insert(format!("config.{key}"), value.clone())),
        }
    }

    // An empty `work_dir` is dropped, because the snapshotter fills it in.
    if let Some(Value::Object(cache)) = converted.pointer_mut("/device/cache/config") {
        cache.retain(|key, value| key != "work_dir" || value != "");
    }
    for (key, value) in rest {
        converted[key] = value;
    }
    Ok(converted)
}

/// Names the key of an error as the template does.
pub(super) fn renamed(error: ConfigError) -> ConfigError {
    let ConfigError::Key { key, why } = error else {
        return error;
    };
    let original = KEYS
        .iter()
        .find_map(|(name, place)| Some(format!("config.{name}{}", key.strip_prefix(place)?)));
    ConfigError::key(original.unwrap_or(key), why)
}

#[cfg(test)]
mod tests {
    use super::super::{CacheKind, Template};
    use super::*;

    fn template() -> Value {
        json!({"type": "bootstrap", "domain_id": "d", "complete_after": 9, "config": {
            "backend_type": "registry", "backend_config": {"scheme": "http"}, "cache_type": "fscache", "invented": 1,
            "cache_config": {"work_dir": ""}, "prefetch_config": {"enable": true, "threads_count": 3, "merging_size": 4096}}})
    }

    #[test]
    fn template_keeps_its_settings() {
        let template = Template::parse(&template().to_string()).unwrap();
        let parsed = template.resolve().unwrap();
        let cache = parsed.config.cache;
        let rafs = parsed.config.rafs;
        assert_eq!(parsed.ignored, ["config.invented"]);
        assert_eq!(
            (cache.kind, rafs.enable_xattr, rafs.prefetch.threads),
            (CacheKind::Files, true, 3)
        );
        assert_eq!(
            (template.backend("scheme"), template.extensions().complete_after),
            (Some(&json!("http")), Some(9))
        );
    }

    #[test]
    fn errors_name_the_keys_of_the_template() {
        for (key, value) in [
            ("type", json!("datablob")),
            ("config", json!(1)),
            ("config.backend_type", json!("ftp")),
            ("config.backend_config.scheme", json!("ftp")),
            ("config.prefetch_config.threads_count", json!(0)),
        ] {
            let mut document = template();
            *key.split('.').fold(&mut document, |table, part| &mut table[part]) = value;
            let error = Template::parse(&document.to_string()).unwrap_err().to_string();
            assert!(error.contains(&format!("key `{key}`")), "{error}");
        }
    }
}
