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

/// The latest secret of each repository and user, kubelet's credential providers, and the watched Secrets. Cheap to clone.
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

    /// Returns the secrets to try after a rejection: the Secrets that replace a `rejected` one, kubelet's, those of earlier `pulls`, the
    /// latest that kubelet has shown the registry for the same users, and the other Secrets. kubelet's is never older than those of the pulls.
    pub(crate) fn candidates(
        &self,
        image: &Reference,
        pulls: Vec<PullSecret>,
        rejected: &[ResolvedCredential],
    ) -> Vec<PullSecret> {
        let [successors, others] = self.2.find(image, rejected);
        let own: Vec<PullSecret> = self.find(image).into_iter().chain(pulls).collect();
        let rotated: Vec<_> = own.iter().filter_map(|old| self.lock().get(&user_key(image, old)?).cloned()).collect();
        successors
            .into_iter()
            .chain(own.iter().cloned())
            .chain(rotated.into_iter().filter(|new| !own.contains(new)))
            .chain(others)
            .collect()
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
        let keys = [Some(key(image)), user_key(image, &secret)];
        self.lock().extend(keys.into_iter().flatten().map(|key| (key, secret.clone())));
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

/// No repository's name has a space. A token has no user.
fn user_key(image: &Reference, secret: &PullSecret) -> Option<(String, String)> {
    (!secret.user.is_empty()).then(|| (image.registry().to_owned(), format!("user {}", secret.user)))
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

    #[test]
    fn new_password_serves_other_images_of_its_user() {
        let reference = |text: &str| text.parse::<Reference>().expect("a reference");
        let secret = |user: &str, text: &str| PullSecret { user: user.into(), secret: text.into() };
        let keychain = Keychain::default();
        keychain.keep(&reference("r.example/a"), secret("ann", "old"));
        keychain.keep(&reference("r.example/b"), secret("ann", "new"));
        keychain.keep(&reference("r.example/c"), secret("bob", "his"));
        keychain.keep(&reference("q.example/a"), secret("ann", "elsewhere"));
        let found = keychain.candidates(&reference("r.example/a"), Vec::new(), &[]);
        assert_eq!(found, [secret("ann", "old"), secret("ann", "new")]);
    }
}
