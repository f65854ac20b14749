//! Chooses the credentials with which nydusd reads an image.
//!
//! nydusd asks for a renewal only after a rejection, so the credential in the image's configuration file is the
//! rejected one. Its replacement ([`Search`]) is returned, and written to the file for a restarted nydusd. The
//! credentials for the image's other repositories are in no file.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nydus_host::sync::lock;
use nydus_node::auth::credentials::ResolvedCredential;
use nydus_node::auth::keychain::Keychain;
use nydus_node::auth::search::{self, Backoff, Search};
use nydus_node::labels::{self, PullSecret};
use nydus_node::layout::Layout;
use nydus_registry::BackendKind;
use nydus_registry::registry::Reference;
use nydusd_api::config::Template;
use serde_json::{Value, json};

use super::daemon::image_at;
use super::locations::{Locations, RemoteSource};
use super::{ServeError, template};
use crate::blocking;
use crate::meta::{Instance, Meta, Repository};
use crate::status::{SnapshotError, full_text};

type Result<T> = std::result::Result<T, SnapshotError>;

pub(crate) struct Credentials {
    layout: Layout,
    meta: Arc<Meta>,
    keychain: Keychain,
    locations: Arc<Locations>,
    /// What the registry has rejected for the mounted repository, by image.
    rejected: Mutex<HashMap<u64, Search>>,
    /// What nydusd has tried for the others, by image and repository.
    tried: Mutex<HashMap<(u64, String), Tried>>,
}

/// With the credential that nydusd has now.
type Tried = (Search, Option<ResolvedCredential>);

/// The outcome of a search, which nydusd does not know yet.
struct Renewal {
    reference: Reference,
    search: Search,
    found: Option<ResolvedCredential>,
}

/// A step of the search for a repository's credential, which its reader does not know yet.
struct Choice {
    image: u64,
    reference: Reference,
    search: Search,
    current: Option<ResolvedCredential>,
    /// The current one was rejected, and has no successor.
    has_failed: bool,
}

impl Credentials {
    pub(super) fn new(layout: Layout, meta: Arc<Meta>, keychain: Keychain, locations: Arc<Locations>) -> Self {
        Self {
            layout,
            meta,
            keychain,
            locations,
            rejected: Mutex::default(),
            tried: Mutex::default(),
        }
    }

    /// Forgets what was tried for an image.
    pub(super) fn forget(&self, image: u64) {
        lock(&self.rejected).remove(&image);
        lock(&self.tried).retain(|(of, _), _| *of != image);
    }

    /// Returns the backend section of the image that the daemon `name` has at `mountpoint`, with a credential that was
    /// not rejected if there is one; `None` if there is no such image.
    pub(crate) async fn renew(self: &Arc<Self>, name: String, mountpoint: String) -> Result<Option<Value>> {
        let mut backoff = Backoff::default();
        let renewal = loop {
            let asked = (name.clone(), mountpoint.clone());
            match blocking::on(self, move |this| this.find_renewal(&asked.0, &asked.1)).await? {
                Some(renewal) if backoff.repeats(&renewal.search).await => {}
                renewal => break renewal,
            }
        };
        // Not reached if nydusd has stopped waiting. Its next request would otherwise reject a credential that it has
        // never had.
        blocking::on(self, move |this| this.backend(&name, &mountpoint, renewal)).await
    }

    fn mounted_template(&self, name: &str, image: u64) -> Result<Template> {
        Template::load(&self.layout.image_config(name, image))
            .map_err(|error| ServeError::from(template::ConfigureError::from(error)).status(image))
    }

    /// Changes nothing. Returns `None` unless the image is read from a registry.
    fn find_renewal(&self, name: &str, mountpoint: &str) -> Result<Option<Renewal>> {
        let Some((instance, _)) = image_at(&self.meta, name, mountpoint)? else {
            return Ok(None);
        };
        let template = self.mounted_template(name, instance.id)?;
        let image = instance
            .image
            .filter(|_| template.backend_type() == Some(BackendKind::Registry));
        let Some(reference) = image.and_then(|image| image.parse::<Reference>().ok()) else {
            return Ok(None);
        };
        let mut search = lock(&self.rejected).get(&instance.id).cloned().unwrap_or_default();
        let pulls = self.pulls_of(&reference)?;
        let found = search.next(&self.keychain, &reference, pulls, template::credential(&template));
        Ok(Some(Renewal {
            reference,
            search,
            found,
        }))
    }

    /// Returns the backend section of the image that the daemon `name` has at `mountpoint`. The credential that a
    /// `renewal` has found is put into it, and saved for a restarted nydusd.
    fn backend(&self, name: &str, mountpoint: &str, renewal: Option<Renewal>) -> Result<Option<Value>> {
        let Some((Instance { id: image, .. }, _)) = image_at(&self.meta, name, mountpoint)? else {
            return Ok(None);
        };
        let mut template = self.mounted_template(name, image)?;
        if let Some(renewal) = renewal {
            let reference = renewal.reference;
            match renewal.found {
                Some(found) => {
                    template::set_credential(&mut template, &found);
                    // A full disk must not fail the read.
                    if let Err(error) = template::write(&self.layout.image_config(name, image), &template.to_json()) {
                        tracing::warn!(image, error = full_text(&error), "cannot save the new pull credential");
                    }
                    tracing::info!(image, %reference, "rejected pull credential replaced");
                }
                None => tracing::warn!(image, %reference, "{}", renewal.search.failure()),
            }

            // The next renewal continues this search, and so skips the rejected credentials.
            lock(&self.rejected).insert(image, renewal.search);
        }
        // nydusd asks only for pull credentials, so the key of a store is not handed out.
        let table = template
            .backend_table()
            .filter(|_| !template.has_store())
            .cloned()
            .unwrap_or_else(|| json!({}));
        Ok(Some(json!({ "type": template.backend_kind(), "config": table })))
    }

    /// Returns the backend section of one of the other repositories of an image with its first credential, or with the
    /// next if the last was `refused`; `None` if the image has no such repository.
    pub(crate) async fn credential(
        self: &Arc<Self>,
        name: String,
        mountpoint: String,
        repository: String,
        refused: bool,
    ) -> Result<Option<Value>> {
        let lookup = move |this: &Self| {
            let Some((_, record)) = image_at(&this.meta, &name, &mountpoint)? else {
                return Ok(None);
            };
            let remote = this.locations.remote(&record, &repository)?;
            remote
                .map(|remote| this.choose_credential(record.id, remote, refused))
                .transpose()
        };

        // A credential provider may fail or lag for a while, so a search that finds nothing is repeated.
        let mut backoff = Backoff::default();
        loop {
            let Some(choice) = blocking::on(self, lookup.clone()).await? else {
                return Ok(None);
            };
            if !choice.has_failed || !backoff.repeats(&choice.search).await {
                // This also records the choice, so that the next refusal continues the search from it.
                return blocking::on(self, |this| Ok(Some(this.record_choice(choice)))).await;
            }
        }
    }

    /// Returns backend sections with the credentials to try on a missing blob, for one of those repositories or else
    /// the mounted one.
    pub(crate) async fn candidates_at(
        self: &Arc<Self>,
        name: String,
        mountpoint: String,
        repository: Option<String>,
    ) -> Result<Option<Value>> {
        let lookup = move |this: &Self| {
            let Some((instance, record)) = image_at(&this.meta, &name, &mountpoint)? else {
                return Ok(None);
            };
            let remote = match repository {
                Some(repository) => this.locations.remote(&record, &repository)?,
                None => instance
                    .image
                    .and_then(|image| image.parse().ok())
                    .map(RemoteSource::of),
            };
            remote
                .map(|remote| this.candidates(remote, search::HEAD_START))
                .transpose()
        };
        blocking::on(self, lookup).await
    }

    /// Changes nothing. Blocks while helpers and providers run.
    pub(super) fn candidates(&self, remote: RemoteSource, timeout: Duration) -> Result<Value> {
        let RemoteSource { reference, secret, .. } = remote;
        let pulls = secret.into_iter().chain(self.pulls_of(&reference)?).collect();
        let section = |credential| self.section(&reference, Some(credential));
        let (found, patience) = search::latest(&self.keychain, &reference, pulls, timeout);
        Ok(json!({"sections": Vec::from_iter(found.iter().map(section)), "patience": patience.as_secs()}))
    }

    /// Picks a credential for the repository, first that of its last pull.
    pub(super) fn next_credential(&self, image: u64, remote: RemoteSource, refused: bool) -> Result<Value> {
        Ok(self.record_choice(self.choose_credential(image, remote, refused)?))
    }

    /// Chooses the first credential for a repository, or the next if the last was `refused`. Records nothing, so that
    /// the caller can repeat it.
    fn choose_credential(&self, image: u64, remote: RemoteSource, refused: bool) -> Result<Choice> {
        let RemoteSource { reference, secret, .. } = remote;
        let template = self.locations.template_for(&reference);
        let mut pulls: Vec<_> = secret.into_iter().chain(self.pulls_of(&reference)?).collect();
        let key = (image, reference.name());
        let tried = lock(&self.tried).get(&key).filter(|_| refused).cloned();
        let (mut search, current) = tried.unwrap_or_default();
        let keychain = &self.keychain;

        // The first choice is the secret of a pull. Only without one, or after a refusal, are other sources searched.
        let pulled = keychain
            .find(&reference)
            .or(pulls.iter().find(|pull| **pull != PullSecret::ANONYMOUS).cloned())
            .filter(|_| !refused);
        pulls.extend(template::credential(&template).map(PullSecret::from));
        let found = pulled
            .as_ref()
            .map(Into::into)
            .or_else(|| search.next(keychain, &reference, pulls, current.clone()));
        if !refused && found.is_none() {
            // The search starts over, so that the first real rejection may still wait for a slow provider.
            search = Search::default();
        }
        Ok(Choice {
            image,
            reference,
            search,
            has_failed: refused && found.is_none(),
            current: found.or(current),
        })
    }

    /// Records a choice, and returns its backend section.
    fn record_choice(&self, choice: Choice) -> Value {
        let key = (choice.image, choice.reference.name());
        if choice.has_failed {
            tracing::warn!(image = key.0, repository = key.1, "{}", choice.search.failure());
        }

        let section = self.section(&choice.reference, choice.current.as_ref());
        lock(&self.tried).insert(key, (choice.search, choice.current));
        section
    }

    /// Returns the backend section with which nydusd reads a repository.
    fn section(&self, reference: &Reference, credential: Option<&ResolvedCredential>) -> Value {
        let mut template = self.locations.template_for(reference);
        if let Some(credential) = credential {
            template::set_credential(&mut template, credential);
        }
        json!({"type": "registry", "config": template.backend_table()})
    }

    /// Returns the secrets of all pulls of the same repository, the latest first.
    fn pulls_of(&self, reference: &Reference) -> Result<Vec<PullSecret>> {
        let mut pulls = Vec::new();
        let name = reference.name();
        for (_, record) in self.meta.list()? {
            if labels::content(&record.labels).is_image() {
                let mut recorded = self.meta.repositories(record.id)?;
                recorded.retain(|recorded| recorded.name == name);
                let secrets = recorded.into_iter().flat_map(Repository::into_secrets);
                pulls.extend(secrets.map(|secret| (record.created, secret)));
            }
            let Ok(layer) = labels::parse(&record.labels) else {
                continue;
            };
            let (Some(image), Some(secret)) = (layer.image, layer.secret) else {
                continue;
            };
            if image.parse().is_ok_and(|other: Reference| other.name() == name) {
                pulls.push((record.created, secret));
            }
        }
        pulls.sort_by_key(|(created, _)| std::cmp::Reverse(*created));
        Ok(pulls.into_iter().map(|(_, secret)| secret).collect())
    }
}
