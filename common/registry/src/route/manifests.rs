//! Reads manifests and referrers of a route's repository, from the first source that answers. It changes the health of
//! no source.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::{Avoid, Route};
use crate::image::Descriptor;
use crate::registry::{Client, Manifest, RegistryError};
use crate::signed_index::ARTIFACT_TYPE;
use crate::signed_index::related::Release;

/// The pause before a search asks a busy host again, unless that names one.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// A pull waits for the search.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// What a search asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sought {
    Manifest,
    /// A site's mirror that lacks it answers with an empty list, which the node's mirror passes on.
    ReferrerList,
}

/// The sources whose answer is accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Answerers {
    /// A digest proves the answer.
    Any,
    /// No digest proves the answer, so hosts without the `resolve` capability are skipped.
    TrustedOnly,
}

impl Route {
    /// Returns a manifest or index by tag or digest; `None` for a backend that is no registry.
    pub async fn manifest(&self, target: &str) -> Result<Option<Manifest>, RegistryError> {
        let is_tag = !target.contains(':');
        let answerers = if is_tag { Answerers::TrustedOnly } else { Answerers::Any };
        self.first_answer(answerers, |client, repository| async move {
            client.manifest(&repository, target).await
        })
        .await
    }

    /// Returns the manifests that refer to `digest`, likewise.
    pub async fn referrers(&self, digest: &str) -> Result<Option<Vec<Descriptor>>, RegistryError> {
        self.first_answer(Answerers::TrustedOnly, |client, repository| async move {
            client.referrers(&repository, digest, None).await
        })
        .await
    }

    /// Returns the artifacts with signed layer indexes of `digest`; `None` if no host lists any.
    pub async fn signed_indexes(&self, digest: &str) -> Result<Option<Vec<Descriptor>>, RegistryError> {
        self.search(Sought::ReferrerList, |client, repository| async move {
            let listed = client.referrers(&repository, digest, Some(ARTIFACT_TYPE)).await?;
            Ok(Some(listed).filter(|listed| !listed.is_empty()))
        })
        .await
    }

    /// Returns one of those by tag or digest; `None` if no host has it.
    pub async fn signed_index(&self, target: &str) -> Result<Option<Manifest>, RegistryError> {
        self.search(Sought::Manifest, |client, repository| async move {
            client.find_manifest(&repository, target).await
        })
        .await
    }

    /// Returns those of other versions of an image, as far as one host gives them until `deadline`; `None` if no host
    /// has any of the keys'.
    pub async fn related_artifacts(
        &self,
        release: &Release<'_>,
        deadline: Instant,
    ) -> Result<Option<Vec<Bytes>>, RegistryError> {
        self.search(Sought::Manifest, |client, repository| async move {
            client.related_artifacts(&repository, release, deadline).await
        })
        .await
    }

    /// Asks the sources in turn for something that a signature proves, so that any host may answer.
    ///
    /// A site's mirror may have an image without what is attached to it. containerd then goes on to the next host, and
    /// so does this.
    async fn search<T, F: Future<Output = Result<Option<T>, RegistryError>>>(
        &self,
        sought: Sought,
        ask: impl Fn(Client, String) -> F,
    ) -> Result<Option<T>, RegistryError> {
        let Some(sources) = self.registry() else {
            return Ok(None);
        };
        let mut outcome = Ok(None);
        let mut has_asked_host = false;
        let has_site_mirror = sources.all().iter().filter(|source| !source.is_mirror()).count() > 1;
        let mirror_asks_all = !(sought == Sought::ReferrerList && has_site_mirror);
        for source in sources.choose(Avoid::Nothing) {
            let request = || source.ask(|client| ask(client, sources.repository.clone()));
            let answer = match request().await {
                // Only a registry host or another final source gets a second try after a transient error status.
                Err(error) if source.refusal_is_final && error.status().is_some() && error.is_transient() => {
                    tokio::time::sleep(error.retry_after().unwrap_or(RETRY_PAUSE).min(MAX_RETRY_PAUSE)).await;
                    request().await
                }
                answer => answer,
            };
            match answer {
                Ok(Some(found)) => return Ok(Some(found)),
                // The node's mirror has already asked every host.
                Ok(None) if source.is_mirror() && mirror_asks_all => return Ok(None),
                // The first host's answer is kept, because in a closed network the later hosts are always unreachable.
                Err(RegistryError::Http(_)) if has_asked_host => {}
                answer => outcome = answer,
            }
            has_asked_host |= source.refusal_is_final;
        }
        outcome
    }

    async fn first_answer<T, F: Future<Output = Result<T, RegistryError>>>(
        &self,
        answerers: Answerers,
        ask: impl Fn(Client, String) -> F,
    ) -> Result<Option<T>, RegistryError> {
        let Some(sources) = self.registry() else {
            return Ok(None);
        };
        let mut outcome = Ok(None);
        let mut has_host_failed = false;
        for source in sources.choose(Avoid::Nothing) {
            if answerers == Answerers::TrustedOnly && source.host.as_ref().is_some_and(|host| !host.resolves) {
                continue;
            }
            match source.ask(|client| ask(client, sources.repository.clone())).await {
                Ok(answer) => return Ok(Some(answer)),
                // In a closed network the later hosts are never reached, which explains nothing.
                Err(RegistryError::Http(_)) if has_host_failed => {}
                Err(error) => outcome = Err(error),
            }
            has_host_failed |= source.refusal_is_final;
        }
        outcome
    }
}
