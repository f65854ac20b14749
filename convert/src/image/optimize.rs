//! `nydus-image optimize`: copies the chunks that an image reads at startup into a separate blob, and points the files
//! to it.
//!
//! nydusd fetches that blob first, in few requests. Every copied chunk is verified. Chunks of original layers, batches
//! and encrypted blobs are decoded, and encrypted data is encrypted again with a new key.

use std::collections::HashMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context as _, bail};
use nydus_rafs::blob::format::features;
use nydus_rafs::blob::write::Form;
use nydus_rafs::tree::ChunkRef;
use nydus_rafs::{BlobId, BlobInfo, Bootstrap, Chunk, Compressor, Flags, NodeKind, Version};
use nydus_registry::Backend;

use super::contents::Contents;
use super::copy::Copy;
use super::report::{Report, Trace};
use super::rewrite::Rewriter;
use crate::prefetch::file_list::PrefetchFile;
use crate::recipe::Recipe;

/// The arguments of [`optimize`].
#[derive(Debug)]
pub struct Request<'r> {
    /// The backend that holds the blobs.
    pub backend: &'r Backend,
    /// The files to prefetch, in order.
    pub hot: &'r [PrefetchFile],
    /// The directory for the new blob, which is named by digest.
    pub blob_dir: &'r Path,
    /// The file for the new bootstrap.
    pub output: &'r Path,
}

/// Copies the chunks of the prefetch files into one new blob, so that a start reads them in sequence, and rewrites the
/// bootstrap. The new blob is the image's last, and is omitted if it would not help.
///
/// # Errors
///
/// If the image or a blob is damaged or missing, or the result cannot be written.
pub fn optimize(image: Bootstrap<Vec<u8>>, request: &Request<'_>) -> anyhow::Result<Report> {
    let start = Instant::now();
    let mut trace = Trace::default();
    if image.flags().has(Flags::TARFS) {
        bail!("cannot optimize a raw tar image: convert it without tar-tarfs");
    }

    let mut rewriter = Rewriter::of(&image)?;
    let (mut selected, whole) = select_chunks(&rewriter, request.hot);
    // Chunks that are already in a prefetch blob stay there.
    selected.retain(|from| {
        image
            .blobs()
            .get(usize::from(from.blob))
            .is_none_or(|blob| !blob.has(features::PREFETCH_BLOB))
    });
    let mut blobs: Vec<(BlobInfo, Vec<Chunk>)> = Vec::new();
    for (number, info) in (0..).zip(image.blobs()) {
        blobs.push((info.clone(), image.chunks(number)?.all().to_vec()));
    }
    trace.took("load_tree_from_bootstrap", start.elapsed());

    let writing = Instant::now();
    let number = u16::try_from(blobs.len()).context("too many blobs")?;
    let mut contents = Contents::open(image, request.backend)?;
    let mut moves: HashMap<ChunkRef, ChunkRef> = HashMap::new();
    if selected.is_empty() {
        tracing::warn!("no blob written: the prefetch files are not in the image, or already optimized");
    } else {
        // The new blob is encrypted if any of its sources is, and aligned if all of its chunks were.
        let encrypt = selected
            .iter()
            .any(|from| blobs[usize::from(from.blob)].0.cipher.is_some());
        let aligned = |from: &ChunkRef| Some(contents.chunk_at(*from)?.plain.start.is_multiple_of(4096));
        let aligned = selected.iter().all(|from| aligned(from).unwrap_or(true));
        let options = recipe(rewriter.recipe, encrypt, aligned).options(Form::Plain)?;
        let mut copy = Copy::begin(&mut contents, options, request.blob_dir)?;
        for from in selected {
            let chunk = copy.copy_chunk(from)?;
            moves.insert(from, ChunkRef { blob: number, chunk });
        }
        let (mut info, chunks) = copy.finish()?;
        info.features |= features::PREFETCH_BLOB;
        if blobs.iter().any(|(blob, _)| blob.id == info.id) {
            tracing::warn!(blob = %info.id, "image unchanged: the prefetch files cover this whole blob");
            moves.clear();
        } else {
            blobs.push((info, chunks));
        }
    }

    // Other files with the same chunks use the new blob too.
    rewriter.remap(|from| Some(moves.get(&from).copied().unwrap_or(from)))?;

    // The files that were listed without ranges go to the front of the bootstrap's prefetch table.
    rewriter.prepend_to_prefetch_table(whole);
    let path = rewriter.write(request.output, &blobs)?;
    trace.took("optimize", writing.elapsed());
    let ids: Vec<BlobId> = blobs.into_iter().map(|(info, _)| info.id).collect();
    Ok(Report::new(Some(&path), &ids, rewriter.recipe, trace))
}

/// Returns the settings of the new blob: the image's, with zstd instead of gzip, which only original layers use.
fn recipe(image: Recipe, encrypt: bool, aligned: bool) -> Recipe {
    let compressor = if image.compressor == Compressor::Gzip {
        Compressor::Zstd
    } else {
        image.compressor
    };
    Recipe {
        compressor,
        encrypt,
        aligned: aligned || image.version == Version::V6,
        ..image
    }
}

/// Returns the chunks to prefetch, deduplicated and in list order, and the files that are listed whole.
fn select_chunks(image: &Rewriter, files: &[PrefetchFile]) -> (Vec<ChunkRef>, Vec<PathBuf>) {
    let mut selected = Vec::new();
    let mut seen = std::collections::HashSet::new();
    let mut whole = Vec::new();
    let chunk_size = u64::from(image.recipe.chunk_size);
    for file in files {
        let node = image.tree.find(&file.path).map(|id| &image.tree.node(id).kind);
        let Some(NodeKind::Regular { size, chunks }) = node else {
            tracing::warn!(path = %file.path.display(), "prefetch file skipped: not in the image");
            continue;
        };
        for (&chunk, at) in chunks.iter().zip((0..).step_by(chunk_size as usize)) {
            let bytes: Range<u64> = at..size.to_owned().min(at + chunk_size);
            if file.needs(&bytes) && seen.insert(chunk) {
                selected.push(chunk);
            }
        }
        if file.ranges.is_none() {
            whole.push(file.path.clone());
        }
    }
    (selected, whole)
}
