//! An OCI layout on disk: a directory, or a tar as written by `docker save` and `ctr images export`.
//!
//! `oci-layout` identifies the format, `index.json` lists the images, and `blobs/sha256/…` holds manifests,
//! configurations and layers. Archives of old Docker versions have only a `manifest.json` that lists a configuration
//! and bare tars; a manifest is built from it.
//!
//! A tar is scanned once for the offsets of its members, which are then read in place. A compressed tar is not
//! seekable, so it is first decompressed into the work directory.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufReader};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use nydus_host::sync::lock;
use nydus_host::{input, text};
use nydus_rafs::{Algorithm, Sha256};
use nydus_registry::registry::{Manifest, Reference};
use serde::Deserialize;

use crate::layer::stream::LayerCompression;
use crate::oci::{Descriptor, Index, names};
use crate::tar::{Archive, BLOCK, EntryKind, TarError};

mod write;

use write::Writer;

/// The name of an image as containerd writes it.
const IMAGE_NAME: &str = "io.containerd.image.name";
/// The tag of an image.
const REF_NAME: &str = "org.opencontainers.image.ref.name";
/// The largest document that is read: an index, a manifest or a configuration.
const MAX_DOCUMENT: u64 = 16 << 20;

/// The size limit of an archive's tar headers: 131,072 files.
const MAX_LISTING: usize = 64 << 20;
/// The read size, in bytes.
const READ_SIZE: u64 = 256 << 10;

/// An error in reading or writing a layout.
#[derive(Debug, thiserror::Error)]
pub enum LayoutError {
    /// A file cannot be read or written.
    #[error("{what} {}", path.display())]
    File {
        /// The operation.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// An archive is not a valid tar.
    #[error("reading the archive {}", path.display())]
    Archive {
        /// The archive.
        path: PathBuf,
        /// The cause.
        #[source]
        source: TarError,
    },
    /// An entry is missing.
    #[error("{} does not hold {what}", path.display())]
    Missing {
        /// The layout.
        path: PathBuf,
        /// The missing entry.
        what: String,
    },
    /// A document is invalid.
    #[error("{what} of {} is invalid: {why}", path.display())]
    Document {
        /// The layout.
        path: PathBuf,
        /// The document.
        what: String,
        /// The cause.
        why: String,
    },
    /// The layout has several images, and the name selects none of them.
    #[error("{} holds several images ({}); name one of them with --source", path.display(), names.join(", "))]
    Several {
        /// The layout.
        path: PathBuf,
        /// Their names.
        names: Vec<String>,
    },
    /// The blocking task was cancelled or panicked.
    #[error("shutting down")]
    Stopped,
}

impl LayoutError {
    /// Returns what turns the error of doing `what` to a file into this one.
    fn file(what: &'static str, path: &Path) -> impl Fn(io::Error) -> Self + Copy {
        move |source| Self::File {
            what,
            path: path.to_owned(),
            source,
        }
    }

    fn missing(path: &Path, what: &str) -> Self {
        Self::Missing {
            path: path.to_owned(),
            what: what.to_owned(),
        }
    }

    fn invalid(path: &Path, what: &str, why: String) -> Self {
        Self::Document {
            path: path.to_owned(),
            what: what.to_owned(),
            why,
        }
    }
}

/// A byte range of a file.
#[derive(Debug, Clone)]
pub(crate) struct Span {
    file: Arc<File>,
    path: PathBuf,
    range: Range<u64>,
}

impl Span {
    fn read_at(&self, at: u64, len: u64) -> Result<Bytes, LayoutError> {
        let mut bytes = vec![0; usize::try_from(len).unwrap_or(usize::MAX)];
        self.file
            .read_exact_at(&mut bytes, self.range.start + at)
            .map_err(LayoutError::file("reading", &self.path))?;
        Ok(bytes.into())
    }

    pub(crate) fn len(&self) -> u64 {
        self.range.end - self.range.start
    }

    /// Returns the digest of all bytes.
    fn digest(&self) -> Result<String, LayoutError> {
        let mut hash = Sha256::default();
        let mut at = 0;
        loop {
            let bytes = self.read_some(at)?;
            if bytes.is_empty() {
                return Ok(format!("sha256:{}", hash.finish()));
            }
            hash.update(&bytes);
            at += bytes.len() as u64;
        }
    }

    /// Truncates the span to `end` bytes.
    pub(crate) fn up_to(mut self, end: u64) -> Self {
        self.range.end = self.range.end.min(self.range.start.saturating_add(end));
        self
    }

    /// Reads one buffer from offset `at`; empty at the end.
    pub(crate) fn read_some(&self, at: u64) -> Result<Bytes, LayoutError> {
        self.read_at(at, self.len().saturating_sub(at).min(READ_SIZE))
    }

    /// Reads everything from offset `at`.
    pub(crate) fn read(&self, at: u64, limit: u64) -> Result<Bytes, LayoutError> {
        let len = self.len().saturating_sub(at);
        if len > limit {
            let why = format!("it has {len} bytes, and {limit} is the limit");
            return Err(LayoutError::invalid(&self.path, "a document", why));
        }
        self.read_at(at, len)
    }
}

/// The index of an archive's members.
#[derive(Debug)]
struct Members {
    file: Arc<File>,
    spans: HashMap<String, Range<u64>>,
    /// Links, and the digests of members that are not named by digest.
    aliases: HashMap<String, String>,
}

impl Members {
    fn span(&self, name: &str) -> Option<&Range<u64>> {
        let mut name = name;
        // Links may form chains and cycles.
        for _ in 0..8 {
            match (self.spans.get(name), self.aliases.get(name)) {
                (Some(span), _) => return Some(span),
                (None, Some(alias)) => name = alias,
                (None, None) => return None,
            }
        }
        None
    }
}

#[derive(Debug)]
enum State {
    Directory,
    Archive(Members),
    Writing(Writer),
}

/// An OCI layout.
#[derive(Debug)]
pub struct Layout {
    path: PathBuf,
    /// The selected image, when reading.
    root: Option<Root>,
    state: Mutex<State>,
}

/// The top-level manifest or index of an image.
#[derive(Debug)]
struct Root {
    media_type: String,
    digest: String,
    /// The bytes of a generated manifest.
    generated: Option<Bytes>,
}

/// An entry of the `manifest.json` of `docker save`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerSaveEntry {
    config: String,
    #[serde(default)]
    repo_tags: Option<Vec<String>>,
    layers: Vec<String>,
}

/// Returns the image whose tag is the longest end of `name`. A tag may lack the registry and other whole components.
fn tagged_as<'i>(images: &'i [DockerSaveEntry], name: &str) -> Option<&'i DockerSaveEntry> {
    let mut end = name;
    loop {
        let has_tag = |image: &&DockerSaveEntry| image.repo_tags.iter().flatten().any(|tag| tag == end);
        if let Some(image) = images.iter().find(has_tag) {
            return Some(image);
        }
        end = end.split_once('/')?.1;
    }
}

/// Returns the name of a blob's file.
fn blob_name(digest: &str) -> String {
    format!("blobs/{}", digest.replace(':', "/"))
}

impl Layout {
    /// Opens a layout to read the image `name`, or its only image.
    pub fn open(path: &Path, name: &Reference, work_dir: &Path) -> Result<Self, LayoutError> {
        let metadata = std::fs::metadata(path).map_err(LayoutError::file("opening", path))?;
        let state = if metadata.is_dir() {
            State::Directory
        } else {
            State::Archive(members(path, work_dir)?)
        };
        let mut layout = Self {
            path: path.to_owned(),
            root: None,
            state: Mutex::new(state),
        };
        layout.root = Some(match layout.member("index.json") {
            Ok(span) => layout.choose(layout.document("index.json", &span)?, name)?,
            Err(LayoutError::Missing { .. }) => layout.legacy_root(name)?,
            Err(error) => return Err(error),
        });
        Ok(layout)
    }

    /// Returns the path of the layout.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // The state is consistent between any two statements.
        lock(&self.state)
    }

    pub(crate) fn blob(&self, digest: &str) -> Result<Span, LayoutError> {
        self.member(&blob_name(digest))
    }

    /// Locates the layout's file `name`, as a byte range of the archive or as a whole file in the directory.
    fn member(&self, name: &str) -> Result<Span, LayoutError> {
        let missing = || LayoutError::missing(&self.path, &format!("`{name}`"));
        match &*self.state() {
            State::Archive(members) => {
                let range = members.span(name).cloned().ok_or_else(missing)?;
                Ok(Span {
                    file: Arc::clone(&members.file),
                    path: self.path.clone(),
                    range,
                })
            }
            State::Writing(writer) => writer.span(name).ok_or_else(missing),
            State::Directory => {
                let path = self.path.join(name);
                let failed = |source: io::Error| match source.kind() {
                    io::ErrorKind::NotFound => missing(),
                    _ => LayoutError::file("opening", &path)(source),
                };
                let (file, len) = input::open(&path).map_err(failed)?;
                Ok(Span {
                    file: Arc::new(file),
                    path,
                    range: 0..len,
                })
            }
        }
    }

    fn document<T: serde::de::DeserializeOwned>(&self, what: &str, span: &Span) -> Result<T, LayoutError> {
        text::from_json(span.read(0, MAX_DOCUMENT)?).map_err(|error| self.invalid(what, error.to_string()))
    }

    fn invalid(&self, what: &str, why: String) -> LayoutError {
        LayoutError::invalid(&self.path, what, why)
    }

    /// Selects an image from `index.json`.
    fn choose(&self, index: Index, name: &Reference) -> Result<Root, LayoutError> {
        let whole = name.to_string();
        let named = |entry: &Descriptor| {
            entry.annotations.get(IMAGE_NAME).is_some_and(|found| *found == whole)
                || entry
                    .annotations
                    .get(REF_NAME)
                    .is_some_and(|found| *found == whole || Some(found.as_str()) == name.tag())
        };
        let label = |entry: &Descriptor| {
            let text = entry
                .annotations
                .get(IMAGE_NAME)
                .or_else(|| entry.annotations.get(REF_NAME));
            text.unwrap_or(&entry.digest).clone()
        };
        let named: Vec<_> = index.manifests.iter().filter(|entry| named(entry)).collect();
        let root = |one: &Descriptor| Root {
            media_type: one.media_type.clone(),
            digest: one.digest.clone(),
            generated: None,
        };

        // An archive with a single image needs no matching name.
        match (named.as_slice(), index.manifests.as_slice()) {
            ([one], _) => Ok(root(one)),
            (_, [one]) => Ok(root(one)),
            (_, []) => Err(LayoutError::missing(&self.path, "any image")),
            (_, all) => Err(LayoutError::Several {
                path: self.path.clone(),
                names: all.iter().map(label).collect(),
            }),
        }
    }

    /// Builds a manifest for an archive in Docker's legacy format.
    fn legacy_root(&self, name: &Reference) -> Result<Root, LayoutError> {
        let span = self.member("manifest.json").map_err(|_| {
            LayoutError::missing(
                &self.path,
                "`index.json` or `manifest.json`, so it is not an OCI layout",
            )
        })?;
        let images: Vec<DockerSaveEntry> = self.document("manifest.json", &span)?;
        let image = self.choose_legacy_image(&images, name)?;

        let config = self.member(&image.config)?.read(0, MAX_DOCUMENT)?;
        let parsed: serde_json::Value =
            text::from_json(&config).map_err(|error| self.invalid(&image.config, error.to_string()))?;
        let diff_ids = parsed.pointer("/rootfs/diff_ids").and_then(serde_json::Value::as_array);
        let diff_ids: Vec<&str> = diff_ids
            .into_iter()
            .flatten()
            .filter_map(serde_json::Value::as_str)
            .collect();
        if diff_ids.len() != image.layers.len() {
            let why = format!(
                "it names {} layers, and its configuration {}",
                image.layers.len(),
                diff_ids.len()
            );
            return Err(self.invalid("manifest.json", why));
        }

        let digest = |bytes: &[u8]| format!("sha256:{}", Algorithm::Sha256.digest(bytes));
        let config_digest = digest(&config);
        let mut layers = Vec::new();
        let mut aliases = vec![(blob_name(&config_digest), image.config.clone())];
        for (layer, diff_id) in image.layers.iter().zip(diff_ids) {
            let span = self.member(layer)?;
            // Docker writes bare tars, whose digest is the diff ID; other tools compress them.
            let (media_type, digest) = match LayerCompression::of(&span.read_at(0, span.len().min(BLOCK as u64))?) {
                LayerCompression::Plain => (names::DOCKER_LAYER.to_owned(), diff_id.to_owned()),
                compression => {
                    let kind = if compression == LayerCompression::Gzip {
                        "gzip"
                    } else {
                        "zstd"
                    };
                    (format!("{}.{kind}", names::DOCKER_LAYER), span.digest()?)
                }
            };
            layers.push(serde_json::json!({ "mediaType": media_type, "digest": digest, "size": span.len() }));
            aliases.push((blob_name(&digest), layer.clone()));
        }

        let manifest = serde_json::json!({
            "schemaVersion": 2, "mediaType": names::DOCKER_MANIFEST, "layers": layers,
            "config": {"mediaType": names::DOCKER_CONFIG, "digest": config_digest, "size": config.len()},
        });

        // Blobs are looked up under their OCI names, which the aliases map to the legacy members.
        if let State::Archive(members) = &mut *self.state() {
            members.aliases.extend(aliases);
        }
        let bytes = manifest.to_string();
        let digest = digest(bytes.as_bytes());
        Ok(Root {
            media_type: names::DOCKER_MANIFEST.to_owned(),
            digest,
            generated: Some(bytes.into()),
        })
    }

    /// Returns the image that has the tag `name`, or else the only one.
    fn choose_legacy_image<'i>(
        &self,
        images: &'i [DockerSaveEntry],
        name: &Reference,
    ) -> Result<&'i DockerSaveEntry, LayoutError> {
        let tags = |image: &DockerSaveEntry| image.repo_tags.clone().unwrap_or_default();
        let named = tagged_as(images, &name.to_string());
        match (named, images) {
            (Some(image), _) | (None, [image]) => Ok(image),
            (None, []) => Err(LayoutError::missing(&self.path, "any image")),
            (None, all) => Err(LayoutError::Several {
                path: self.path.clone(),
                names: all.iter().flat_map(tags).collect(),
            }),
        }
    }

    /// Reads a manifest or index by digest, or that of the selected image for a tag.
    pub(crate) fn manifest(&self, target: &str) -> Result<Manifest, LayoutError> {
        let by_digest = target.contains(':');
        let root = self.root.as_ref();
        let bytes = match root.filter(|root| !by_digest || root.digest == target) {
            Some(Root {
                generated: Some(bytes), ..
            }) => bytes.clone(),
            Some(root) => self.blob(&root.digest)?.read(0, MAX_DOCUMENT)?,
            None => self.blob(target)?.read(0, MAX_DOCUMENT)?,
        };
        let declared_compression = root.filter(|_| !by_digest).map_or("", |root| root.media_type.as_str());
        let manifest = Manifest::of(declared_compression, bytes)
            .ok_or_else(|| self.invalid(target, "it is neither a manifest nor an index".to_owned()))?;
        let wanted = if by_digest {
            Some(target)
        } else {
            root.map(|root| root.digest.as_str())
        };
        match wanted.filter(|wanted| *wanted != manifest.digest) {
            Some(wanted) => Err(self.invalid(wanted, format!("it has the digest {}", manifest.digest))),
            None => Ok(manifest),
        }
    }
}

/// Indexes the members of an archive.
fn members(path: &Path, work_dir: &Path) -> Result<Members, LayoutError> {
    let (file, tar) = open_tar(path, work_dir)?;
    let mut archive = Archive::new(BufReader::with_capacity(256 << 10, tar));
    let mut members = Members {
        file,
        spans: HashMap::new(),
        aliases: HashMap::new(),
    };
    let name = |parts: &[u8]| {
        let parts = crate::path::clean(parts);
        parts
            .iter()
            .map(|part| part.to_string_lossy())
            .collect::<Vec<_>>()
            .join("/")
    };
    let read = |source| LayoutError::Archive {
        path: path.to_owned(),
        source,
    };

    let mut listed = 0;
    while let Some(entry) = archive.next_entry().map_err(read)? {
        listed += (entry.path.len() + entry.link.len()).next_multiple_of(BLOCK).max(BLOCK);
        if listed > MAX_LISTING {
            let why = format!("its headers are larger than the limit of {MAX_LISTING} bytes");
            return Err(LayoutError::invalid(path, "the list of files", why));
        }
        let at = archive.position();
        match entry.kind {
            EntryKind::Regular => {
                members.spans.insert(name(&entry.path), at..at + entry.size);
            }
            EntryKind::HardLink => {
                members.aliases.insert(name(&entry.path), name(&entry.link));
            }
            EntryKind::Symlink => {
                // The target is relative to the link's directory.
                let beside = [entry.path.as_slice(), b"/../", entry.link.as_slice()].concat();
                members.aliases.insert(name(&entry.path), name(&beside));
            }
            _ => {}
        }
    }
    Ok(members)
}

/// Returns the file of the uncompressed tar, and a reader of it. A compressed archive has no random access, so the
/// reader copies what it decompresses into a file of the work directory.
fn open_tar(path: &Path, work_dir: &Path) -> Result<(Arc<File>, Box<dyn io::Read>), LayoutError> {
    let failed = |what| LayoutError::file(what, path);
    let (file, _) = input::open(path).map_err(failed("opening"))?;
    let mut start = [0; BLOCK];
    let len = file.read_at(&mut start, 0).map_err(failed("reading"))?;
    let compression = LayerCompression::of(&start[..len]);
    let (file, tar): (_, Box<dyn io::Read>) = if compression == LayerCompression::Plain {
        let file = Arc::new(file);
        (Arc::clone(&file), Box::new(PositionalReader { file, at: 0 }))
    } else {
        let failed_to_create = LayoutError::file("creating a file in the work directory", work_dir);
        let plain = Arc::new(tempfile::tempfile_in(work_dir).map_err(failed_to_create)?);
        let input = compression
            .open(BufReader::with_capacity(256 << 10, file))
            .map_err(failed("opening"))?;
        (Arc::clone(&plain), Box::new(TeeReader { input, plain }))
    };
    Ok((file, tar))
}

/// Copies a decompressed archive to a file as it is read, so that decompression stops where the tar ends or is invalid.
struct TeeReader<R> {
    input: R,
    plain: Arc<File>,
}

impl<R: io::Read> io::Read for TeeReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let len = self.input.read(into)?;
        io::Write::write_all(&mut self.plain, &into[..len])
            .map_err(|error| io::Error::new(error.kind(), format!("unpacking to the work directory: {error}")))?;
        Ok(len)
    }
}

/// Reads a shared file with a separate cursor.
struct PositionalReader {
    file: Arc<File>,
    at: u64,
}

impl io::Read for PositionalReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let len = self.file.read_at(into, self.at)?;
        self.at += len as u64;
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn legacy_tag_matches_whole_components_and_the_longest_wins() {
        let images = ["app:1", "myapp:1", "team/app:1"].map(|tag| DockerSaveEntry {
            config: tag.to_owned(),
            repo_tags: Some(vec![tag.to_owned()]),
            layers: Vec::new(),
        });
        let chosen = |name| tagged_as(&images, name).map(|image| image.config.as_str());
        assert_eq!(chosen("docker.io/library/app:1"), Some("app:1"));
        assert_eq!(chosen("docker.io/library/myapp:1"), Some("myapp:1"));
        assert_eq!(chosen("docker.io/team/app:1"), Some("team/app:1"));
        assert_eq!(chosen("docker.io/library/webapp:1"), None);
    }
}
