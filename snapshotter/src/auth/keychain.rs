//! kubelet's pull secrets.
//!
//! kubelet sends them only to the image service, whose proxy stores them here ([`crate::api::image_service`]). They are kept in memory.
//! After a restart a mounted image uses the credential in its configuration file and, if that is rejected, those recorded with its
//! repositories (`repositories.rs`).

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use nydus_registry::registry::Reference;

use crate::auth::credentials::{LOOKUP_TIMEOUT, ResolvedCredential, lookup_with_timeout};
use crate::auth::providers::Providers;
use crate::kubernetes::secrets::Secrets;
use crate::labels::PullSecret;

/// The latest secret of each repository, kubelet's credential providers, and the watched Secrets. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Keychain(Arc<Mutex<HashMap<(String, String), PullSecret>>>, Option<Arc<Providers>>, Arc<Secrets>);

impl Keychain {
    /// Creates an empty keychain with these credential providers.
    pub fn with_providers(providers: Option<Providers>) -> Self {
        Self(Arc::default(), providers.map(Arc::new), Arc::default())
    }

    pub(crate) fn secrets(&self) -> &Arc<Secrets> {
        &self.2
    }

    /// Returns the secrets to try after a rejection: the Secrets that replace a `rejected` one, kubelet's, those of earlier `pulls`, and the
    /// other Secrets. kubelet's is never older than those of the pulls.
    pub(crate) fn candidates(
        &self,
        image: &Reference,
        pulls: Vec<PullSecret>,
        rejected: &[ResolvedCredential],
    ) -> Vec<PullSecret> {
        let [successors, others] = self.2.find(image, rejected);
        successors.into_iter().chain(self.find(image)).chain(pulls).chain(others).collect()
    }

    /// Returns the credential providers' result for an image. Blocks while they run.
    pub fn provided(&self, image: &Reference) -> Option<ResolvedCredential> {
        self.1.as_ref()?.find(&format!("{}/{}", image.registry(), image.repository()))
    }

    /// Like [`Self::provided`], but waits only as long as a mount may.
    pub(crate) fn provided_for_mount(&self, image: &Reference) -> Option<ResolvedCredential> {
        let (keychain, owned) = (self.clone(), image.clone());
        lookup_with_timeout(image.registry(), LOOKUP_TIMEOUT, move |_: &str| keychain.provided(&owned))
    }

    /// Stores a secret, and replaces the previous one of the repository.
    pub fn keep(&self, image: &Reference, secret: PullSecret) {
        self.lock().insert(key(image), secret);
    }

    /// Returns the latest secret for the repository of `image`.
    pub fn find(&self, image: &Reference) -> Option<PullSecret> {
        self.lock().get(&key(image)).cloned()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, HashMap<(String, String), PullSecret>> {
        self.0.lock().expect("not poisoned")
    }
}

fn key(image: &Reference) -> (String, String) {
    (image.registry().to_owned(), image.repository().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repository_keeps_latest_secret() {
        let reference = |text: &str| text.parse::<Reference>().expect("a reference");
        let secret = |text: &str| PullSecret { user: "u".into(), secret: text.into() };
        let keychain = Keychain::default();
        keychain.keep(&reference("nginx"), secret("one"));
        keychain.keep(&reference("docker.io/library/nginx:1.2"), secret("two"));
        assert_eq!(keychain.find(&reference("docker.io/library/nginx:latest")), Some(secret("two")));
        assert_eq!(keychain.find(&reference("r.example/library/nginx")), None);
        assert!(!format!("{keychain:?}").contains("two"));
    }
}
