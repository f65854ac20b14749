//! Renews the pull credential of a mounted image.
//!
//! nydusd sends this request only after a rejection, so the credential in the image's configuration file is the rejected one. Its
//! replacement comes from watched Secrets, kubelet's pull secrets, the labels of later pulls of the repository, or Docker's configuration. It is returned,
//! and written to the file for a restarted nydusd. Once all credentials are rejected, the list of rejections is cleared, because a registry
//! may accept one again.

use nydus_registry::BackendKind;
use nydus_registry::registry::Reference;
use nydusd::config::Template;
use serde_json::{Value, json};

use super::{Daemons, Inner, ServeError};
use crate::auth::credentials;
use crate::daemons::template;
use crate::labels::{self, PullSecret};
use crate::meta::{Instance, Record};
use crate::repositories::name_of;
use crate::status::SnapshotError;

impl Daemons {
    /// Returns the backend section of the image that the daemon `name` has at `mountpoint`, with a credential that was not rejected if
    /// there is one; `None` if there is no such image.
    pub async fn backend(&self, name: String, mountpoint: String) -> Result<Option<Value>, SnapshotError> {
        let inner = self.inner.clone();
        let work = tokio::task::spawn_blocking(move || inner.backend(&name, &mountpoint));
        work.await.map_err(|error| SnapshotError::Task(error.to_string()))?
    }
}

impl Inner {
    fn backend(&self, name: &str, mountpoint: &str) -> Result<Option<Value>, SnapshotError> {
        let Some((instance, _)) = self.image_at(name, mountpoint)? else { return Ok(None) };
        let image = instance.id;

        let file = self.layout.image_config(name, image);
        let failed = |error: ServeError| error.status(image);
        let mut template =
            Template::load(&file).map_err(|error| failed(template::ConfigureError::from(error).into()))?;
        let reference = instance.image.and_then(|image| image.parse::<Reference>().ok());
        if template.backend_type() == Some(BackendKind::Registry)
            && let Some(reference) = reference
        {
            let refused = self.record_rejection(image, template::credential(&template));
            let pulls = self.settings.keychain.candidates(&reference, self.pulls_of(&reference)?, &refused);
            let found = credentials::find_other(&pulls, reference.registry(), &refused);
            let provided = || self.settings.keychain.provided(&reference).filter(|found| !refused.contains(found));
            match found.or_else(provided) {
                Some(found) => {
                    template::set_credential(&mut template, &found);
                    template::write(&file, &template.to_json()).map_err(|error| failed(error.into()))?;
                    tracing::info!(image, %reference, "rejected pull credential replaced");
                }
                None => {
                    self.rejected_credentials().remove(&image);
                    tracing::warn!(
                        image, %reference,
                        "registry rejected the pull credential, and no other was found: log in again as root, or pull \
                         the image again"
                    );
                }
            }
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

    /// Records that `credential` was rejected, and returns all rejected ones.
    fn record_rejection(
        &self,
        image: u64,
        credential: Option<credentials::ResolvedCredential>,
    ) -> Vec<credentials::ResolvedCredential> {
        let mut all = self.rejected_credentials();
        let refused = all.entry(image).or_default();
        refused.extend(credential.filter(|found| !refused.contains(found)));
        refused.clone()
    }

    fn rejected_credentials(
        &self,
    ) -> std::sync::MutexGuard<'_, std::collections::HashMap<u64, Vec<credentials::ResolvedCredential>>> {
        self.rejected_credentials.lock().expect("not poisoned")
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
