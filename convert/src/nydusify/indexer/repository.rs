//! Watches the index repository. Its trouble is reported once, and counts against no image.

use std::time::Duration;

use anyhow::{Error, Result};
use axum::http::Method;
use nydus_host::text;
use nydus_registry::registry::RegistryError;
use tokio::time::{sleep, timeout};

use super::signer::Signer;
use super::{HOUR, Time, now};
use crate::nydusify::index::privacy;
use crate::nydusify::transfer::location::{registry_error, status_of};
use crate::nydusify::transfer::push::Destination;

/// Between two tries while something is wrong, so that indexing resumes within a minute of the repair.
pub(super) const RETRY: Duration = Duration::from_secs(30);
/// The least time between two examinations.
const REST: Duration = Duration::from_secs(5);

pub(super) const UNEXAMINED: &str = "the index repository has not answered the indexer yet";
pub(super) const FULL: &str = "the index repository is full; raise its quota, or run `nydusify indexer prune`";
const MISSING: &str = "the index repository does not exist; create it, since its registry makes none on a push";
const DENIED: &str = "the index repository refuses the indexer; indexer.secret needs an account for it that may push";
const MISNAMED: &str = "the index repository's name is refused; on Harbor, it must begin with a project";
const FAILING: &str = "the index repository cannot be read or written; see the indexer's log";
const IMMUTABLE: &str = "the index repository has immutable tags, so images get no startup profile; make them mutable";
const EXPOSED: &str = "the index repository is not known to be private, so private images wait; see the indexer's log";

/// What has failed. The gravest comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Ability {
    /// Nothing is indexed without it.
    Access,
    /// A push of an index has failed, and that of the small marker may not.
    Push,
    Privacy,
    Tags,
    Prune,
}

/// Returns what an operator can do about an error of the index repository.
pub(super) fn advice(error: &Error) -> &'static str {
    // Harbor, ECR and Quay refuse a push beyond their limits with 403, as they refuse an account.
    let says_full = |error: &RegistryError| match error {
        RegistryError::Refused(refusal) => {
            let body = String::from_utf8_lossy(&refusal.body).to_lowercase();
            ["quota", "exceed", "maximum allowed"]
                .iter()
                .any(|word| body.contains(word))
        }
        _ => false,
    };
    match status_of(error) {
        Some(507) => FULL,
        Some(400 | 403) if registry_error(error).is_some_and(says_full) => FULL,
        Some(401 | 403) => DENIED,
        Some(404) => MISSING,
        Some(400) if !is_push(error) => MISNAMED,
        _ => FAILING,
    }
}

pub(super) fn is_push(error: &Error) -> bool {
    matches!(registry_error(error), Some(RegistryError::Refused(it)) if ![Method::GET, Method::HEAD].contains(&it.method))
}

/// Whether the repository has refused a push for a cause that any image would meet.
pub(super) fn refuses_all(error: &Error) -> bool {
    is_push(error) && advice(error) != FAILING
}

/// Says that a step waits for the index repository, and until when.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Held(pub(super) &'static str, pub(super) Time);

impl Signer<'_> {
    /// Notes the trouble of an ability with its cause, or its end. Logs only a change.
    pub(super) fn note(&self, ability: Ability, trouble: Option<(&'static str, String)>) {
        let troubles = &mut self.knowledge().troubles;
        match trouble {
            Some((advice, reason)) => {
                if !troubles.values().any(|known| *known == advice) {
                    tracing::warn!(reason, "{advice}");
                }
                troubles.insert(ability, advice);
            }
            None => {
                let ended = troubles.remove(&ability).filter(|advice| *advice != UNEXAMINED);
                if let Some(advice) = ended.filter(|advice| !troubles.values().any(|known| known == advice)) {
                    tracing::info!("this has ended: {advice}");
                }
            }
        }
    }

    /// Has the repository examined after this error of it, which [`Self::keep_examining`] then reports.
    pub(super) fn hold(&self, error: &Error) -> Held {
        tracing::debug!("the index repository has failed: {error:#}");
        self.doubt.notify_one();
        Held(advice(error), now() + RETRY.as_secs())
    }

    /// Also while nothing is pushed, since the indexes stay there.
    pub(super) async fn keep_examining(&self) {
        let mut writes = true;
        loop {
            let trouble = match self.examine(writes).await {
                Ok(()) => None,
                // ECR may drop the connection of a push to a missing repository.
                Err(error) if advice(&error) == FAILING && self.is_unknown().await => Some((MISSING, error)),
                Err(error) => Some((advice(&error), error)),
            };
            self.note(
                Ability::Access,
                trouble.map(|(advice, error)| (advice, text::report(&*error))),
            );
            let lacks = |ability| self.knowledge().troubles.contains_key(&ability);
            let is_broken = lacks(Ability::Access) || lacks(Ability::Tags);
            let is_exposed = lacks(Ability::Privacy);
            let pause = if is_broken || is_exposed {
                RETRY
            } else {
                Duration::from_secs(HOUR)
            };
            sleep(REST).await;
            let is_doubted = timeout(pause - REST, self.doubt.notified()).await.is_ok();
            // A repository may be public for good, and a push may set off webhooks.
            writes = is_broken || is_doubted || !is_exposed;
        }
    }

    /// Whether the registry says that it has no such repository.
    async fn is_unknown(&self) -> bool {
        let read = async { anyhow::Ok(self.registries.of_indexes()?.manifest(privacy::MARKER_TAG).await?) };
        read.await
            .is_err_and(|error| format!("{error:#}").contains("NAME_UNKNOWN"))
    }

    async fn examine(&self, writes: bool) -> Result<()> {
        let location = self.registries.of_indexes()?;
        let indexes = Destination::new(location.clone(), self.settings.repository.clone(), &location);
        if writes {
            let has_moved = privacy::move_marker(&indexes).await?;
            self.note(
                Ability::Tags,
                (!has_moved).then(|| (IMMUTABLE, "the marker's tag does not move".to_owned())),
            );
        }
        if self.settings.allow_public {
            return Ok(());
        }
        let withheld = privacy::examine(&indexes, Some(&self.registries.of_indexes_for_pods()?)).await?;
        if withheld.is_none() && self.knowledge().troubles.contains_key(&Ability::Privacy) {
            self.knowledge().catalog.retry_waiting();
        }
        self.note(
            Ability::Privacy,
            withheld.map(|withheld| (EXPOSED, text::report(&withheld))),
        );
        Ok(())
    }
}
