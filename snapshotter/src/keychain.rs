//! The credentials that kubelet pulled images with.
//!
//! kubelet hands them to the image service and to nobody else, so they are taken down where they pass by
//! ([`crate::image_service`]). They are kept in memory. After a restart a mounted image has those of its configuration file; a
//! refusal leads to those that were recorded with its repositories (`repositories.rs`).

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use nydus_registry::registry::Reference;

use crate::credentials::Found;
use crate::labels::PullSecret;
use crate::providers::Providers;

/// The latest secret of each repository, and who may know others. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Keychain(Arc<Mutex<HashMap<(String, String), PullSecret>>>, Option<Arc<Providers>>);

impl Keychain {
    /// Returns an empty one that also knows kubelet's credential providers.
    pub fn with_providers(providers: Option<Providers>) -> Self {
        Self(Arc::default(), providers.map(Arc::new))
    }

    /// Asks kubelet's credential providers about an image. Runs programs: for threads that may block.
    pub fn provided(&self, image: &Reference) -> Option<Found> {
        self.1.as_ref()?.find(&format!("{}/{}", image.registry(), image.repository()))
    }

    /// Takes the place of an earlier secret of the same repository.
    pub fn keep(&self, image: &Reference, secret: PullSecret) {
        self.lock().insert(key(image), secret);
    }

    /// The secret that was last used for the repository of `image`.
    pub fn find(&self, image: &Reference) -> Option<PullSecret> {
        self.lock().get(&key(image)).cloned()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, HashMap<(String, String), PullSecret>> {
        self.0.lock().expect("no code panics while it holds this lock")
    }
}

fn key(image: &Reference) -> (String, String) {
    (image.registry().to_owned(), image.repository().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repository_has_its_latest_secret_however_the_image_is_written() {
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
