//! Whether a caller may read the files of a commit. Anyone may list a gated repository and read its card, so only another file shows that.
//!
//! Each caller and commit has one document: a grant, or the refusal that has ended it.

use super::branches::{Branch, State};
use super::refusals::{self, Refusals};
use super::route::Place;
use super::{ERROR_CODE, GATED, commit_of};
use crate::cache::document::{Document, Head};
use crate::documents::is_due;
use crate::origin::Credential;
use crate::upstream::source::Source;

/// The header of a revision's document that says whether its repository has a gate: `true` or `false`.
pub(crate) const HAS_GATE: &str = "gated";
/// The header of a refusal with the path of its file.
const PATH: &str = "path";
/// In the path of a file that a hub may show before the terms are accepted.
const OPEN_WORDS: [&str; 11] =
    ["readme", "licen", "notice", "copying", "copyright", "policy", "terms", "eula", "agreement", "card", "citation"];
/// What a card may embed or link to.
const MEDIA: &str = "md rst html pdf png jpg jpeg gif svg webp avif ico mp4 webm mov mp3 wav flac ogg";

pub(crate) fn name(root: Place<'_>) -> String {
    format!("gate {}/{}@{}", root.kind, root.repo, root.revision)
}

pub(super) fn is_card(path: &str) -> bool {
    let path = path.to_ascii_lowercase();
    path.starts_with('.') || OPEN_WORDS.iter().any(|word| path.contains(word))
}

/// Whether a gate would protect a file. In doubt it does not, which only costs a request.
pub(crate) fn protects(path: &str) -> bool {
    let is_media = |(_, end): (&str, &str)| MEDIA.split(' ').any(|own| own.eq_ignore_ascii_case(end));
    !is_card(path) && !path.rsplit_once('.').is_some_and(is_media)
}

/// Returns the hub's word about a caller while it is fresh.
pub(crate) async fn verdict(source: &Source, root: Place<'_>, credential: &Credential) -> Option<Document> {
    let verdict = source.stored(&name(root), credential).await.filter(|verdict| source.is_fresh(verdict))?;
    Refusals::of(source, root.root_at(root.revision), credential).await.spare(&verdict).then_some(verdict)
}

/// The same if it is a grant.
pub(crate) async fn grant(source: &Source, root: Place<'_>, credential: &Credential) -> Option<Document> {
    verdict(source, root, credential).await.filter(|verdict| !verdict.head.is_refusal)
}

/// Takes the hub's own answer about a file or a revision.
pub(super) async fn note(source: &Source, place: Place<'_>, credential: &Credential, answer: &Document) {
    let lacks_account = answer.header(HAS_GATE) == Some("true") && source.caller(credential).is_none();
    if answer.head.is_refusal || lacks_account {
        let code = if lacks_account { Some(GATED) } else { answer.header(ERROR_CODE) };
        refusals::note(source, place, credential, answer.head.status, code).await;
    }
    let commit = match commit_of(answer) {
        Some(commit) => Some(commit.to_owned()),
        None if answer.head.is_refusal => Branch::of(source, place).known().await.and_then(State::commit),
        None => None,
    };
    let Some(commit) = commit else { return };
    let place = Place { revision: &commit, ..place };
    let Head { status, is_refusal, object, .. } = answer.head;
    let mut verdict = Document { head: Head { status, is_refusal, ..Head::default() }, ..Document::default() };
    if is_refusal {
        verdict.set_header(ERROR_CODE, answer.header(ERROR_CODE).map(str::to_owned));
        verdict.set_header(PATH, Some(place.path.to_owned()));
    } else if lacks_account {
        (verdict.head.status, verdict.head.is_refusal) = (401, true);
    } else if object.is_some() && is_proof(source, place, credential).await {
        refusals::lift(source, place, credential, &verdict).await;
    } else {
        return;
    }
    source.keep_lasting(&name(place), credential, verdict).await;
}

/// Whether the right to a file shows the right to all of its commit.
async fn is_proof(source: &Source, place: Place<'_>, credential: &Credential) -> bool {
    let before = source.stored(&name(place), credential).await;
    // A hub may leave more files open than we know of.
    if let Some(refusal) = before.filter(|before| before.header(ERROR_CODE) == Some(GATED) && !is_due(before)) {
        return refusal.header(PATH) == Some(place.path);
    }
    let revision = source.stored(&super::name(&place.root_at(place.revision).api("revision"), None), credential).await;
    match revision.as_ref().filter(|revision| source.is_fresh(revision)).and_then(|it| it.header(HAS_GATE)) {
        Some("true") if source.caller(credential).is_none() => false,
        Some("false") => !is_card(place.path),
        _ => protects(place.path),
    }
}
