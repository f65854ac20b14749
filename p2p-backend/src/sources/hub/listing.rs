//! All files of a revision.

use std::sync::Arc;

use nydus_control::socket::collections::MAX_FILES;

use super::api::{about_tree, revision_of};
use super::{ask, tree};
use crate::cache::document::Document;
use crate::origin::Credential;
use crate::sources::catalog::Listed;
use crate::sources::endpoint::Endpoint;
use crate::sources::failure::Failure;
use crate::sources::request::Request;
use crate::upstream::hub::route::{Place, Route};
use crate::upstream::hub::{COMMIT, WHOLE, object_of};
use crate::upstream::source::question::successful;
use crate::upstream::source::{Source, path};

/// Returns the commit of a revision of `[datasets/]ORG/NAME`, and its files. That grants none of them.
pub(in crate::sources) async fn list(
    endpoint: &Endpoint,
    repository: &str,
    revision: &str,
    credential: &Credential,
) -> Result<(String, Vec<Listed>), Failure> {
    let source = &endpoint.source;
    let any = format!("{}/resolve/{}/-", path::of_plain(repository), path::encode(revision.as_bytes()));
    let any = path::canonical(&any).ok_or(Failure::Path)?;
    let Route::File(place) = Route::of(&any) else { return Err(Failure::Route) };
    let place = place.root_at(place.revision);
    let request = Request { revalidates: true, ..Request::own(place.api("revision"), credential) };
    let answer = successful(revision_of(source, &request, place).await?)?;
    let commit = answer.header(COMMIT).ok_or_else(|| source.client.invalid("names no commit for the revision"))?;
    let root = place.root_at(commit);
    let mut next = Some(WHOLE.to_owned());
    let mut rows = Vec::new();
    while let Some(query) = next.take().filter(|_| rows.len() <= MAX_FILES) {
        let question = |credential: &Credential| about_tree(source, root, &query, credential);
        let page = successful(ask(source, &request, question, || async { None }).await?)?;
        let before = rows.len();
        rows.extend(String::from_utf8_lossy(&page.table).lines().map(str::to_owned));
        next = page.header(tree::NEXT).map(str::to_owned);
        if next.is_some() && rows.len() == before {
            return Err(source.client.invalid("its list of files has pages without files").into());
        }
    }
    let mut files = Vec::new();
    for row in &rows {
        let [name, hash, size] = row.splitn(3, '\t').collect::<Vec<_>>()[..] else { continue };
        let path = path::decode(name);
        let locator = Place { path: name, ..root }.locator();
        let (object, size) = match object_of(hash).zip(size.parse().ok()) {
            Some(both) => both,
            // A gated repository hides its hashes, and refuses here.
            None => endpoint
                .admit(&locator, credential, false)
                .await
                .map(|(context, size)| (context.access.object, size))?,
        };
        files.push(Listed { path, size, object, locator });
    }
    Ok((commit.to_owned(), files))
}

/// Returns the document of a file, and the credential with which the hub gave it.
pub(in crate::sources) async fn describe(
    source: &Arc<Source>,
    locator: &str,
    credential: &Credential,
) -> Result<(Document, Credential), Failure> {
    let request = Request::own(locator.to_owned(), credential);
    let document =
        ask(source, &request, |credential| source.about_file(locator, credential), || async { None }).await?;
    let credential = if document.head.is_public { Credential::default() } else { credential.clone() };
    Ok((document, credential))
}

/// Splits a locator into `[datasets/]ORG/NAME`, revision and path, which are decoded.
pub(in crate::sources) fn split(locator: &str) -> Option<[String; 3]> {
    let Route::File(place) = Route::of(locator) else { return None };
    let repository = locator.strip_suffix(&format!("/resolve/{}/{}", place.revision, place.path))?;
    Some([repository, place.revision, place.path].map(path::decode))
}
