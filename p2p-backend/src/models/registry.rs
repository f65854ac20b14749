//! Serves collections as images by the registry protocol, under this mirror's own address.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, RANGE, RETRY_AFTER, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode};
use nydus_backend_core::counters::Metrics;
use nydus_backend_core::origin::{Listener, Origin, PUT_SOURCE, is_repo, parse_digest};
use nydus_backend_core::proxy::request::{NO_PEER, Refused, urgency};
use nydus_backend_core::proxy::{CONTENT_DIGEST, Proxy, ping};
use nydus_backend_core::serve::prefetch::VERIFIES;
use nydus_backend_core::serve::range::Wanted;
use nydus_backend_core::serve::{conditional, count_response, range};
use nydus_backend_core::services::Services;
use nydus_backend_core::transfer::context::FetchContext;
use nydus_backend_core::upstream::REGISTRY;
use nydus_control::socket::collections::{RetryAfter, concealed};
use nydus_host::space::Size;
use nydus_rafs::Digest;
use nydus_registry::http::BULK;
use nydus_registry::registry::head::CONFIRM;
use nydus_registry::registry::is_tag;
use nydus_scheduler::Object;
use nydus_scheduler::grid::Check;
use serde_json::json;

use super::Models;
use super::image::Part;
use crate::collections::address::{Address, Addresses, NAMES};
use crate::collections::ledger::Ledger;
use crate::collections::lister::Lister;
use crate::collections::listing::Listing;
use crate::collections::reading::Reader;
use crate::collections::revisions::{Revisions, revision_of};
use crate::collections::{Caller, Collections, Error, Progress};
use crate::sources::catalog::Catalog;
use crate::sources::source::question::Validation;

/// How long a pull waits for a proof. containerd gives up on headers after 30 s, and asks again after 429.
const PATIENCE: Duration = Duration::from_secs(25);
/// Lists the layers of images that were made from false sums, for the snapshotter.
const REFUTED: &str = "/v2/_refuted";

/// Splits a path into repository, verb and reference.
fn split(path: &str) -> Option<[&str; 3]> {
    let (rest, reference) = path.strip_prefix("/v2/")?.rsplit_once('/')?;
    let (repository, verb) = rest.rsplit_once('/')?;
    is_repo(repository).then_some([repository, verb, reference])
}

/// The front end for this mirror's own images.
#[derive(Debug)]
pub(crate) struct ModelRegistry {
    metrics: Arc<Metrics>,
    addresses: Arc<Addresses>,
    lister: Arc<Lister>,
    reader: Arc<Reader>,
    ledger: Arc<Ledger>,
    revisions: Arc<Revisions>,
    proxy: Arc<Proxy>,
    catalog: Arc<Catalog>,
    models: Arc<Models>,
}

impl ModelRegistry {
    pub(crate) fn new(
        services: &Services,
        collections: &Collections,
        proxy: &Arc<Proxy>,
        catalog: &Arc<Catalog>,
        models: &Arc<Models>,
    ) -> Arc<Self> {
        Arc::new(Self {
            metrics: services.metrics.clone(),
            addresses: collections.addresses.clone(),
            lister: collections.lister.clone(),
            reader: collections.reader.clone(),
            ledger: collections.ledger.clone(),
            revisions: collections.revisions.clone(),
            proxy: proxy.clone(),
            catalog: catalog.clone(),
            models: models.clone(),
        })
    }

    /// Whether a request names this mirror as its registry, or names none and a collection.
    pub(crate) fn serves(&self, request: &Request) -> bool {
        let uri = request.uri();
        let headers = request.headers();
        let names_one = headers.contains_key(REGISTRY)
            || uri.query().is_some_and(|query| query.contains("ns="))
            || uri.host().is_some();
        match self.proxy.parser.registry(uri, headers) {
            Err(Refused::Registry(named)) => request.method() != Method::CONNECT && self.addresses.is_own(&named),
            Ok(Some(named)) if names_one => request.method() != Method::CONNECT && self.addresses.is_own(&named),
            _ if names_one => false,
            _ => {
                uri.path() == REFUTED
                    || split(uri.path()).is_some_and(|[repository, ..]| self.addresses.of_image(repository).is_some())
            }
        }
    }

    /// Answers a request for one of this mirror's own images, with errors in the registry protocol's format.
    pub(crate) async fn answer(self: Arc<Self>, request: Request) -> Response {
        let (request, _) = request.into_parts();
        let answer = self.respond(&request).await.unwrap_or_else(|error| {
            // Clients resolve a manifest with HEAD, whose answer has no body, so only the log can show the cause.
            if request.uri.path().contains("/manifests/") && !matches!(error, Error::Unauthorized(_) | Error::Busy(_)) {
                tracing::warn!(path = request.uri.path(), %error, "could not make an image");
            }
            tracing::debug!(path = request.uri.path(), %error, "refused");
            let wait = RetryAfter::find(&error.to_string())
                .map_or(1, |wait| wait.0.as_secs())
                .to_string();
            let (code, header) = match error {
                Error::Unauthorized(_) => ("UNAUTHORIZED", Some((WWW_AUTHENTICATE, "Basic realm=\"nydus-p2p\""))),
                Error::Forbidden(_) => ("DENIED", None),
                Error::Missing(_) => ("NAME_UNKNOWN", None),
                Error::Invalid(_) => ("NAME_INVALID", None),
                Error::Busy(_) => ("TOOMANYREQUESTS", Some((RETRY_AFTER, &*wait))),
                _ => ("UNAVAILABLE", None),
            };
            let body = Json(json!({"errors": [{"code": code, "message": format!("nydus-p2p: {error}")}]}));
            (error.status(), header.map(|header| [header]), body).into_response()
        });

        count_response(&self.metrics, "image", answer.status());
        answer
    }

    /// Routes a registry request to the manifest or blob of an image that this mirror builds.
    async fn respond(self: &Arc<Self>, request: &Parts) -> Result<Response, Error> {
        if !matches!(request.method, Method::GET | Method::HEAD) {
            return Ok(StatusCode::METHOD_NOT_ALLOWED.into_response());
        }
        let missing = || Error::Missing(format!("{} is not served; {NAMES}", request.uri.path()));
        let [repository, verb, reference] = match request.uri.path() {
            "/v2" | "/v2/" => return Ok(ping()),
            // The snapshotter asks here which layers were made from a peer's false checksums.
            REFUTED => {
                let records = self.ledger.records();
                let layers = records.iter().flat_map(|record| record.refuted());
                return Ok(Json(layers.map(|layer| concealed(&layer)).collect::<Vec<_>>()).into_response());
            }
            path => split(path).ok_or_else(missing)?,
        };

        let address = self.addresses.of_image(repository).ok_or_else(missing)??;

        // Images are for pods, so a pull may use only the shared accounts that pods may use.
        let caller = Caller::new(&request.headers, Listener::Pods);
        let digest = parse_digest(reference);
        match (verb, digest) {
            ("manifests", None) if is_tag(reference) => {
                self.part(&address.tagged(reference), None, &caller, request).await
            }
            ("manifests", Some(digest)) => {
                // The image is built from a revision, which a request by digest does not name.
                let address = self.revisions.with_digest(address, &digest).await;
                self.part(&address, Some(&digest), &caller, request).await
            }
            ("blobs", Some(digest)) => self.blob(&address, Object(digest), &caller, request).await,
            _ => Err(missing()),
        }
    }

    /// Answers with the manifest, configuration or layer of an image that has the digest `wanted`, or else its index.
    async fn part(
        self: &Arc<Self>,
        address: &Address,
        wanted: Option<&Digest>,
        caller: &Caller,
        request: &Parts,
    ) -> Result<Response, Error> {
        let progress = Progress::default();
        let image = async {
            self.models
                .image(&self.lister.list(address, caller).await?, caller, wanted, &progress)
                .await
        };

        // containerd gives up on headers after 30 s, but asks again after 429. The files are still read meanwhile.
        let (image, _) = tokio::time::timeout(PATIENCE, image).await.map_err(|_| {
            let (done, total) = progress.get();
            Error::Busy(format!(
                "{address}: this node is still reading its files, {} of {}; pull again",
                Size(done),
                Size(total)
            ))
        })??;
        let part = wanted
            .and_then(|wanted| image.part(wanted))
            .unwrap_or(&image.index)
            .clone();
        Ok(part_response(part, request))
    }

    /// Serves a blob of a built image: a file, the bootstrap layer or a configuration. The request names no revision,
    /// so one that has the blob must be found.
    async fn blob(
        self: &Arc<Self>,
        address: &Address,
        object: Object,
        caller: &Caller,
        request: &Parts,
    ) -> Result<Response, Error> {
        let repository = address.image_repository();

        // A recent listing in memory saves asking the origin.
        if let Some(listing) = self
            .lister
            .listed(|listing| listing.find(object).is_some() && listing.address.image_repository() == repository)
        {
            return self.file(&listing, object, caller, request).await;
        }

        // Each line records an image of this repository: its revision, a tab, and the digests of its parts.
        let lines = self.revisions.lines(address, Some(&object.0)).await;
        if let Some(revision) = revision_of(&lines, &object.0) {
            return self.part(&address.at(revision), Some(&object.0), caller, request).await;
        }

        // The mirror has restarted under a mount, whose branch may have moved since. So all recorded revisions are
        // tried, after an explicit revision but before the default one.
        let mut revisions: Vec<&str> = lines.iter().filter_map(|line| Some(line.split_once('\t')?.0)).collect();
        revisions.insert(
            if address.is_default() { revisions.len() } else { 0 },
            address.revision(),
        );
        revisions.dedup();
        let mut failure = Error::Missing(format!(
            "no known revision of {address} has the blob sha256:{}; pull the image again",
            object.0
        ));
        for revision in revisions {
            match self.lister.list(&address.at(revision), caller).await {
                Ok(listing) if listing.find(object).is_some() => {
                    return self.file(&listing, object, caller, request).await;
                }
                Err(error @ Error::Unauthorized(_)) => return Err(error),
                // A revision may be gone. Only for an upload does the error say more, such as that it has expired.
                Err(Error::Missing(_) | Error::Invalid(_)) if !matches!(address, Address::Put { .. }) => {}
                Err(error) => failure = error,
                Ok(_) => {}
            }
        }
        Err(failure)
    }

    /// Authorizes the caller for a file of a listing, and serves it as a data blob.
    async fn file(
        self: &Arc<Self>,
        listing: &Listing,
        object: Object,
        caller: &Caller,
        request: &Parts,
    ) -> Result<Response, Error> {
        let file = listing.find(object).ok_or_else(|| Error::Changed(listing.url()))?;
        let headers = &request.headers;
        if let Address::Put { id, .. } = &listing.address {
            self.ledger
                .require_alive(id)
                .map_err(|error| error.about(&listing.address))?;
        }
        let validation = if conditional::revalidates(request.method == Method::HEAD, headers) {
            Validation::Right(Instant::now())
        } else {
            Validation::Recent
        };
        let context = self.reader.admit_by(file, caller, validation).await?;

        // A pending verification of private files needs this reader's credential.
        self.models.note_reader(listing, caller);

        // nydusd is about to evict its copy, and asks whether the origin still has the file.
        let confirms = request.method == Method::HEAD && headers.contains_key(CONFIRM);
        if confirms && let Origin::Source { name, locator } = Origin::parse(&file.origin) {
            // The replicas of a put never evict it.
            if name != PUT_SOURCE {
                self.catalog.confirm(name, locator, &context.credential).await?;
            }
            return Ok([
                (CONFIRM, "1".to_owned()),
                (CONTENT_LENGTH.as_str(), file.size.to_string()),
            ]
            .into_response());
        }

        let context = FetchContext {
            // An upload cannot bypass peers: a replica would drop its piece, and has no origin to read it from.
            no_peer: headers.contains_key(NO_PEER) && object.check() != Check::Put,
            verifies: headers.contains_key(VERIFIES),
            whole: request.method == Method::GET
                && range::is_all(headers.get(RANGE).and_then(|range| range.to_str().ok())),
            is_bulk: headers.contains_key(BULK),
            urgency: urgency(headers),
            ..context
        };
        Ok(self.proxy.blobs.admitted_blob(context, file.size, request).await?)
    }
}

/// Answers with a part of an image, or with the range of it that a GET asks for.
fn part_response(part: Part, request: &Parts) -> Response {
    let size = part.bytes.len() as u64;
    let mut answer = Response::new(Body::empty());
    let range = match Wanted::of(request.headers.get(RANGE).and_then(|range| range.to_str().ok()), size) {
        Wanted::Part(range) if request.method == Method::GET => {
            range::mark_partial(&mut answer, &range, size);
            range
        }
        _ => 0..size,
    };
    answer.headers_mut().extend([
        (CONTENT_TYPE, HeaderValue::from_static(part.media_type)),
        (CONTENT_LENGTH, (range.end - range.start).into()),
    ]);
    let digest = format!("sha256:{}", part.digest).parse().ok();
    answer
        .headers_mut()
        .extend(digest.map(|digest| (CONTENT_DIGEST, digest)));
    *answer.body_mut() = part.bytes.slice(range.start as usize..range.end as usize).into();
    answer
}
