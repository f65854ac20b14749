//! Checks the repository from which a Nydus image is read.
//!
//! If a client sets no labels, containerd passes a layer's annotations in their place. An image could so name a private repository, and
//! read it with the node's credential. A new bootstrap is therefore marked until containerd's records confirm its repository. Bootstraps of
//! earlier releases have no mark: the image that would confirm them may be gone.

use std::path::PathBuf;
use std::{fs, io};

use nydus_host::private;
use nydus_registry::registry::Reference;

use super::Unproved;
use crate::labels::{self, Content, Layer};
use crate::names::name_of;
use crate::repositories::ScannedImage;
use crate::snapshots::{Inner, Result, Snapshots};
use crate::status::SnapshotError;

impl Inner {
    fn unconfirmed_mark(&self, id: u64) -> PathBuf {
        self.layout.snapshot(id).join("unconfirmed")
    }

    pub(in crate::snapshots) fn mark_unconfirmed(&self, id: u64, layer: &Layer) -> Result<()> {
        if layer.content != Content::Bootstrap || layer.image.is_none() {
            return Ok(());
        }
        let mark = self.unconfirmed_mark(id);
        private::write(&mark, "").map_err(SnapshotError::io("creating", &mark))
    }
}

impl Snapshots {
    /// Fails if the images with this bootstrap have not come from the repository in its labels. `known` may be outdated.
    pub(super) async fn confirm_repository(&self, layer: &Unproved, known: &[ScannedImage]) -> Result<()> {
        let Some(labelled) = labels::reference(&layer.record.labels) else { return Ok(()) };
        let id = layer.record.id;
        let recorded = self.blocking(move |inner| {
            inner.unconfirmed_mark(id).exists().then(|| inner.meta.repositories(id)).transpose()
        });
        let Some(recorded) = recorded.await? else { return Ok(()) };
        let repository = name_of(&labelled);
        if !recorded.iter().any(|pulled| pulled.name == repository) && !layer.has_image_in(&repository, known) {
            let repositories = self.inner.daemons.repositories();
            // The mark stays, and the next start asks again.
            let Ok(images) = repositories.current_images().await else { return Ok(()) };
            let holders = layer.holders(&images);
            // Without any image, the caller keeps records of its own, as BuildKit does.
            let mut is_confirmed = holders.is_empty() || layer.has_image_in(&repository, &images);
            for (image, _) in holders {
                is_confirmed = is_confirmed || repositories.was_pulled(image, &labelled).await?;
            }
            if !is_confirmed {
                return Err(layer.forgery(&repository, &images));
            }
        }
        let mark = self.inner.unconfirmed_mark(id);
        self.blocking(move |_| match fs::remove_file(&mark) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(SnapshotError::io("removing", &mark)(error)),
            _ => Ok(()),
        })
        .await
    }

    /// Fails if an image of `namespace` would get unverified data from a registry other than its own.
    pub(super) async fn require_one_registry(
        &self,
        layer: &Unproved,
        images: &[ScannedImage],
        namespace: Option<&str>,
    ) -> Result<()> {
        let repositories = self.inner.daemons.repositories();
        // An image without labels has its repository from the scan.
        repositories.refresh().await;
        let record = layer.record.clone();
        let Some(first) = self.blocking(move |inner| inner.meta.first_repository(&record)).await? else {
            return Ok(());
        };
        for (image, _) in layer.holders(images) {
            let Ok(reference) = image.name.parse::<Reference>() else { continue };
            let counts = namespace.is_none_or(|namespace| namespace == image.target.namespace);
            // CRI also names each image by its ID, which would parse as a repository of Docker Hub.
            if !counts || image.name.starts_with("sha256:") || reference.registry() == first.registry() {
                continue;
            }
            // Any other name is only a tag of the first image.
            if repositories.was_pulled(image, &reference).await? || self.may_be_loaded(layer.record.id).await? {
                let fault = format!(
                    "has no chunk digests, so nothing shows that {} sends the bytes of {}; convert the image with nydusify, \
                     or use it from one registry:",
                    first.registry(),
                    image.name
                );
                return Err(SnapshotError::Image(layer.refusal(&layer.parties(images), &fault)));
            }
        }
        Ok(())
    }

    /// An archive brings its data into containerd's content store, and a lazy pull does not.
    async fn may_be_loaded(&self, image: u64) -> Result<bool> {
        let Some(store) = self.inner.daemons.repositories().blob_directory().await? else { return Ok(true) };
        self.blocking(move |inner| {
            Ok(inner.daemons.locations().outline(image).layers.iter().any(|blob| store.join(blob).exists()))
        })
        .await
    }
}

impl Unproved {
    /// Fails if an image's annotation has chosen the repository. This also covers eStargz layers, and bootstraps without a mark.
    pub(super) fn refuse_annotated_repository(&self, images: &[ScannedImage]) -> Result<()> {
        let Some(own) = labels::reference(&self.record.labels).as_ref().map(name_of) else { return Ok(()) };
        let is_annotated = self.holders(images).iter().any(|(_, layer)| layer.named_repository.as_ref() == Some(&own));
        if is_annotated && !self.has_image_in(&own, images) { Err(self.forgery(&own, images)) } else { Ok(()) }
    }

    fn has_image_in(&self, repository: &str, images: &[ScannedImage]) -> bool {
        self.holders(images)
            .iter()
            .any(|(image, _)| image.name.parse().is_ok_and(|image| name_of(&image) == repository))
    }

    fn forgery(&self, repository: &str, images: &[ScannedImage]) -> SnapshotError {
        let fault = format!("names {repository} as its repository, and was not pulled from there:");
        SnapshotError::Image(self.refusal(&self.parties(images), &fault))
    }
}
