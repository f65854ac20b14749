//! Renews the pull credential of a mounted image.
//!
//! nydusd sends this request only after a rejection, so the credential in the image's configuration file is the rejected one. Its
//! replacement ([`Search`]) is returned, and written to the file for a restarted nydusd.

use nydus_host::sync::lock;
use nydus_registry::BackendKind;
use nydus_registry::registry::Reference;
use nydusd::config::Template;
use serde_json::{Value, json};

use super::{Daemons, Inner, ServeError};
use crate::auth::credentials::ResolvedCredential;
use crate::auth::search::{Backoff, Search};
use crate::daemons::template;
use crate::labels::{self, PullSecret};
use crate::meta::{Instance, Record};
use crate::names::name_of;
use crate::status::{SnapshotError, full_text};

/// The outcome of a search, which nydusd does not know yet.
struct Renewal {
    reference: Reference,
    search: Search,
    found: Option<ResolvedCredential>,
}

impl Daemons {
    /// Returns the backend section of the image that the daemon `name` has at `mountpoint`, with a credential that was not rejected if
    /// there is one; `None` if there is no such image.
    pub async fn backend(&self, name: String, mountpoint: String) -> Result<Option<Value>, SnapshotError> {
        let mut backoff = Backoff::new();
        let renewal = loop {
            let asked = (name.clone(), mountpoint.clone());
            match self.inner.blocking(move |inner| inner.find_renewal(&asked.0, &asked.1)).await? {
                Some(renewal) if backoff.repeats(&renewal.search).await => {}
                renewal => break renewal,
            }
        };
        // Not reached if nydusd has stopped waiting. Its next request would otherwise reject a credential that it has never had.
        self.inner.blocking(move |inner| inner.backend(&name, &mountpoint, renewal)).await
    }
}

impl Inner {
    fn mounted_template(&self, name: &str, image: u64) -> Result<Template, SnapshotError> {
        Template::load(&self.layout.image_config(name, image))
            .map_err(|error| ServeError::from(template::ConfigureError::from(error)).status(image))
    }

    /// Changes nothing. Returns `None` unless the image is read from a registry.
    fn find_renewal(&self, name: &str, mountpoint: &str) -> Result<Option<Renewal>, SnapshotError> {
        let Some((instance, _)) = self.image_at(name, mountpoint)? else { return Ok(None) };
        let template = self.mounted_template(name, instance.id)?;
        let image = instance.image.filter(|_| template.backend_type() == Some(BackendKind::Registry));
        let Some(reference) = image.and_then(|image| image.parse::<Reference>().ok()) else { return Ok(None) };
        let mut search = lock(&self.rejected_credentials).get(&instance.id).cloned().unwrap_or_default();
        let pulls = self.pulls_of(&reference)?;
        let found = search.next(&self.settings.keychain, &reference, pulls, template::credential(&template));
        Ok(Some(Renewal { reference, search, found }))
    }

    fn backend(&self, name: &str, mountpoint: &str, renewal: Option<Renewal>) -> Result<Option<Value>, SnapshotError> {
        let Some((Instance { id: image, .. }, _)) = self.image_at(name, mountpoint)? else { return Ok(None) };
        let mut template = self.mounted_template(name, image)?;
        if let Some(Renewal { reference, search, found }) = renewal {
            match found {
                Some(found) => {
                    template::set_credential(&mut template, &found);
                    // A full disk must not fail the read.
                    if let Err(error) = template::write(&self.layout.image_config(name, image), &template.to_json()) {
                        tracing::warn!(image, error = full_text(&error), "cannot save the new pull credential");
                    }
                    tracing::info!(image, %reference, "rejected pull credential replaced");
                }
                None => tracing::warn!(image, %reference, "{}", search.failure()),
            }
            lock(&self.rejected_credentials).insert(image, search);
        }
        // nydusd asks only for pull credentials, so the key of a store is not handed out.
        let table = template.backend_table().filter(|_| !template.has_store()).cloned().unwrap_or_else(|| json!({}));
        Ok(Some(json!({ "type": template.backend_kind(), "config": table })))
    }

    /// Returns the image that the daemon `name` has at `mountpoint`.
    pub(super) fn image_at(&self, name: &str, mountpoint: &str) -> Result<Option<(Instance, Record)>, SnapshotError> {
        // A dedicated daemon mounts its image at its root.
        let number = mountpoint.trim_matches('/');
        let number = if number.is_empty() { name.strip_prefix("image-").unwrap_or_default() } else { number };
        let Ok(image) = number.parse::<u64>() else { return Ok(None) };
        let instance = self.meta.instance(image)?.filter(|instance| instance.daemon == name);
        Ok(instance.zip(self.meta.by_id(image)?))
    }

    /// Returns the secrets of all pulls of the same repository, the latest first.
    pub(super) fn pulls_of(&self, reference: &Reference) -> Result<Vec<PullSecret>, SnapshotError> {
        let mut pulls = Vec::new();
        let name = name_of(reference);
        for (_, record) in self.meta.list()? {
            if labels::content(&record.labels).is_image() {
                let recorded = self.meta.repositories(record.id)?.into_iter().filter(|recorded| recorded.name == name);
                pulls.extend(recorded.filter_map(|recorded| Some((record.created, recorded.secret?))));
            }
            let Ok(layer) = labels::parse(&record.labels) else { continue };
            let (Some(image), Some(secret)) = (layer.image, layer.secret) else { continue };
            if image.parse().is_ok_and(|other| name_of(&other) == name) {
                pulls.push((record.created, secret));
            }
        }
        pulls.sort_by_key(|(created, _)| std::cmp::Reverse(*created));
        Ok(pulls.into_iter().map(|(_, secret)| secret).collect())
    }
}
