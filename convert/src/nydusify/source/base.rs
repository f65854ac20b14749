//! The Nydus part of an image that gets further layers. Its blobs are reused, not read.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use nydus_rafs::tree::ChunkRef;
use nydus_rafs::{Algorithm, Bootstrap, Compressor, Flags, NodeKind, Version};

use super::files::Listed;
use crate::bundle::take_bootstrap;
use crate::dictionary::Dictionary;
use crate::image::rewrite::Rewriter;
use crate::layer::{Layer, Whiteouts};
use crate::nydusify::transfer::location::Location;
use crate::nydusify::transfer::readback;
use crate::oci::Descriptor;
use crate::pack::fold;
use crate::recipe::Recipe;
use crate::tree::nodes;

/// A merged bootstrap as the lowest layer.
#[derive(Debug)]
pub(crate) struct Base {
    pub(crate) files: Listed,
    /// The settings that further layers need.
    pub(crate) recipe: Recipe,
    /// Its blobs.
    pub(crate) dictionary: Arc<Dictionary>,
    pub(crate) prefetch: Vec<PathBuf>,
    /// The other files of its bootstrap layer, with their names.
    pub(crate) members: Vec<(String, Vec<u8>)>,
}

impl Base {
    /// Reads a bootstrap layer. `wanted` supplies the settings that the image leaves open.
    pub(crate) async fn read(location: &Location, layer: &Descriptor, wanted: Recipe) -> anyhow::Result<Self> {
        let mut members = readback::members(location, layer).await?;
        let bytes = take_bootstrap(&mut members)?;
        let loading = tokio::task::spawn_blocking(move || {
            let image = Bootstrap::open(bytes)?;
            ensure!(
                !image.flags().has(Flags::TARFS),
                "an image of raw tars cannot get further layers"
            );
            let Rewriter {
                tree, recipe, prefetch, ..
            } = Rewriter::of(&image)?;

            // In RAFS v6 each blob has its own compressor, and gzip is that of referenced layers.
            let is_referenced = recipe.version == Version::V6 && recipe.compressor == Compressor::Gzip;
            let compressor = if is_referenced {
                wanted.compressor
            } else {
                recipe.compressor
            };
            let recipe = Recipe {
                compressor,
                search: wanted.search,
                ..recipe
            };

            // The image's chunks become a dictionary, so that further layers can refer to them.
            let mut dictionary = Dictionary::default();
            dictionary.add(&image, recipe)?;
            let layer = Layer::of_tree(tree, Whiteouts::None);
            let files = digest_files_and_renumber_blobs(layer, &image, &dictionary, recipe.algorithm)?;
            Ok(Self {
                files,
                recipe,
                dictionary: Arc::new(dictionary),
                prefetch,
                members,
            })
        });
        loading.await.context("the task that reads the bootstrap failed")?
    }
}

/// Makes the tree of `image` look like a converted layer: its files get digests from those of their chunks, and its
/// blobs the numbers of `dictionary`.
pub(crate) fn digest_files_and_renumber_blobs(
    mut layer: Layer,
    image: &Bootstrap<Vec<u8>>,
    dictionary: &Dictionary,
    algorithm: Algorithm,
) -> anyhow::Result<Listed> {
    let mut known = HashMap::new();
    for (blob, info) in (0..).zip(image.blobs()) {
        // Number 0 stands for the layer's own blob.
        let number = dictionary.find(info).unwrap_or(0);
        for chunk in image.chunks(blob)?.all() {
            if let Some(digest) = chunk.digest {
                known.insert(ChunkRef::new(blob, chunk.index), (number, digest));
            }
        }
    }

    // One pass over the files renumbers their blobs and folds the digests of their chunks.
    let mut digests = Vec::new();
    for id in nodes(&layer.tree) {
        let NodeKind::Regular { chunks, .. } = &mut layer.tree.node_mut(id).kind else {
            continue;
        };
        let mut body = None;
        for chunk in chunks {
            let &(number, digest) = known.get(chunk).context("the bootstrap has a chunk without a digest")?;
            chunk.blob = number;
            body = fold(algorithm, body, digest);
        }
        layer.bodies.push(id);
        digests.push(body);
    }
    Ok((layer, digests))
}
