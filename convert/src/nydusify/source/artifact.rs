//! Artifacts whose layers are files: CNCF ModelPack models, and what `oras push` makes.
//!
//! Their layers do not stack as those of an image do: together they fill one directory. So every path belongs to one
//! layer, and nothing is a whiteout. That also lets several layers share a blob without changing the result.

use std::collections::HashMap;
use std::fmt;
use std::io::{BufRead as _, BufReader, Read as _, Write};
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, bail, ensure};
use nydus_control::socket::collections::check_title;
use nydus_host::sync::lock;
use serde::Deserialize;
use tokio::sync::mpsc;

use crate::layer::stream::{LayerCompression, LayerPacker};
use crate::nydusify::transfer::download::{self, DownloadReader};
use crate::nydusify::transfer::fetch::{FetchedManifest, PlatformFilter};
use crate::nydusify::transfer::location::Location;
use crate::nydusify::transfer::progress::LayerBar;
use crate::oci::{Descriptor, Manifest, Platform, names};
use crate::path::WHITEOUT;
use crate::tar::{Archive, Entry, EntryKind, TarError};

/// Configurations that are never those of an image.
const CONFIGS: [&str; 3] = [
    "application/vnd.cncf.model.config.v1+json",
    "application/vnd.oci.empty.v1+json",
    "application/vnd.unknown.config.v1+json",
];
const MODEL_LAYER_PREFIX: &str = "application/vnd.cncf.model.";
const FILE_PATH: &str = "org.cncf.model.filepath";
const FILE_METADATA: &str = "org.cncf.model.file.metadata+json";
const TITLE: &str = "org.opencontainers.image.title";
const UNPACK: &str = "io.deis.oras.content.unpack";

/// The limit of blobs. RAFS v6 allows 254 and an EROFS mount by nydusd 180; the rest is left for a chunk dictionary.
const MAX_BLOBS: usize = 100;
/// Linux's limits, in bytes, for a path and for one name in it.
const MAX_PATH: usize = 4095;
const MAX_NAME: usize = 255;

/// Consecutive layers of an artifact that become one blob. There is at least one.
#[derive(Debug, Clone)]
pub(crate) struct Group {
    parts: Vec<Part>,
    /// The paths of the whole artifact.
    paths: Arc<Mutex<Paths>>,
}

impl Group {
    /// Validates the layers of an artifact, and divides them among at most [`MAX_BLOBS`] groups.
    pub(crate) fn all(manifest: &Manifest) -> anyhow::Result<Vec<Self>> {
        ensure!(
            !manifest.layers.is_empty(),
            "the source is an artifact without layers: push it with its files"
        );

        let mut paths = Paths::default();
        let mut parts = Vec::new();
        let mut total = 0_i64;
        for layer in &manifest.layers {
            let part = Part {
                layer: layer.clone(),
                content: Content::of(layer).with_context(|| layer.to_string())?,
            };
            total = total
                .checked_add_unsigned(layer.size)
                .with_context(|| format!("{part} has an impossible size: push the artifact again"))?;
            // A single file's path is checked for collisions before any download. Those in a tar are checked as it is
            // read.
            if let Content::File(entry) = &part.content {
                paths
                    .claim(entry, &Arc::from(layer.digest.as_str()))
                    .with_context(|| layer.to_string())?;
                let titled = entry
                    .name()
                    .split('/')
                    .filter(|name| *name != ".")
                    .try_for_each(check_title);
                titled.map_err(anyhow::Error::msg).with_context(|| layer.to_string())?;
            }
            parts.push(part);
        }

        let paths = Arc::new(Mutex::new(paths));
        let groups = parts.chunks(parts.len().div_ceil(MAX_BLOBS));
        Ok(groups
            .map(|parts| Self {
                parts: parts.to_vec(),
                paths: Arc::clone(&paths),
            })
            .collect())
    }

    pub(crate) fn first(&self) -> &Descriptor {
        &self.parts[0].layer
    }

    /// Returns the stored bytes of all layers.
    pub(crate) fn size(&self) -> u64 {
        self.parts.iter().map(|part| part.layer.size).sum()
    }

    /// Downloads the layers in order, checks their digests, and sends a reader of each to [`Self::pack`].
    pub(crate) async fn fetch(
        self,
        location: Location,
        readers: mpsc::Sender<DownloadReader>,
        bar: LayerBar,
    ) -> anyhow::Result<()> {
        for part in self.parts {
            download::require_sha256(&part.layer).with_context(|| part.to_string())?;
            let (download, reader) = download::channel();
            if readers.send(reader).await.is_err() {
                // The packer has failed, and reports its own error.
                break;
            }
            let fetched = download::fetch(location.clone(), part.layer.clone(), download, bar.clone()).await;
            fetched.with_context(|| part.to_string())?;
        }
        Ok(())
    }

    /// Adds the files of all layers to `packer`.
    pub(crate) fn pack<W: Write>(
        &self,
        mut readers: mpsc::Receiver<DownloadReader>,
        packer: &mut LayerPacker<'_, W>,
    ) -> anyhow::Result<()> {
        for part in &self.parts {
            let mut input = readers.blocking_recv().context("the download stopped")?;
            let packed = match &part.content {
                Content::File(entry) => {
                    let mut at = 0;
                    let read = |chunk: &mut [u8]| {
                        input
                            .read_exact(chunk)
                            .map_err(|source| TarError::Read { at, source })?;
                        at += chunk.len() as u64;
                        Ok(())
                    };
                    packer.add(entry.clone(), read).map_err(anyhow::Error::new)
                }
                Content::Tar => self.unpack(input, &Arc::from(part.layer.digest.as_str()), packer),
            };
            packed.with_context(|| part.to_string())?;
        }
        Ok(())
    }

    /// Adds the entries of an artifact's tar layer to `packer`, owned by root and without special mode bits or xattrs.
    fn unpack<W: Write>(
        &self,
        input: DownloadReader,
        digest: &Arc<str>,
        packer: &mut LayerPacker<'_, W>,
    ) -> anyhow::Result<()> {
        let mut input = BufReader::with_capacity(256 << 10, input);
        let compression = LayerCompression::of(input.fill_buf().context("reading the layer")?);
        let tar = compression.open(input).context("opening the layer")?;
        let mut archive = Archive::new(BufReader::with_capacity(128 << 10, tar));
        while let Some(entry) = archive.next_entry()? {
            // A global header, as `git archive` writes, is no file.
            archive.take_globals();
            if matches!(
                entry.kind,
                EntryKind::CharDevice | EntryKind::BlockDevice | EntryKind::Fifo
            ) {
                bail!("{:?} is a device or a pipe: push the artifact without it", entry.name());
            }
            // An unsafe path fails here, as does one that another entry of the artifact has taken.
            lock(&self.paths).claim(&entry, digest)?;
            let permissions = entry.permissions & 0o777;
            let entry = Entry {
                permissions,
                uid: 0,
                gid: 0,
                xattrs: Default::default(),
                ..entry
            };
            packer.add(entry, |chunk| archive.read_body_exact(chunk))?;
        }
        Ok(archive.drain()?)
    }
}

/// Returns whether `manifest` is an artifact of files. Some images have a configuration of an unknown type, but their
/// layers have no names.
pub(crate) fn is_artifact(manifest: &Manifest) -> bool {
    let config = manifest.config.media_type.as_str();
    let is_file = |layer: &Descriptor| layer.media_type.starts_with(MODEL_LAYER_PREFIX) || path_of(layer).is_some();
    ![names::OCI_CONFIG, names::DOCKER_CONFIG, names::NYDUS_CONFIG].contains(&config)
        && !manifest.layers.iter().any(Descriptor::is_nydus)
        && (CONFIGS.contains(&config) || manifest.layers.iter().any(is_file))
}

/// Lists an artifact that has no platform once for each wanted one. Anything else is returned as it is.
pub(crate) fn per_platform(found: FetchedManifest, wanted: &PlatformFilter) -> anyhow::Result<Vec<FetchedManifest>> {
    if found.descriptor.platform.is_some() || !is_artifact(&found.manifest) {
        return Ok(vec![found]);
    }
    let PlatformFilter::Platforms(platforms) = wanted else {
        bail!("the source is an artifact without platforms: replace --all-platforms with --platform");
    };
    let mut all: Vec<FetchedManifest> = Vec::new();
    for platform in platforms {
        ensure!(
            platform.os == "linux",
            "an artifact becomes a Linux image: remove {platform} from --platform"
        );
        let descriptor = Descriptor {
            platform: Some(platform.clone()),
            ..found.descriptor.clone()
        };
        if all.iter().all(|listed| listed.descriptor != descriptor) {
            all.push(FetchedManifest {
                descriptor,
                ..found.clone()
            });
        }
    }
    Ok(all)
}

/// Returns the image configuration of an artifact, without diff IDs. It has no time, so that conversions are
/// reproducible.
pub(crate) fn config(artifact: &Descriptor) -> anyhow::Result<serde_json::Value> {
    let platform = artifact.platform.clone().unwrap_or_else(Platform::host);
    let mut config = serde_json::to_value(platform).context("writing the image's configuration")?;
    config["config"] = serde_json::json!({});
    Ok(config)
}

fn path_of(layer: &Descriptor) -> Option<&str> {
    [FILE_PATH, TITLE]
        .into_iter()
        .filter_map(|key| layer.annotations.get(key))
        .map(String::as_str)
        .next()
}

/// A layer of an artifact.
#[derive(Debug, Clone)]
struct Part {
    layer: Descriptor,
    content: Content,
}

/// For messages. Several layers may have the same digest.
impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "layer {}", self.layer.digest)?;
        path_of(&self.layer)
            .iter()
            .try_for_each(|path| write!(f, " ({path:?})"))
    }
}

#[derive(Debug, Clone)]
enum Content {
    /// The layer is the body of this entry.
    File(Entry),
    /// The layer is a tar, possibly compressed, whose entries have their full paths.
    Tar,
}

impl Content {
    /// Decides from its media type and annotations whether an artifact's layer is a tar to unpack or a single file.
    fn of(layer: &Descriptor) -> anyhow::Result<Self> {
        let model = layer.media_type.strip_prefix(MODEL_LAYER_PREFIX);
        let is_tar = match model.and_then(|rest| rest.rsplit('.').next()) {
            Some("tar" | "tar+gzip" | "tar+zstd") => true,
            Some("raw") => false,
            Some(_) => {
                bail!(
                    "unsupported media type {:?}: push it as raw, tar, tar+gzip or tar+zstd",
                    layer.media_type
                )
            }
            // The media type says nothing: by default, oras calls every file a tar.
            None => layer.annotations.get(UNPACK).is_some_and(|value| value == "true"),
        };
        if is_tar {
            return Ok(Self::Tar);
        }

        let Some(path) = path_of(layer) else {
            bail!(
                "it has no path: push it with the annotation {}",
                if model.is_some() { FILE_PATH } else { TITLE }
            );
        };
        Ok(Self::File(Entry {
            path: path.into(),
            kind: EntryKind::Regular,
            link: Vec::new(),
            permissions: permissions(layer)?,
            uid: 0,
            gid: 0,
            mtime: 0,
            mtime_nsec: 0,
            device: (0, 0),
            size: layer.size,
            xattrs: Default::default(),
            flag: b'0',
            at: 0,
        }))
    }
}

fn permissions(layer: &Descriptor) -> anyhow::Result<u16> {
    #[derive(Deserialize)]
    struct Metadata {
        #[serde(default)]
        mode: u32,
    }
    let metadata = layer
        .annotations
        .get(FILE_METADATA)
        .map(nydus_host::text::from_json::<Metadata>)
        .transpose();
    let metadata = metadata.with_context(|| format!("its annotation {FILE_METADATA} is invalid: fix or remove it"))?;
    // Writers in Go give 0 for a mode that was not set.
    let mode = metadata
        .map(|metadata| metadata.mode & 0o777)
        .filter(|&mode| mode != 0)
        .unwrap_or(0o644);
    Ok(u16::try_from(mode).expect("nine bits"))
}

/// The paths that are taken, by the number of the parent directory and the name. The root is 0.
#[derive(Debug, Default)]
struct Paths(HashMap<(usize, Vec<u8>), PathOwner>);

#[derive(Debug)]
struct PathOwner {
    number: usize,
    is_directory: bool,
    /// The digest of the first layer with this path.
    layer: Arc<str>,
}

impl Paths {
    /// Takes the path of `entry` and those of its parents for `layer`. Only directories can be shared.
    fn claim(&mut self, entry: &Entry, layer: &Arc<str>) -> anyhow::Result<()> {
        let path = entry.name();
        let names: Vec<_> = entry
            .path
            .split(|&byte| byte == b'/')
            .filter(|name| !matches!(*name, b"" | b"."))
            .collect();
        let is_directory = entry.kind == EntryKind::Directory;

        let faults = [
            (path.starts_with('/'), "is absolute"),
            (names.iter().any(|name| *name == b".."), "contains `..`"),
            (path.contains(char::is_control), "contains a control character"),
            (
                names.iter().any(|name| name.starts_with(WHITEOUT)),
                "has a name that begins with `.wh.`, like a whiteout",
            ),
            (
                entry.path.len() > MAX_PATH || names.iter().any(|name| name.len() > MAX_NAME),
                "is too long for Linux",
            ),
            (
                !is_directory && (names.is_empty() || path.ends_with('/')),
                "has no file name",
            ),
        ];
        if let Some((_, fault)) = faults.into_iter().find(|(found, _)| *found) {
            bail!("the path {path:?} {fault}: push the file under another, relative path");
        }

        // Each component is keyed by its parent's number and its name. An entry with another number than the new one
        // was there before.
        let mut parent = 0;
        for (depth, name) in (1..).zip(&names) {
            let is_directory = is_directory || depth < names.len();
            let number = self.0.len() + 1;
            let new = || PathOwner {
                number,
                is_directory,
                layer: Arc::clone(layer),
            };
            let claim = self.0.entry((parent, name.to_vec())).or_insert_with(new);
            if claim.number != number && !(claim.is_directory && is_directory) {
                let taken = names[..depth].join(&b'/');
                let taken = String::from_utf8_lossy(&taken);
                bail!(
                    "the path {path:?} collides with {taken:?} of layer {}: rename or remove one",
                    claim.layer
                );
            }
            parent = claim.number;
        }
        Ok(())
    }
}
