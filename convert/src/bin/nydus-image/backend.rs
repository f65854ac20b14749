//! The flags that locate the blobs of an image.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::Args;
use nydus_host::input;
use nydus_host::text::from_json;
use nydus_registry::Backend;
use nydus_registry::store::Bucket;
use serde_json::{Value, json};

/// A storage backend that flags describe.
#[derive(Debug, Args)]
pub(crate) struct BackendFlags {
    /// Type of a storage backend, such as s3 or oss
    #[arg(long)]
    backend_type: Option<String>,
    /// Configuration of the storage backend, as JSON
    #[arg(long, requires = "backend_type")]
    backend_config: Option<String>,
    /// File with the configuration of the storage backend, as JSON
    #[arg(long, requires = "backend_type", conflicts_with = "backend_config")]
    backend_config_file: Option<PathBuf>,
}

impl BackendFlags {
    /// Returns the object store to write to, if the flags name one.
    pub(crate) fn bucket(&self) -> anyhow::Result<Option<Bucket>> {
        self.backend_type
            .as_ref()
            .map(|kind| Ok(Bucket::parse(kind, &self.text()?)?))
            .transpose()
    }

    fn text(&self) -> anyhow::Result<String> {
        Ok(match (&self.backend_config, &self.backend_config_file) {
            (Some(text), _) => text.clone(),
            (None, Some(path)) => {
                input::read_text(path, input::MAX_CONFIG).with_context(|| format!("reading {}", path.display()))?
            }
            (None, None) => bail!("--backend-type needs --backend-config or --backend-config-file"),
        })
    }

    /// Returns the backend, if the flags name one.
    pub(crate) fn config(&self) -> anyhow::Result<Option<Backend>> {
        let Some(kind) = &self.backend_type else {
            return Ok(None);
        };
        if kind == "localfs" {
            bail!("use --blob-dir for blobs in a directory");
        }
        let table = from_json(&self.text()?).context("reading the configuration of the storage backend")?;
        Ok(Some(Backend::from_parts(kind, table)?))
    }
}

/// Blobs in a file, a directory or a storage backend.
#[derive(Debug, Args)]
pub(crate) struct BlobSource {
    /// Read all data from this blob file
    #[arg(short = 'b', long, conflicts_with = "backend_type")]
    blob: Option<PathBuf>,
    /// Directory of the blobs
    #[arg(short = 'D', long, conflicts_with_all = ["blob", "backend_type"])]
    blob_dir: Option<PathBuf>,
    #[command(flatten)]
    flags: BackendFlags,
    /// Configuration of a daemon, whose backend is used
    #[arg(short = 'C', long, conflicts_with_all = ["blob", "blob_dir", "backend_type"])]
    config: Option<PathBuf>,
}

impl BlobSource {
    /// Returns the backend that the flags name, by default the bootstrap's directory.
    pub(crate) fn config(&self, bootstrap: &Path) -> anyhow::Result<Backend> {
        if let Some(config) = self.flags.config()? {
            return Ok(config);
        }
        let (kind, table) = if let Some(path) = &self.config {
            let context = || format!("reading {}", path.display());
            let text = input::read_text(path, input::MAX_CONFIG).with_context(context)?;
            backend_of(&from_json(&text).with_context(context)?)
                .with_context(|| format!("{} names no backend", path.display()))?
        } else if let Some(file) = &self.blob {
            ("localfs".to_owned(), json!({ "blob_file": file }))
        } else {
            let beside = || {
                bootstrap
                    .parent()
                    .filter(|dir| !dir.as_os_str().is_empty())
                    .unwrap_or(Path::new("."))
                    .into()
            };
            (
                "localfs".to_owned(),
                json!({ "dir": self.blob_dir.clone().unwrap_or_else(beside) }),
            )
        };
        Ok(Backend::from_parts(&kind, table)?)
    }
}

/// Returns the backend's type and settings from a nydusd configuration in the old or new format.
pub(crate) fn backend_of(document: &Value) -> Option<(String, Value)> {
    if let Some(backend) = document.pointer("/device/backend") {
        return Some((
            backend.get("type")?.as_str()?.to_owned(),
            backend.get("config")?.clone(),
        ));
    }
    let backend = document.get("backend")?;
    let kind = backend.get("type")?.as_str()?;
    Some((kind.to_owned(), backend.get(kind)?.clone()))
}
