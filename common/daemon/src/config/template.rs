//! A configuration document that a snapshotter reads once and fills in per image.
//!
//! The `set_` methods change only the keys that they name. All other keys, including unknown ones, are preserved.

use std::path::Path;

use nydus_registry::BackendKind;
use serde_json::{Map, Value, json};

use super::{ConfigError, Dialect, Parsed, document, fscache, read, to_value};

/// A document of either dialect. Cheap enough to clone per image.
#[derive(Debug, Clone, PartialEq)]
pub struct Template {
    dialect: Dialect,
    document: Value,
}

impl Template {
    /// Parses and validates JSON or TOML. Keys that a snapshotter fills in may be missing. A template for fscache
    /// becomes version 1.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        let document = to_value(text)?;
        if fscache::is_template(&document) {
            let document = fscache::convert(&document)?;
            document::resolve(&document).map_err(fscache::renamed)?;
            return Ok(Self {
                dialect: Dialect::V1,
                document,
            });
        }
        let dialect = document::resolve(&document)?.config.dialect;
        Ok(Self { dialect, document })
    }

    /// Reads a file.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        Self::parse(&read(path)?)
    }

    /// Returns the current configuration and its unknown keys.
    pub fn resolve(&self) -> Result<Parsed, ConfigError> {
        document::resolve(&self.document)
    }

    /// Returns the document.
    pub fn document(&self) -> &Value {
        &self.document
    }

    /// Returns the document as JSON, for a file or a mount request.
    pub fn to_json(&self) -> String {
        self.document.to_string()
    }

    /// Returns the type of the backend; `None` if it is not supported.
    pub fn backend_type(&self) -> Option<BackendKind> {
        BackendKind::parse(self.backend_kind()).ok()
    }

    /// Returns whether the blobs are in an object store.
    pub fn has_store(&self) -> bool {
        matches!(
            self.backend_type(),
            Some(BackendKind::S3 | BackendKind::Oss | BackendKind::HttpProxy)
        )
    }

    /// Returns the template with a `registry` backend in place of an object store. Only version 2 can have a table for
    /// it.
    #[must_use]
    pub fn without_store(mut self) -> Self {
        match self.dialect {
            _ if !self.has_store() => {}
            Dialect::V1 => self.document["device"]["backend"] = json!({"type": "registry", "config": {}}),
            Dialect::V2 => {
                self.document["backend"] =
                    json!({"type": "registry", "registry": self.document["backend"]["registry"]});
            }
        }
        self
    }

    /// Returns the type of the backend as written.
    pub fn backend_kind(&self) -> &str {
        let backend = match self.dialect {
            Dialect::V1 => &self.document["device"]["backend"],
            Dialect::V2 => &self.document["backend"],
        };
        backend["type"].as_str().unwrap_or_default()
    }

    /// Returns a value from the backend's table.
    pub fn backend(&self, key: &str) -> Option<&Value> {
        self.backend_table()?.get(key)
    }

    /// Returns the name by which the cache knows the repository of a registry backend, as
    /// [`Route::repository`](nydus_registry::Route::repository) does for an ordinary image.
    pub fn repository(&self) -> Option<String> {
        let backend = self.backend_table()?;
        Some(format!("{} {}", backend["host"].as_str()?, backend["repo"].as_str()?))
    }

    /// Returns the backend's table.
    pub fn backend_table(&self) -> Option<&Value> {
        match self.dialect {
            Dialect::V1 => self.document.get("device")?.get("backend")?.get("config"),
            Dialect::V2 => self.document.get("backend")?.get(self.backend_kind()),
        }
    }

    fn backend_table_mut(&mut self) -> &mut Map<String, Value> {
        let kind = self.backend_kind().to_owned();
        match self.dialect {
            Dialect::V1 => table_mut(&mut self.document, &["device", "backend", "config"]),
            Dialect::V2 => table_mut(&mut self.document, &["backend", &kind]),
        }
    }

    /// Sets a key of the backend's table (`host`, `repo`, `auth`, `registry_token`, `scheme`, `mirrors`, ...).
    pub fn set_backend(&mut self, key: &str, value: impl Into<Value>) {
        self.backend_table_mut().insert(key.to_owned(), value.into());
    }

    /// Removes a key from the backend's table.
    pub fn remove_backend(&mut self, key: &str) {
        self.backend_table_mut().remove(key);
    }

    /// Sets the instance id.
    pub fn set_id(&mut self, id: &str) {
        let parent = match self.dialect {
            Dialect::V1 => table_mut(&mut self.document, &["device"]),
            Dialect::V2 => table_mut(&mut self.document, &[]),
        };
        parent.insert("id".to_owned(), json!(id));
    }

    /// Sets the directory of the cache files.
    pub fn set_work_dir(&mut self, dir: &Path) {
        let cache = match self.dialect {
            Dialect::V1 => table_mut(&mut self.document, &["device", "cache", "config"]),
            Dialect::V2 => table_mut(&mut self.document, &["cache", "filecache"]),
        };
        cache.insert("work_dir".to_owned(), json!(dir.to_string_lossy()));
        let cache = match self.dialect {
            Dialect::V1 => table_mut(&mut self.document, &["device", "cache"]),
            Dialect::V2 => table_mut(&mut self.document, &["cache"]),
        };
        let blank = cache.get("type").and_then(Value::as_str).is_none_or(str::is_empty);
        if blank {
            cache.insert("type".to_owned(), json!("blobcache"));
        }
    }

    /// Returns the directory of the cache files, as written.
    pub fn work_dir(&self) -> Option<&str> {
        match self.dialect {
            Dialect::V1 => self.document["device"]["cache"]["config"]["work_dir"].as_str(),
            Dialect::V2 => self.document["cache"]["filecache"]["work_dir"].as_str(),
        }
    }

    /// Sets a header on every mirror, or with `only_present` on those that already have it. The snapshotter sets
    /// `X-Dragonfly-Registry` per image: a fixed value would send all images to one registry.
    pub fn set_mirror_header(&mut self, name: &str, value: &str, only_present: bool) {
        let Some(mirrors) = self
            .backend_table_mut()
            .get_mut("mirrors")
            .and_then(Value::as_array_mut)
        else {
            return;
        };
        for mirror in mirrors {
            let headers = table_mut(mirror, &["headers"]);
            let present = headers.keys().find(|key| key.eq_ignore_ascii_case(name)).cloned();
            match present {
                Some(key) => drop(headers.insert(key, json!(value))),
                None if only_present => {}
                None => drop(headers.insert(name.to_owned(), json!(value))),
            }
        }
    }

    /// Returns the Shoal-specific settings.
    pub fn extensions(&self) -> super::Extensions {
        super::Extensions::of(&self.document)
    }

    /// Sets `complete_after`; `None` keeps the image lazy.
    pub fn set_complete_after(&mut self, seconds: Option<u32>) {
        self.set_extension("complete_after", json!(seconds));
    }

    /// Sets `complete_after` if the key is missing. `null` stays, and keeps images lazy.
    pub fn default_complete_after(&mut self, seconds: u32) {
        self.extension_table().entry("complete_after").or_insert(json!(seconds));
    }

    /// Sets `local_first`.
    pub fn set_local_first(&mut self) {
        self.set_extension("local_first", json!(true));
    }

    fn set_extension(&mut self, key: &str, value: Value) {
        self.extension_table().insert(key.to_owned(), value);
    }

    fn extension_table(&mut self) -> &mut Map<String, Value> {
        let path: &[&str] = if self.dialect == Dialect::V1 { &[] } else { &["rafs"] };
        table_mut(&mut self.document, path)
    }

    /// Sets `prefetch_all` if `fs_prefetch` exists without it. Upstream's snapshotter sets it to false.
    pub fn default_prefetch_all(&mut self, all: bool) {
        if self.dialect == Dialect::V1
            && let Some(Value::Object(prefetch)) = self.document.get_mut("fs_prefetch")
        {
            prefetch.entry("prefetch_all").or_insert(json!(all));
        }
    }
}

/// Returns the table at `path`, creating or replacing entries that are not tables.
fn table_mut<'a>(value: &'a mut Value, path: &[&str]) -> &'a mut Map<String, Value> {
    if !value.is_object() {
        *value = Value::Object(Map::new());
    }
    let Value::Object(map) = value else {
        unreachable!("made an object above")
    };
    match path {
        [] => map,
        [first, rest @ ..] => table_mut(map.entry(*first).or_insert(Value::Null), rest),
    }
}
