//! Finds the files of a Hugging Face hub: `REPO/resolve/REVISION/PATH`. Their ETag is the sha256 of an LFS file, and
//! else git's id.

pub(crate) mod branches;
pub(crate) mod consent;
pub(crate) mod deliveries;
pub(crate) mod front;
pub(crate) mod gate;
pub(crate) mod limits;
pub(crate) mod listed;
pub(crate) mod refusals;
pub(crate) mod route;
pub(crate) mod shortcut;
pub(crate) mod tree;

use std::time::Instant;

use http::header::ETAG;
use http::{Method, StatusCode};
use nydus_backend_core::cache::document::Document;
use nydus_backend_core::origin::Credential;
use nydus_backend_core::upstream::consent::may_be_message;
use nydus_rafs::Digest;
use nydus_registry::registry::head::{is_page, length};
use nydus_scheduler::Object;
use nydus_scheduler::grid::Check;

use crate::sources::source::client::{Outgoing, describe, location};
use crate::sources::source::question::{SourceError, successful};
use crate::sources::source::{Resolved, Source};
use branches::Branch;
use route::{Place, Route, is_commit};

pub(crate) const COMMIT: &str = "x-repo-commit";
pub(crate) const ERROR_CODE: &str = "x-error-code";
pub(crate) const NO_ENTRY: &str = "EntryNotFound";
pub(crate) const NO_REVISION: &str = "RevisionNotFound";
pub(crate) const NO_REPOSITORY: &str = "RepoNotFound";
pub(crate) const GATED: &str = "GatedRepo";
/// The query of a whole tree.
pub(crate) const WHOLE: &str = "recursive=true&expand=false";

/// What a node keeps in memory about a hub.
#[derive(Default)]
pub(crate) struct Memory {
    branches: branches::Statements,
    pages: listed::Pages,
    cdns: shortcut::Cdns,
}

pub(crate) fn name(path: &str, query: Option<&str>) -> String {
    format!("{path}?{}", query.unwrap_or_default())
}

/// Returns the commit that an answer is about.
pub(crate) fn commit_of(document: &Document) -> Option<&str> {
    document.header(COMMIT).filter(|commit| is_commit(commit))
}

/// Records what any answer about `place` says of its branch, and of the caller's rights.
pub(crate) async fn learn(
    source: &Source,
    place: Place<'_>,
    credential: &Credential,
    answer: &Document,
    asked: Instant,
) {
    if answer.is_failure() {
        return;
    }
    let commit = commit_of(answer);
    if commit.is_some() || answer.header(ERROR_CODE) == Some(NO_REVISION) {
        Branch::of(source, place).note(commit, credential, asked).await;
    }
    Box::pin(gate::note(source, place, credential, answer)).await;
}

/// Notes that an answer is about a commit, and that a missing entry is an answer like any other.
pub(crate) fn classify(document: &mut Document, is_commit: bool) {
    document.head.is_immutable = is_commit;
    document.head.is_refusal &= document.header(ERROR_CODE) != Some(NO_ENTRY);
}

/// Returns the locator of a file in the commit that the hub has named.
pub(crate) fn permanent(place: Place<'_>, document: &Document) -> Option<String> {
    commit_of(document).map(|revision| Place { revision, ..place }.locator())
}

pub(crate) fn object_of(etag: &str) -> Option<Object> {
    let hash = hex::decode(etag).ok()?;
    let sha256 = hash[..]
        .try_into()
        .map(|hash| Object(Digest(hash)))
        .ok()
        .filter(|object| object.check() == Check::Sha256);
    sha256.or_else(|| hash[..].try_into().map(Object::git).ok())
}

/// Asks a Hugging Face hub for the commit, hash, size and download URL of a file. It uses HEAD, because the signature
/// in the redirect of a GET would hold for its range only.
pub(crate) async fn resolve(source: &Source, locator: &str, credential: &Credential) -> Result<Resolved, SourceError> {
    let Route::File(place) = Route::of(locator) else {
        return Err(SourceError::Route);
    };
    // A cached listing of the commit supplies the hash and the size if the redirects omit them.
    let listed = listed::find(source, place, credential)
        .await
        .map(|entry| (entry.hash, entry.size));

    // Redirects are followed only until they have stated the commit, the hash and the size.
    let asked = Instant::now();
    let mut stated = Redirects::default();
    let note = |response: &reqwest::Response| stated.note(response, listed.as_ref());
    let response = source
        .client
        .send_until(Outgoing::new(Method::HEAD, source.url(locator, None)), credential, note)
        .await?;

    let mut document = describe(&response);
    let target = location(&response);
    if stated.is_other_content(&response, &document) {
        let reason = "answers with a web page or another size in place of the file; is its `url` that of a hub?";
        return Err(source.client.invalid(reason).into());
    }

    let commit = document.header(COMMIT).map(str::to_owned).or(stated.commit);
    // Such a redirect counts as success. Its CDN is remembered, because peers may name URLs only on known ones.
    if let Some(target) = &target {
        source.hub.cdns.note(target);
        document = Document::default();
        document.head.status = StatusCode::OK.as_u16();
    }
    document.set_header(COMMIT, commit);
    let url = target.unwrap_or_else(|| response.url().clone());

    if document.status().is_success() {
        set_hash(source, &mut document, &response, stated.etag)?;
        let size = stated
            .size
            .or_else(|| header_text(&response, "x-linked-size")?.parse().ok());
        let size = match size.or(length(response.headers()).filter(|length| *length > 0)) {
            None => successful(source.client.probe(&url, credential).await?)?.head.size,
            size => size,
        };
        document.head.size = Some(size.ok_or_else(|| source.client.invalid("states no size for the file"))?);
    }

    // An answer about a commit never changes, unlike one about a branch.
    classify(&mut document, is_commit(place.revision));
    // A listing may name LFS objects that the repository lacks, so the cluster records that it has this one.
    if let Some(object) = document.object().filter(|_| commit_of(&document).is_some()) {
        Box::pin(deliveries::note(
            source,
            place,
            object,
            deliveries::HubAnswer::Delivered,
        ))
        .await;
    }
    // The answer also shows where the branch points, and whether the caller may read the other files.
    learn(source, place, credential, &document, asked).await;
    Ok(Resolved {
        permanent: permanent(place, &document).filter(|_| !document.head.is_refusal),
        document,
        url,
    })
}

/// What the redirects on the way to a file say about it. The ETag of their target has 64 digits too, but is not the
/// sha256.
#[derive(Default)]
struct Redirects {
    commit: Option<String>,
    etag: Option<String>,
    size: Option<u64>,
    states_hash: bool,
}

impl Redirects {
    /// Takes in one redirect, and returns whether the file is now described. `listed` is its hash and size in a tree.
    fn note(&mut self, response: &reqwest::Response, listed: Option<&(String, u64)>) -> bool {
        let text = |name| header_text(response, name);
        self.commit = text(COMMIT).or(self.commit.take());
        // Without a commit it may be the redirect of a renamed repository, which anyone gets.
        let (listed_etag, listed_size) = listed.filter(|_| self.commit.is_some()).cloned().unzip();
        self.etag = text("x-linked-etag").or(self.etag.take()).or(listed_etag);
        self.states_hash |= text("x-linked-etag").is_some();
        self.size = text("x-linked-size")
            .and_then(|size| size.parse().ok())
            .or(self.size)
            .or(listed_size);
        // Any other redirect may lead to a refusal or to a login page.
        self.commit.is_some() && self.states_hash && self.size.is_some()
    }

    /// Whether the last response is a success that has something else in place of the file.
    fn is_other_content(&self, response: &reqwest::Response, document: &Document) -> bool {
        // A file of a repository may be a web page, but then the hub describes it.
        let is_described = document.header(COMMIT).is_some() || (self.commit.is_some() && self.states_hash);
        if is_described || !response.status().is_success() {
            return false;
        }
        let stated = length(response.headers());
        is_page(response.headers())
            || (self.commit.is_none() && may_be_message(response.headers()))
            || self.size.zip(stated).is_some_and(|(size, stated)| size != stated)
    }
}

/// Sets the object and the ETag of `document`, from the `etag` of the redirects or else from the last response.
fn set_hash(
    source: &Source,
    document: &mut Document,
    response: &reqwest::Response,
    etag: Option<String>,
) -> Result<(), SourceError> {
    let text = |name| header_text(response, name);
    let etag = etag
        .or_else(|| text("x-linked-etag"))
        .or_else(|| text(ETAG.as_str()))
        .unwrap_or_default();
    let etag = etag.trim_start_matches("W/").trim_matches('"');
    let no_hash = || {
        source
            .client
            .invalid("states no sha256 or git id for the file; is its `url` that of a hub?")
    };
    document.head.object = Some(object_of(etag).ok_or_else(no_hash)?.0.0);
    document.set_header(ETAG.as_str(), Some(format!("\"{etag}\"")));
    Ok(())
}

fn header_text(response: &reqwest::Response, name: &str) -> Option<String> {
    let value = response.headers().get(name)?;
    value.to_str().ok().map(str::to_owned)
}
