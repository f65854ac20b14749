//! Whether a caller may read the files of a commit. Anyone may list a gated repository and read its card, so only
//! another file shows that.
//!
//! Each caller and commit has one document: a grant, or the refusal that has ended it.

use nydus_backend_core::cache::document::{Document, Head};
use nydus_backend_core::documents::is_due;
use nydus_backend_core::origin::Credential;

use super::branches::{Branch, State};
use super::consent::{About, CallerStatus, Given};
use super::refusals::{self, Refusals};
use super::route::Place;
use super::{ERROR_CODE, GATED, NO_REVISION, commit_of};
use crate::sources::source::{Source, file_name};

/// The header of a revision's document that says whether its repository has a gate: `true` or `false`.
pub(crate) const HAS_GATE: &str = "gated";
/// The header of a grant, and of what follows from it. 0.1.4 and the migration take one without it for a guess.
pub(super) const PROVED: &str = "proved";

pub(crate) fn name(root: Place<'_>) -> String {
    format!("gate {}/{}@{}", root.kind, root.repo, root.revision)
}

/// Returns the hub's word about a caller while it is fresh.
pub(crate) async fn verdict(source: &Source, root: Place<'_>, credential: &Credential) -> Option<Document> {
    let verdict = source
        .stored(&name(root), credential)
        .await
        .filter(|it| source.is_fresh(it))?;
    Refusals::of(source, root, credential)
        .await
        .leave_valid(About::File(""), &verdict)
        .then_some(verdict)
}

/// The same if it is a grant.
pub(crate) async fn grant(source: &Source, root: Place<'_>, credential: &Credential) -> Option<Document> {
    verdict(source, root, credential)
        .await
        .filter(|verdict| !verdict.head.is_refusal)
}

/// Returns the fresh description of a commit, which is the caller's own or the public one.
pub(crate) async fn revision(source: &Source, place: Place<'_>, credential: &Credential) -> Option<Document> {
    let name = super::name(&place.root_at(place.revision).api("revision"), None);
    let both = [
        source.stored(&name, &Credential::default()).await,
        source.stored(&name, credential).await,
    ];
    both.into_iter()
        .flatten()
        .filter(|it| !it.head.is_refusal && source.is_fresh(it))
        .max_by_key(|it| it.head.fetched)
}

/// Returns whether the repository of a commit has a gate, if the hub has lately said so.
pub(crate) async fn has_gate(source: &Source, place: Place<'_>, credential: &Credential) -> Option<bool> {
    let revision = revision(source, place, credential).await?;
    let has_got_one = Refusals::of(source, place, credential)
        .await
        .show_gate_since(revision.head.fetched);
    revision.header(HAS_GATE).map(|stated| stated != "false" || has_got_one)
}

/// Records what the hub's answer about a file or a revision shows of the caller's right to all files of that commit. A
/// grant saves asking the hub about each file.
pub(super) async fn note(source: &Source, asked: Place<'_>, credential: &Credential, answer: &Document) {
    let mut verdict = Document::default();
    // Anyone may see the revision of a gated repository, but an anonymous caller cannot have accepted its terms.
    if answer.header(HAS_GATE) == Some("true") && source.caller(credential).is_none() {
        verdict.head.status = 401;
        verdict.head.is_refusal = true;
        verdict.set_header(ERROR_CODE, Some(GATED.to_owned()));
        // A refusal revokes what the hub has earlier allowed this caller in the repository.
        refusals::note(source, asked, credential, &verdict).await;
    } else if CallerStatus::of(answer).refuses_repository() || answer.header(ERROR_CODE) == Some(NO_REVISION) {
        verdict.head.status = answer.head.status;
        verdict.head.is_refusal = true;
        verdict.set_header(ERROR_CODE, answer.header(ERROR_CODE).map(str::to_owned));
        refusals::note(source, asked, credential, answer).await;
    } else if answer.head.object.is_none() {
        // Only the answer about a file can be a grant.
        return;
    }

    let commit = match commit_of(answer) {
        Some(commit) => Some(commit.to_owned()),
        // A refusal states no commit, and applies to the last known one of the branch.
        None if answer.head.is_refusal => Branch::of(source, asked).known().await.and_then(State::commit),
        None => None,
    };
    let Some(commit) = commit else { return };
    let place = asked.at(&commit);

    if !verdict.head.is_refusal {
        // A gate leaves some files open, such as the README, so it matters whether anonymous callers were refused this
        // one. A refusal states no commit, and is stored under the name that was asked for.
        let anonymous = source
            .stored(&file_name(&asked.locator()), &Credential::default())
            .await;
        let given = Given {
            path: place.path,
            has_account: source.caller(credential).is_some(),
            has_gate: has_gate(source, place, credential).await,
            anonymous: anonymous
                .filter(|it| !is_due(it))
                .map_or(CallerStatus::Other, |it| CallerStatus::of(&it)),
        };
        if !given.opens_commit() {
            return;
        }

        verdict.head = Head {
            status: answer.head.status,
            ..Head::default()
        };
        verdict.set_header(PROVED, Some(String::new()));
        refusals::lift(source, place, credential, &verdict).await;
    }
    source.keep_lasting(&name(place), credential, verdict).await;
}
