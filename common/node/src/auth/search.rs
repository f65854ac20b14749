//! Chooses the credential to try after a rejection.
//!
//! A *fresh* one, from a provider or Docker's configuration, comes before the *stored* ones of pulls and Secrets, of
//! which any number may have expired. But a provider may issue ever new passwords for an account without access, so the
//! two kinds take turns while rejections go on.
//!
//! If neither kind has one, a helper or provider that fails or lags is asked again for a while ([`Backoff`]).

use std::time::{Duration, Instant};

use nydus_host::backoff::{self, doubling};
use nydus_registry::registry::Reference;

use super::credentials::ResolvedCredential;
use super::keychain::Keychain;
use super::lookups::Outlook;
use super::providers::RUN_TIMEOUT;
use crate::labels::PullSecret;

/// How long a stored credential waits for a fresh one.
pub const HEAD_START: Duration = Duration::from_secs(5);
/// A credential that is rejected this soon has probably never worked.
const AT_ONCE: Duration = Duration::from_secs(5);
const MAX_REJECTED: usize = 256;
/// Fresh credentials that may be rejected at once before a search ends. Stored ones do not count, because they run out.
const MAX_FUTILE: u32 = 10;
/// How long a program may repeat a rejected credential. It is short, because a helper may only store a password that
/// was revoked.
const LAG: Duration = Duration::from_secs(10);
/// After a search has given up, the next ones do not wait, until rejections have paused for this long.
const GIVEN_UP: Duration = Duration::from_secs(30);
const MIN_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(4);
/// Stored credentials that are tried on a missing blob. Many wrong ones could lock the account.
const LATEST_STORED: usize = 4;

/// What one reader of a repository has tried.
#[derive(Debug, Clone, Default)]
pub struct Search {
    /// The oldest first.
    rejected: Vec<ResolvedCredential>,
    /// When the last choice was made, if that was a fresh credential.
    chose_fresh: Option<Instant>,
    /// The fresh credentials in a row that were rejected at once.
    futile: u32,
    /// When it last found nothing, and why.
    gave_up: Option<(Instant, Outlook)>,
    /// For how long the last step is worth repeating.
    patience: Duration,
}

impl Search {
    /// Returns the successor of a `rejected` credential, which is `None` for an anonymous reader. If there is none, the
    /// search starts over, because a registry may accept one again. Blocks while helpers and providers run.
    pub fn next(
        &mut self,
        keychain: &Keychain,
        image: &Reference,
        pulls: Vec<PullSecret>,
        rejected: Option<ResolvedCredential>,
    ) -> Option<ResolvedCredential> {
        // `patience` tells the caller for how long a step that finds nothing is worth repeating.
        self.patience = Duration::ZERO;
        let rejected = rejected.unwrap_or_else(|| ResolvedCredential::from(&PullSecret::ANONYMOUS));
        if !self.rejected.contains(&rejected) {
            self.rejected.push(rejected);
        }
        self.rejected.drain(..self.rejected.len().saturating_sub(MAX_REJECTED));

        // Stored credentials come from pulls and Secrets, and fresh ones from providers and Docker's configuration.
        let candidates = keychain.candidates(image, pulls, &self.rejected);
        let stored = candidates
            .iter()
            .map(ResolvedCredential::from)
            .find(|found| !self.rejected.contains(found));

        // A fresh credential that is rejected at once has failed. Too many of those in a row end the search.
        let chosen = self.chose_fresh.take();
        let fresh_has_failed = chosen.is_some_and(|chosen| chosen.elapsed() < AT_ONCE);
        if chosen.is_some() {
            self.futile = if fresh_has_failed { self.futile + 1 } else { 0 };
        }

        // A fresh credential is preferred, because stored ones may have expired. But a provider may keep issuing
        // useless passwords, so after such a failure a stored one gets its turn.
        let timeout = match stored {
            Some(_) if fresh_has_failed => return stored,
            Some(_) => HEAD_START,
            None if fresh_has_failed && self.futile >= MAX_FUTILE => {
                // Giving up forgets the rejected credentials. It also sets `patience`, but repeating is useless here.
                self.give_up(Outlook::Lagging);
                self.patience = Duration::ZERO;
                return None;
            }
            None => RUN_TIMEOUT,
        };

        let fresh = keychain.fresh(image, &self.rejected, timeout);
        self.chose_fresh = fresh.is_ok().then(Instant::now);
        match fresh {
            Ok(fresh) => Some(fresh),
            Err(_) if stored.is_some() => stored,
            Err(outlook) => {
                self.give_up(outlook);
                None
            }
        }
    }

    fn give_up(&mut self, outlook: Outlook) {
        self.rejected.clear();
        self.futile = 0;
        let earlier = self.gave_up.replace((Instant::now(), outlook));
        let has_just_given_up = earlier.is_some_and(|(when, _)| when.elapsed() < GIVEN_UP);
        self.patience = if has_just_given_up {
            Duration::ZERO
        } else {
            patience(outlook)
        };
    }

    /// Returns what to log after [`Self::next`] has found nothing.
    pub fn failure(&self) -> String {
        let advice = match self.gave_up.map(|(_, outlook)| outlook).unwrap_or_default() {
            Outlook::Settled => "log in again as root, or pull the image again",
            Outlook::Lagging => {
                "the credential provider or helper has no better one, so check that its account may read the image"
            }
            Outlook::Failing => "a credential provider or helper fails or hangs, so run it as root to see why",
        };
        format!("registry rejected the pull credential, and no other was found: {advice}")
    }
}

/// Returns for how long it is worth asking again.
fn patience(outlook: Outlook) -> Duration {
    match outlook {
        Outlook::Settled => Duration::ZERO,
        Outlook::Lagging => LAG,
        Outlook::Failing => RUN_TIMEOUT,
    }
}

/// Returns the fresh credentials and the latest stored ones, for a reader whose own may or may not have expired, and
/// the [`patience`] if none works. Blocks for `timeout` at most.
pub fn latest(
    keychain: &Keychain,
    image: &Reference,
    pulls: Vec<PullSecret>,
    timeout: Duration,
) -> (Vec<ResolvedCredential>, Duration) {
    let (mut all, outlook) = keychain.all_fresh(image, timeout);
    let limit = all.len() + LATEST_STORED;
    let suspects = Vec::from_iter(pulls.iter().map(ResolvedCredential::from));
    let candidates = keychain.candidates(image, pulls, &suspects);
    for stored in candidates.iter().map(ResolvedCredential::from) {
        if all.len() < limit && !all.contains(&stored) {
            all.push(stored);
        }
    }
    (all, patience(outlook))
}

/// Paces the repetitions of one step, each on a copy of the same [`Search`].
#[derive(Debug)]
pub struct Backoff {
    began: Instant,
    pauses: backoff::Backoff,
    /// The longest so far: a program may lag after it has failed.
    patience: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self {
            began: Instant::now(),
            pauses: doubling((MIN_PAUSE, MAX_PAUSE)),
            patience: Duration::ZERO,
        }
    }
}

impl Backoff {
    /// Returns whether to repeat the step that `search` has just taken, after a pause if so.
    pub async fn repeats(&mut self, search: &Search) -> bool {
        self.patience = self.patience.max(search.patience);
        let left = self.patience.saturating_sub(self.began.elapsed());
        if left.is_zero() || search.patience.is_zero() {
            return false;
        }
        tokio::time::sleep(self.pauses.delay().min(left)).await;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ever_new_passwords_end_the_search_after_all_stored_ones() {
        let config = tempfile::NamedTempFile::new().expect("a file");
        let provider = serde_json::json!({
            "name": "sh", "matchImages": ["r.invalid"], "defaultCacheDuration": "0s",
            "apiVersion": "credentialprovider.kubelet.k8s.io/v1",
            "args": ["-c", r#"printf '{"auth": {"r.invalid": {"password": "%s"}}}' $$"#],
        });
        std::fs::write(&config, serde_json::json!({"providers": [provider]}).to_string()).expect("written");
        let providers = crate::auth::providers::Providers::new(config.path(), "/bin".as_ref());
        let keychain = Keychain::with_providers(Some(providers));
        let image = "r.invalid/app".parse().expect("a reference");
        let pulls = Vec::from_iter((0..15).map(|number| PullSecret {
            user: "u".into(),
            secret: number.to_string(),
        }));
        let mut search = Search::default();
        let mut tried = Vec::new();
        while let Some(next) = search.next(&keychain, &image, pulls.clone(), tried.last().cloned()) {
            tried.push(next);
            assert!(tried.len() < 50);
        }
        assert!(pulls.iter().all(|pull| tried.contains(&pull.into())));
    }

    #[tokio::test]
    async fn only_programs_are_waited_for_and_only_once() {
        for (outlook, is_program) in [
            (Outlook::Settled, false),
            (Outlook::Lagging, true),
            (Outlook::Failing, true),
        ] {
            let mut search = Search::default();
            search.give_up(outlook);
            assert_eq!(Backoff::default().repeats(&search).await, is_program);
            assert_eq!(search.failure().contains("provider"), is_program);
            search.give_up(outlook);
            assert!(!Backoff::default().repeats(&search).await);
        }
    }
}
