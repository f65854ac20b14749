//! kubelet's pull secrets.
//!
//! kubelet sends them only to the image service, whose proxy offers them here ([`crate::api::image_service`]). A secret is stored only
//! when its pull has succeeded, and then beside those of other pulls, so that no tenant takes another's away. They are kept in memory.
//! After a restart a mounted image uses the credential in its configuration file and, if that is rejected, those recorded with its
//! repositories (`repositories.rs`).

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nydus_host::sync::lock;
use nydus_registry::registry::Reference;

use crate::auth::credentials::{LOOKUP_TIMEOUT, ResolvedCredential, ask_docker, lookup_with_timeout};
use crate::auth::lookups::{Lookup, Lookups, Outlook};
use crate::auth::providers::{Providers, Unrenewable};
use crate::auth::secrets::Secrets;
use crate::labels::PullSecret;
use crate::names::{name_of, record_name};

/// The secrets that are kept for one repository. After a rejection, a read may have to try them all.
const MAX_SECRETS: usize = 8;

/// The secrets of pulls, kubelet's credential providers, and the watched Secrets. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Keychain {
    pulled: Arc<Mutex<Pulled>>,
    providers: Option<Arc<Providers>>,
    secrets: Arc<Secrets>,
    lookups: Arc<Lookups>,
}

#[derive(Debug, Default)]
struct Pulled {
    /// By repository, the latest first.
    stored: HashMap<String, Vec<PullSecret>>,
    /// The latest of each registry and user.
    by_user: HashMap<(String, String), PullSecret>,
    /// Those of the pulls that are running, the oldest first.
    offered: Vec<Arc<(Reference, PullSecret)>>,
}

/// The secret of a pull that is running. It is forgotten when this is dropped.
#[derive(Debug)]
pub(crate) struct Offer {
    keychain: Keychain,
    pull: Arc<(Reference, PullSecret)>,
}

impl Offer {
    /// Stores the secret, because its pull has succeeded. Returns whether that has changed the latest secret of its repository.
    pub(crate) fn confirm(&self) -> bool {
        let (image, secret) = &*self.pull;
        let is_new = self.keychain.find(image).as_ref() != Some(secret);
        self.keychain.keep(image, secret.clone());
        is_new
    }
}

impl Drop for Offer {
    fn drop(&mut self) {
        lock(&self.keychain.pulled).offered.retain(|pull| !Arc::ptr_eq(pull, &self.pull));
    }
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
    /// kubelet has shown the registry for the same users, those of earlier `pulls` and of running ones, and the other Secrets.
    pub(crate) fn candidates(
        &self,
        image: &Reference,
        pulls: Vec<PullSecret>,
        rejected: &[ResolvedCredential],
    ) -> Vec<PullSecret> {
        let [successors, others] = self.secrets.find(image, rejected);
        let own: Vec<PullSecret> = self.stored(image).into_iter().chain(pulls).collect();
        let pulled = lock(&self.pulled);
        let (last, earlier) = own.split_at(own.len().min(1));
        let rotated = own.iter().filter_map(|old| pulled.by_user.get(&user_key(image, old)?));
        let running = pulled.offered.iter().filter(|pull| name_of(&pull.0) == name_of(image)).map(|pull| &pull.1);
        distinct(successors.iter().chain(last).chain(rotated).chain(earlier).chain(running).chain(&others))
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

    /// Stores a secret as the latest of its repository.
    pub fn keep(&self, image: &Reference, secret: PullSecret) {
        let mut pulled = lock(&self.pulled);
        let stored = pulled.stored.entry(name_of(image)).or_default();
        *stored = retained([&secret].into_iter().chain(&*stored));
        pulled.by_user.extend(user_key(image, &secret).map(|key| (key, secret)));
    }

    /// Lets the pull of `image` use a secret that the registry has not accepted yet.
    pub(crate) fn offer(&self, image: &Reference, secret: PullSecret) -> Offer {
        let pull = Arc::new((image.clone(), secret));
        lock(&self.pulled).offered.push(pull.clone());
        Offer { keychain: self.clone(), pull }
    }

    /// Returns the latest stored secret for the repository of `image`.
    pub fn find(&self, image: &Reference) -> Option<PullSecret> {
        self.stored(image).into_iter().next()
    }

    /// Returns the secret of a running pull of `image`, or else the latest stored one. The oldest pull counts, because a pull with a
    /// wrong secret ends soon.
    pub(crate) fn find_for_pull(&self, image: &Reference) -> Option<PullSecret> {
        let offered =
            lock(&self.pulled).offered.iter().find(|pull| record_name(&pull.0) == record_name(image)).cloned();
        offered.map(|pull| pull.1.clone()).or_else(|| self.find(image))
    }

    /// Returns the stored secrets for the repository of `image`, the latest first.
    pub(crate) fn stored(&self, image: &Reference) -> Vec<PullSecret> {
        lock(&self.pulled).stored.get(&name_of(image)).cloned().unwrap_or_default()
    }
}

/// Returns which of a repository's secrets to keep, given the latest first. The user with the most secrets loses the oldest, so that
/// one tenant's short-lived passwords do not displace another's only one.
pub(crate) fn retained<'s>(secrets: impl Iterator<Item = &'s PullSecret>) -> Vec<PullSecret> {
    let mut kept = distinct(secrets);
    while kept.len() > MAX_SECRETS {
        let of_same_user = |at: &usize| kept.iter().filter(|other| other.user == kept[*at].user).count();
        // Of equal ones, this is the last.
        let oldest = (0..kept.len()).max_by_key(of_same_user).expect("there are secrets");
        kept.remove(oldest);
    }
    kept
}

fn distinct<'s>(secrets: impl Iterator<Item = &'s PullSecret>) -> Vec<PullSecret> {
    let mut seen = HashSet::new();
    secrets.filter(|secret| seen.insert((&secret.user, &secret.secret))).cloned().collect()
}

/// A token has no user.
fn user_key(image: &Reference, secret: &PullSecret) -> Option<(String, String)> {
    (!secret.user.is_empty()).then(|| (image.registry().to_owned(), secret.user.clone()))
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
    fn offered_secret_serves_only_its_pull_until_it_is_confirmed() {
        let [one, two] = ["r.example/a:1", "r.example/a:2"].map(|name| name.parse::<Reference>().expect("a reference"));
        let [valid, wrong] = ["valid", "wrong"].map(|text| PullSecret { user: "u".into(), secret: text.into() });
        let keychain = Keychain::default();
        assert!(keychain.offer(&one, valid.clone()).confirm());
        let offer = keychain.offer(&two, wrong.clone());
        assert_eq!([keychain.find_for_pull(&one), keychain.find(&two)], [Some(valid.clone()), Some(valid.clone())]);
        assert_eq!(keychain.find_for_pull(&two), Some(wrong));
        drop(offer);
        assert_eq!(keychain.candidates(&two, Vec::new(), &[]), [valid]);
    }

    #[test]
    fn many_passwords_of_one_user_displace_no_other() {
        let image = "r.example/a".parse().expect("a reference");
        let secret = |user: &str, number: usize| PullSecret { user: user.into(), secret: number.to_string() };
        let keychain = Keychain::default();
        keychain.keep(&image, secret("ann", 0));
        (0..100).for_each(|number| keychain.keep(&image, secret("bob", number)));
        let stored = keychain.stored(&image);
        assert_eq!(
            (stored.len(), &stored[0], stored.last()),
            (MAX_SECRETS, &secret("bob", 99), Some(&secret("ann", 0)))
        );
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
