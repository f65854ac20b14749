//! All files of a revision.

use std::sync::Arc;

use futures::FutureExt as _;
use http::header::WARNING;
use nydus_backend_core::cache::document::Document;
use nydus_backend_core::origin::Credential;
use nydus_backend_core::upstream::Snapshot;
use nydus_control::socket::collections::MAX_FILES;
use nydus_rafs::Digest;
use nydus_scheduler::Object;

use super::lookup::{Lookup, Subject};
use crate::sources::catalog::Listed;
use crate::sources::endpoint::Endpoint;
use crate::sources::failure::Failure;
use crate::sources::hub::branches::{Branch, State};
use crate::sources::hub::route::{Place, Route};
use crate::sources::hub::{
    ERROR_CODE, GATED, NO_REPOSITORY, NO_REVISION, WHOLE, commit_of, consent, deliveries, gate, name, object_of,
    refusals, tree,
};
use crate::sources::request::Request;
use crate::sources::source::question::{Validation, successful};
use crate::sources::source::{Source, file_name, path};

/// Files that are asked about one by one for an outage, if none of them shows the right to all.
const MAX_SINGLE: usize = 64;
/// LFS files that a node without trust in its peers asks about in a preheat. The hub allows an address 3,000 in five
/// minutes.
const MAX_CONFIRMED: usize = 512;

/// The files of a commit, and the names of the documents that list them.
struct Contents {
    commit: String,
    /// Canonical path, hash and size.
    rows: Vec<[String; 3]>,
    documents: Vec<String>,
}

/// Returns the locator of some file in a revision.
fn locator_in(repository: &str, revision: &str) -> Result<String, Failure> {
    let any = format!(
        "{}/resolve/{}/-",
        path::of_plain(repository),
        path::encode(revision.as_bytes())
    );
    path::canonical(&any).ok_or(Failure::Path)
}

fn root_of(locator: &str) -> Result<Place<'_>, Failure> {
    let Route::File(place) = Route::of(locator) else {
        return Err(Failure::Route);
    };
    Ok(Place { path: "", ..place })
}

async fn revision_of(lookup: Lookup<'_>, place: Place<'_>) -> Result<Document, Failure> {
    let answer = match lookup.about(Subject::Revision { query: None }, place).await {
        Ok(answer) => answer,
        // During an outage, too, a name with `--` has to be read as it was before.
        Err(failure) => {
            let before = lookup
                .source
                .stored(&name(&place.api("revision"), None), &lookup.request.credential)
                .await;
            before
                .filter(|before| before.header(ERROR_CODE) == Some(NO_REVISION))
                .ok_or(failure)?
        }
    };
    let code = answer.header(ERROR_CODE);
    if code == Some(NO_REPOSITORY) || (answer.head.status == 401 && code != Some(GATED)) {
        return Err(Failure::Repository(answer.status()));
    }
    Ok(successful(answer)?)
}

/// Resolves a revision to its commit and lists that page by page. Also returns the cache names of the hub's answers.
async fn contents(source: &Arc<Source>, place: Place<'_>, credential: &Credential) -> Result<Contents, Failure> {
    let request = &Request {
        revalidates: true,
        ..Request::own(place.api("revision"), credential)
    };
    let lookup = Lookup { source, request };
    let answer = revision_of(lookup, place).await?;
    let commit = commit_of(&answer).ok_or_else(|| source.client.invalid("names no commit for the revision"))?;
    let root = place.root_at(commit);

    let mut next = Some(WHOLE.to_owned());
    let mut rows = Vec::new();
    let mut documents = vec![name(&root.api("revision"), None)];
    while let Some(query) = next.take().filter(|_| rows.len() <= MAX_FILES) {
        let question = |credential: &Credential| tree::about(source, root, &query, credential);
        let page = successful(
            lookup
                .ask(root, Validation::Recent, question, async { None }.boxed())
                .await?,
        )?;
        let before = rows.len();
        rows.extend(tree::rows(&page).map(|row| row.map(str::to_owned)));
        documents.push(question(credential).name);
        next = page.header(tree::NEXT).map(str::to_owned);
        // Empty pages would never reach the limit of files, so the loop might not end.
        if next.is_some() && rows.len() == before {
            return Err(source
                .client
                .invalid("its list of files has pages without files")
                .into());
        }
    }
    Ok(Contents {
        commit: commit.to_owned(),
        rows,
        documents,
    })
}

/// Returns the commit of a revision of `[datasets/]ORG/NAME`, and its files. That grants none of them.
pub(in crate::sources) async fn list(
    endpoint: &Endpoint,
    repository: &str,
    revision: &str,
    credential: &Credential,
) -> Result<(String, Vec<Listed>), Failure> {
    let any = locator_in(repository, revision)?;
    let place = root_of(&any)?;
    let Contents { commit, rows, .. } = contents(&endpoint.source, place, credential).await?;
    let mut files = Vec::new();
    for [name, hash, size] in &rows {
        let locator = Place {
            path: name,
            ..place.root_at(&commit)
        }
        .locator();
        let (object, size) = match object_of(hash).zip(size.parse().ok()) {
            Some(both) => both,
            // A gated repository hides its hashes, and refuses here.
            None => endpoint
                .admit(&locator, credential, Validation::Recent)
                .await
                .map(|(context, size)| (context.access.object, size))?,
        };
        files.push(Listed {
            path: path::decode(name),
            size,
            object,
            locator,
        });
    }
    Ok((commit, files))
}

/// Returns the document of a file whose bytes the caller may get, and the credential with which it is read. `known` is
/// from its lookup.
pub(in crate::sources) async fn describe(
    source: &Arc<Source>,
    locator: &str,
    credential: &Credential,
    validation: Validation,
    known: Option<Document>,
) -> Result<(Document, Credential), Failure> {
    let Route::File(place) = Route::of(locator) else {
        return Err(Failure::Route);
    };
    let lookup = Lookup {
        source,
        request: &Request {
            revalidates: validation != Validation::Recent,
            ..Request::own(locator.to_owned(), credential)
        },
    };
    let document = match known {
        Some(document) => document,
        None => lookup.about(Subject::File, place).await?,
    };
    let document = lookup.delivered(place, document).boxed().await?;
    let credential = lookup.reader_of(&document);
    Ok((document, credential))
}

/// Splits a locator into `[datasets/]ORG/NAME`, revision and path, which are decoded.
pub(crate) fn split(locator: &str) -> Option<[String; 3]> {
    let Route::File(place) = Route::of(locator) else {
        return None;
    };
    let repository = locator.strip_suffix(&format!("/resolve/{}/{}", place.revision, place.path))?;
    Some([repository, place.revision, place.path].map(path::decode))
}

/// Caches the hub's answers that clients need to load the commit during an outage. Returns their keys with that of
/// the branch, so that a pin can keep them.
pub(crate) async fn prepare_for_outage(
    snapshot: &Snapshot,
    source: &Arc<Source>,
    credential: &Credential,
) -> Result<Vec<Digest>, Failure> {
    let any = locator_in(&snapshot.repository, &snapshot.revision)?;
    let branch = root_of(&any)?;
    let any = locator_in(&snapshot.repository, &snapshot.commit)?;
    let root = root_of(&any)?;
    let Contents {
        mut rows,
        mut documents,
        ..
    } = contents(source, root, credential).await?;
    let anonymous = &Credential::default();
    let request = &Request::own(String::new(), credential);

    // Only an answer about a file grants the whole commit, with or without a gate. So files are asked about until
    // there is such a grant, beginning with those that a gate would protect.
    rows.retain(|[name, ..]| path::canonical(name).is_some());
    rows.sort_by_cached_key(|[name, ..]| !consent::protects(name));
    for [name, ..] in rows.iter().take(MAX_SINGLE) {
        if gate::grant(source, root, anonymous)
            .await
            .or(gate::grant(source, root, credential).await)
            .is_some()
        {
            break;
        }
        let locator = Place { path: name, ..root }.locator();
        // Cached copies are rejected, because only the hub's own answer gives a grant.
        let question = |credential: &Credential| source.about_file(&locator, credential).accepting(|_| false);
        documents.push(file_name(&locator));
        // The empty document is the fallback that turns an outage into an answer with a warning, not an error.
        let answer = Lookup { source, request }
            .ask(
                root,
                Validation::Recent,
                question,
                async { Some(Document::default()) }.boxed(),
            )
            .await?;
        // The hub fails now, or the caller wants only what is open.
        if answer.header(WARNING.as_str()).is_some() || answer.header(ERROR_CODE) == Some(GATED) {
            break;
        }
    }

    // The last refusal is kept too: were it evicted, the grants that it has revoked would hold again.
    documents.extend([gate::name(root), refusals::name(root)]);
    let keys = documents
        .iter()
        .flat_map(|name| [source.key(name, anonymous), source.key(name, credential)]);
    Ok(keys.chain([Branch::of(source, branch).key]).collect())
}

/// Returns the keys of the documents that say that the repository has delivered these objects.
pub(crate) fn delivery_keys(snapshot: &Snapshot, source: &Source, objects: &[Object]) -> Result<Vec<Digest>, Failure> {
    let any = locator_in(&snapshot.repository, &snapshot.commit)?;
    let root = root_of(&any)?;
    Ok(objects
        .iter()
        .filter_map(|object| deliveries::keys(source, root, *object))
        .flatten()
        .collect())
}

/// Asks the hub about a model that a peer preheats, if this node would not serve it during an outage: it knows the
/// branch at another commit, or does not trust the metadata of peers (`takes_peers` is false).
pub(crate) async fn catch_up(snapshot: &Snapshot, source: &Arc<Source>, takes_peers: bool) -> Result<(), Failure> {
    let any = locator_in(&snapshot.repository, &snapshot.revision)?;
    let branch = root_of(&any)?;
    let known = Branch::of(source, branch).known().await;
    if takes_peers && known.is_none_or(|known| known == State::At(snapshot.commit.clone())) {
        return Ok(());
    }

    let anonymous = &Credential::default();
    let Contents { commit, rows, .. } = contents(source, branch, anonymous).await?;
    prepare_for_outage(snapshot, source, anonymous).await?;

    let is_lfs = |hash| object_of(hash).is_some_and(deliveries::needs_delivery);

    // A tree may list LFS files that the repository lacks. Without trust in peers, this node asks about each.
    for [name, ..] in rows
        .iter()
        .filter(|[_, hash, _]| !takes_peers && is_lfs(hash))
        .take(MAX_CONFIRMED)
    {
        describe(
            source,
            &Place {
                path: name,
                ..branch.root_at(&commit)
            }
            .locator(),
            anonymous,
            Validation::Recent,
            None,
        )
        .await?;
    }
    Ok(())
}
