//! The list of a repository's branches and tags, from which llama.cpp takes its commit.

use std::collections::BTreeMap;
use std::time::Instant;

use axum::response::Response;
use futures::FutureExt as _;
use http::Method;
use nydus_backend_core::cache::document::Document;
use nydus_backend_core::origin::Credential;
use serde_json::{Value, json};

use super::lookup::Lookup;
use super::outage::derived;
use crate::sources::endpoint::respond;
use crate::sources::failure::Failure;
use crate::sources::hub::branches::{Branch, State};
use crate::sources::hub::route::{Place, Route, is_commit};
use crate::sources::hub::{name, refusals};
use crate::sources::source::client::Outgoing;
use crate::sources::source::question::{Question, SourceError};
use crate::sources::source::{Source, path};

const TARGET: &str = "targetCommit";
/// Of a longer list, only `main` and the branches that this node knows are recorded.
const MAX_NEW: usize = 32;

/// Returns the revision by which an entry is asked for. The target of an annotated tag may be the tag's own object, so
/// tags have none.
fn revision_of(entry: &Value) -> Option<String> {
    let name = entry["ref"].as_str().filter(|name| !name.starts_with("refs/tags/"))?;
    Some(path::encode(
        name.strip_prefix("refs/heads/").unwrap_or(name).as_bytes(),
    ))
}

fn commits(body: &[u8]) -> serde_json::Result<BTreeMap<String, String>> {
    let groups: BTreeMap<String, Value> = serde_json::from_slice(body)?;
    let commit = |entry: &Value| {
        entry[TARGET]
            .as_str()
            .filter(|commit| is_commit(commit))
            .map(str::to_owned)
    };
    Ok(groups
        .values()
        .filter_map(Value::as_array)
        .flatten()
        .filter_map(|it| revision_of(it).zip(commit(it)))
        .collect())
}

/// Returns the cacheable request for a repository's branches and tags. Its answer updates the commit of each branch.
fn about(Lookup { source, request }: Lookup<'_>, credential: &Credential) -> Question {
    let own = source.clone();
    let theirs = credential.clone();
    let path = request.path.clone();
    let url = source.url(&path, request.query.as_deref());
    Question::new(
        name(&path, request.query.as_deref()),
        credential,
        move |before| async move {
            let Route::Refs(main) = Route::of(&path) else {
                return Err(SourceError::Route);
            };
            let asked = Instant::now();
            let document = own
                .client
                .receive(Outgoing::new(Method::GET, url), &theirs)
                .await?
                .document;
            // A refusal revokes what the hub has earlier allowed this caller in the repository.
            refusals::note(&own, main, &theirs, &document).await;
            if document.status().is_success() {
                let malformed = |error| {
                    own.client
                        .invalid(format!("its answer is not the JSON of a hub: {error}"))
                };
                let now = commits(&document.body).map_err(malformed)?;
                // Branches that only the earlier answer lists are recorded as gone. A refusal lists none.
                let mut all = before.and_then(|before| commits(&before.body).ok()).unwrap_or_default();
                all.extend(now.clone());
                for revision in all.keys() {
                    let branch = Branch::of(&own, main.root_at(revision));
                    // Of a long list, only `main` and the branches that this node knows are recorded.
                    if all.len() <= MAX_NEW || revision == main.revision || branch.known().await.is_some() {
                        branch.note(now.get(revision).map(String::as_str), &theirs, asked).await;
                    }
                }
            }
            Ok(document)
        },
    )
}

/// Updates a cached list of branches with the commits that this node has heard of since; none if that changes nothing.
async fn updated(source: &Source, main: Place<'_>, document: &Document) -> Option<String> {
    let stored: Value = serde_json::from_slice(&document.body).ok()?;
    let mut groups = stored.clone();
    for group in groups.as_object_mut()?.values_mut() {
        let Some(entries) = group.as_array_mut() else { continue };
        for mut entry in std::mem::take(entries) {
            if let Some(revision) = revision_of(&entry) {
                let branch = Branch::of(source, main.root_at(&revision));
                let state = match branch.known().await {
                    // The list is a peer's, and another one may know better.
                    None if revision == main.revision => {
                        branch.in_outage(&[], &Credential::default()).await.map(State::At)
                    }
                    state => state,
                };
                match state {
                    Some(State::At(commit)) => entry[TARGET] = commit.into(),
                    Some(State::Gone) => continue,
                    None => {}
                }
            }
            entries.push(entry);
        }
    }
    (groups != stored).then(|| groups.to_string())
}

/// Answers a request for a repository's branches and tags.
pub(super) async fn answer(lookup: Lookup<'_>, main: Place<'_>) -> Result<Response, Failure> {
    // During an outage without a cached list, the answer has only `main` at its last known commit.
    let only_main = async {
        let names = [name(&main.api("revision"), None)];
        let commit = Branch::of(lookup.source, main)
            .in_outage(&names, &lookup.request.credential)
            .await?;
        let branch = json!({ "name": "main", "ref": "refs/heads/main", TARGET: commit });
        // A cached tree shows that the caller may see the repository.
        let tree = lookup.copies().tree(main.root_at(&commit)).await?;
        Some(derived(
            &tree,
            json!({ "branches": [branch], "tags": [], "converts": [], "pullRequests": [] }).to_string(),
        ))
    };
    let mut document = lookup
        .ask(
            main,
            lookup.validation(main),
            |credential| about(lookup, credential),
            only_main.boxed(),
        )
        .await?;

    // A branch may have moved since the list was cached. The hub's ETag does not fit the updated body.
    if document.status().is_success()
        && let Some(body) = updated(lookup.source, main, &document).await
    {
        document.body = body.into();
        document.set_header("etag", None);
    }
    Ok(respond(&document))
}
