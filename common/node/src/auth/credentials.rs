//! Resolves the credential for a registry.
//!
//! The sources, in order, are the labels of the pull, kubelet's pull secrets ([`super::keychain`]) and Docker's
//! configuration. Without a match, access is anonymous. If the registry rejects a credential, nydusd requests one that
//! was not rejected yet, so a mount need not wait for a slow credential helper.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use nydus_host::sync::lock;
use nydus_registry::credentials::{Credential, IDENTITY, docker_config};
use nydus_registry::registry::{Reference, pauses};

use super::lookups::{Answer, Outlook};
use crate::jobs;
use crate::labels::PullSecret;
use crate::programs::find_program;

/// How long a mount waits for a credential helper or provider.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// A credential in one of the two forms that nydusd accepts.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
pub enum ResolvedCredential {
    /// Basic authentication.
    #[debug("Basic(..)")]
    Basic {
        /// The user name.
        user: String,
        /// The password.
        password: String,
    },
    /// A bearer token.
    #[debug("Token(..)")]
    Token(String),
}

impl ResolvedCredential {
    /// Lets the node send this password again, because containerd has got into a registry with it.
    pub(super) fn end_pauses(self) {
        match self {
            Self::Basic { user, password } if user == IDENTITY => pauses::end(&Credential::Identity(password)),
            Self::Basic { user, password } => pauses::end(&Credential::Basic { user, password }),
            Self::Token(_) => {}
        }
    }
}

impl From<&PullSecret> for ResolvedCredential {
    fn from(PullSecret { user, secret }: &PullSecret) -> Self {
        if user.is_empty() {
            Self::Token(secret.clone())
        } else {
            Self::Basic {
                user: user.clone(),
                password: secret.clone(),
            }
        }
    }
}

impl From<ResolvedCredential> for PullSecret {
    fn from(credential: ResolvedCredential) -> Self {
        match credential {
            ResolvedCredential::Basic { user, password } => Self { user, secret: password },
            ResolvedCredential::Token(secret) => Self {
                user: String::new(),
                secret,
            },
        }
    }
}

/// Resolves the credential for a mount. A slow helper is waited for only after a rejection ([`super::search`]).
pub(crate) fn find_for_mount(from_labels: Option<&PullSecret>, image: &Reference) -> Option<ResolvedCredential> {
    let name = image.name();
    from_labels
        .map(ResolvedCredential::from)
        .or_else(|| lookup_with_timeout(image.registry(), LOOKUP_TIMEOUT, move |_| ask_docker(&name).found.pop()))
}

/// Ends the pauses of the password with which a client other than kubelet has most likely pulled `image`. Blocks.
pub fn end_pauses_of_pull(from_labels: Option<&PullSecret>, image: &Reference) {
    if let Some(credential) = find_for_mount(from_labels, image) {
        credential.end_pauses();
    }
}

/// Runs a lookup for `registry` with a timeout. Returns `None` at once while an earlier lookup is overdue.
pub(super) fn lookup_with_timeout(
    registry: &str,
    timeout: Duration,
    lookup: impl FnOnce(&str) -> Option<ResolvedCredential> + Send + 'static,
) -> Option<ResolvedCredential> {
    static OVERDUE: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if lock(&OVERDUE).contains(registry) {
        return None;
    }
    let (sender, receiver) = mpsc::channel();
    let name = registry.to_owned();
    let done = Arc::new(AtomicBool::new(false));
    let done_flag = done.clone();
    let job = jobs::JOBS.begin();
    std::thread::spawn(move || {
        let _job = job;
        let found = lookup(&name);

        // The flag is set under the lock, so that the caller cannot mark a finished lookup as overdue.
        let mut overdue = lock(&OVERDUE);
        done_flag.store(true, Ordering::Relaxed);
        overdue.remove(&name);
        drop(overdue);
        // The receiver is gone after a timeout.
        drop(sender.send(found));
    });
    receiver.recv_timeout(timeout).unwrap_or_else(|_| {
        let mut overdue = lock(&OVERDUE);
        if !done.load(Ordering::Relaxed) {
            tracing::warn!(
                registry,
                "credential helper timed out; mounting without its credential, and retrying it if the registry \
             denies access"
            );
            overdue.insert(registry.to_owned());
        }
        None
    })
}

/// Takes `REGISTRY/REPOSITORY`.
pub(super) fn ask_docker(registry: &str) -> Answer {
    let mut answer = match Credential::from_docker_config(registry) {
        Ok(credential) => Answer::issued(Vec::from_iter(resolve(credential))),
        Err(error) => {
            tracing::warn!(registry, %error, "cannot read credentials from Docker's configuration");
            Answer {
                found: Vec::new(),
                outlook: Outlook::Failing,
            }
        }
    };
    let path = std::env::var_os("PATH");
    let is_installed = |program: &String| find_program(program.as_ref(), None, path.as_deref()).is_some();
    let has_helper = docker_config::helpers::programs(registry).iter().any(is_installed);
    if !has_helper {
        answer.outlook = Outlook::Settled;
    }
    answer
}

pub fn resolve(credential: Credential) -> Option<ResolvedCredential> {
    match credential {
        Credential::Basic { user, password } => Some(ResolvedCredential::Basic { user, password }),
        Credential::Bearer(token) => Some(ResolvedCredential::Token(token)),
        // nydusd exchanges it for access tokens.
        Credential::Identity(token) => Some(ResolvedCredential::Basic {
            user: IDENTITY.to_owned(),
            password: token,
        }),
        Credential::Anonymous => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(secret: &str) -> PullSecret {
        PullSecret {
            user: "me".into(),
            secret: secret.into(),
        }
    }

    #[test]
    fn labels_give_password_or_token() {
        let image = "r.example/app".parse().expect("a name");
        let expected = ResolvedCredential::Basic {
            user: "me".into(),
            password: "s".into(),
        };
        assert_eq!(find_for_mount(Some(&named("s")), &image), Some(expected));
        let token = PullSecret {
            user: String::new(),
            secret: "t".into(),
        };
        assert_eq!(
            find_for_mount(Some(&token), &image),
            Some(ResolvedCredential::Token("t".into()))
        );
    }

    #[test]
    fn hung_helper_delays_one_mount() {
        static RELEASE: Mutex<()> = Mutex::new(());
        fn hangs(_: &str) -> Option<ResolvedCredential> {
            drop(RELEASE.lock());
            Some(ResolvedCredential::Token("late".into()))
        }
        let quick: fn(&str) -> Option<ResolvedCredential> = |_| Some(ResolvedCredential::Token("t".into()));
        let forever = Duration::from_secs(600);
        let hanging = lock(&RELEASE);
        assert_eq!(
            lookup_with_timeout("hangs.example", Duration::from_millis(10), hangs),
            None
        );
        assert_eq!(
            lookup_with_timeout("hangs.example", forever, hangs),
            None,
            "the next one does not wait at all"
        );
        assert_eq!(lookup_with_timeout("other.example", forever, quick), quick(""));
        drop(hanging);
        // After the helper has exited, lookups run again.
        nydus_test_support::wait::until("a lookup", || lookup_with_timeout("hangs.example", forever, quick))
            .expect("in time");
    }
}
