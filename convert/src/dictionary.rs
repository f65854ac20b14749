//! Chunk dictionaries: chunks in the blobs of other images, which a new blob need not store again.

use std::cmp::Reverse;
use std::collections::HashMap;

use anyhow::Context as _;
use nydus_rafs::blob::format::features;
use nydus_rafs::tree::ChunkRef;
use nydus_rafs::{BlobInfo, Bootstrap, Chunk, Digest, FormatError};

use crate::bootstrap::Blob;
use crate::recipe::Recipe;

mod generate;

pub(crate) use generate::DictionaryBuilder;

/// The limit of RAFS v6.
const MAX_BLOBS: usize = 254;
/// The blobs of an earlier version that an image may name beyond one for each layer.
const SPARE_BLOBS: usize = 32;
/// An earlier version's blob is not named if that version uses less of it, in percent.
const MIN_USE: u64 = 5;

/// An error in using an image as a chunk dictionary.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DictionaryError {
    /// Its tables cannot be read.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// Its chunk settings differ.
    #[error("its {what} is {found}, expected {wanted}: build image and dictionary with the same settings")]
    Unlike {
        /// The setting.
        what: &'static str,
        /// The dictionary's value.
        found: String,
        /// The value of the new image, or of the images added earlier.
        wanted: String,
    },
    /// One of its blobs still has the placeholder ID.
    #[error("its blob has no ID: rename the bootstrap, or the blob that contains it, to the blob's digest")]
    Nameless,
    /// No image was given.
    #[error("a dictionary needs at least one image")]
    Empty,
}

/// Existing blobs and an index of their chunks.
///
/// In a layer's chunk references, blob 0 is the blob being built and `n + 1` is blob `n` of the dictionary.
#[derive(Debug, Default)]
pub(crate) struct Dictionary {
    blobs: Vec<DictionaryBlob>,
    /// Keyed by digest and plain length.
    chunks: HashMap<(Digest, u64), ChunkRef>,
    /// It was made by [`DictionaryBuilder`] or by upstream's, and so is no link in a chain of versions.
    is_generated: bool,
}

/// A blob of the dictionary.
#[derive(Debug, Clone)]
pub(crate) struct DictionaryBlob {
    /// Its entry in the blob table.
    pub info: BlobInfo,
    /// The chunks that the dictionary's image refers to.
    pub chunks: Vec<Chunk>,
}

impl DictionaryBlob {
    /// Returns its entry for a bootstrap.
    pub(crate) fn entry(&self) -> Blob<'_> {
        Blob::new(&self.info, &self.chunks)
    }

    /// Returns the plain bytes of its listed chunks, each in whole blocks as in the blob's plain size.
    fn used(&self) -> u64 {
        self.chunks
            .iter()
            .map(|chunk| chunk.plain_len().next_multiple_of(4096))
            .sum()
    }
}

/// Checks that an image has the RAFS version and chunk size of `recipe`.
fn check_compatible<B: AsRef<[u8]>>(image: &Bootstrap<B>, recipe: Recipe) -> Result<(), DictionaryError> {
    let pairs = [
        (
            "RAFS version",
            u32::from(image.version()),
            u32::from(recipe.version.number()),
        ),
        ("chunk size", image.chunk_size(), recipe.chunk_size),
    ];
    match pairs.into_iter().find(|(_, found, wanted)| found != wanted) {
        Some((what, found, wanted)) => Err(DictionaryError::Unlike {
            what,
            found: found.to_string(),
            wanted: wanted.to_string(),
        }),
        None => Ok(()),
    }
}

impl Dictionary {
    /// Returns the entries of the blobs with these numbers, of which 0 is a layer's `own` blob.
    pub(crate) fn entries<'b>(&'b self, numbers: Vec<u16>, own: Option<&Blob<'b>>) -> anyhow::Result<Vec<Blob<'b>>> {
        let entry = |number: u16| match number.checked_sub(1) {
            None => own.cloned().context("a file refers to a blob without data"),
            Some(known) => Ok(self.blobs()[usize::from(known)].entry()),
        };
        numbers.into_iter().map(entry).collect()
    }

    /// Adds the blobs of an image that are not in the dictionary yet.
    ///
    /// # Errors
    ///
    /// If the image's RAFS version or chunk size differs from `recipe`.
    pub(crate) fn add<B: AsRef<[u8]>>(&mut self, image: &Bootstrap<B>, recipe: Recipe) -> Result<(), DictionaryError> {
        check_compatible(image, recipe)?;
        for (index, info) in image.blobs().iter().enumerate() {
            if self.find(info).is_some() {
                continue;
            }
            if info.algorithm != recipe.algorithm {
                tracing::warn!(
                    blob = %info.id,
                    "the chunk dictionary uses another digest algorithm; no chunks are shared"
                );
            }
            self.is_generated |= info.has(features::CHUNKDICT_GENERATED)
                || image.lookup(image.root(), info.id.as_str().as_ref())?.is_some();
            let chunks = image.chunks(u16::try_from(index).unwrap_or(u16::MAX))?.all().to_vec();
            self.push(DictionaryBlob {
                info: info.clone(),
                chunks,
            });
        }
        Ok(())
    }

    /// Adds the blobs of `other` that an image of so many `layers` should name.
    ///
    /// Each version in a chain adds blobs to those of the one before. So those of which the least is used are left out,
    /// and the new image stores their chunks again.
    pub(crate) fn add_most_used(&mut self, other: &Self, layers: usize) {
        let mut blobs = Vec::from_iter(other.blobs.iter().enumerate());
        if !other.is_generated {
            blobs.retain(|(_, blob)| blob.used() >= blob.info.plain_size / 100 * MIN_USE);
            blobs.sort_by_cached_key(|(_, blob)| Reverse(blob.used()));
            blobs.truncate((layers + SPARE_BLOBS).min(MAX_BLOBS.saturating_sub(layers)));
            blobs.sort_by_key(|(position, _)| *position);
        }
        for (_, blob) in blobs {
            if self.find(&blob.info).is_none() {
                self.push(blob.clone());
            }
        }
    }

    fn push(&mut self, blob: DictionaryBlob) {
        let number = u16::try_from(self.blobs.len() + 1).unwrap_or(u16::MAX);
        for chunk in &blob.chunks {
            if let Some(digest) = chunk.digest {
                let place = ChunkRef::new(number, chunk.index);
                self.chunks.entry((digest, chunk.plain_len())).or_insert(place);
            }
        }
        self.blobs.push(blob);
    }

    /// Returns the blobs.
    pub(crate) fn blobs(&self) -> &[DictionaryBlob] {
        &self.blobs
    }

    /// Returns the number of a blob in a layer's chunk references.
    pub(crate) fn find(&self, info: &BlobInfo) -> Option<u16> {
        let position = self.blobs.iter().position(|blob| blob.info.id == info.id)?;
        u16::try_from(position + 1).ok()
    }

    /// Looks up a chunk.
    pub(crate) fn get(&self, digest: Digest, plain_len: usize) -> Option<ChunkRef> {
        self.chunks.get(&(digest, plain_len as u64)).copied()
    }
}
