//! The hub's API for one revision: its description, its tree, and single entries of that.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use axum::response::Response;
use bytes::Bytes;
use futures::FutureExt as _;
use http::Method;
use http::header::{CONTENT_TYPE, WARNING};
use nydus_backend_core::cache::document::Document;
use nydus_backend_core::origin::Credential;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::link_next;
use super::lookup::{Lookup, Subject};
use super::outage::{derived, no_entry};
use crate::sources::endpoint::respond;
use crate::sources::failure::Failure;
use crate::sources::hub::gate::HAS_GATE;
use crate::sources::hub::route::{Place, Route, is_commit};
use crate::sources::hub::tree::{self, Tree};
use crate::sources::hub::{COMMIT, ERROR_CODE, WHOLE, classify, commit_of, learn, name, refusals};
use crate::sources::request::Request;
use crate::sources::source::Source;
use crate::sources::source::client::Outgoing;
use crate::sources::source::question::{Question, SourceError, Validation};

/// Entries in one page of the hub.
const PAGE: usize = 1000;
const SHALLOW: &str = "recursive=false&expand=false";
/// The header of a revision whose tree has about one page.
const SMALL: &str = "small";

#[derive(Deserialize)]
struct Revision {
    sha: Option<String>,
    siblings: Option<Vec<IgnoredAny>>,
    /// `false`, or the kind of gate.
    gated: Option<Value>,
}

/// Returns the cacheable request for a hub's description of a revision.
pub(super) fn about_revision(
    source: &Arc<Source>,
    request: &Request,
    place: Place<'_>,
    query: Option<&str>,
    credential: &Credential,
) -> Question {
    let own = source.clone();

    // A request that names no revision keeps its path, but shares the cache entry of the default branch.
    let is_unnamed = Route::of(&request.path) == Route::Revision { place, is_named: false };
    let path = if is_unnamed {
        request.path.clone()
    } else {
        place.api("revision")
    };
    let theirs = credential.clone();
    let parameters = query.map(str::to_owned);
    Question::new(name(&place.api("revision"), query), credential, move |_| async move {
        let Route::Revision { place, .. } = Route::of(&path) else {
            return Err(SourceError::Route);
        };
        let query = parameters.as_deref();
        let asked = Instant::now();
        let mut document = own
            .client
            .receive(Outgoing::new(Method::GET, own.url(&path, query)), &theirs)
            .await?
            .document;
        if document.status().is_success() {
            let malformed = |error| {
                own.client
                    .invalid(format!("its answer is not the JSON of a hub: {error}"))
            };
            let Revision { sha, siblings, gated } = serde_json::from_slice(&document.body).map_err(malformed)?;
            // Later lookups read these facts from the headers, without parsing the body.
            document.set_header(COMMIT, sha.filter(|sha| is_commit(sha)));
            document.set_header(SMALL, siblings.filter(|all| all.len() < PAGE).map(|_| String::new()));
            document.set_header(HAS_GATE, gated.map(|gate| (gate != false).to_string()));
            // The answer about a branch also describes its commit, and is cached for that as immutable.
            if let Some(commit) = commit_of(&document).filter(|commit| *commit != place.revision) {
                own.keep_lasting(
                    &name(&place.root_at(commit).api("revision"), query),
                    &theirs,
                    document.clone(),
                )
                .await;
            }
        }
        // An answer about a commit is marked immutable. Any answer updates the branch's commit and the caller's rights.
        classify(&mut document, is_commit(place.revision));
        learn(&own, place, &theirs, &document, asked).await;
        Ok(document)
    })
}

pub(super) async fn revision(lookup: Lookup<'_>, place: Place<'_>, is_named: bool) -> Result<Response, Failure> {
    let Lookup { source, request } = lookup;
    let query = request.query.as_deref();
    let document = lookup.about(Subject::Revision { query }, place).await?;
    // A download of all files follows. Not every client asks for the tree, which saves requests, and serves during an
    // outage.
    if let (true, Some(commit), Some(_)) = (is_named, commit_of(&document), document.header(SMALL)) {
        let is_open = document.head.is_public && document.header(HAS_GATE) != Some("true");
        let credential = if is_open {
            &Credential::default()
        } else {
            &request.credential
        };
        source.look_up_later(tree::about(source, place.root_at(commit), WHOLE, credential));
    }
    Ok(respond(&document))
}

/// What a route asks for whose answer states no commit.
pub(super) struct Settled {
    /// A commit, unless the hub names none.
    pub(super) revision: String,
    /// If that is from an earlier answer.
    warning: Option<String>,
    /// For the answer about `revision`.
    validation: Validation,
}

impl Settled {
    pub(super) async fn of(lookup: Lookup<'_>, place: Place<'_>) -> Result<Self, Failure> {
        if is_commit(place.revision) {
            return Ok(Self {
                revision: place.revision.to_owned(),
                warning: None,
                validation: lookup.validation(place),
            });
        }
        let answer = lookup
            .about(Subject::Revision { query: None }, place.root_at(place.revision))
            .await?;
        if answer.head.is_refusal && answer.header(ERROR_CODE).is_some() {
            return Err(Failure::Answer(answer.into()));
        }
        let (revision, validation) = match commit_of(&answer) {
            // That answer has shown the caller's right too.
            Some(commit) => (commit, Validation::Recent),
            None => (place.revision, lookup.validation(place)),
        };
        Ok(Self {
            revision: revision.to_owned(),
            validation,
            warning: answer.header(WARNING.as_str()).map(str::to_owned),
        })
    }

    fn respond(&self, document: &Document) -> Response {
        let mut answer = respond(document);
        if let Some(Ok(warning)) = self.warning.as_deref().map(str::parse) {
            answer.headers_mut().insert(WARNING, warning);
        }
        answer
    }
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

/// Answers a request for one page of a repository's file tree.
pub(super) async fn tree(lookup: Lookup<'_>, place: Place<'_>) -> Result<Response, Failure> {
    // A tree states no commit, so the branch is resolved first.
    let settled = Settled::of(lookup, place).await?;
    let place = place.at(&settled.revision);
    let query = tree_query(lookup.request.query.as_deref());

    // During an outage, a first page is derived from the cached whole tree. Clients do without the fields that `expand`
    // adds.
    let of_whole = async {
        let whole = lookup
            .copies()
            .tree(place)
            .await
            .filter(|_| !query.contains("cursor="))?;
        let is_recursive = query.split('&').any(|parameter| tree_query(Some(parameter)) == WHOLE);
        let listing = tree::listing(&whole, place.path, is_recursive);
        Some(listing.map_or_else(|| no_entry(&whole, place.revision), |body| derived(&whole, body)))
    };
    let document = lookup
        .ask(
            place,
            settled.validation,
            |credential| tree::about(lookup.source, place, query, credential),
            of_whole.boxed(),
        )
        .await?;

    let mut answer = settled.respond(&document);

    // A client would follow the hub's own link to the next page past the mirror.
    link_next(
        &mut answer,
        lookup.request,
        &place.api("tree"),
        document.header(tree::NEXT),
    );
    Ok(answer)
}

/// Reads the paths of a request, which is JSON or a form.
fn paths_of(form: &[u8]) -> BTreeSet<String> {
    #[derive(Deserialize)]
    struct Asked {
        paths: BTreeSet<String>,
    }
    let fields = url::form_urlencoded::parse(form)
        .filter(|(key, _)| key == "paths")
        .map(|(_, path)| path.into_owned());
    serde_json::from_slice(form).map_or_else(|_| fields.collect(), |Asked { paths }| paths)
}

/// Answers a POST that asks for the tree entries of the paths in `form`.
pub(super) async fn paths_info(lookup: Lookup<'_>, place: Place<'_>, form: Bytes) -> Result<Response, Failure> {
    let Lookup { source, request } = lookup;

    // The answer states no commit, so the branch is resolved first.
    let settled = Settled::of(lookup, place).await?;
    let place = place.at(&settled.revision);
    let url = source.url(&place.api("paths-info"), request.query.as_deref());
    let kind = request.headers.get(CONTENT_TYPE).cloned();

    // The answer depends on the body, so the cache key includes its hash.
    let name = format!("{url} {kind:?} {}", blake3::hash(&form));
    let outgoing = Outgoing {
        body: Some(form.clone()),
        ..Outgoing::new(Method::POST, url).with(CONTENT_TYPE, kind)
    };
    let question = |credential: &Credential| {
        let own = source.clone();
        let theirs = credential.clone();
        let outgoing = outgoing.clone();
        let path = place.api("paths-info");
        Question::new(name.clone(), credential, move |_| async move {
            let mut document = own.client.receive(outgoing, &theirs).await?.document;
            if let Route::PathsInfo(place) = Route::of(&path) {
                // A refusal revokes what the hub has earlier allowed this caller in the repository.
                refusals::note(&own, place, &theirs, &document).await;
            }
            if document.status().is_success() {
                let mut entries = Tree::default();
                entries
                    .add(&document.body)
                    .map_err(|reason| own.client.invalid(reason))?;
                entries.write_into(&mut document);
            }
            Ok(document)
        })
    };

    // During an outage, the entries are taken from the cached whole tree.
    let of_whole = async {
        let paths = Some(paths_of(&form)).filter(|paths| !paths.is_empty())?;
        let whole = lookup.copies().tree(place).await?;
        Some(derived(&whole, tree::select(&whole, &paths)))
    };
    Ok(settled.respond(
        &lookup
            .ask(place, settled.validation, question, of_whole.boxed())
            .await?,
    ))
}
