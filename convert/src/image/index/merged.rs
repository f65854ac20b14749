//! The files of an image, from the indexes of its layers.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use nydus_host::private;
use nydus_rafs::blob::table::BlobTable;
use nydus_rafs::blob::write::{Form, Sealed};
use nydus_rafs::{Algorithm, BlobInfo, Chunk, Compressor, Programs32, Tree};

use super::format::CHUNK_SIZE;
use super::{BOOTSTRAP, Source, create, read};
use crate::bootstrap::{self, Blob, Style};
use crate::layer::{Layer, Rules};
use crate::overlay;
use crate::prefetch::predict::{self, Command, Notes};
use crate::recipe::Recipe;

/// Indexes that are read at once.
const THREADS: usize = 3;

type LayerBlob = (BlobInfo, Vec<Chunk>);

pub(crate) struct Merged {
    tree: Tree,
    /// By their numbers in the tree.
    blobs: Vec<LayerBlob>,
}

impl Merged {
    /// Merges layers, lowest first, and writes their chunk tables into the directory `output`. The files of the lowest
    /// `base` layers are left to overlayfs.
    pub(crate) fn of(sources: &[Source], base: usize, output: &Path) -> anyhow::Result<Self> {
        ensure!(
            u16::try_from(sources.len()).is_ok(),
            "at most 65,535 layers can be merged"
        );
        ensure!(base == 0 || base < sources.len(), "no layer is above the base");
        let (layers, mut blobs): (Vec<_>, Vec<_>) = load_all(sources, output)?.into_iter().unzip();
        // A layer that occurs twice uses the blob of its first occurrence.
        let mut first = HashMap::new();
        let numbered = (0..).zip(sources);
        let canonical = Vec::from_iter(numbered.map(|(number, source)| *first.entry(source.layer).or_insert(number)));

        // The image lists only the blobs that the merged tree still refers to.
        let mut tree = overlay::merge_above(layers, base)?.tree;
        let numbers = bootstrap::number_blobs(&mut tree, &canonical, &[]);
        let used: Option<_> = numbers
            .into_iter()
            .map(|number| blobs[usize::from(number)].take())
            .collect();
        Ok(Self {
            tree,
            blobs: used.context("a file refers to a layer without data")?,
        })
    }

    fn entries(&self) -> Vec<Blob<'_>> {
        Vec::from_iter(self.blobs.iter().map(|(info, chunks)| Blob::new(info, chunks)))
    }

    /// Writes the bootstrap into the directory `output`.
    pub(crate) fn write(&self, prefetch: &[PathBuf], output: &Path) -> anyhow::Result<()> {
        let recipe = Recipe {
            compressor: Compressor::Gzip,
            algorithm: Algorithm::Sha256,
            ..Recipe::default()
        };
        let style = Style {
            merged: true,
            ..Style::default()
        };
        let mut boot = bootstrap::write(output, &self.tree, &self.entries(), recipe, prefetch, style)?;
        let path = output.join(BOOTSTRAP);
        let written = create(&path).and_then(|mut file| io::copy(&mut boot.read()?, &mut file));
        written.with_context(|| format!("writing {}", path.display()))?;
        // No layer may be skipped for a bootstrap that nydusd would refuse.
        crate::image::open(&path).map(drop)
    }

    /// Predicts the files that `command` reads at its start. `tables` is the directory of the chunk tables.
    pub(crate) fn into_startup_files(
        mut self,
        command: &Command,
        tables: &Path,
        notes: &mut Notes,
        mut read: impl FnMut(&BlobInfo, Range<u64>) -> anyhow::Result<Vec<u8>>,
    ) -> anyhow::Result<Vec<PathBuf>> {
        // A merge keeps no seek points in memory.
        for (info, chunks) in &mut self.blobs {
            let path = table_path(tables, info);
            let file = std::fs::read(&path).with_context(|| format!("reading {}", path.display()))?;
            for (chunk, placed) in chunks.iter_mut().zip(BlobTable::of_file(info, &file)?.chunks()) {
                *chunk = Chunk {
                    digest: chunk.digest,
                    ..placed.clone()
                };
            }
        }
        let mut read = |number: usize, range: Range<u64>| read(&self.blobs[number].0, range).map(Some);
        predict::from_blobs(&self.tree, &self.entries(), CHUNK_SIZE, command, &mut read, notes)
    }
}

fn table_path(directory: &Path, info: &BlobInfo) -> PathBuf {
    directory.join(BlobTable::file_name(&info.table_object()))
}

/// A pull waits for this, so the largest indexes get threads of their own.
fn load_all(sources: &[Source], output: &Path) -> anyhow::Result<Vec<(Layer, Option<LayerBlob>)>> {
    let load_at = |at: usize| {
        let rules = if at == 0 { Rules::Lowest } else { Rules::Upper };
        load(&sources[at], rules, output).with_context(|| format!("layer sha256:{}", sources[at].layer))
    };
    // Two occurrences of a layer write the same file.
    let mut seen = HashSet::new();
    let mut largest = Vec::from_iter((0..sources.len()).filter(|at| seen.insert(sources[*at].layer)));
    largest.sort_by_cached_key(|at| Reverse(sources[*at].path.metadata().map_or(0, |file| file.len())));
    largest.truncate(THREADS);

    std::thread::scope(|scope| {
        let mut threads = HashMap::new();
        for at in largest {
            threads.insert(
                at,
                std::thread::Builder::new().spawn_scoped(scope, move || load_at(at))?,
            );
        }
        let result = |at| match threads.remove(&at) {
            Some(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            None => load_at(at),
        };
        (0..sources.len()).map(result).collect()
    })
}

/// Returns a layer's tree and blob, and writes its chunk table.
fn load(source: &Source, rules: Rules, output: &Path) -> anyhow::Result<(Layer, Option<LayerBlob>)> {
    let index = read(&source.path)?;
    ensure!(
        (index.layer(), index.diff_id()) == (source.layer, source.diff_id),
        "its index is that of another layer"
    );
    let (mut layer, reference) = index.unpack(rules)?;
    // An index of 0.2.0 notes no programs, and the bootstrap may leave this layer's files to overlayfs.
    let loaders = Programs32::of_loaders(|path| layer.tree.find(path).is_some());
    layer.tree.programs32 |= loaders;

    let mut table = Vec::new();
    let mut sealed = Sealed::reference_with(&mut table, Form::Plain, reference, Compressor::None)?;
    let Some(info) = sealed.info().cloned() else {
        return Ok((layer, None));
    };
    let chunks = sealed.take_chunks();
    let file = BlobTable::to_file(&info, &table)?;
    drop(table);
    BlobTable::of_file(&info, &file)?;
    let path = table_path(output, &info);
    private::write(&path, file).with_context(|| format!("writing {}", path.display()))?;
    Ok((layer, Some((info, chunks))))
}
