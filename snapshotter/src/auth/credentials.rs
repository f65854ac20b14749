//! Resolves the credential for a registry.
//!
//! The sources, in order, are the labels of the pull, kubelet's pull secrets ([`super::keychain`]) and Docker's configuration. Without a
//! match, access is anonymous. If the registry rejects a credential, nydusd requests one that was not rejected yet, so a mount need not
//! wait for a slow credential helper.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::Duration;

use nydus_registry::credentials::{Credential, IDENTITY};

use crate::labels::PullSecret;

/// How long a mount waits for a credential helper or provider.
pub(super) const PATIENCE: Duration = Duration::from_secs(1);

/// A credential in one of the two forms that nydusd accepts.
#[derive(Clone, PartialEq, Eq)]
pub enum Found {
    /// Basic authentication.
    Basic {
        /// The user name.
        user: String,
        /// The password.
        password: String,
    },
    /// A bearer token.
    Token(String),
}

impl std::fmt::Debug for Found {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Basic { .. } => "Basic(..)",
            Self::Token(_) => "Token(..)",
        })
    }
}

impl From<&PullSecret> for Found {
    fn from(PullSecret { user, secret }: &PullSecret) -> Self {
        if user.is_empty() {
            Self::Token(secret.clone())
        } else {
            Self::Basic { user: user.clone(), password: secret.clone() }
        }
    }
}

/// Returns the credential for `registry`, a host as written in image references. May block on a credential helper.
pub fn find(from_labels: Option<&PullSecret>, registry: &str) -> Option<Found> {
    let found = from_labels.map(Found::from).or_else(|| from_docker(registry));
    if found.is_none() {
        tracing::warn!(
            registry,
            "no credentials in the pull's labels or Docker's configuration; accessing the registry anonymously"
        );
    }
    found
}

/// Resolves the credential for a mount. The result of a slow helper is left to [`find_other`].
pub(crate) fn find_soon(from_labels: Option<&PullSecret>, registry: &str) -> Option<Found> {
    from_labels.map(Found::from).or_else(|| soon(registry, PATIENCE, from_docker))
}

/// Runs a lookup for `registry` with a timeout. Returns `None` at once while an earlier lookup is overdue.
pub(super) fn soon(
    registry: &str,
    patience: Duration,
    ask: impl FnOnce(&str) -> Option<Found> + Send + 'static,
) -> Option<Found> {
    static OVERDUE: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    fn overdue() -> MutexGuard<'static, BTreeSet<String>> {
        OVERDUE.lock().unwrap_or_else(PoisonError::into_inner)
    }
    if overdue().contains(registry) {
        return None;
    }
    let (tell, told) = mpsc::channel();
    let (name, over) = (registry.to_owned(), Arc::new(AtomicBool::new(false)));
    let ended = over.clone();
    std::thread::spawn(move || {
        let found = ask(&name);
        let mut overdue = overdue();
        ended.store(true, Ordering::Relaxed);
        overdue.remove(&name);
        drop(overdue);
        // The receiver is gone after a timeout.
        drop(tell.send(found));
    });
    told.recv_timeout(patience).unwrap_or_else(|_| {
        let mut overdue = overdue();
        if !over.load(Ordering::Relaxed) {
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

/// Returns the first credential that is not in `refused`: from `pulls` in order, then from Docker's current configuration.
///
/// May block on a credential helper.
pub fn find_other(pulls: &[PullSecret], registry: &str, refused: &[Found]) -> Option<Found> {
    let fresh = |found: &Found| !refused.contains(found);
    pulls.iter().map(Found::from).find(fresh).or_else(|| from_docker(registry).filter(fresh))
}

fn from_docker(registry: &str) -> Option<Found> {
    match Credential::from_docker_config(registry) {
        Ok(Credential::Basic { user, password }) => return Some(Found::Basic { user, password }),
        Ok(Credential::Bearer(token)) => return Some(Found::Token(token)),
        // nydusd exchanges it for access tokens.
        Ok(Credential::Identity(token)) => return Some(Found::Basic { user: IDENTITY.to_owned(), password: token }),
        Ok(Credential::Anonymous) => {}
        Err(error) => tracing::warn!(registry, %error, "cannot read credentials from Docker's configuration"),
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(secret: &str) -> PullSecret {
        PullSecret { user: "me".into(), secret: secret.into() }
    }

    #[test]
    fn labels_win_and_a_secret_without_a_name_is_a_token() {
        let want = Found::Basic { user: "me".into(), password: "s".into() };
        assert_eq!(find(Some(&named("s")), "r.example"), Some(want));
        let token = PullSecret { user: String::new(), secret: "t".into() };
        assert_eq!(find(Some(&token), "r.example"), Some(Found::Token("t".into())));
    }

    #[test]
    fn a_helper_that_hangs_is_waited_for_by_one_mount_and_for_a_moment() {
        static GO_ON: Mutex<()> = Mutex::new(());
        fn hangs(_: &str) -> Option<Found> {
            drop(GO_ON.lock());
            Some(Found::Token("late".into()))
        }
        let quick: fn(&str) -> Option<Found> = |_| Some(Found::Token("t".into()));
        let forever = Duration::from_secs(600);
        let hanging = GO_ON.lock().expect("nobody panics");
        assert_eq!(soon("hangs.example", Duration::from_millis(10), hangs), None);
        assert_eq!(soon("hangs.example", forever, hangs), None, "the next one does not wait at all");
        assert_eq!(soon("other.example", forever, quick), quick(""));
        drop(hanging);
        // After the helper has exited, lookups run again.
        while soon("hangs.example", forever, quick).is_none() {
            std::thread::yield_now();
        }
    }

    #[test]
    fn what_was_refused_is_not_found_again() {
        let pulls = [named("new"), named("old")];
        let [new, old] = [Found::from(&pulls[0]), Found::from(&pulls[1])];
        assert_eq!(find_other(&pulls, "r.invalid", &[]), Some(new.clone()));
        assert_eq!(find_other(&pulls, "r.invalid", std::slice::from_ref(&new)), Some(old.clone()));
        assert_eq!(find_other(&pulls, "r.invalid", &[new, old]), None);
    }
}
