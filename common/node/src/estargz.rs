//! Indexes eStargz layers for lazy loading.
//!
//! An eStargz layer ends in a table of contents (TOC). When containerd prepares the layer, footer and TOC are read with
//! two or three requests, through the backend that nydusd will use. `nydus-image` then builds a bootstrap from the TOC
//! and the bootstrap of the layers below. It runs as a separate process, because the TOC is untrusted and the resources
//! that it takes end with the process. Each bootstrap describes the image up to its layer, so nydusd needs only the
//! topmost.
//!
//! A TOC must match the digest in the layer's manifest annotation, and has the digests of all chunks. A layer that
//! cannot be indexed is unpacked as usual, with one log line for the reason.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use nydus_rafs::estargz::{self, EstargzError, FOOTER_SIZE};
use nydus_registry::image::Manifest;
use nydus_registry::registry::Reference;
use nydus_registry::{Route, RouteOptions, SourceError, Urgency};
use nydusd_api::config::{ConfigError, Template};

use crate::auth::keychain::Keychain;
use crate::blocking;
use crate::labels::{self, Labels, Toc};
use crate::scratch::Scratch;
use crate::template::{self, ConfigureError};

/// The limit for one layer, during which containerd's call waits. After it, the layer is unpacked.
const INDEX_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit for one request.
const READ_TIMEOUT: Duration = Duration::from_secs(6);
/// Bytes read from the end of a layer: the footer and, if it is small enough, the TOC.
const TAIL_SIZE: u64 = 256 << 10;

/// A layer cannot be indexed, and is unpacked instead.
#[derive(Debug, thiserror::Error)]
pub enum IndexError {
    /// `nydus-image` was not found.
    #[error("nydus-image not found next to the snapshotter or on PATH: set --nydus-image")]
    NoBuilder,
    /// The registry of the image is not known.
    #[error(transparent)]
    Configure(#[from] ConfigureError),
    /// The template is invalid.
    #[error(transparent)]
    Template(#[from] ConfigError),
    /// The end of the layer cannot be read.
    #[error("its table of contents cannot be read")]
    Source(#[from] SourceError),
    /// The TOC is invalid.
    #[error(transparent)]
    Table(#[from] EstargzError),
    /// `nydus-image` rejected the TOC.
    #[error("{0}")]
    Builder(String),
    /// Indexing timed out.
    #[error("fetching its table of contents timed out after {} s", INDEX_TIMEOUT.as_secs())]
    Late,
    #[error(transparent)]
    Scratch(io::Error),
    /// A file cannot be written.
    #[error("writing {}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

/// Builds bootstraps from TOCs.
#[derive(Debug, Clone)]
pub struct Indexer {
    /// The `nydus-image` program, if it was found.
    pub builder: Option<PathBuf>,
    /// nydusd's configuration template.
    pub template: Template,
    /// The blob cache directory, which a valid configuration needs.
    pub work_dir: PathBuf,
    /// Whether to skip the verification of registry certificates.
    pub skip_verify: bool,
    /// kubelet's pull secrets.
    pub keychain: Keychain,
    /// A directory for temporary files, on the file system of the snapshots.
    pub scratch: PathBuf,
}

/// A new bootstrap, which is deleted on drop unless it was moved.
#[derive(Debug)]
pub struct NewBootstrap(Scratch);

impl NewBootstrap {
    fn path(&self) -> PathBuf {
        self.0.path().join("image.boot")
    }

    /// Moves the bootstrap to `place`, where it survives a power cut.
    pub fn put(&self, place: &Path) -> io::Result<()> {
        // A crash must not leave a partial bootstrap under the final name.
        fs::File::open(self.path())?.sync_all()?;
        fs::rename(self.path(), place)?;
        fs::File::open(place.parent().unwrap_or(place))?.sync_all()
    }
}

impl Indexer {
    /// Builds the bootstrap of the layer with this TOC, on top of the bootstrap `below`.
    ///
    /// # Errors
    /// If the layer cannot be loaded lazily and must be unpacked.
    pub async fn index(
        &self,
        table: &Toc,
        labels: &Labels,
        below: Option<PathBuf>,
    ) -> Result<NewBootstrap, IndexError> {
        let work = async {
            let builder = self.builder.as_ref().ok_or(IndexError::NoBuilder)?;
            let (json, data_size) = self.fetch(table, labels).await?;
            let temp = NewBootstrap(Scratch::new(&self.scratch).map_err(IndexError::Scratch)?);
            let toc = temp.0.path().join(estargz::TOC_NAME);
            tokio::fs::write(&toc, json).await.map_err(|source| IndexError::Io {
                path: toc.clone(),
                source,
            })?;

            let mut command = tokio::process::Command::new(builder);
            command.args(["create", "--log-level", "warn", "--type", "estargztoc-ref"]);
            command.arg("--blob-id").arg(&table.layer);
            command.arg("--blob-data-size").arg(format!("{data_size:x}"));
            command.arg("--bootstrap").arg(temp.path());
            command.arg("-D").arg(temp.0.path());
            if let Some(below) = below {
                command.arg("--parent-bootstrap").arg(below);
            }
            command.arg(&toc);
            command.stdin(Stdio::null()).stdout(Stdio::null()).kill_on_drop(true);

            let output = command.output().await.map_err(|source| IndexError::Io {
                path: builder.clone(),
                source,
            })?;
            if output.status.success() {
                Ok(temp)
            } else {
                Err(IndexError::Builder(error_summary(&output.stderr)))
            }
        };
        tokio::time::timeout(INDEX_TIMEOUT, work)
            .await
            .unwrap_or(Err(IndexError::Late))
    }

    /// Indexes the layers of an image as its pull would, and keeps nothing. Returns how many of the lowest would be
    /// lazy, and why the next would not, unless it has no TOC.
    pub async fn rehearse(&self, image: &Reference, manifest: &Manifest) -> (usize, Option<IndexError>) {
        let mut below: Option<NewBootstrap> = None;
        for (count, layer) in manifest.layers.iter().enumerate() {
            let mut labels = Labels::from_iter(layer.annotations.clone());
            labels.insert(labels::IMAGE_REF.to_owned(), image.to_string());
            labels.insert(labels::LAYER_DIGEST.to_owned(), layer.digest.clone());
            let Some(table) = labels::table(&labels) else {
                return (count, None);
            };
            let parent = below.as_ref().map(NewBootstrap::path);
            match self.index(&table, &labels, parent).await {
                Ok(bootstrap) => below = Some(bootstrap),
                Err(error) => return (count, Some(error)),
            }
        }
        (manifest.layers.len(), None)
    }

    /// Returns the TOC and the offset at which the layer's data ends.
    async fn fetch(&self, table: &Toc, labels: &Labels) -> Result<(Vec<u8>, u64), IndexError> {
        // The snapshot ID 0 is a dummy, because only the backend of the result is used.
        let filled = template::fill(
            self.template.clone(),
            0,
            labels,
            &self.work_dir,
            self.skip_verify,
            &self.keychain,
            None,
        )?;
        let config = nydusd_api::config::parse(&filled.text)?.config;
        let options = RouteOptions {
            deadline: READ_TIMEOUT,
            ..RouteOptions::default()
        };
        let route = Route::open(&config.backend, options)?;
        let blob = table.layer.parse().expect("64 hexadecimal digits name a blob");

        // The footer has the TOC's offset. One read gets the footer and, if it is small, the TOC too.
        let size = route.size(&blob).await?;
        let tail_at = size.saturating_sub(TAIL_SIZE);
        let tail = route.read(&blob, tail_at..size, Urgency::Demand).await?;
        let footer_at = tail.len().saturating_sub(usize::try_from(FOOTER_SIZE).expect("51"));
        let toc_at = estargz::toc_position(&tail[footer_at..], size)?;
        let member = match toc_at.checked_sub(tail_at) {
            Some(at) => tail.slice(usize::try_from(at).expect("it is in the tail")..footer_at),
            None => route.read(&blob, toc_at..size - FOOTER_SIZE, Urgency::Demand).await?,
        };
        let digest = table.toc;
        let json = blocking::spawn(move || estargz::toc(&member, digest)).await;
        Ok((json.unwrap_or(Err(EstargzError::Member("its decoder failed")))?, toc_at))
    }
}

/// Condenses the error output of `nydus-image` into one line.
pub fn error_summary(stderr: &[u8]) -> String {
    let text = String::from_utf8_lossy(stderr);
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let from = lines.iter().position(|line| line.starts_with("Error:")).unwrap_or(0);
    let line = lines[from..].join(" ");
    if line.is_empty() {
        "nydus-image failed without output".to_owned()
    } else {
        line.chars().take(500).collect()
    }
}
