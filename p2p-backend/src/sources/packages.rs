//! Finds the files of a Python package index in the pages of their projects.

pub(crate) mod front;
mod html;
pub(crate) mod name;
pub(crate) mod page;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Instant, UNIX_EPOCH};

use http::header::{
    ACCEPT, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, ETAG, IF_NONE_MATCH, LAST_MODIFIED, WARNING,
};
use http::{Method, StatusCode};
use nydus_backend_core::cache::document::{Document, Head};
use nydus_backend_core::origin::Credential;
use nydus_backend_core::origin::error::UpstreamError;
use nydus_backend_core::upstream::consent::{MAX_MESSAGE, is_message_type};
use nydus_rafs::{Algorithm, Digest};
use nydus_scheduler::Object;
use nydus_scheduler::grid::Check;
use url::Url;

use crate::sources::source::client::{Outgoing, describe};
use crate::sources::source::question::{Outcome, Question, SourceError, Validation, successful};
use crate::sources::source::{Resolved, Source, file_name, path};
use page::Format;

/// The header of a document with the ETag of the index, or of a file's host.
const ORIGIN_ETAG: &str = "origin-etag";
/// The header of a page's document with the time of its request, in nanoseconds since 1970.
const ASKED: &str = "asked";

fn page_name(project: &str, format: Format) -> String {
    format!("page {project} {format:?}")
}

/// Returns the last page of a project that the index has sent a caller, in either format.
async fn newest_page(source: &Source, project: &str, credential: &Credential) -> Option<Document> {
    let json = source.stored(&page_name(project, Format::Json), credential).await;
    let html = source.stored(&page_name(project, Format::Html), credential).await;
    html.into_iter().chain(json).max_by_key(asked)
}

fn asked(page: &Document) -> u128 {
    page.header(ASKED)
        .and_then(|time| time.parse().ok())
        .unwrap_or(u128::from(page.head.fetched) * 1_000_000_000)
}

/// Returns the names and hashes of a page's files. Their links may be signed anew each time.
fn files_of(page: &Document) -> BTreeSet<(&[u8], &[u8])> {
    let rows = page
        .table
        .split(|byte| *byte == b'\n')
        .map(|line| line.split(|byte| *byte == b'\t'));
    rows.filter_map(|mut fields| fields.next().zip(fields.nth(1))).collect()
}

/// Returns the question about a page, for which a copy does not do if a later one in the other format has replaced or
/// removed a file.
pub(crate) async fn about_page(
    source: &Arc<Source>,
    project: &str,
    format: Format,
    credential: &Credential,
) -> Question {
    let other = if format == Format::Json {
        Format::Html
    } else {
        Format::Json
    };
    let other = source
        .stored(&page_name(project, other), credential)
        .await
        .filter(|other| !other.head.is_refusal);
    let is_current = move |copy: &Document| {
        other
            .as_ref()
            .is_none_or(|other| asked(other) <= asked(copy) || files_of(copy).is_subset(&files_of(other)))
    };
    request_page(source, project, format, credential).accepting(is_current)
}

/// Returns the request for a project's page at a Python package index, or for the list of all projects if `project` is
/// empty. It revalidates the cached copy, and rewrites the links of a new page to lead through this mirror.
fn request_page(source: &Arc<Source>, project: &str, format: Format, credential: &Credential) -> Question {
    let own = source.clone();
    let project = project.to_owned();
    let theirs = credential.clone();
    Question::new(page_name(&project, format), credential, move |before| async move {
        let url = own.url(format!("{project}/").trim_start_matches('/'), None);
        let request = Outgoing::new(Method::GET, url).with(ACCEPT, Some(format.accept()));
        let request = request.with(
            IF_NONE_MATCH,
            before.as_ref().and_then(|before| before.header_value(ORIGIN_ETAG)),
        );
        // The time of the request later tells whether the JSON or the HTML page is newer.
        let now = UNIX_EPOCH.elapsed().ok().map(|time| time.as_nanos().to_string());
        let received = own.client.receive(request, &theirs).await?;
        let mut document = received.document;
        document.set_header(ASKED, now.clone());

        match (document.status(), before) {
            (StatusCode::NOT_MODIFIED, Some(mut before)) => {
                before.set_header(ASKED, now);
                return Ok(before);
            }
            (StatusCode::OK, _) => {}
            _ if document.head.is_refusal => return Ok(document),
            (status, _) => {
                return Err(own
                    .client
                    .invalid(format!("answers a request for a page with {status}"))
                    .into());
            }
        }

        let sent = Format::of(document.header(CONTENT_TYPE.as_str()));
        // JSON that was cut off does not parse, but HTML does.
        let mut end = document.body.windows(7).rev().take(256);
        let is_whole = sent == Format::Json || end.any(|tag| tag.eq_ignore_ascii_case(b"</html>"));
        let body = document.body.clone();
        let rewrite = move || page::rewrite(&body, sent, &received.url, &project);
        let page = tokio::task::spawn_blocking(rewrite)
            .await
            .unwrap_or_else(|error| Err(error.to_string()));
        let page = page.map_err(|reason| own.client.invalid(reason))?;
        document.body = page.body.into();
        document.table = page.table.into();

        // The rewritten page needs an ETag of its own. That of the index is kept for revalidation, which would
        // keep a page that was cut off for good.
        let validator = document.header(ETAG.as_str()).filter(|_| is_whole);
        document.set_header(ORIGIN_ETAG, validator.map(str::to_owned));
        document.set_header(
            ETAG.as_str(),
            Some(format!("\"{}\"", hex::encode(&document.sum()[..16]))),
        );
        Ok(document)
    })
}

/// Returns the projects whose pages may link to a file.
fn projects_of(locator: &str) -> Vec<String> {
    let (named, address) = name::split_locator(locator);
    named.map_or_else(|| name::projects_of(&path::decode(address)), |project| vec![project])
}

/// Returns the address and the hash of a file, which may be empty.
fn link_in(page: &Document, locator: &str) -> Option<(Url, String)> {
    let (_, address) = name::split_locator(locator);
    let of_metadata = || Some((page.row(address.strip_suffix(".metadata")?)?, 2, ".metadata"));
    let (row, column, suffix) = page.row(address).map(|row| (row, 1, "")).or_else(of_metadata)?;
    let mut url = Url::parse(row.first()?).ok()?;
    url.set_path(&format!("{}{suffix}", url.path()));
    Some((url, (*row.get(column)?).to_owned()))
}

/// Whether a package file never changes. Some indexes let one be uploaded again, so its host must say so.
pub(crate) fn is_lasting(file: &Document) -> bool {
    file.head.is_immutable
        && file
            .header(CACHE_CONTROL.as_str())
            .is_some_and(|it| it.contains("immutable"))
}

/// Returns the metadata of a package file. A cached copy is used only while it agrees with the last page of its project
/// that this node has got for the caller.
pub(crate) async fn describe_file(
    source: &Arc<Source>,
    locator: &str,
    credential: &Credential,
    validation: Validation,
) -> Outcome {
    let question = source.about_file(locator, credential).validated(validation);
    let mut unlisted_since = None;
    // A file's name may fit several projects.
    for project in projects_of(locator) {
        let Some(page) = newest_page(source, &project, credential).await else {
            continue;
        };
        let Some((_, hash)) = link_in(&page, locator) else {
            unlisted_since = unlisted_since.max(Some(page.head.fetched));
            continue;
        };

        let stated = hash.parse().ok().map(Object);
        let agrees = move |copy: &Document| !copy.head.is_immutable || copy.object() == stated;
        return source.document(question.accepting(agrees)).await;
    }

    // No cached page lists the file, so it may have been removed. Only a copy that is newer than those pages counts.
    let is_newer = move |copy: &Document| copy.head.is_refusal || Some(copy.head.fetched) > unlisted_since;
    source.document(question.accepting(is_newer)).await
}

/// Returns the address and the hash that a project's page gives for a file, or else the refusal. With `takes_recent`,
/// a recent page that lists the file is not asked for again.
async fn find(
    source: &Arc<Source>,
    locator: &str,
    credential: &Credential,
    takes_recent: bool,
) -> Result<Result<(Url, String), Document>, SourceError> {
    for project in projects_of(locator) {
        // With a peer's page this node could be made to attest another file.
        let question = about_page(source, &project, Format::Json, credential)
            .await
            .without_peers();
        let stored = source.stored(&question.name, credential).await.filter(|_| takes_recent);
        if let Some(found) = source
            .reuse(&question, stored.as_ref())
            .and_then(|page| link_in(&page, locator))
        {
            return Ok(Ok(found));
        }

        let page = source
            .document(question.validated(Validation::Name(Instant::now())))
            .await?;
        match link_in(&page, locator) {
            Some(found) => return Ok(Ok(found)),
            None if page.status() == StatusCode::NOT_FOUND => {}
            None if page.head.is_refusal => return Ok(Err(page)),
            // The warning marks a stale copy in an outage, which cannot show that the file does not exist.
            None if page.header(WARNING.as_str()).is_some() => {
                return Err(source
                    .client
                    .invalid("is unavailable, and its last page does not list the file")
                    .into());
            }
            None => {}
        }
    }

    let head = Head {
        status: StatusCode::NOT_FOUND.as_u16(),
        is_refusal: true,
        ..Head::default()
    };
    Ok(Err(Document {
        head,
        body: "nydus-p2p: no page of this package index links to the file\n".into(),
        ..Document::default()
    }))
}

/// Returns the address of a file if its host still gives the caller the one that `before` describes. The page, which may
/// be large, is then not asked for its hash again.
async fn find_unchanged(
    source: &Source,
    locator: &str,
    credential: &Credential,
    before: &Document,
) -> Result<Option<Url>, UpstreamError> {
    let validators = (before.header(ORIGIN_ETAG), before.header(LAST_MODIFIED.as_str()));
    if validators == (None, None) {
        return Ok(None);
    }
    for project in projects_of(locator) {
        let page = newest_page(source, &project, credential).await;
        let link = page.and_then(|page| link_in(&page, locator));
        if let Some((url, _)) = link.filter(|(_, hash)| hash.parse().ok().map(Object) == before.object()) {
            let now = source.client.probe(&url, credential).await?;
            let is_same = now.head.size == before.head.size
                && (now.header(ETAG.as_str()), now.header(LAST_MODIFIED.as_str())) == validators;
            return Ok(is_same.then_some(url));
        }
    }
    Ok(None)
}

/// Finds a package file in its project's page, and asks its host for the size. The file is cached under the page's
/// sha256, or else under its ETag. One that gets no `object` here is passed through uncached.
pub(crate) async fn resolve(
    source: &Arc<Source>,
    locator: &str,
    credential: &Credential,
) -> Result<Resolved, SourceError> {
    let before = source.stored(&file_name(locator), credential).await;
    let is_first = before.is_none();
    if let Some(document) = before.filter(|before| before.head.is_immutable)
        && let Some(url) = find_unchanged(source, locator, credential, &document).await?
    {
        return Ok(Resolved {
            document,
            url,
            permanent: None,
        });
    }

    let (url, hash) = match find(source, locator, credential, is_first).await? {
        Ok(found) => found,
        Err(document) => {
            return Ok(Resolved {
                document,
                url: source.client.url.clone(),
                permanent: None,
            });
        }
    };

    // A link in a page does not show that the caller may read the file, so its host is asked too.
    let mut document = source.client.probe(&url, credential).await?;
    if locator.ends_with("gz") {
        // Some servers call a `.tar.gz` an encoded tar; the hash is that of the packed bytes.
        document.set_header(CONTENT_ENCODING.as_str(), None);
    }

    let object = hash
        .parse()
        .ok()
        .map(Object)
        .filter(|object| object.check() == Check::Sha256);
    let is_encoded = document
        .header(CONTENT_ENCODING.as_str())
        .is_some_and(|encoding| encoding != "identity");
    match object {
        // The hash is that of the decoded bytes, which the client checks.
        _ if is_encoded => {}
        // The host has sent a short text in place of the file, such as a request to log in.
        Some(Object(digest)) if is_message(source, &url, credential, &document, digest).await? => {}
        Some(Object(digest)) if document.head.size.is_some() => {
            document.head.object = Some(digest.0);
            document.head.is_immutable = true;
            document.set_header(ORIGIN_ETAG, document.header(ETAG.as_str()).map(str::to_owned));
            document.set_header(ETAG.as_str(), Some(format!("\"{digest}\"")));
        }
        _ => source.name_by_etag(&mut document, locator),
    }
    Ok(Resolved {
        document,
        url,
        permanent: None,
    })
}

/// Whether the host has a short text in place of the file, such as a request to log in. That is passed through, and
/// opens nothing.
async fn is_message(
    source: &Source,
    url: &Url,
    credential: &Credential,
    document: &Document,
    sha256: Digest,
) -> Result<bool, SourceError> {
    let is_text = document.header(CONTENT_TYPE.as_str()).is_some_and(is_message_type);
    if !is_text || document.head.size.is_none_or(|size| size > MAX_MESSAGE as u64) {
        return Ok(false);
    }
    let response = source
        .client
        .send(Outgoing::new(Method::GET, url.clone()), credential)
        .await?;
    successful(describe(&response))?;
    let mut body = source.client.client.http().body(response);
    let text = body
        .peek(MAX_MESSAGE)
        .await
        .map_err(|error| UpstreamError::of(&source.client.label(), error.into()))?;
    source.client.received.inc_by(text.map_or(0, |text| text.len() as u64));
    Ok(text.is_none_or(|text| Algorithm::Sha256.digest(text) != sha256))
}

/// For fuzzing only.
pub(crate) fn read_page(bytes: &[u8]) {
    let url = Url::parse("https://index.example/simple/a/").expect("a URL");
    for (format, project) in [(Format::Json, "a"), (Format::Html, "a"), (Format::Html, "")] {
        let Ok(page) = page::rewrite(bytes, format, &url, project) else {
            continue;
        };
        assert!(
            page.table.lines().all(|line| line.split('\t').count() == 4),
            "a link has broken the table"
        );
        assert!(
            format == Format::Html || page::rewrite(&page.body, format, &url, project).is_ok(),
            "the written page is malformed"
        );
    }
}
