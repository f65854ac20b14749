//! Finds the manifests that have a layer, and the repositories from which containerd has pulled them.
//!
//! If a client sets no labels, containerd passes a layer's annotations in their place. An image could so name a private
//! repository, and read it with the node's credential. So a label counts only if containerd's content store confirms
//! it. Both ways of pulling note the repository on the manifest before they unpack a layer.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use nydus_containerd::Status;
use nydus_node::containerd::Containerd;
use nydus_node::labels::{self, Content, Labels};
use nydus_registry::registry::Reference;

use super::descriptions::{self, by_manifest};
use super::{Description, PULLED_FROM, ScannedImage, was_pulled};

/// A manifest in containerd's content store.
#[derive(Debug, Clone)]
pub(crate) struct Origin {
    /// The name by which it was pulled; none if it was loaded or built here.
    pub(crate) image: Option<Reference>,
    /// The lowest first.
    pub(crate) layers: Arc<[Description]>,
}

impl Origin {
    /// Returns its repository and digest.
    pub(crate) fn identity(&self) -> (Option<String>, Option<String>) {
        (
            self.image.as_ref().map(Reference::name),
            self.layers.first().map(|layer| layer.manifest.clone()),
        )
    }

    /// Names it in a message.
    pub(crate) fn name(&self) -> String {
        match &self.image {
            Some(image) => image.to_string(),
            None => format!(
                "the loaded manifest {}",
                self.layers.first().map_or("", |it| &it.manifest)
            ),
        }
    }

    pub(crate) fn position(&self, chain_id: &str) -> Option<usize> {
        self.layers.iter().position(|layer| layer.chain_id == chain_id)
    }

    /// Whether a pull of this manifest would give the layer `chain_id` these labels.
    pub(crate) fn confirms(&self, chain_id: &str, labels: &Labels) -> bool {
        let Some(layer) = self.position(chain_id).map(|position| &self.layers[position]) else {
            return false;
        };
        self.image == labels::reference(labels)
            && labels
                .get(labels::MANIFEST_DIGEST)
                .is_none_or(|manifest| *manifest == layer.manifest)
            && labels::indexed_blob(labels).is_none_or(|blob| Some(blob) == layer.blob)
    }

    /// Whether the layer `chain_id` is announced as Nydus data, and yet is an ordinary tar that no bootstrap hides.
    pub(crate) fn is_false_data(&self, chain_id: &str) -> bool {
        let Some(layers) = self.position(chain_id).map(|position| &self.layers[position..]) else {
            return false;
        };
        let above = layers.iter().find(|layer| layer.content != Content::Data);
        let is_hidden = above.is_some_and(|layer| layer.content == Content::Bootstrap);
        layers[0].content == Content::Data && !layers[0].is_nydus_blob && !is_hidden
    }

    /// Returns the labels that say where one of its layers comes from.
    pub(crate) fn labels_of(&self, layer: &Description) -> Labels {
        let mut labels = Labels::from([(labels::MANIFEST_DIGEST.to_owned(), layer.manifest.clone())]);
        if let Some(image) = &self.image {
            labels.insert(labels::IMAGE_REF.to_owned(), image.to_string());
        }
        if let Some(blob) = &layer.blob {
            labels.insert(labels::LAYER_DIGEST.to_owned(), format!("sha256:{blob}"));
        }
        labels
    }
}

/// Returns the manifest that confirms the labels of the layer `chain_id`, if there is one. An image can forge labels
/// through its annotations, so containerd must have pulled it from the repository they name.
pub(crate) async fn of_labels(
    containerd: &Containerd,
    namespace: &str,
    chain_id: &str,
    labels: &Labels,
) -> Result<Option<Origin>, Status> {
    let Some(image) = labels::reference(labels) else {
        return Ok(None);
    };
    let manifests = match labels.get(labels::MANIFEST_DIGEST) {
        Some(digest) => vec![(digest.clone(), containerd.labels(namespace, digest).await?)],
        // Clients that know only the stargz snapshotter name no manifest.
        None => containerd
            .manifests(namespace)
            .await?
            .into_iter()
            .map(|blob| (blob.digest, blob.labels))
            .collect(),
    };
    for (digest, _) in manifests
        .iter()
        .filter(|(_, noted)| was_pulled(&image.name(), &image, noted))
    {
        let layers = descriptions::read(containerd, namespace, digest).await?.layers;
        let origin = Origin {
            image: Some(image.clone()),
            layers,
        };
        if origin.confirms(chain_id, labels) {
            return Ok(Some(origin));
        }
    }
    Ok(None)
}

/// Returns the manifests of an image record, whose index or manifest is `digest`.
pub(crate) async fn of_image(
    containerd: &Containerd,
    namespace: &str,
    name: &str,
    digest: &str,
    layers: &[Description],
) -> Result<Vec<Origin>, Status> {
    let noted = containerd.labels(namespace, digest).await?;
    let image = name.parse().ok().filter(|image| was_pulled(name, image, &noted));
    Ok(by_manifest(layers)
        .map(|layers| Origin {
            image: image.clone(),
            layers: layers.into(),
        })
        .collect())
}

/// Returns all manifests of a namespace that have the layer `chain_id`: those of `images`, and those that have no
/// record yet. The names that are being `pulled` tell where these come from.
pub(crate) async fn of_layer(
    containerd: &Containerd,
    namespace: &str,
    chain_id: &str,
    images: &[ScannedImage],
    pulled: &[Reference],
) -> Result<Vec<Origin>, Status> {
    let mut found = Vec::new();
    let mut listed = HashSet::new();
    for image in images.iter().filter(|image| image.target.namespace == namespace) {
        let layers = &image.layers;
        listed.extend(layers.iter().map(|layer| layer.manifest.clone()));
        if layers.iter().any(|layer| layer.chain_id == chain_id) {
            found.extend(of_image(containerd, namespace, &image.name, &image.target.digest, layers).await?);
        }
    }
    for manifest in containerd.manifests(namespace).await? {
        if !listed.contains(&manifest.digest) {
            let described = descriptions::read(containerd, namespace, &manifest.digest).await?;
            let is_source = |image: &&Reference| was_pulled(&image.name(), image, &manifest.labels);
            let mut names = Vec::from_iter(pulled.iter().filter(is_source).cloned().map(Some));
            if names.is_empty() {
                names.push(first_repository(&manifest.labels));
            }
            found.extend(names.into_iter().map(|image| Origin {
                image,
                layers: described.layers.clone(),
            }));
        }
    }
    found.retain(|origin| origin.position(chain_id).is_some());
    // CRI has a record for the tag of an image, and one for its digest.
    let mut seen = HashSet::new();
    found.retain(|origin| seen.insert(origin.identity()));
    Ok(found)
}

/// Returns a repository that the labels of some content name. They lack the registry's port, so it may be out of reach.
fn first_repository(labels: &HashMap<String, String>) -> Option<Reference> {
    labels.iter().find_map(|(key, repositories)| {
        format!("{}/{}", key.strip_prefix(PULLED_FROM)?, repositories.split(',').next()?)
            .parse()
            .ok()
    })
}
