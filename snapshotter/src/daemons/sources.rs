//! The sources of an image besides the repository in its labels: the other repositories that it was pulled from, and containerd's content
//! store. If the template names an object store, that repository is one of them.
//!
//! nydusd requests them when a read fails or stalls, and before the first read if the content store has one of the blobs.
//! They are in no configuration file, so a running container also gains sources that
//! appear later. Each repository gets the backend section that it would have as the primary source. Its credential is requested separately,
//! and only if the repository is used.

use std::collections::HashMap;
use std::os::unix::fs::DirBuilderExt as _;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use std::{fs, io};

use nydus_registry::BackendKind;
use nydus_registry::registry::Reference;
use nydus_registry::route::Equivalent;
use nydusd::config::Template;
use serde_json::{Value, json};

use super::{Daemons, Inner, ServeError, bootstrap};
use crate::auth::credentials::ResolvedCredential;
use crate::auth::search::{self, Backoff, Search};
use crate::blocking;
use crate::daemons::template::{self, ConfigureError};
use crate::labels::{self, Content, Labels, PullSecret};
use crate::layout::Layout;
use crate::meta::{Meta, Record, Repository};
use crate::names::name_of;
use crate::repositories::Repositories;
use crate::status::SnapshotError;

type Result<T, E = SnapshotError> = std::result::Result<T, E>;

/// The credentials that nydusd has tried, by image and repository.
#[derive(Default)]
pub(super) struct TriedCredentials(Mutex<HashMap<(u64, String), Tried>>);

/// With the credential that nydusd has now.
type Tried = (Search, Option<ResolvedCredential>);

/// A step of the search for a repository's credential, which its reader does not know yet.
struct Choice {
    image: u64,
    reference: Reference,
    search: Search,
    current: Option<ResolvedCredential>,
    /// The current one was rejected, and has no successor.
    has_failed: bool,
}

impl TriedCredentials {
    pub(super) fn forget(&self, image: u64) {
        self.lock().retain(|(of, _), _| *of != image);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<(u64, String), Tried>> {
        self.0.lock().expect("not poisoned")
    }
}

/// The outline of each image that was used. A bootstrap does not change, and is too large to read at every start.
#[derive(Default)]
pub(super) struct Outlines(Mutex<HashMap<u64, Arc<bootstrap::Outline>>>);

impl Outlines {
    fn of(&self, layout: &Layout, image: u64) -> Arc<bootstrap::Outline> {
        if let Some(known) = self.lock().get(&image) {
            return known.clone();
        }
        match bootstrap::Outline::read(&layout.upper(image)) {
            Ok(outline) => self.lock().entry(image).or_insert(Arc::new(outline)).clone(),
            Err(error) => {
                // Its mount fails, and names the fix.
                tracing::debug!(image, error = format!("{error:#}"), "cannot read a bootstrap");
                Arc::default()
            }
        }
    }

    pub(super) fn forget(&self, image: u64) {
        self.lock().remove(&image);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Arc<bootstrap::Outline>>> {
        self.0.lock().expect("not poisoned")
    }
}

/// A repository of an image.
pub(super) struct RemoteSource {
    reference: Reference,
    secret: Option<PullSecret>,
    /// The eStargz layers that it shares; `None` if it has the whole image.
    blobs: Option<Vec<String>>,
}

impl RemoteSource {
    pub(super) fn of(reference: Reference) -> Self {
        Self { reference, secret: None, blobs: None }
    }
}

impl Daemons {
    pub(crate) fn repositories(&self) -> Arc<Repositories> {
        self.inner.repositories.clone()
    }

    /// Returns the outline of the bootstrap in a snapshot. Blocks.
    pub(crate) fn outline(&self, image: u64) -> Arc<bootstrap::Outline> {
        self.inner.outlines.of(&self.inner.layout, image)
    }

    /// Returns the other sources of the image that the daemon `name` has at `mountpoint`; `None` if there is no such image.
    pub(crate) async fn alternatives(&self, name: String, mountpoint: String) -> Result<Option<Value>> {
        let found = self.inner.blocking(move |inner| inner.image_at(&name, &mountpoint)).await?;
        let Some((_, record)) = found else { return Ok(None) };
        Ok(Some(self.inner.alternatives(record).await?.into()))
    }

    /// Returns the backend section of one of those repositories with its first credential, or with the next if the last was `refused`;
    /// `None` if the image has no such repository.
    pub(crate) async fn credential(
        &self,
        name: String,
        mountpoint: String,
        repository: String,
        refused: bool,
    ) -> Result<Option<Value>> {
        let lookup = move |inner: &Inner| {
            let Some((_, record)) = inner.image_at(&name, &mountpoint)? else { return Ok(None) };
            let remote = inner.remote(&record, &repository)?;
            remote.map(|remote| inner.choose_credential(record.id, remote, refused)).transpose()
        };
        let mut backoff = Backoff::new();
        loop {
            let Some(choice) = self.inner.blocking(lookup.clone()).await? else { return Ok(None) };
            if !choice.has_failed || !backoff.repeats(&choice.search).await {
                return self.inner.blocking(|inner| Ok(Some(inner.hand_out(choice)))).await;
            }
        }
    }

    /// Returns backend sections with the credentials to try on a missing blob, for one of those repositories or else the mounted one.
    pub(crate) async fn candidates(
        &self,
        name: String,
        mountpoint: String,
        repository: Option<String>,
    ) -> Result<Option<Value>> {
        let lookup = move |inner: &Inner| {
            let Some((instance, record)) = inner.image_at(&name, &mountpoint)? else { return Ok(None) };
            let remote = match repository {
                Some(repository) => inner.remote(&record, &repository)?,
                None => instance.image.and_then(|image| image.parse().ok()).map(RemoteSource::of),
            };
            remote.map(|remote| inner.candidates(remote, search::HEAD_START)).transpose()
        };
        self.inner.blocking(lookup).await
    }
}

impl Inner {
    /// Returns the backend sections of an image's other sources, the local ones first.
    pub(super) async fn alternatives(self: &Arc<Self>, record: Record) -> Result<Vec<Value>> {
        if !self.template.backend_type().is_some_and(BackendKind::is_remote) {
            return Ok(Vec::new());
        }
        self.repositories.refresh().await;
        self.blocking(move |inner| {
            let mut sections = Vec::new();
            if let Some(LocalBlobs { table, blobs }) = LocalBlobs::downloaded(&inner.meta, &inner.layout, &record)? {
                sections.push(json!({"type": "localfs", "config": table, "blobs": blobs}));
            }
            let mut equivalents = inner.equivalents(&record)?;
            sections.extend(inner.local_section(&record, equivalents.remove(&None).unwrap_or_default())?);
            let mounted = inner
                .meta
                .instance(record.id)?
                .map_or_else(|| labels::reference(&record.labels), |instance| instance.image?.parse().ok());
            let mounted = mounted.as_ref().map(name_of).filter(|_| !inner.template.has_store());
            for RemoteSource { reference, mut blobs, .. } in inner.trusted_remotes(&record)? {
                let repository = Some(name_of(&reference));
                let equivalents = equivalents.remove(&repository).unwrap_or_default();
                if repository == mounted {
                    if equivalents.is_empty() {
                        continue;
                    }
                    blobs = Some(Vec::new());
                } else if let Some(blobs) = &mut blobs {
                    blobs.extend(equivalents.iter().map(|layer| layer.blob.clone()));
                }
                let mut template = inner.template_for(&reference);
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
        })
        .await
    }

    /// Returns the section of containerd's content store, if that has blobs of the image, or some of these `equivalents`.
    fn local_section(&self, record: &Record, mut equivalents: Vec<Equivalent>) -> Result<Option<Value>> {
        let mut blobs = self.meta.instance(record.id)?.and_then(|instance| instance.blobs).unwrap_or_default();
        if labels::content(&record.labels) == Content::Bootstrap {
            // Chunk tables may be blobs of their own.
            let outline = self.outlines.of(&self.layout, record.id);
            let tables = outline.layers.iter().filter(|table| !outline.is_unverified && !blobs.contains(table));
            blobs.extend(Vec::from_iter(tables.cloned()));
        }
        let wanted = Vec::from_iter(blobs.iter().chain(equivalents.iter().map(|layer| &layer.blob)).cloned());
        let local = LocalBlobs::link(&self.meta, &self.layout, record.id, &wanted)?;
        let Some(local) = local.filter(|local| !local.blobs.is_empty()) else { return Ok(None) };
        blobs.retain(|blob| local.blobs.contains(blob));
        equivalents.retain(|layer| local.blobs.contains(&layer.blob));
        // The store has the blobs of all repositories, so a pulled image needs more than a blob's ID.
        if !blobs.is_empty() && labels::reference(&record.labels).is_some() {
            blobs = bootstrap::with_chunk_digests(&self.layout.upper(record.id), blobs)
                .map_err(|error| SnapshotError::Image(format!("{error:#}")))?;
        }
        Ok(Some(json!({"type": "localfs", "config": local.table, "blobs": blobs, "equivalents": equivalents})))
    }

    pub(super) fn remote(&self, record: &Record, repository: &str) -> Result<Option<RemoteSource>> {
        Ok(self.remotes(record)?.into_iter().find(|remote| name_of(&remote.reference) == repository))
    }

    /// As [`Self::remotes`]. Data that nothing verifies comes only from the registry of the first pull, because any other can hold a
    /// copy of the manifest and send other bytes.
    fn trusted_remotes(&self, record: &Record) -> Result<Vec<RemoteSource>> {
        let mut remotes = self.remotes(record)?;
        let first = self.meta.first_repository(record)?;
        let is_trusted =
            |remote: &RemoteSource| first.as_ref().is_some_and(|first| first.registry() == remote.reference.registry());
        if !remotes.iter().all(is_trusted) && self.outlines.of(&self.layout, record.id).is_unverified {
            remotes.retain(is_trusted);
        }
        Ok(remotes)
    }

    /// Returns the repositories of an image.
    fn remotes(&self, record: &Record) -> Result<Vec<RemoteSource>> {
        let mut layers = vec![record.clone()];
        let indexed = labels::content(&record.labels) == Content::Indexed;
        if indexed {
            layers.extend(self.meta.ancestors(&record.parent)?.into_iter().map(|(_, layer)| layer));
        }
        let mut remotes: Vec<RemoteSource> = Vec::new();
        for layer in layers {
            let mut repositories = self.meta.repositories(layer.id)?;
            let labelled = labels::reference(&layer.labels);
            repositories.extend(labelled.map(|image| Repository { name: name_of(&image), secret: None }));
            // The image of a skipped layer also has the blobs of unpacked layers below.
            let is_whole = !indexed || (layer.id == record.id && labels::is_skipped(&layer.labels));
            let blobs = (!is_whole).then(|| Vec::from_iter(labels::indexed_blob(&layer.labels)));
            for Repository { name, secret } in repositories {
                if let Some(known) = remotes.iter_mut().find(|known| name_of(&known.reference) == name) {
                    known.secret = known.secret.take().or(secret);
                    known.blobs.iter_mut().for_each(|known| known.extend(blobs.iter().flatten().cloned()));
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
        Ok(remotes)
    }

    pub(super) fn template_for(&self, repository: &Reference) -> Template {
        let mut template = self.template.clone().without_store();
        template::set_repository(&mut template, repository, self.settings.skip_verify);
        template
    }

    /// Changes nothing. Blocks while helpers and providers run.
    pub(super) fn candidates(
        &self,
        RemoteSource { reference, secret, .. }: RemoteSource,
        timeout: Duration,
    ) -> Result<Value> {
        let pulls = secret.into_iter().chain(self.pulls_of(&reference)?).collect();
        let section = |credential: &ResolvedCredential| {
            let mut template = self.template_for(&reference);
            template::set_credential(&mut template, credential);
            json!({"type": "registry", "config": template.backend_table()})
        };
        let (found, patience) = search::latest(&self.settings.keychain, &reference, pulls, timeout);
        Ok(json!({"sections": Vec::from_iter(found.iter().map(section)), "patience": patience.as_secs()}))
    }

    /// Picks a credential for the repository, first that of its last pull.
    pub(super) fn next_credential(&self, image: u64, remote: RemoteSource, refused: bool) -> Result<Value> {
        Ok(self.hand_out(self.choose_credential(image, remote, refused)?))
    }

    /// Changes nothing.
    fn choose_credential(&self, image: u64, remote: RemoteSource, refused: bool) -> Result<Choice> {
        let RemoteSource { reference, secret, .. } = remote;
        let template = self.template_for(&reference);
        let mut pulls: Vec<_> = secret.into_iter().chain(self.pulls_of(&reference)?).collect();
        let key = (image, name_of(&reference));
        let tried = self.tried_credentials.lock().get(&key).filter(|_| refused).cloned();
        let (mut search, current) = tried.unwrap_or_default();
        let keychain = &self.settings.keychain;
        let pulled = keychain.find(&reference).or(pulls.first().cloned()).filter(|_| !refused);
        pulls.extend(template::credential(&template).map(PullSecret::from));
        let found =
            pulled.as_ref().map(Into::into).or_else(|| search.next(keychain, &reference, pulls, current.clone()));
        if !refused && found.is_none() {
            // Nothing was waited for, so the first rejection still may be.
            search = Search::default();
        }
        Ok(Choice { image, reference, search, has_failed: refused && found.is_none(), current: found.or(current) })
    }

    /// Records a choice, and returns its backend section.
    fn hand_out(&self, Choice { image, reference, search, current, has_failed }: Choice) -> Value {
        let key = (image, name_of(&reference));
        if has_failed {
            tracing::warn!(image, repository = key.1, "{}", search.failure());
        }
        let mut template = self.template_for(&reference);
        if let Some(current) = &current {
            template::set_credential(&mut template, current);
        }
        self.tried_credentials.lock().insert(key, (search, current));
        json!({"type": "registry", "config": template.backend_table()})
    }

    pub(super) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let inner = self.clone();
        blocking::spawn(move || work(&inner)).await.map_err(|error| SnapshotError::Task(error.to_string()))?
    }
}

/// Whether the template needs a repository that the labels do not name, as after a load from an archive.
pub(super) fn lacks_reference(template: &Template, labels: &Labels) -> bool {
    template.backend_type() == Some(BackendKind::Registry)
        && labels::parse(labels).is_ok_and(|layer| layer.image.is_none())
}

/// Returns the template and labels with which such an image is mounted: from containerd's content store if that has all its
/// `blobs`, else from the first repository that it was pulled from.
pub(super) fn resolve_source(
    template: Template,
    meta: &Meta,
    layout: &Layout,
    image: u64,
    blobs: Option<&[String]>,
) -> Result<(Template, Labels), ServeError> {
    if let Some(blobs) = blobs
        && let Some(local) = LocalBlobs::link(meta, layout, image, blobs)?
        && local.blobs.len() == blobs.len()
    {
        return Ok((template::with_local_backend(&template, local.table)?, Labels::new()));
    }
    let repository = meta.repositories(image)?.into_iter().next().ok_or(ConfigureError::NoReference)?;
    Ok((template, repository.into_labels()))
}

/// Returns the template with a local backend if all `blobs` of the image were downloaded, and else unchanged.
pub(super) fn prefer_downloaded(
    template: Template,
    meta: &Meta,
    layout: &Layout,
    image: &Record,
    blobs: &[String],
) -> Result<Template, ServeError> {
    let has_all = |local: &LocalBlobs| blobs.iter().all(|blob| local.blobs.contains(blob));
    let Some(local) = LocalBlobs::downloaded(meta, layout, image)?.filter(has_all) else { return Ok(template) };
    // Chunk tables may be blobs of their own. The mount reports a damaged bootstrap.
    let has_tables = |outline: bootstrap::Outline| outline.layers.iter().all(|table| local.blobs.contains(table));
    if !bootstrap::Outline::read(&layout.upper(image.id)).is_ok_and(has_tables) {
        return Ok(template);
    }
    Ok(template::with_local_backend(&template, local.table)?)
}

/// Whether containerd's content store has one of an image's `blobs`, or its snapshot has kept one from there.
pub(super) fn is_any_stored(meta: &Meta, layout: &Layout, image: u64, blobs: &[String]) -> Result<bool> {
    let Some(store) = meta.containerd()?.and_then(|location| location.blobs) else { return Ok(false) };
    Ok([store, layout.blobs(image)].iter().any(|directory| blobs.iter().any(|blob| directory.join(blob).is_file())))
}

/// The blobs of an image that are on this node.
struct LocalBlobs {
    /// The table of a `localfs` backend.
    table: Value,
    blobs: Vec<String>,
}

impl LocalBlobs {
    /// Finds the blobs that were downloaded into the layers of an image.
    fn downloaded(meta: &Meta, layout: &Layout, image: &Record) -> Result<Option<Self>> {
        let layers = meta.ancestors(&image.parent)?.into_iter().map(|(layer, _)| layer.id).chain([image.id]);
        let mut directories = Vec::new();
        let mut blobs = Vec::new();
        for directory in layers.map(|layer| layout.downloads(layer)).filter(|path| path.is_dir()) {
            let entries = fs::read_dir(&directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
            let entries = entries.map_err(SnapshotError::io("listing", &directory))?;
            blobs.extend(entries.iter().map(|entry| entry.file_name().to_string_lossy().into_owned()));
            directories.push(directory.to_string_lossy().into_owned());
        }
        Ok(directories
            .split_first()
            .map(|(first, others)| Self { table: json!({"dir": first, "alt_dirs": others}), blobs }))
    }

    /// Finds `blobs` in containerd's content store, if its location is known, and hard-links them into the image's snapshot: containerd
    /// deletes them with the image's name, even under a running container.
    fn link(meta: &Meta, layout: &Layout, image: u64, blobs: &[String]) -> Result<Option<Self>> {
        let Some(store) = meta.containerd()?.and_then(|location| location.blobs) else { return Ok(None) };
        let links = layout.blobs(image);
        let mut found = Vec::new();
        for blob in blobs {
            let (stored, link) = (store.join(blob), links.join(blob));
            if !link.is_file() {
                if !stored.is_file() {
                    continue;
                }
                let made = unless_exists(fs::DirBuilder::new().mode(0o700).create(&links));
                if let Err(error) = made.and_then(|()| unless_exists(fs::hard_link(&stored, &link))) {
                    tracing::info!(
                        image, blob, %error,
                        "cannot link a blob of containerd's content store; it is readable until the image is removed"
                    );
                }
            }
            found.push(blob.clone());
        }
        let table = json!({"dir": links.to_string_lossy(), "alt_dirs": [store.to_string_lossy()]});
        Ok(Some(Self { table, blobs: found }))
    }
}

fn unless_exists(made: io::Result<()>) -> io::Result<()> {
    made.or_else(|error| if error.kind() == io::ErrorKind::AlreadyExists { Ok(()) } else { Err(error) })
}
