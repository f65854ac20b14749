//! kubelet's pull secrets.
//!
//! kubelet sends them only to the image service, whose proxy stores them here ([`crate::api::image_service`]). They are kept in memory.
//! After a restart a mounted image uses the credential in its configuration file and, if that is rejected, those recorded with its
//! repositories (`repositories.rs`).

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nydus_registry::registry::Reference;

use crate::auth::credentials::{LOOKUP_TIMEOUT, ResolvedCredential, ask_docker, lookup_with_timeout};
use crate::auth::lookups::{Lookup, Lookups, Outlook};
use crate::auth::providers::{Providers, Unrenewable};
use crate::auth::secrets::Secrets;
use crate::labels::PullSecret;

/// The latest secret of each repository and user, kubelet's credential providers, and the watched Secrets. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Keychain {
    pulled: Arc<Mutex<HashMap<(String, String), PullSecret>>>,
    providers: Option<Arc<Providers>>,
    secrets: Arc<Secrets>,
    lookups: Arc<Lookups>,
}

impl Keychain {
    /// Creates an empty keychain with these credential providers.
    pub fn with_providers(providers: Option<Providers>) -> Self {
        Self { providers: providers.map(Arc::new), ..Self::default() }
    }

    pub(crate) fn secrets(&self) -> &Arc<Secrets> {
        &self.secrets
    }

    /// Returns the secrets to try after a rejection: the Secrets that replace a `rejected` one, that of the last pull, the latest that
    /// kubelet has shown the registry for the same users, those of earlier `pulls`, and the other Secrets.
    pub(crate) fn candidates(
        &self,
        image: &Reference,
        pulls: Vec<PullSecret>,
        rejected: &[ResolvedCredential],
    ) -> Vec<PullSecret> {
        let [successors, others] = self.secrets.find(image, rejected);
        let own: Vec<PullSecret> = self.find(image).into_iter().chain(pulls).collect();
        let rotated: Vec<_> = own.iter().filter_map(|old| self.lock().get(&user_key(image, old)?).cloned()).collect();
        let (last, earlier) = own.split_at(own.len().min(1));
        let rotated = rotated.into_iter().filter(|new| !last.contains(new));
        successors.into_iter().chain(last.to_vec()).chain(rotated).chain(earlier.to_vec()).chain(others).collect()
    }

    /// Asks the providers and Docker's configuration anew, and returns the first credential that is not `rejected`. Blocks.
    pub(super) fn fresh(
        &self,
        image: &Reference,
        rejected: &[ResolvedCredential],
        timeout: Duration,
    ) -> Result<ResolvedCredential, Outlook> {
        self.lookups.first(&self.lookups_for(image), rejected, timeout)
    }

    /// Like [`Self::fresh`], but waits for all of them.
    pub(super) fn all_fresh(&self, image: &Reference, timeout: Duration) -> (Vec<ResolvedCredential>, Outlook) {
        self.lookups.all(&self.lookups_for(image), timeout)
    }

    fn lookups_for(&self, image: &Reference) -> Vec<Lookup> {
        let registry = image.registry().to_owned();
        let name = format!("{registry}/{}", image.repository());
        let mut lookups = Vec::new();
        if let Some(providers) = &self.providers {
            for (index, provider) in providers.matching(&name).into_iter().enumerate() {
                let key = format!("{name} {index} {}", provider.name);
                let providers = providers.clone();
                let name = name.clone();
                lookups.push(Lookup { key, run: Arc::new(move || providers.renew(&provider, &name)) });
            }
        }
        lookups.push(Lookup { key: registry.clone(), run: Arc::new(move || ask_docker(&registry)) });
        lookups
    }

    /// Blocks.
    pub(crate) fn unrenewable(&self) -> Unrenewable {
        self.providers.as_deref().map(Providers::unrenewable).unwrap_or_default()
    }

    /// Returns the credential providers' result for an image. Blocks while they run.
    pub fn provided(&self, image: &Reference) -> Option<ResolvedCredential> {
        self.providers.as_ref()?.find(&format!("{}/{}", image.registry(), image.repository()))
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
        self.pulled.lock().expect("not poisoned")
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
        let found = keychain.candidates(&reference("r.example/a"), vec![secret("eve", "older")], &[]);
        assert_eq!(found, [secret("ann", "old"), secret("ann", "new"), secret("eve", "older")]);
    }
}
