//! Compares a converted image with its source, entry by entry and byte by byte.
//!
//! The image is read as a node would read it: the pushed bootstrap is opened, and every pushed chunk is decoded and
//! verified by the code that nydusd uses. The expected values come from the source alone: the merged tree, and a digest
//! of each file computed while the tar was read. That digest does not depend on the position or deduplication of
//! chunks, so it detects valid chunks in the wrong file.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::sync::Arc;

use nydus_rafs::blob::table::BlobTable;
use nydus_rafs::verified::{ChunkError, Decoder};
use nydus_rafs::{Algorithm, Attr, BlobInfo, Bootstrap, Chunk, ChunkTable, Digest, Extent, FormatError, Ino, Kind};

use crate::pack::{BodyDigest, fold};

mod inventory;
mod lists;

pub(crate) use inventory::Inventory;
use inventory::{Entry, Payload, Records};
pub(crate) use lists::compare_lists;

/// A difference between an image and its source, or an error in comparing them.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VerifyError {
    /// The bootstrap cannot be read.
    #[error("could not read the metadata of `{path}`")]
    Metadata {
        /// The entry.
        path: String,
        /// The cause.
        #[source]
        source: FormatError,
    },
    /// An entry differs from the source.
    #[error("`{path}` has {what} {found} and the source has {wanted}")]
    Differs {
        /// The entry.
        path: String,
        /// The attribute.
        what: &'static str,
        /// The image's value.
        found: String,
        /// The source's value.
        wanted: String,
    },
    /// A chunk does not match the bootstrap.
    #[error("chunk {chunk} of blob {blob} is corrupt")]
    Chunk {
        /// The blob.
        blob: String,
        /// The chunk.
        chunk: u32,
        /// The cause.
        #[source]
        source: ChunkError,
    },
    /// A blob cannot be read.
    #[error("could not read blob {blob}")]
    Blob {
        /// The blob.
        blob: String,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The image's tables contradict each other.
    #[error("could not read the tables of the image")]
    Tables(#[source] FormatError),
    /// The source's file list cannot be read.
    #[error("could not read the source's file list in the work directory")]
    Inventory(#[source] io::Error),
}

/// The attributes to compare.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CompareMode {
    /// All attributes.
    Everything,
    /// All but times and the root's attributes, which upstream's builder does not keep and its checker ignores.
    Established,
}

/// The chunks of a blob that was read back. Those with a digest were verified.
#[derive(Debug)]
pub(crate) struct VerifiedBlob(Arc<ChunkTable>);

impl VerifiedBlob {
    /// Takes the chunks of a blob that is not read again.
    pub(crate) fn assumed(chunks: Arc<ChunkTable>) -> Self {
        Self(chunks)
    }

    /// Returns the digest and plain length of a chunk.
    fn get(&self, extent: &Extent) -> Option<(Digest, u64)> {
        let chunk = self.0.at(extent.chunk, extent.plain.start)?;
        Some((chunk.digest?, chunk.plain_len()))
    }

    /// Checks that each chunk of blob number `blob` in `image` has the position and digest that were verified.
    pub(crate) fn is_named_by<B: AsRef<[u8]>>(&self, image: &Bootstrap<B>, blob: u16) -> Result<(), VerifyError> {
        let mut mismatch = None;
        let visited = image.visit_chunks(blob, |referenced| {
            let own = self.0.at(referenced.index, referenced.plain.start);
            if !own.is_some_and(|own| own.digest == referenced.digest && same_position(&referenced, own)) {
                mismatch.get_or_insert(referenced);
            }
        });
        visited.map_err(VerifyError::Tables)?;
        match (mismatch, image.blobs().get(usize::from(blob))) {
            (Some(chunk), Some(info)) => Err(misplaced(info, &chunk)),
            _ => Ok(()),
        }
    }
}

/// Returns whether the bootstrap and the blob's own table agree on a chunk's position.
fn same_position(referenced: &Chunk, own: &Chunk) -> bool {
    // The bootstrap has no stored range for members of a batch or gzip stream.
    own.container.is_some()
        || (&own.plain, &own.stored, own.codec) == (&referenced.plain, &referenced.stored, referenced.codec)
}

fn misplaced(info: &BlobInfo, chunk: &Chunk) -> VerifyError {
    let why = format!(
        "its table does not have chunk {} where the bootstrap has it",
        chunk.index.0
    );
    VerifyError::Blob {
        blob: info.id.to_string(),
        source: io::Error::new(io::ErrorKind::InvalidData, why),
    }
}

/// Checks the bootstrap's chunks, `referenced`, against the blob's own `table`, since daemons may use either. `table`
/// holds the bytes of `TableLocation::with_header`.
///
/// Returns `referenced`, with the context from `table` for members of batches and gzip streams.
pub(crate) fn chunks(
    info: &BlobInfo,
    referenced: Arc<ChunkTable>,
    table: &[u8],
) -> Result<Arc<ChunkTable>, VerifyError> {
    let mut found = 0;
    // This becomes true if any chunk needs a batch, a seek point or a key from the table to be decoded.
    let mut parts = false;
    let mut mismatch = None;
    let visited = BlobTable::visit(info, table, |own| {
        parts |= own.container.is_some();
        match referenced.at(own.index, own.plain.start) {
            Some(referenced) if same_position(referenced, &own) => found += 1,
            Some(referenced) => mismatch = mismatch.or(Some(referenced)),
            None => {}
        }
    });
    visited.map_err(VerifyError::Tables)?;
    if let Some(chunk) = mismatch {
        return Err(misplaced(info, chunk));
    }

    if found < referenced.all().len() {
        // Either a chunk is missing from the table, or the bootstrap lists one twice.
        let own = BlobTable::read(info, table).map_err(VerifyError::Tables)?;
        let own = ChunkTable::new(own.chunks().to_vec());
        let missing = referenced
            .all()
            .iter()
            .find(|chunk| own.at(chunk.index, chunk.plain.start).is_none());
        if let Some(chunk) = missing {
            return Err(misplaced(info, chunk));
        }
    }

    if !parts {
        return Ok(referenced);
    }
    let joined = BlobTable::read(info, table).and_then(|own| own.with_digests(&referenced));
    Ok(Arc::new(joined.map_err(VerifyError::Tables)?))
}

/// Reads a blob from its start, and decodes and verifies every referenced chunk of `table`.
///
/// # Errors
///
/// If a chunk does not match, or the blob cannot be read.
pub(crate) fn check_blob(
    info: &BlobInfo,
    table: Arc<ChunkTable>,
    mut stored: impl Read,
) -> Result<VerifiedBlob, VerifyError> {
    let failed = |source| VerifyError::Blob {
        blob: info.id.to_string(),
        source,
    };

    // Chunks that the image does not refer to have no digest.
    let mut chunks: Vec<_> = table.all().iter().filter(|chunk| chunk.digest.is_some()).collect();
    chunks.sort_by_key(|chunk| (chunk.stored.start, chunk.stored.end, chunk.index));
    let mut at = 0_u64;
    let mut buffer = Vec::new();
    for group in chunks.chunk_by(|one, other| one.stored == other.stored) {
        let first = group[0];
        // The stored ranges of adjacent gzip seek points may overlap.
        let shared = usize::try_from(at.saturating_sub(first.stored.start)).unwrap_or(usize::MAX);
        let len = usize::try_from(first.stored.end - first.stored.start).unwrap_or(usize::MAX);
        if shared > buffer.len().min(len) {
            return Err(failed(io::Error::new(io::ErrorKind::InvalidData, "its chunks overlap")));
        }
        skip(&mut stored, first.stored.start.saturating_sub(at)).map_err(failed)?;
        buffer.drain(..buffer.len() - shared);
        buffer.resize(len, 0);
        stored.read_exact(&mut buffer[shared..]).map_err(failed)?;
        at = first.stored.end;

        let mut decoder = Decoder::default();
        for chunk in group {
            let verified = decoder.decode(chunk, &buffer).map(drop);
            verified.map_err(|source| VerifyError::Chunk {
                blob: info.id.to_string(),
                chunk: chunk.index.0,
                source,
            })?;
        }
    }
    Ok(VerifiedBlob(table))
}

fn skip(from: &mut impl Read, len: u64) -> io::Result<()> {
    let skipped = io::copy(&mut from.by_ref().take(len), &mut io::sink())?;
    if skipped == len {
        Ok(())
    } else {
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

/// Compares an image with its source, and fails at the first difference. `blobs` holds the result of [`check_blob`] for
/// each blob.
///
/// Returns the number of entries compared.
pub(crate) fn compare<B: AsRef<[u8]>>(
    image: &Bootstrap<B>,
    blobs: &[VerifiedBlob],
    source: &mut Inventory,
    algorithm: Algorithm,
    mode: CompareMode,
) -> Result<u64, VerifyError> {
    let mut source = source.read().map_err(VerifyError::Inventory)?;
    let root = source.next().map_err(VerifyError::Inventory)?;
    let mut comparison = Comparison {
        image,
        blobs,
        source,
        algorithm,
        mode,
        seen: HashMap::new(),
        entries: 0,
    };
    let root = root.entry().map_err(VerifyError::Inventory)?;
    comparison.entry(image.root(), &root, &mut Vec::new())?;
    Ok(comparison.entries)
}

struct Comparison<'c, B> {
    image: &'c Bootstrap<B>,
    blobs: &'c [VerifiedBlob],
    source: Records<'c>,
    algorithm: Algorithm,
    mode: CompareMode,
    /// The inode of each hard-linked source node.
    seen: HashMap<usize, Ino>,
    entries: u64,
}

fn text(path: &[u8]) -> String {
    if path.is_empty() {
        "/".to_owned()
    } else {
        String::from_utf8_lossy(path).into_owned()
    }
}

fn differs(path: &[u8], what: &'static str, found: impl ToString, wanted: impl ToString) -> VerifyError {
    VerifyError::Differs {
        path: text(path),
        what,
        found: found.to_string(),
        wanted: wanted.to_string(),
    }
}

fn unreadable(path: &[u8]) -> impl Fn(FormatError) -> VerifyError {
    |source| VerifyError::Metadata {
        path: text(path),
        source,
    }
}

/// Compares mode, owner and device number, and unless `is_upstream_build`, the modification time.
///
/// Upstream's builder does not keep times.
fn compare_attributes(
    attr: &Attr,
    wanted: &Entry<'_>,
    rdev: u32,
    is_upstream_build: bool,
    path: &[u8],
) -> Result<(), VerifyError> {
    let mode = |permissions| format!("{permissions:04o}");
    let uid = attr.uid.unwrap_or(0);
    let gid = attr.gid.unwrap_or(0);
    if attr.permissions != wanted.permissions {
        return Err(differs(path, "mode", mode(attr.permissions), mode(wanted.permissions)));
    }
    if uid != wanted.uid {
        return Err(differs(path, "owner", uid, wanted.uid));
    }
    if gid != wanted.gid {
        return Err(differs(path, "group", gid, wanted.gid));
    }
    if attr.rdev != rdev {
        return Err(differs(path, "device number", attr.rdev, rdev));
    }
    if !is_upstream_build && (attr.mtime, attr.mtime_nsec) != (wanted.mtime, wanted.mtime_nsec) {
        let found = time(attr.mtime, attr.mtime_nsec);
        let wanted = time(wanted.mtime, wanted.mtime_nsec);
        return Err(differs(path, "modification time", found, wanted));
    }
    Ok(())
}

impl<B: AsRef<[u8]>> Comparison<'_, B> {
    /// Compares the inode `ino` with the source's entry: its type, its attributes, and then what it holds.
    fn entry(&mut self, ino: Ino, wanted: &Entry<'_>, path: &mut Vec<u8>) -> Result<(), VerifyError> {
        self.entries += 1;
        let attr = self.image.attr(ino).map_err(unreadable(path))?;
        let (kind, rdev) = match wanted.what {
            Payload::Directory(_) => (Kind::Directory, 0),
            Payload::Regular { .. } => (Kind::Regular, 0),
            Payload::Symlink(_) => (Kind::Symlink, 0),
            Payload::CharDevice(rdev) => (Kind::CharDevice, rdev),
            Payload::BlockDevice(rdev) => (Kind::BlockDevice, rdev),
            Payload::Fifo => (Kind::Fifo, 0),
            Payload::Socket => (Kind::Socket, 0),
        };
        if attr.kind != kind {
            return Err(differs(path, "type", format!("{:?}", attr.kind), format!("{kind:?}")));
        }

        // Upstream's builder keeps neither times nor the attributes of the root, whose path is empty here.
        let is_upstream_build = self.mode == CompareMode::Established;
        if !(is_upstream_build && path.is_empty()) {
            compare_attributes(&attr, wanted, rdev, is_upstream_build, path)?;
            self.xattrs(ino, wanted, path)?;
        }

        match wanted.what {
            Payload::Directory(entries) => self.directory(ino, entries, path),
            Payload::Symlink(target) => {
                let found = self.image.readlink(ino).map_err(unreadable(path))?;
                if found.as_bytes() != target {
                    let wanted = OsStr::from_bytes(target);
                    return Err(differs(path, "target", found.display(), wanted.display()));
                }
                Ok(())
            }
            Payload::Regular { size, content } => {
                if attr.size != size {
                    return Err(differs(path, "size", attr.size, size));
                }
                if attr.nlink != wanted.links {
                    return Err(differs(path, "link count", attr.nlink, wanted.links));
                }
                // All hard links of a source file must lead to one inode.
                if wanted.names > 1 {
                    match self.seen.insert(wanted.node, ino) {
                        Some(before) if before != ino => {
                            return Err(differs(path, "inode", ino.0, before.0));
                        }
                        // The contents were compared under the first name.
                        Some(_) => return Ok(()),
                        None => {}
                    }
                }
                self.content(ino, size, content, path)
            }
            _ => Ok(()),
        }
    }

    fn xattrs(&self, ino: Ino, wanted: &Entry<'_>, path: &[u8]) -> Result<(), VerifyError> {
        let mut found = self.image.xattrs(ino).map_err(unreadable(path))?;
        found.sort_unstable();
        let found: Vec<_> = found
            .iter()
            .map(|(name, value)| (name.as_bytes(), &value[..]))
            .collect();
        if found != wanted.xattrs {
            let wanted = format_xattrs(&wanted.xattrs);
            return Err(differs(path, "extended attributes", format_xattrs(&found), wanted));
        }
        Ok(())
    }

    /// Compares the directory `ino` with the next `left` entries of the source, which must come in the same order.
    fn directory(&mut self, ino: Ino, mut left: u64, path: &mut Vec<u8>) -> Result<(), VerifyError> {
        let image = self.image;
        for entry in image.entries(ino, 0).map_err(unreadable(path))? {
            let entry = entry.map_err(unreadable(path))?;
            if entry.name == OsStr::new(".") || entry.name == OsStr::new("..") {
                continue;
            }
            let unexpected = || differs(path, "the entry", entry.name.display(), "another or none there");
            left = left.checked_sub(1).ok_or_else(unexpected)?;
            let record = self.source.next().map_err(VerifyError::Inventory)?;
            let wanted = record.entry().map_err(VerifyError::Inventory)?;
            if wanted.name != entry.name.as_bytes() {
                return Err(unexpected());
            }

            // A name that is listed must also be found by a lookup.
            let found = image.lookup(ino, entry.name).map_err(unreadable(path))?;
            if found != Some(entry.ino) {
                let what = "an entry that is listed and not found:";
                return Err(differs(path, what, entry.name.display(), "it"));
            }

            let len = path.len();
            path.push(b'/');
            path.extend_from_slice(wanted.name);
            self.entry(entry.ino, &wanted, path)?;
            path.truncate(len);
        }

        // Any entry that the source has left is missing from the image.
        if left == 0 {
            return Ok(());
        }
        let record = self.source.next().map_err(VerifyError::Inventory)?;
        let missing = record.entry().map_err(VerifyError::Inventory)?;
        let name = OsStr::from_bytes(missing.name);
        Err(differs(path, "no entry", name.display(), "it"))
    }

    /// Checks that whole, verified chunks cover a file without gaps, and that their digests fold to `wanted`.
    fn content(&self, ino: Ino, size: u64, wanted: BodyDigest, path: &[u8]) -> Result<(), VerifyError> {
        let mut at = 0;
        let mut folded = None;
        for extent in self.image.extents(ino, 0..size).map_err(unreadable(path))? {
            let extent = extent.map_err(unreadable(path))?;
            let chunk = self
                .blobs
                .get(usize::from(extent.blob))
                .and_then(|blobs| blobs.get(&extent));
            let Some((digest, len)) = chunk else {
                return Err(differs(path, "a chunk", "that is in no blob", "its bytes"));
            };
            let whole = extent.file.start == at && extent.file.end - at == len;
            if !whole || extent.plain.end - extent.plain.start != len {
                let wanted = format!("one of {len} bytes at {at}");
                return Err(differs(path, "a piece at", extent.file.start, wanted));
            }
            at = extent.file.end;
            folded = fold(self.algorithm, folded, digest);
        }

        if at != size {
            return Err(differs(path, "bytes", at, size));
        }
        if folded != wanted {
            let hex = |digest: BodyDigest| digest.map_or_else(|| "none".to_owned(), hex::encode);
            return Err(differs(path, "content", hex(folded), hex(wanted)));
        }
        Ok(())
    }
}

fn time(seconds: i64, nanos: u32) -> String {
    format!("{seconds}.{nanos:09}")
}

fn format_xattrs(xattrs: &[(&[u8], &[u8])]) -> String {
    let one =
        |(name, value): &(&[u8], &[u8])| format!("{}={}", OsStr::from_bytes(name).display(), value.escape_ascii());
    xattrs.iter().map(one).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests;
