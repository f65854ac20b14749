//! Loads the chunk dictionary of `--chunk-dict`, and copies its blobs to the target.

use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context as _, bail};
use nydus_rafs::{BlobInfo, Bootstrap};
use nydus_registry::registry::Reference;

use crate::dictionary::Dictionary;
use crate::nydusify::transfer::fetch::{self, NydusImages, PlatformFilter};
use crate::nydusify::transfer::location::Location;
use crate::nydusify::transfer::push::Destination;
use crate::nydusify::transfer::readback;
use crate::nydusify::transfer::store::Blobs;
use crate::oci::Descriptor;
use crate::recipe::Recipe;

/// The value of `--chunk-dict`: `bootstrap:registry:IMAGE` or `bootstrap:local:PATH`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChunkDictRef {
    /// A nydus image.
    Image(Reference),
    /// A bootstrap in a file; its blobs are in the target already.
    File(PathBuf),
}

impl FromStr for ChunkDictRef {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let form = || "expected `bootstrap:registry:IMAGE` or `bootstrap:local:PATH`".to_owned();
        let rest = text.strip_prefix("bootstrap:").ok_or_else(form)?;
        match rest.split_once(':') {
            Some(("registry", image)) => Ok(Self::Image(image.parse().map_err(|error| format!("{error}"))?)),
            Some(("local", path)) if !path.is_empty() => Ok(Self::File(path.into())),
            _ => Err(form()),
        }
    }
}

/// A chunk dictionary and its location.
#[derive(Debug, Clone)]
pub struct ChunkDict {
    /// The image or file.
    pub named: ChunkDictRef,
    /// The location of the image; `None` for a file.
    pub place: Option<Location>,
}

impl ChunkDict {
    /// Reads the chunk dictionary from a Nydus image or a bootstrap file. Its chunk settings must agree with `recipe`.
    pub(super) async fn load(&self, recipe: Recipe) -> anyhow::Result<Dictionary> {
        let image = match (&self.named, &self.place) {
            (ChunkDictRef::Image(name), Some(location)) => {
                let host_platform = PlatformFilter::of(false, &[]);
                let (found, _) = fetch::manifests(location, name.target(), &host_platform, NydusImages::Include)
                    .await
                    .with_context(|| format!("reading the chunk dictionary {name}"))?;
                let layer = found
                    .iter()
                    .filter_map(|found| found.manifest.layers.last())
                    .find(|layer| layer.is_nydus());
                let Some(layer) = layer else {
                    bail!("the chunk dictionary {name} is not a nydus image")
                };
                readback::bootstrap(location, layer).await?
            }
            (ChunkDictRef::File(path), _) => {
                let bytes = crate::image::read(path).with_context(|| format!("reading {}", path.display()))?;
                Bootstrap::open(bytes).with_context(|| format!("reading {}", path.display()))?
            }
            (ChunkDictRef::Image(name), None) => bail!("no registry is configured for the chunk dictionary {name}"),
        };
        let mut dictionary = Dictionary::default();
        dictionary.add(&image, recipe).context("using the chunk dictionary")?;
        Ok(dictionary)
    }

    /// Ensures that the target has a blob of the dictionary, and returns its descriptor.
    pub(super) async fn copy_blob(
        &self,
        info: &BlobInfo,
        destination: &Destination,
        work_dir: &std::path::Path,
    ) -> anyhow::Result<Descriptor> {
        let digest = format!("sha256:{}", info.id);
        let origin = self.place.clone().map(Blobs::Beside);

        // `place` is where to copy the blob from. With `None`, the target must have it already.
        let place = match (&origin, &destination.store) {
            // The dictionary's own blobs may be in the store.
            (Some(_), Some(store)) if store.bucket.size(info.id.as_str()).await?.is_some() => None,
            _ => origin.as_ref(),
        };
        let location = place.cloned().unwrap_or_else(|| destination.blobs());
        let size = location.size(&digest).await.with_context(|| {
            format!(
                "blob {digest} of the chunk dictionary is not in {location}; name the dictionary as \
                 bootstrap:registry:IMAGE"
            )
        })?;
        let blob = Descriptor::blob(&digest, size);
        if let Some(origin) = place {
            destination
                .copy_data(origin, &blob, work_dir)
                .await
                .with_context(|| format!("copying blob {digest}"))?;
        }
        Ok(blob)
    }
}
