//! Chooses the credential to try after a rejection.
//!
//! A *fresh* one, from a provider or Docker's configuration, comes before the *stored* ones of pulls and Secrets, of which any number may have
//! expired. But a provider may issue ever new passwords for an account without access, so the two kinds take turns while rejections go on.

use std::time::{Duration, Instant};

use nydus_registry::registry::Reference;

use super::credentials::ResolvedCredential;
use super::keychain::Keychain;
use super::providers::RUN_TIMEOUT;
use crate::labels::PullSecret;

/// How long a stored credential waits for a fresh one. A nydusd of an earlier release gives up after 8 s.
const HEAD_START: Duration = Duration::from_secs(5);
/// A credential that is rejected this soon has probably never worked.
const AT_ONCE: Duration = Duration::from_secs(5);
const MAX_REJECTED: usize = 256;

/// What one reader of a repository has tried.
#[derive(Debug, Clone, Default)]
pub(crate) struct Search {
    /// The oldest first.
    rejected: Vec<ResolvedCredential>,
    /// When the last choice was made, if that was a fresh credential.
    chose_fresh: Option<Instant>,
}

impl Search {
    /// Returns the successor of a `rejected` credential. If there is none, the search starts over, because a registry may accept one again.
    /// Blocks while helpers and providers run.
    pub(crate) fn next(
        &mut self,
        keychain: &Keychain,
        image: &Reference,
        pulls: Vec<PullSecret>,
        rejected: Option<ResolvedCredential>,
    ) -> Option<ResolvedCredential> {
        self.rejected.extend(rejected.filter(|rejected| !self.rejected.contains(rejected)));
        self.rejected.drain(..self.rejected.len().saturating_sub(MAX_REJECTED));
        let candidates = keychain.candidates(image, pulls, &self.rejected);
        let stored = candidates.iter().map(ResolvedCredential::from).find(|found| !self.rejected.contains(found));
        let fresh_has_failed = self.chose_fresh.take().is_some_and(|chosen| chosen.elapsed() < AT_ONCE);
        let timeout = match stored {
            Some(_) if fresh_has_failed => return stored,
            Some(_) => HEAD_START,
            None => RUN_TIMEOUT,
        };
        let fresh = keychain.fresh(image, &self.rejected, timeout);
        self.chose_fresh = fresh.is_some().then(Instant::now);
        let found = fresh.or(stored);
        if found.is_none() {
            self.rejected.clear();
        }
        found
    }
}
