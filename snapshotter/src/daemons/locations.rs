//! The locations of an image besides the repository in its labels: the other repositories that it was pulled from, and
//! containerd's content store. If the template names an object store, that repository is one of them.
//!
//! nydusd requests them when a read fails or stalls, and before the first read if the content store has one of the
//! blobs. They are in no configuration file, so a running container also gains locations that appear later. Each
//! repository gets the backend section that it would have as the primary source. Its credential is requested
//! separately, and only if the repository is used.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, OnceLock};

use nydus_host::sync::lock;
use nydus_node::index_repository::IndexRepository;
use nydus_node::labels::{self, Content, PullSecret};
use nydus_node::layout::Layout;
use nydus_registry::BackendKind;
use nydus_registry::registry::Reference;
use nydus_registry::route::Equivalent;
use nydusd_api::config::Template;
use serde_json::{Value, json};

use super::bootstrap::{self, Outline};
use super::daemon::image_at;
use super::local_blobs::LocalBlobs;
use super::{equivalents, template};
use crate::blocking;
use crate::meta::{Meta, Record, Repository};
use crate::repositories::Repositories;
use crate::status::SnapshotError;

type Result<T> = std::result::Result<T, SnapshotError>;

pub(crate) struct Locations {
    layout: Layout,
    template: Template,
    skip_verify: bool,
    meta: Arc<Meta>,
    repositories: Arc<Repositories>,
    /// The outline of each image that was used. A bootstrap does not change, and is too large to read at every start.
    outlines: Mutex<HashMap<u64, Arc<Outline>>>,
    index_repository: OnceLock<IndexRepository>,
}

/// A repository of an image.
pub(super) struct RemoteSource {
    pub(super) reference: Reference,
    pub(super) secret: Option<PullSecret>,
    /// The eStargz layers that it shares; `None` if it has the whole image.
    blobs: Option<Vec<String>>,
}

impl RemoteSource {
    pub(super) fn of(reference: Reference) -> Self {
        Self {
            reference,
            secret: None,
            blobs: None,
        }
    }
}

impl Locations {
    pub(super) fn new(
        layout: Layout,
        template: Template,
        skip_verify: bool,
        meta: Arc<Meta>,
        repositories: Arc<Repositories>,
    ) -> Self {
        Self {
            layout,
            template,
            skip_verify,
            meta,
            repositories,
            outlines: Mutex::default(),
            index_repository: OnceLock::new(),
        }
    }

    /// Only the first call has an effect.
    pub(crate) fn set_index_repository(&self, repository: IndexRepository) {
        self.index_repository.get_or_init(|| repository);
    }

    /// Returns the outline of the bootstrap in a snapshot. Blocks.
    pub(crate) fn outline(&self, image: u64) -> Arc<Outline> {
        if let Some(known) = lock(&self.outlines).get(&image) {
            return known.clone();
        }
        match Outline::read(&self.layout.upper(image)) {
            Ok(outline) => lock(&self.outlines).entry(image).or_insert(Arc::new(outline)).clone(),
            Err(error) => {
                // Its mount fails, and names the fix.
                tracing::debug!(image, error = format!("{error:#}"), "cannot read a bootstrap");
                Arc::default()
            }
        }
    }

    /// Forgets an image whose snapshot was removed.
    pub(super) fn forget(&self, image: u64) {
        lock(&self.outlines).remove(&image);
    }

    /// Returns the other sources of the image that the daemon `name` has at `mountpoint`; `None` if there is no such
    /// image.
    pub(crate) async fn alternatives_at(self: &Arc<Self>, name: String, mountpoint: String) -> Result<Option<Value>> {
        let found = blocking::on(self, move |this| image_at(&this.meta, &name, &mountpoint)).await?;
        let Some((_, record)) = found else { return Ok(None) };
        Ok(Some(self.alternatives(record).await?.into()))
    }

    /// Returns the backend sections of an image's other sources, the local ones first.
    pub(super) async fn alternatives(self: &Arc<Self>, record: Record) -> Result<Vec<Value>> {
        if !self.template.backend_type().is_some_and(BackendKind::is_remote) {
            return Ok(Vec::new());
        }
        self.repositories.refresh().await;
        blocking::on(self, move |this| {
            let mut sections = Vec::new();
            let mut equivalents = equivalents::of(&this.meta, &this.layout, &record)?;
            if let Some(LocalBlobs { table, blobs }) = LocalBlobs::downloaded(&this.meta, &this.layout, &record)? {
                let equivalent = |blob: &String| equivalents.values().flatten().find(|layer| layer.blob == *blob);
                let layers = Vec::from_iter(blobs.iter().filter_map(equivalent));
                sections.push(json!({"type": "localfs", "config": table, "blobs": blobs, "equivalents": layers}));
            }
            sections.extend(this.local_section(&record, equivalents.remove(&None).unwrap_or_default())?);
            sections.extend(this.registry_sections(&record, equivalents)?);
            Ok(sections)
        })
        .await
    }

    /// Returns a backend section, without a credential, for each trusted repository of an image. The repository that it
    /// is mounted from is listed only for its equivalents. Blocks. Equivalents are other blobs with the same files,
    /// which can replace a missing one.
    fn registry_sections(&self, record: &Record, mut equivalents: equivalents::Equivalents) -> Result<Vec<Value>> {
        let mut sections = Vec::new();
        let mounted = self.meta.instance(record.id)?.map_or_else(
            || labels::reference(&record.labels),
            |instance| instance.image?.parse().ok(),
        );

        // If the template names an object store, nydusd reads there, and the image's own repository is an alternative
        // too.
        let mounted = mounted
            .as_ref()
            .map(Reference::name)
            .filter(|_| !self.template.has_store());
        for remote in self.trusted_remotes(record)? {
            let mut blobs = remote.blobs;
            let repository = Some(remote.reference.name());
            let equivalents = equivalents.remove(&repository).unwrap_or_default();
            if repository == mounted {
                if equivalents.is_empty() {
                    continue;
                }
                blobs = Some(Vec::new());
            } else if let Some(blobs) = &mut blobs {
                blobs.extend(equivalents.iter().map(|layer| layer.blob.clone()));
            }
            let mut template = self.template_for(&remote.reference);
            template::remove_credential(&mut template);
            sections.push(json!({
                "type": "registry",
                "config": template.backend_table(),
                "blobs": blobs,
                "repository": repository,
                "equivalents": equivalents,
            }));
        }
        Ok(sections)
    }

    /// Returns the section of containerd's content store, if that has blobs of the image, or some of these
    /// `equivalents`.
    fn local_section(&self, record: &Record, mut equivalents: Vec<Equivalent>) -> Result<Option<Value>> {
        let instance = self.meta.instance(record.id)?;
        let mut blobs = instance.and_then(|instance| instance.blobs).unwrap_or_default();
        if labels::content(&record.labels) == Content::Bootstrap {
            // Chunk tables may be blobs of their own.
            let outline = self.outline(record.id);
            let tables = outline
                .layers
                .iter()
                .filter(|table| !outline.is_unverified && !blobs.contains(table));
            blobs.extend(Vec::from_iter(tables.cloned()));
        }
        let wanted = Vec::from_iter(blobs.iter().chain(equivalents.iter().map(|layer| &layer.blob)).cloned());
        let local = LocalBlobs::link(&self.meta, &self.layout, record.id, &wanted)?;
        let Some(local) = local.filter(|local| !local.blobs.is_empty()) else {
            return Ok(None);
        };
        blobs.retain(|blob| local.blobs.contains(blob));
        equivalents.retain(|layer| local.blobs.contains(&layer.blob));

        // The store has the blobs of all repositories, so a blob's ID alone must not give a pulled image access. Its
        // bootstrap must also have the digests of the blob's chunks.
        if !blobs.is_empty() && labels::reference(&record.labels).is_some() {
            blobs = bootstrap::with_chunk_digests(&self.layout.upper(record.id), blobs)
                .map_err(|error| SnapshotError::Image(format!("{error:#}")))?;
        }
        Ok(Some(
            json!({"type": "localfs", "config": local.table, "blobs": blobs, "equivalents": equivalents}),
        ))
    }

    pub(super) fn remote(&self, record: &Record, repository: &str) -> Result<Option<RemoteSource>> {
        let mut remotes = self.remotes(record)?.into_iter();
        Ok(remotes.find(|remote| remote.reference.name() == repository))
    }

    /// As [`Self::remotes`]. Data that nothing verifies comes only from the registry of the first pull, because any
    /// other can hold a copy of the manifest and send other bytes.
    fn trusted_remotes(&self, record: &Record) -> Result<Vec<RemoteSource>> {
        let mut remotes = self.remotes(record)?;
        let first = self.meta.first_repository(record)?;
        let registry = first.as_ref().map(Reference::registry);
        let is_trusted = |remote: &RemoteSource| registry == Some(remote.reference.registry());
        if !remotes.iter().all(is_trusted) && self.outline(record.id).is_unverified {
            remotes.retain(is_trusted);
        }
        Ok(remotes)
    }

    /// Returns the repositories from which the image of the snapshot `record` can be read, each with the blobs that it
    /// has.
    fn remotes(&self, record: &Record) -> Result<Vec<RemoteSource>> {
        // An indexed image consists of eStargz or unconverted layers, each of which may have been pulled from another
        // repository.
        let mut layers = vec![record.clone()];
        let indexed = labels::content(&record.labels) == Content::Indexed;
        if indexed {
            layers.extend(self.meta.ancestors(&record.parent)?);
        }
        let of_indexes = self.index_remote(&layers)?;
        let mut remotes: Vec<RemoteSource> = Vec::new();
        for layer in layers {
            let mut repositories = self.meta.repositories(layer.id)?;
            let labelled = labels::reference(&layer.labels);
            repositories.extend(labelled.map(|image| Repository::new(image.name(), Vec::new())));

            // A repository of a Nydus image has all blobs (`None`). So has that of a topmost unconverted layer whose download
            // was skipped, including those of unpacked layers below. Any other counts only for its own layer's blob.
            let is_whole = !indexed || (layer.id == record.id && labels::is_skipped(&layer.labels));
            let blobs = (!is_whole).then(|| Vec::from_iter(labels::indexed_blob(&layer.labels)));
            for Repository { name, secret, .. } in repositories {
                if let Some(known) = remotes.iter_mut().find(|known| known.reference.name() == name) {
                    known.secret = known.secret.take().or(secret);
                    if let Some(shared) = &mut known.blobs {
                        shared.extend(blobs.iter().flatten().cloned());
                    }
                } else {
                    let invalid = |error| SnapshotError::Image(format!("invalid recorded repository: {error}"));
                    remotes.push(RemoteSource {
                        reference: name.parse().map_err(invalid)?,
                        secret,
                        blobs: blobs.clone(),
                    });
                }
            }
        }
        remotes.extend(of_indexes);
        Ok(remotes)
    }

    /// Returns the index repository if it has recompressed chunks of these snapshots, of which the topmost is first.
    /// It is a source of those blobs only.
    fn index_remote(&self, snapshots: &[Record]) -> Result<Option<RemoteSource>> {
        let Some(repository) = self.index_repository.get() else {
            return Ok(None);
        };
        let mut blobs = BTreeSet::new();
        for (position, snapshot) in snapshots.iter().rev().enumerate() {
            if labels::is_skipped(&snapshot.labels) {
                let layers = equivalents::skipped_layers(&self.layout, snapshot.id)?;
                let own = layers.into_iter().take(position + 1);
                blobs.extend(own.filter(|layer| layer.is_apart).filter_map(|layer| layer.chunks));
            }
        }
        if blobs.is_empty() {
            return Ok(None);
        }

        // The other sources must stay, because the original layers can replace the chunks.
        let secret = repository.secret().unwrap_or_else(|error| {
            tracing::warn!(%error, "image.index_repository_auth is ignored");
            None
        });
        Ok(Some(RemoteSource {
            reference: repository.reference.clone(),
            secret,
            blobs: Some(Vec::from_iter(blobs)),
        }))
    }

    pub(crate) fn template_for(&self, repository: &Reference) -> Template {
        let mut template = self.template.clone().without_store();
        template::set_repository(&mut template, repository, self.skip_verify);
        template
    }
}
