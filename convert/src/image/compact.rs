//! `nydus-image compact`: drops unreferenced chunks and merges small blobs.
//!
//! Chunks are verified and copied as stored. Dictionary blobs are left unchanged, and so are blobs whose chunks cannot
//! be copied individually: batched and encrypted blobs, and original layers.

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::time::Instant;

use anyhow::Context as _;
use nydus_rafs::blob::format::features;
use nydus_rafs::blob::write::{Form, Options};
use nydus_rafs::tree::ChunkRef;
use nydus_rafs::{BlobId, BlobInfo, Bootstrap, Chunk, Version};
use nydus_registry::Backend;

use super::contents::Contents;
use super::copy::Copy;
use super::report::{Report, Trace};
use super::rewrite::Rewriter;

/// The alignment of plain offsets.
const PAGE: u64 = 4096;

/// Features of blobs whose chunks cannot be copied individually.
const IMMUTABLE: u32 = features::BATCH
    | features::ENCRYPTED
    | features::ZRAN
    | features::SEPARATE
    | features::TARFS
    | features::EXTERNAL
    | features::CHUNKDICT_GENERATED;

/// The thresholds of compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, smart_default::SmartDefault)]
pub struct Limits {
    /// Blobs with a lower percentage in use are rewritten; 0 disables this.
    pub min_used_ratio: u64,
    /// Blobs below this many bytes are merged.
    #[default(10 << 20)]
    pub compact_blob_size: u64,
    /// The maximum size of a merged blob, in bytes.
    #[default(100 << 20)]
    pub max_compact_size: u64,
    /// Images with fewer blobs are skipped.
    pub layers_to_compact: usize,
}

/// The properties of a blob that [`plan`] needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Candidate {
    /// Stored bytes that files use.
    used: u64,
    /// All stored bytes of its chunks.
    size: u64,
    /// Compressor and digest algorithm, which merged blobs must share; `None` if the blob cannot be rewritten.
    kind: Option<(u32, u32)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Keep,
    Drop,
    /// Its chunks move into the new blob that replaces the blob with this index.
    Into(usize),
}

/// Decides the action for each blob.
fn plan(blobs: &[Candidate], limits: Limits) -> Vec<Action> {
    if blobs.len() < limits.layers_to_compact {
        return vec![Action::Keep; blobs.len()];
    }

    // An unused blob is dropped, and an underused one is rewritten with only its used chunks.
    let mut actions = Vec::new();
    let mut small = Vec::new();
    for (index, blob) in blobs.iter().enumerate() {
        let underused = blob.used * 100 < limits.min_used_ratio * blob.size;
        actions.push(match blob.kind {
            _ if blob.used == 0 => Action::Drop,
            // Only a blob that may be rewritten has a `kind`, which is its compressor and digest algorithm.
            Some(_) if underused => Action::Into(index),
            _ => Action::Keep,
        });
        let size = if underused { blob.used } else { blob.size };
        if let Some(kind) = blob.kind
            && blob.used > 0
            && size < limits.compact_blob_size
        {
            small.push((kind, size, index));
        }
    }

    // Small blobs of one kind are merged, smallest first. `open` is the group being filled: its kind, its first blob
    // and its size.
    small.sort_unstable();
    let mut open: Option<((u32, u32), usize, u64)> = None;
    for (kind, _, index) in small {
        open = match open {
            Some((same, leader, size)) if same == kind && size + blobs[index].used <= limits.max_compact_size => {
                actions[leader] = Action::Into(leader);
                actions[index] = Action::Into(leader);
                Some((kind, leader, size + blobs[index].used))
            }
            _ => Some((kind, index, blobs[index].used)),
        };
    }
    actions
}

/// The arguments of [`compact`].
#[derive(Debug)]
pub struct Request<'r> {
    /// The backend that holds the blobs.
    pub backend: &'r Backend,
    /// The directory for new blobs, which are named by digest.
    pub blob_dir: &'r Path,
    /// The file for the new bootstrap.
    pub output: &'r Path,
    /// The bootstrap of an image whose blobs are left unchanged.
    pub dictionary: Option<&'r Path>,
    /// The thresholds.
    pub limits: Limits,
}

/// Drops an image's unused blobs, rewrites underused ones and merges small ones. Returns `None` if there is nothing to
/// do.
///
/// # Errors
///
/// If the image or a blob is damaged or missing, or the result cannot be written.
pub fn compact(image: Bootstrap<Vec<u8>>, request: &Request<'_>) -> anyhow::Result<Option<Report>> {
    let start = Instant::now();
    let mut trace = Trace::default();
    let mut rewriter = Rewriter::of(&image)?;

    // Blobs that are shared with the chunk dictionary must not be rewritten.
    let dictionary = request.dictionary.map(super::open).transpose()?;
    let shared: HashSet<&BlobId> = dictionary
        .iter()
        .flat_map(Bootstrap::blobs)
        .map(|blob| &blob.id)
        .collect();

    let (candidates, chunks) = survey(&image, &rewriter, &shared)?;
    trace.took("load_tree_from_bootstrap", start.elapsed());

    let actions = plan(&candidates, request.limits);
    if actions.iter().all(|&action| action == Action::Keep) {
        return Ok(None);
    }

    let writing = Instant::now();
    let infos = image.blobs().to_vec();
    let version = rewriter.recipe.version;
    let mut contents = Contents::open(image, request.backend)?;
    let Compacted { blobs, moves } = write_blobs(&mut contents, &infos, &chunks, &actions, version, request.blob_dir)?;

    rewriter.remap(|from| moves.get(&from).copied())?;
    let path = rewriter.write(request.output, &blobs)?;
    trace.took("compact", writing.elapsed());

    let ids: Vec<BlobId> = blobs.into_iter().map(|(info, _)| info.id).collect();
    Ok(Some(Report::new(Some(&path), &ids, rewriter.recipe, trace)))
}

/// Returns each blob's description for [`plan`], and its chunks that files still refer to.
fn survey(
    image: &Bootstrap<Vec<u8>>,
    rewriter: &Rewriter,
    shared: &HashSet<&BlobId>,
) -> anyhow::Result<(Vec<Candidate>, Vec<Vec<Chunk>>)> {
    let mut used = HashSet::new();
    rewriter.each_chunk(|chunk| {
        used.insert(chunk);
    });
    let mut candidates = Vec::new();
    let mut chunks = Vec::new();
    for (number, info) in (0..).zip(image.blobs()) {
        let table = image.chunks(number)?;
        let is_used = |chunk: &&Chunk| used.contains(&ChunkRef::new(number, chunk.index));
        let own: Vec<Chunk> = table.all().iter().filter(is_used).cloned().collect();
        candidates.push(candidate(info, &own, shared.contains(&info.id)));
        chunks.push(own);
    }
    Ok((candidates, chunks))
}

/// The blobs of a compacted image.
struct Compacted {
    blobs: Vec<(BlobInfo, Vec<Chunk>)>,
    /// The new place of each chunk. A kept blob needs it too, because its number may change.
    moves: HashMap<ChunkRef, ChunkRef>,
}

/// Carries out the action of each blob. `chunks` has the used chunks of each.
fn write_blobs(
    contents: &mut Contents,
    infos: &[BlobInfo],
    chunks: &[Vec<Chunk>],
    actions: &[Action],
    version: Version,
    blob_dir: &Path,
) -> anyhow::Result<Compacted> {
    let mut blobs: Vec<(BlobInfo, Vec<Chunk>)> = Vec::new();
    let mut moves: HashMap<ChunkRef, ChunkRef> = HashMap::new();
    for (index, info) in infos.iter().enumerate() {
        let to = u16::try_from(blobs.len()).context("too many blobs")?;
        let members: Vec<u16> = match actions[index] {
            Action::Keep => {
                for chunk in &chunks[index] {
                    let from = ChunkRef::new(u16::try_from(index)?, chunk.index);
                    moves.insert(from, ChunkRef { blob: to, ..from });
                }
                blobs.push((info.clone(), chunks[index].clone()));
                continue;
            }
            // Blobs that are merged name the same leader, and their new blob is written once, in the leader's turn.
            action @ Action::Into(leader) if leader == index => (0..)
                .zip(actions)
                .filter(|&(_, other)| *other == action)
                .map(|(number, _)| number)
                .collect(),
            Action::Drop | Action::Into(_) => continue,
        };

        // The used chunks of all members are copied into one new blob.
        let chunks = || {
            members
                .iter()
                .flat_map(|&blob| chunks[usize::from(blob)].iter().map(move |chunk| (blob, chunk)))
        };
        let aligned = chunks().all(|(_, chunk)| chunk.plain.start.is_multiple_of(PAGE));
        let options = Options {
            version,
            aligned,
            ..Options::new(Form::Plain, info.compressor, info.algorithm)
        };
        let mut copy = Copy::begin(contents, options, blob_dir)?;
        for (blob, chunk) in chunks() {
            let from = ChunkRef::new(blob, chunk.index);
            let chunk = copy.copy_chunk(from)?;
            moves.insert(from, ChunkRef { blob: to, chunk });
        }
        blobs.push(copy.finish()?);
    }
    Ok(Compacted { blobs, moves })
}

/// Describes a blob for [`plan`]. One that is shared with the chunk dictionary must not be rewritten.
fn candidate(info: &BlobInfo, used_chunks: &[Chunk], is_shared: bool) -> Candidate {
    let used = used_chunks
        .iter()
        .map(|chunk| chunk.stored.end - chunk.stored.start)
        .sum();
    let fixed = info.features & IMMUTABLE != 0 || is_shared;
    let kind = (!fixed).then_some((info.compressor.code(), info.algorithm.code()));
    // The chunk table does not count as data.
    let size = info.table.as_ref().map_or(info.stored_size, |table| table.stored.start);
    Candidate {
        used,
        size: size.max(used),
        kind,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blob(used: u64, size: u64) -> Candidate {
        Candidate {
            used,
            size,
            kind: Some((0, 0)),
        }
    }

    #[test]
    fn plan_merges_rewrites_and_drops_blobs() {
        use Action::{Drop, Into, Keep};
        let limits = Limits {
            min_used_ratio: 50,
            compact_blob_size: 100,
            max_compact_size: 150,
            layers_to_compact: 2,
        };
        let fixed = |used, size| Candidate {
            kind: None,
            ..blob(used, size)
        };
        let other = |used, size| Candidate {
            kind: Some((3, 0)),
            ..blob(used, size)
        };
        let cases: [(&str, &[Candidate], &[Action]); 9] = [
            ("one blob is too few", &[blob(1, 99)], &[Keep]),
            ("large ones stay", &[blob(100, 100), blob(500, 500)], &[Keep, Keep]),
            (
                "small ones go together, into the smallest",
                &[blob(60, 60), blob(50, 50)],
                &[Into(1), Into(1)],
            ),
            (
                "no more than fits",
                &[blob(90, 90), blob(70, 70), blob(80, 80)],
                &[Keep, Into(1), Into(1)],
            ),
            (
                "a single small one stays",
                &[blob(60, 60), blob(500, 500)],
                &[Keep, Keep],
            ),
            (
                "unused blobs are dropped",
                &[blob(0, 500), fixed(0, 10), blob(500, 500)],
                &[Drop, Drop, Keep],
            ),
            (
                "underused blobs are rewritten",
                &[blob(249, 500), blob(250, 500)],
                &[Into(0), Keep],
            ),
            (
                "and merged if little is left",
                &[blob(20, 500), blob(60, 60)],
                &[Into(0), Into(0)],
            ),
            (
                "immutable and unlike blobs stay",
                &[fixed(1, 90), blob(60, 60), other(5, 5)],
                &[Keep, Keep, Keep],
            ),
        ];
        for (name, blobs, expected) in cases {
            assert_eq!(plan(blobs, limits), expected, "{name}");
        }
    }
}
