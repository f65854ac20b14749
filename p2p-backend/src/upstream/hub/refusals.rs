//! Ends what a hub has earlier allowed a caller in a repository, once it has refused that caller there.
//!
//! Each caller and repository has one document: the last refusal, or the grant that has followed it.

use super::gate::is_card;
use super::route::Place;
use super::{ERROR_CODE, GATED, NO_REPOSITORY};
use crate::cache::document::{Document, Head, seconds_since_1970};
use crate::origin::Credential;
use crate::upstream::source::{FRESH, Source};

fn name(place: Place<'_>) -> String {
    format!("refusal {}/{}", place.kind, place.repo.to_ascii_lowercase())
}

/// Records a refusal if it is about the repository. A firewall's 403 is not, and must not take a pinned model away.
pub(super) async fn note(source: &Source, place: Place<'_>, credential: &Credential, status: u16, code: Option<&str>) {
    if status == 401 || matches!(code, Some(GATED | NO_REPOSITORY)) {
        let mut refusal =
            Document { head: Head { status, is_refusal: true, ..Head::default() }, ..Document::default() };
        refusal.set_header(ERROR_CODE, code.map(str::to_owned));
        source.keep_lasting(&name(place), credential, refusal).await;
    }
}

pub(super) async fn lift(source: &Source, place: Place<'_>, credential: &Credential, grant: &Document) {
    if source.stored(&name(place), credential).await.is_some_and(|last| last.head.is_refusal) {
        source.keep_lasting(&name(place), credential, grant.clone()).await;
    }
}

/// When the hub has last refused anonymous callers and one account, as far as that concerns one file.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Refusals {
    anonymous: Option<u64>,
    account: Option<u64>,
}

impl Refusals {
    pub(crate) async fn of(source: &Source, place: Place<'_>, credential: &Credential) -> Self {
        let time = |last: Option<Document>| {
            let refusal = last.filter(|last| last.head.is_refusal)?;
            let stays_open = refusal.header(ERROR_CODE) == Some(GATED) && is_card(place.path);
            (!stays_open).then_some(refusal.head.fetched)
        };
        let anonymous = time(source.stored(&name(place), &Credential::default()).await);
        let account = time(source.stored(&name(place), credential).await);
        Self { anonymous, account }
    }

    /// Whether an anonymous request would only be refused again.
    pub(crate) fn need_account(self) -> bool {
        self.anonymous.is_some_and(|refused| seconds_since_1970().abs_diff(refused) < FRESH.as_secs())
    }

    /// Whether a stored answer still holds.
    pub(crate) fn spare(self, copy: &Document) -> bool {
        let refused = if copy.head.is_public { self.anonymous } else { self.account };
        !copy.status().is_success() || refused.is_none_or(|refused| refused < copy.head.fetched)
    }
}
