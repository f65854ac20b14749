//! The hub's documents: revisions, trees and refs. During an outage some follow from others, because each client asks differently.

use std::sync::Arc;

use axum::response::Response;
use http::Method;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::tree::Tree;
use super::{ask, copy, link_next, tree};
use crate::cache::document::{Document, Head, MAX_BODY};
use crate::origin::Credential;
use crate::sources::endpoint::respond;
use crate::sources::failure::Failure;
use crate::sources::request::Request;
use crate::upstream::hub::route::{Place, is_commit};
use crate::upstream::hub::{COMMIT, ERROR_CODE, NO_ENTRY, WHOLE, classify, name, route, whole_tree_name};
use crate::upstream::source::Source;
use crate::upstream::source::client::Outgoing;
use crate::upstream::source::question::{Outcome, Question};

/// Pages are joined, because llama.cpp reads only the first, until there are so many entries.
const JOINED_ENTRIES: usize = 10_000;
/// Or so many pages.
const JOINED_PAGES: usize = 50;
/// Entries in one page of the hub.
const PAGE: usize = 1000;
const SHALLOW: &str = "recursive=false&expand=false";
/// The header of a revision whose tree has about one page.
const SMALL: &str = "small";

#[derive(Deserialize)]
struct Revision {
    sha: Option<String>,
    siblings: Option<Vec<IgnoredAny>>,
}

/// Returns the question about the request's own URL.
fn about_request(
    source: &Arc<Source>,
    request: &Request,
    name: String,
    is_commit: bool,
    credential: &Credential,
) -> Question {
    let own = source.clone();
    let url = source.url(&request.path, request.query.as_deref());
    let theirs = credential.clone();
    Question::new(name, credential, move |_| async move {
        let mut document = own.client.receive(Outgoing::new(Method::GET, url), &theirs).await?.document;
        if document.status().is_success() {
            let malformed = |error| own.client.invalid(format!("its answer is not the JSON of a hub: {error}"));
            let Revision { sha, siblings } = serde_json::from_slice(&document.body).map_err(malformed)?;
            document.set_header(COMMIT, sha.filter(|sha| route::is_commit(sha)));
            document.set_header(SMALL, siblings.filter(|all| all.len() < PAGE).map(|_| String::new()));
        }
        classify(&mut document, is_commit);
        Ok(document)
    })
}

pub(super) async fn refs(source: &Arc<Source>, request: &Request) -> Result<Response, Failure> {
    let name = name(&request.path, request.query.as_deref());
    let question = |credential: &Credential| about_request(source, request, name.clone(), false, credential);
    Ok(respond(&ask(source, request, question, || async { None }).await?))
}

pub(super) async fn revision_of(source: &Arc<Source>, request: &Request, place: Place<'_>) -> Outcome {
    let own_name = name(&place.api("revision"), request.query.as_deref());
    let question = |credential: &Credential| {
        about_request(source, request, own_name.clone(), is_commit(place.revision), credential)
    };
    let of_main = || async {
        let main =
            copy(source, &name(&place.root_at("main").api("revision"), request.query.as_deref()), &request.credential)
                .await?;
        (main.header(COMMIT) == Some(place.revision)).then_some(main)
    };
    ask(source, request, question, of_main).await
}

pub(super) async fn revision(
    source: &Arc<Source>,
    request: &Request,
    place: Place<'_>,
    is_named: bool,
) -> Result<Response, Failure> {
    let document = revision_of(source, request, place).await?;
    // A download of all files follows. Not every client asks for the tree, but the next one may during an outage.
    if let (true, Some(commit), Some(_)) = (is_named, document.header(COMMIT), document.header(SMALL)) {
        let credential = if document.head.is_public { Credential::default() } else { request.credential.clone() };
        let question = about_tree(source, place.root_at(commit), WHOLE, &credential);
        source.look_up_later(question);
    }
    Ok(respond(&document))
}

/// Returns the usual queries of a tree in one spelling, and others as they are.
fn tree_query(query: Option<&str>) -> &str {
    let mut canonical = SHALLOW;
    for parameter in query.into_iter().flat_map(|query| query.split('&')) {
        match &*parameter.to_ascii_lowercase() {
            "recursive=true" | "recursive=1" => canonical = WHOLE,
            "recursive=false" | "recursive=0" | "expand=false" | "expand=0" => {}
            _ => return query.unwrap_or_default(),
        }
    }
    canonical
}

pub(super) fn about_tree(source: &Arc<Source>, place: Place<'_>, query: &str, credential: &Credential) -> Question {
    let own = source.clone();
    let path = place.api("tree");
    let theirs = credential.clone();
    let is_commit = is_commit(place.revision);
    // Expanded pages are short and slow.
    let pages = if query.to_ascii_lowercase().contains("expand=true") { 1 } else { JOINED_PAGES };
    let mut next = Some(query.to_owned());
    Question::new(name(&path, Some(query)), credential, move |_| async move {
        let mut tree = Tree::default();
        let mut document = Document::default();
        for _ in 0..pages {
            let page = own.client.receive(Outgoing::new(Method::GET, own.url(&path, next.as_deref())), &theirs).await?;
            (document, next) = (page.document, tree::next_query(&page.headers));
            classify(&mut document, is_commit);
            if !document.status().is_success() {
                return Ok(document);
            }
            tree.add(&document.body).map_err(|reason| own.client.invalid(reason))?;
            if next.is_none() || tree.entries >= JOINED_ENTRIES || tree.bytes() >= MAX_BODY / 4 {
                break;
            }
        }
        tree.write_into(&mut document);
        document.set_header(tree::NEXT, next);
        Ok(document)
    })
}

pub(super) async fn tree(source: &Arc<Source>, request: &Request, place: Place<'_>) -> Result<Response, Failure> {
    let query = tree_query(request.query.as_deref());
    let of_whole = || async {
        let commit =
            commit_of(source, place, &request.credential).await.filter(|_| [WHOLE, SHALLOW].contains(&query))?;
        let whole = whole_tree(source, place.root_at(&commit), &request.credential).await?;
        Some(match tree::listing(&whole, place.path, query == WHOLE) {
            Some(body) => Document { body: body.into(), ..whole },
            None => no_entry(&whole, &commit),
        })
    };
    let document = ask(source, request, |credential| about_tree(source, place, query, credential), of_whole).await?;
    let mut answer = respond(&document);
    link_next(&mut answer, request, document.header(tree::NEXT));
    Ok(answer)
}

/// Returns the commit that a revision was last known as.
pub(super) async fn commit_of(source: &Arc<Source>, place: Place<'_>, credential: &Credential) -> Option<String> {
    if is_commit(place.revision) {
        return Some(place.revision.to_owned());
    }
    let revision = copy(source, &name(&place.root_at(place.revision).api("revision"), None), credential).await?;
    revision.header(COMMIT).filter(|commit| is_commit(commit)).map(str::to_owned)
}

/// Returns a copy of the tree with all files of a commit.
pub(super) async fn whole_tree(source: &Arc<Source>, root: Place<'_>, credential: &Credential) -> Option<Document> {
    copy(source, &whole_tree_name(root), credential).await.filter(tree::is_complete)
}

/// Returns the hub's answer for a path that a whole tree lacks.
pub(super) fn no_entry(whole: &Document, commit: &str) -> Document {
    let headers =
        [(ERROR_CODE, NO_ENTRY), (COMMIT, commit)].map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    Document { head: Head { status: 404, headers, ..whole.head.clone() }, ..Document::default() }
}
