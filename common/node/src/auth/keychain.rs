//! kubelet's pull secrets.
//!
//! kubelet sends them only to the image service, whose proxy offers them here. A secret
//! is stored only when its pull has succeeded, and then beside those of other pulls, so that no tenant takes another's
//! away. They are kept in memory. After a restart a mounted image uses the credential in its configuration file and, if
//! that is rejected, those recorded with its repositories (`repositories.rs`).
//!
//! A running pull's secret is used only once the registry has *accepted* it, which shows when containerd begins to
//! unpack the image. But containerd does not say for which pull it unpacks. So a pull that meets one with another
//! secret has its own checked first.

use std::collections::{HashMap, HashSet};
use std::hash::Hash;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nydus_host::sync::lock;
use nydus_registry::registry::Reference;

use crate::auth::credentials::{LOOKUP_TIMEOUT, ResolvedCredential, ask_docker, lookup_with_timeout};
use crate::auth::lookups::{Lookup, Lookups, Outlook};
use crate::auth::providers::{Providers, Unrenewable};
use crate::auth::secrets::Secrets;
use crate::labels::PullSecret;
use crate::names::record_name;

/// The secrets that are kept for one repository. After a rejection, a read may have to try them all.
const MAX_SECRETS: usize = 16;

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
    /// By repository, in the order of [`retained`]. Each has the namespace of its pod.
    stored: HashMap<String, Vec<(String, PullSecret)>>,
    /// The latest of each registry and user.
    by_user: HashMap<(String, String), PullSecret>,
    /// Those of the pulls that are running, the oldest first.
    offered: Vec<Arc<Pull>>,
}

impl Pulled {
    /// Returns the running pulls of `image`, the oldest first.
    fn pulls_of(&self, image: &Reference) -> impl DoubleEndedIterator<Item = &Arc<Pull>> {
        let name = record_name(image);
        self.offered.iter().filter(move |pull| record_name(&pull.image) == name)
    }

    fn accepted(&self, image: &Reference) -> Option<PullSecret> {
        // Only the oldest can have been accepted without a check.
        self.pulls_of(image)
            .rfind(|pull| pull.is_accepted())
            .map(|pull| pull.secret.clone())
    }
}

#[derive(Debug)]
struct Pull {
    image: Reference,
    secret: PullSecret,
    is_accepted: AtomicBool,
}

impl Pull {
    fn is_accepted(&self) -> bool {
        self.is_accepted.load(Ordering::Relaxed)
    }

    fn accept(&self) {
        self.is_accepted.store(true, Ordering::Relaxed);
        ResolvedCredential::from(&self.secret).end_pauses();
    }
}

/// The secret of a pull that is running. It is forgotten when this is dropped.
#[derive(Debug)]
pub struct Offer {
    keychain: Keychain,
    pull: Arc<Pull>,
    /// That of the pod; empty if the caller names none.
    namespace: String,
}

impl Offer {
    pub fn secret(&self) -> &PullSecret {
        &self.pull.secret
    }

    /// Whether another pull of the image has a different secret, and none is known to be right.
    pub fn is_contested(&self) -> bool {
        let Pull { image, secret, .. } = &*self.pull;
        let pulled = lock(&self.keychain.pulled);
        pulled.accepted(image).is_none() && pulled.pulls_of(image).any(|other| other.secret != *secret)
    }

    /// Notes that the registry has accepted the secret.
    pub fn accept(&self) {
        self.pull.accept();
    }

    /// Stores the secret, because its pull has succeeded. Returns whether that has changed the latest secret of its
    /// repository.
    pub fn confirm(&self) -> bool {
        let Pull { image, secret, .. } = &*self.pull;
        ResolvedCredential::from(secret).end_pauses();
        let is_new = self.keychain.stored(image).first() != Some(secret);
        self.keychain.keep_for(&self.namespace, image, secret.clone());
        is_new
    }
}

impl Drop for Offer {
    fn drop(&mut self) {
        lock(&self.keychain.pulled)
            .offered
            .retain(|pull| !Arc::ptr_eq(pull, &self.pull));
    }
}

impl Keychain {
    /// Creates an empty keychain with these credential providers.
    pub fn with_providers(providers: Option<Providers>) -> Self {
        Self {
            providers: providers.map(Arc::new),
            ..Self::default()
        }
    }

    pub fn secrets(&self) -> &Arc<Secrets> {
        &self.secrets
    }

    /// Returns the secrets to try after a rejection: the Secrets that replace a `rejected` one, that of the last pull,
    /// the latest that kubelet has shown the registry for the same users, those of earlier `pulls` and of running ones,
    /// and the other Secrets.
    pub fn candidates(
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
        let accepted = pulled.offered.iter().filter(|pull| pull.is_accepted());
        let running = accepted
            .filter(|pull| pull.image.name() == image.name())
            .map(|pull| &pull.secret);
        let mut all = distinct(
            successors
                .iter()
                .chain(last)
                .chain(rotated)
                .chain(earlier)
                .chain(running)
                .chain(&others),
        );
        // Reading anonymously helps only where another tenant's secret has come into the way.
        if own.iter().all(|secret| *secret == PullSecret::ANONYMOUS) {
            all.retain(|secret| *secret != PullSecret::ANONYMOUS);
        }
        all
    }

    /// Asks the providers and Docker's configuration anew, and returns the first credential that is not `rejected`.
    /// Blocks.
    pub fn fresh(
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
        let name = image.name();
        let mut lookups = Vec::new();
        if let Some(providers) = &self.providers {
            for (index, provider) in providers.matching(&name).into_iter().enumerate() {
                let key = format!("{name} {index} {}", provider.name);
                let providers = providers.clone();
                let name = name.clone();
                lookups.push(Lookup {
                    key,
                    run: Arc::new(move || providers.renew(&provider, &name)),
                });
            }
        }
        lookups.push(Lookup {
            key: name.clone(),
            run: Arc::new(move || ask_docker(&name)),
        });
        lookups
    }

    /// Blocks.
    pub fn unrenewable(&self) -> Unrenewable {
        self.providers
            .as_deref()
            .map(Providers::unrenewable)
            .unwrap_or_default()
    }

    /// Returns the credential providers' result for an image. Blocks while they run.
    pub fn provided(&self, image: &Reference) -> Option<ResolvedCredential> {
        self.providers.as_ref()?.find(&image.name())
    }

    /// Like [`Self::provided`], but waits only as long as a mount may.
    pub fn provided_for_mount(&self, image: &Reference) -> Option<ResolvedCredential> {
        let keychain = self.clone();
        let owned = image.clone();
        lookup_with_timeout(image.registry(), LOOKUP_TIMEOUT, move |_: &str| {
            keychain.provided(&owned)
        })
    }

    /// Stores a secret as the latest of its repository.
    pub fn keep(&self, image: &Reference, secret: PullSecret) {
        self.keep_for("", image, secret);
    }

    fn keep_for(&self, namespace: &str, image: &Reference, secret: PullSecret) {
        let mut pulled = lock(&self.pulled);
        let stored = pulled.stored.entry(image.name()).or_default();
        stored.insert(0, (namespace.to_owned(), secret.clone()));
        *stored = retained(std::mem::take(stored));
        pulled.by_user.extend(user_key(image, &secret).map(|key| (key, secret)));
    }

    /// Announces a pull of `image`, with a secret that the registry has not accepted yet.
    pub fn offer(&self, namespace: &str, image: &Reference, secret: PullSecret) -> Offer {
        let pull = Arc::new(Pull {
            image: image.clone(),
            secret,
            is_accepted: false.into(),
        });
        lock(&self.pulled).offered.push(pull.clone());
        Offer {
            keychain: self.clone(),
            pull,
            namespace: namespace.to_owned(),
        }
    }

    /// Returns the latest stored secret for the repository of `image`.
    pub fn find(&self, image: &Reference) -> Option<PullSecret> {
        self.stored(image)
            .into_iter()
            .find(|secret| *secret != PullSecret::ANONYMOUS)
    }

    /// Whether a pull of `image` runs through the image service.
    pub fn is_pulling(&self, image: &Reference) -> bool {
        lock(&self.pulled).pulls_of(image).next().is_some()
    }

    /// Notes that containerd unpacks a layer for CRI: of `image`, or of any image if it names none. Unless a later pull
    /// has passed its check, the oldest one has got that far.
    pub fn note_unpacking(&self, image: Option<&Reference>) {
        let pulled = lock(&self.pulled);
        for pull in &pulled.offered {
            let is_meant = image.is_none_or(|image| record_name(image) == record_name(&pull.image));
            if is_meant && pulled.accepted(&pull.image).is_none() {
                pull.accept();
            }
        }
    }

    /// Returns the accepted secret of a running pull of `image`, or else the latest stored one.
    pub fn find_for_pull(&self, image: &Reference) -> Option<PullSecret> {
        let accepted = lock(&self.pulled).accepted(image);
        accepted
            .filter(|secret| *secret != PullSecret::ANONYMOUS)
            .or_else(|| self.find(image))
    }

    /// Returns the secret of the pulls that are running for the repository of `image`, if they agree on it.
    pub fn offered_for(&self, image: &Reference) -> Option<PullSecret> {
        let pulled = lock(&self.pulled);
        let mut pulls = pulled.offered.iter().filter(|pull| pull.image.name() == image.name());
        let secret = &pulls.next()?.secret;
        pulls.all(|other| other.secret == *secret).then(|| secret.clone())
    }

    /// Whether kubelet has sent a secret for `image`, which may yet be refused.
    pub fn has_secret(&self, image: &Reference) -> bool {
        let is_offered = lock(&self.pulled)
            .pulls_of(image)
            .any(|pull| pull.secret != PullSecret::ANONYMOUS);
        is_offered || self.find(image).is_some()
    }

    /// Returns the stored secrets for the repository of `image`, the latest first. One may be
    /// [`PullSecret::ANONYMOUS`].
    pub fn stored(&self, image: &Reference) -> Vec<PullSecret> {
        let pulled = lock(&self.pulled);
        let stored = pulled.stored.get(&image.name()).into_iter().flatten();
        stored.map(|(_, secret)| secret.clone()).collect()
    }

    /// Returns the secrets to record for the repository of `image`, whose record has `recorded`. Those may be from
    /// before a restart, so the stored ones never displace them all.
    pub fn merged_with(&self, image: &Reference, recorded: Vec<PullSecret>) -> Vec<PullSecret> {
        let stored = self.stored(image).into_iter().map(|secret| ("stored", secret));
        let all = stored.chain(recorded.into_iter().map(|secret| ("recorded", secret)));
        retained(all.collect()).into_iter().map(|(_, secret)| secret).collect()
    }
}

/// Returns which of a repository's secrets to keep, given their owners and the latest first. The latest of each owner
/// and user come first, then their predecessors, and so on. One tenant's short-lived passwords therefore displace no
/// other's only one, also where all share a user name, as at cloud registries.
fn retained<Owner: Clone + Eq + Hash>(mut secrets: Vec<(Owner, PullSecret)>) -> Vec<(Owner, PullSecret)> {
    let mut seen = HashSet::new();
    secrets.retain(|(_, secret)| seen.insert((secret.user.clone(), secret.secret.clone())));
    let mut counts: HashMap<_, usize> = HashMap::new();
    let mut ranked = Vec::new();
    for (owner, secret) in secrets {
        let count = counts.entry((owner.clone(), secret.user.clone())).or_default();
        *count += 1;
        ranked.push((*count, (owner, secret)));
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, owned)| owned).take(MAX_SECRETS).collect()
}

fn distinct<'s>(secrets: impl Iterator<Item = &'s PullSecret>) -> Vec<PullSecret> {
    let mut seen = HashSet::new();
    secrets
        .filter(|secret| seen.insert((&secret.user, &secret.secret)))
        .cloned()
        .collect()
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
        let secret = |text: &str| PullSecret {
            user: "u".into(),
            secret: text.into(),
        };
        let keychain = Keychain::default();
        keychain.keep(&reference("nginx"), secret("one"));
        keychain.keep(&reference("docker.io/library/nginx:1.2"), secret("two"));
        assert_eq!(
            keychain.find(&reference("docker.io/library/nginx:latest")),
            Some(secret("two"))
        );
        assert_eq!(keychain.find(&reference("r.example/library/nginx")), None);
        assert!(!format!("{keychain:?}").contains("two"));
    }

    #[test]
    fn offered_secret_serves_only_its_pull_until_it_is_confirmed() {
        let [one, two] = ["r.example/a:1", "r.example/a:2"].map(|name| name.parse::<Reference>().expect("a reference"));
        let [valid, wrong] = ["valid", "wrong"].map(|text| PullSecret {
            user: "u".into(),
            secret: text.into(),
        });
        let keychain = Keychain::default();
        assert!(keychain.offer("", &one, valid.clone()).confirm());
        let offer = keychain.offer("", &two, wrong.clone());
        assert_eq!(
            [keychain.find_for_pull(&one), keychain.find(&two)],
            [Some(valid.clone()), Some(valid.clone())]
        );
        keychain.note_unpacking(Some(&two));
        assert_eq!(keychain.find_for_pull(&two), Some(wrong));
        drop(offer);
        assert_eq!(keychain.candidates(&two, Vec::new(), &[]), [valid]);
    }

    #[test]
    fn wrong_secret_serves_nobody_in_either_order() {
        let image = "r.example/a:1".parse().expect("a reference");
        let secret = |text: &str| PullSecret {
            user: "u".into(),
            secret: text.into(),
        };
        for order in [["wrong", "right"], ["right", "wrong"]] {
            let keychain = Keychain::default();
            let first = keychain.offer("", &image, secret(order[0]));
            assert!(!first.is_contested());
            assert_eq!(keychain.find_for_pull(&image), None);
            let second = keychain.offer("", &image, secret(order[1]));
            assert!(second.is_contested());
            if order[1] == "right" {
                second.accept();
            }
            keychain.note_unpacking(Some(&image));
            assert_eq!(keychain.find_for_pull(&image), Some(secret("right")));
            assert_eq!(keychain.candidates(&image, Vec::new(), &[]), [secret("right")]);
            assert!(!keychain.offer("", &image, secret("late")).is_contested());
        }
    }

    #[test]
    fn many_passwords_of_one_tenant_displace_no_other() {
        let image = "r.example/a".parse().expect("a reference");
        let secret = |user: &str, number: usize| PullSecret {
            user: user.into(),
            secret: number.to_string(),
        };
        let keychain = Keychain::default();
        keychain.keep_for("ann", &image, secret("AWS", 0));
        keychain.keep_for("bob", &image, secret("robot", 0));
        let mut recorded = vec![secret("AWS", 1000)];
        for number in 1..=100 {
            keychain.keep_for("bob", &image, secret("AWS", number));
            recorded = keychain.merged_with(&image, recorded);
        }
        let stored = keychain.stored(&image);
        assert_eq!(
            stored[..4],
            [
                secret("AWS", 100),
                secret("robot", 0),
                secret("AWS", 0),
                secret("AWS", 99)
            ]
        );
        assert_eq!([stored.len(), recorded.len()], [MAX_SECRETS; 2]);
        assert!(
            stored[..3]
                .iter()
                .chain([&secret("AWS", 1000)])
                .all(|secret| recorded.contains(secret))
        );
    }

    #[test]
    fn new_password_serves_other_images_of_its_user() {
        let reference = |text: &str| text.parse::<Reference>().expect("a reference");
        let secret = |user: &str, text: &str| PullSecret {
            user: user.into(),
            secret: text.into(),
        };
        let keychain = Keychain::default();
        keychain.keep(&reference("r.example/a"), secret("ann", "old"));
        keychain.keep(&reference("r.example/b"), secret("ann", "new"));
        keychain.keep(&reference("r.example/c"), secret("bob", "his"));
        keychain.keep(&reference("q.example/a"), secret("ann", "elsewhere"));
        let found = keychain.candidates(&reference("r.example/a"), vec![secret("eve", "older")], &[]);
        assert_eq!(
            found,
            [secret("ann", "old"), secret("ann", "new"), secret("eve", "older")]
        );
    }
}
