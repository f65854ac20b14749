//! Ends what a hub has earlier allowed a caller in a repository, once it has refused that caller there.
//!
//! Each caller and repository has one document: the last refusal, or the grant that has followed it.

use nydus_backend_core::cache::document::{Document, Head, seconds_since_1970};
use nydus_backend_core::origin::Credential;

use super::ERROR_CODE;
use super::consent::{About, CallerStatus, Stored};
use super::route::Place;
use crate::sources::source::{FRESH, Source};

pub(crate) fn name(place: Place<'_>) -> String {
    format!("refusal {}/{}", place.kind, place.repo.to_ascii_lowercase())
}

/// Records an answer on any route of a repository if it refuses the caller there.
pub(crate) async fn note(source: &Source, place: Place<'_>, credential: &Credential, answer: &Document) {
    if CallerStatus::of(answer).refuses_repository() {
        let head = Head {
            status: answer.head.status,
            is_refusal: true,
            ..Head::default()
        };
        let mut refusal = Document::from(head);
        refusal.set_header(ERROR_CODE, answer.header(ERROR_CODE).map(str::to_owned));
        source.keep_lasting(&name(place), credential, refusal).await;
    }
}

pub(super) async fn lift(source: &Source, place: Place<'_>, credential: &Credential, grant: &Document) {
    if source
        .stored(&name(place), credential)
        .await
        .is_some_and(|last| last.head.is_refusal)
    {
        source.keep_lasting(&name(place), credential, grant.clone()).await;
    }
}

/// How and when the hub has last refused anonymous callers and one account in a repository.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Refusals {
    anonymous: Option<(CallerStatus, u64)>,
    account: Option<(CallerStatus, u64)>,
}

impl Refusals {
    pub(crate) async fn of(source: &Source, place: Place<'_>, credential: &Credential) -> Self {
        let read = |last: Option<Document>| {
            last.filter(|it| it.head.is_refusal)
                .map(|it| (CallerStatus::of(&it), it.head.fetched))
        };
        let anonymous = read(source.stored(&name(place), &Credential::default()).await);
        let account = read(source.stored(&name(place), credential).await);
        Self { anonymous, account }
    }

    /// Whether an anonymous request for a file would only be refused again.
    pub(crate) fn need_account(self, path: &str) -> bool {
        let fetched = seconds_since_1970().saturating_sub(FRESH.as_secs());
        !Stored {
            about: About::File(path),
            is_public: true,
            fetched,
            refusal: self.anonymous,
        }
        .holds()
    }

    /// Whether a gate has refused either of them at or after this time.
    pub(super) fn show_gate_since(self, time: u64) -> bool {
        [self.anonymous, self.account]
            .into_iter()
            .flatten()
            .any(|(status, refused)| status == CallerStatus::Gated && refused >= time)
    }

    /// Whether a stored answer still holds.
    pub(crate) fn leave_valid(self, about: About<'_>, copy: &Document) -> bool {
        let Head { is_public, fetched, .. } = copy.head;
        let refusal = if is_public { self.anonymous } else { self.account };
        !copy.status().is_success()
            || Stored {
                about,
                is_public,
                fetched,
                refusal,
            }
            .holds()
    }
}
