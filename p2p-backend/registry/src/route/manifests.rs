//! Reads manifests and referrers of a route's repository, from the first source that answers. It changes the health of no source.

use oci_spec::image::ImageIndex;

use super::{Avoid, Route};
use crate::registry::{Client, Manifest, RegistryError};
use crate::signed_index::ARTIFACT_TYPE;

impl Route {
    /// Returns a manifest or index by tag or digest; `None` for a backend that is no registry.
    #[doc(hidden)]
    pub async fn manifest(&self, target: &str) -> Result<Option<Manifest>, RegistryError> {
        let is_tag = !target.contains(':');
        self.first_answer(is_tag, |client, repository| async move { client.manifest(&repository, target).await }).await
    }

    /// Returns the manifests that refer to `digest`, likewise.
    #[doc(hidden)]
    pub async fn referrers(&self, digest: &str) -> Result<Option<ImageIndex>, RegistryError> {
        self.first_answer(true, |client, repository| async move { client.referrers(&repository, digest, None).await })
            .await
    }

    /// Returns the artifacts with signed layer indexes of `digest`. Their signatures prove them, so any host may answer.
    #[doc(hidden)]
    pub async fn signed_indexes(&self, digest: &str) -> Result<Option<ImageIndex>, RegistryError> {
        self.first_answer(false, |client, repository| async move {
            client.referrers(&repository, digest, Some(ARTIFACT_TYPE)).await
        })
        .await
    }

    /// Returns one of those by tag or digest; `None` if it is missing. Most images have none, so a 404 for a tag is final.
    #[doc(hidden)]
    pub async fn signed_index(&self, target: &str) -> Result<Option<Manifest>, RegistryError> {
        let is_missing = |error: &RegistryError| error.status().is_some_and(|status| status == 404);
        let ask = |client: Client, repository: String| async move {
            match client.manifest(&repository, target).await {
                Err(error) if is_missing(&error) && !target.contains(':') => Ok(None),
                found => found.map(Some),
            }
        };
        match self.first_answer(false, ask).await {
            Err(error) if is_missing(&error) => Ok(None),
            found => found.map(Option::flatten),
        }
    }

    /// With `needs_trust`, no digest proves the answer.
    async fn first_answer<T, F: Future<Output = Result<T, RegistryError>>>(
        &self,
        needs_trust: bool,
        ask: impl Fn(Client, String) -> F,
    ) -> Result<Option<T>, RegistryError> {
        let Some(sources) = self.registry() else { return Ok(None) };
        let mut outcome = Ok(None);
        let mut has_host_failed = false;
        for source in sources.choose(Avoid::Nothing) {
            if needs_trust && source.host.as_ref().is_some_and(|host| !host.resolves) {
                continue;
            }
            match source.ask(|client| ask(client, sources.repository.clone())).await {
                Ok(answer) => return Ok(Some(answer)),
                // In a closed network the later hosts are never reached, which explains nothing.
                Err(RegistryError::Http(_)) if has_host_failed => {}
                Err(error) => outcome = Err(error),
            }
            has_host_failed |= source.last;
        }
        outcome
    }
}
