//! Lets pods hand files to each other: `PUT /handoff/` stores a file as a put, and `GET /handoff/NAME` reads it on any
//! node.
//!
//! A put begins with the hashes of its files, and skips those that the node has. A pod must not get a file by naming
//! its hash, so it sends all bytes, and the mirror hashes them. The put gets a random name, which makes its ID
//! impossible to guess.

mod incoming;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use http::header::{AUTHORIZATION, CONTENT_RANGE, RANGE, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS};
use http::request::Parts;
use http::{HeaderMap, Method, StatusCode, Uri};
use nydus_backend_core::cache::document::seconds_since_1970;
use nydus_backend_core::cache::store::Store;
use nydus_backend_core::counters::Metrics;
use nydus_backend_core::proxy::CONTENT_DIGEST;
use nydus_backend_core::serve::count_response;
use nydus_backend_core::serve::range::Wanted;
use nydus_backend_core::services::Services;
use nydus_backend_core::settings::Settings;
use nydus_backend_core::settings::handoff::HandoffConfig;
use nydus_backend_core::tasks::Tasks;
use nydus_control::socket::collections as api;
use nydus_host::space::Size;
use nydus_scheduler::grid::PIECE;

use crate::collections::ledger::Ledger;
use crate::collections::lister::Lister;
use crate::collections::put::PutId;
use crate::collections::reading::Reader;
use crate::collections::writing::IDLE;
use crate::collections::{Caller, Collections, Error, Progress};
use crate::puts::Puts;
use incoming::Incoming;

const ROUTE: &str = "/handoff";
/// The path of the one file in its put.
const FILE: &str = "file";
/// A file counts as at least this large, which bounds the number of records.
const LEAST_COST: u64 = PIECE;

/// The front end for handoffs.
#[derive(Debug)]
pub(crate) struct Handoffs {
    config: Option<HandoffConfig>,
    store: Arc<Store>,
    tasks: Tasks,
    metrics: Arc<Metrics>,
    lister: Arc<Lister>,
    reader: Arc<Reader>,
    ledger: Arc<Ledger>,
    puts: Arc<Puts>,
    /// The bytes of all [`QuotaShare`]s.
    claimed: AtomicU64,
}

/// The part of the quota that a running upload has taken.
struct QuotaShare {
    handoffs: Arc<Handoffs>,
    bytes: u64,
}

impl QuotaShare {
    /// Raises this upload's share of the quota to `size`. Handoffs may take half of the room for pins and uploads.
    fn grow_to(&mut self, size: u64) -> Result<(), Error> {
        let Handoffs {
            store, ledger, claimed, ..
        } = &*self.handoffs;

        // A minimum cost per file bounds the number of records.
        let size = size.max(LEAST_COST);
        if size <= self.bytes {
            return Ok(());
        }

        // Finished handoffs (`kept`) and running uploads (`claimed`) share the quota.
        let records = ledger.records();
        let kept = records.iter().filter(|record| record.is_handoff && record.keeps());
        let kept: u64 = kept
            .map(|record| record.blobs.values().sum::<u64>().max(LEAST_COST))
            .sum();
        let quota = store.space().retainable() / 2;
        let more = size - self.bytes;
        let add = |all: u64| all.checked_add(more).filter(|all| *all <= quota.saturating_sub(kept));
        if let Err(all) = claimed.fetch_update(Ordering::SeqCst, Ordering::SeqCst, add) {
            let others = kept + all - self.bytes;
            let remedy = store
                .space()
                .remedy_to_retain(size.saturating_add(others).saturating_mul(2));
            let state = format!(
                "no room for {}: handoffs may take {} on this node",
                Size(size),
                Size(quota)
            );
            return Err(Error::NoRoom(if size > quota {
                format!("{state}; {remedy}")
            } else {
                format!(
                    "{state}, and others take {}; wait until they end or expire. Otherwise, {remedy}",
                    Size(others)
                )
            }));
        }
        self.bytes = size;

        // Receiving what cannot be kept would only evict other data.
        let retained = store.space().retained_bytes();
        if retained + size > store.space().retainable() {
            let remedy = store.space().remedy_to_retain(retained + size);
            let state = format!(
                "no room for {} beside {} of pins and uploads",
                Size(size),
                Size(retained)
            );
            return Err(Error::NoRoom(format!("{state}; {remedy}")));
        }
        Ok(())
    }
}

impl Drop for QuotaShare {
    fn drop(&mut self) {
        self.handoffs.claimed.fetch_sub(self.bytes, Ordering::SeqCst);
    }
}

/// Returns what follows the route in a path.
fn name_in(uri: &Uri) -> Option<&str> {
    let rest = uri.path().strip_prefix(ROUTE)?;
    if rest.is_empty() {
        Some(rest)
    } else {
        rest.strip_prefix('/')
    }
}

impl Handoffs {
    pub(crate) fn new(
        services: &Services,
        settings: &Settings,
        collections: &Collections,
        puts: &Arc<Puts>,
    ) -> Arc<Self> {
        Arc::new(Self {
            config: settings.handoff.clone(),
            store: services.store.clone(),
            tasks: services.tasks.clone(),
            metrics: services.metrics.clone(),
            lister: collections.lister.clone(),
            reader: collections.reader.clone(),
            ledger: collections.ledger.clone(),
            puts: puts.clone(),
            claimed: AtomicU64::new(0),
        })
    }

    pub(crate) fn serves(uri: &Uri) -> bool {
        name_in(uri).is_some()
    }

    pub(crate) async fn answer(self: &Arc<Self>, request: Request) -> Response {
        let (request, body) = request.into_parts();
        let answer = self.respond(request, body).await.unwrap_or_else(|error| {
            let challenge = matches!(error, Error::Unauthorized(_)).then_some([(WWW_AUTHENTICATE, "Bearer")]);
            let text = format!("nydus-p2p: {error}\n");
            (error.status(), challenge, [(X_CONTENT_TYPE_OPTIONS, "nosniff")], text).into_response()
        });
        count_response(&self.metrics, "handoff", answer.status());
        answer
    }

    async fn respond(self: &Arc<Self>, mut request: Parts, body: Body) -> Result<Response, Error> {
        let off = "handoffs are off on this mirror; give it a [handoff] section, or the chart the value handoff.secret";
        let config = self.config.as_ref().ok_or_else(|| Error::Forbidden(off.into()))?;
        self.admit(config, &mut request.headers).await?;
        match request.method {
            Method::PUT if request.headers.contains_key(CONTENT_RANGE) => Err(Error::Invalid(
                "an upload cannot be resumed; send the whole file, without Content-Range".into(),
            )),
            // curl appends the name of its file, which is of no use here.
            Method::PUT => Ok((StatusCode::CREATED, self.put(config, body).await? + "\n").into_response()),
            Method::GET | Method::HEAD => self.get(&request).await,
            _ => Err(Error::Invalid(format!(
                "send a file with PUT {ROUTE}/, or read one with GET {ROUTE}/NAME"
            ))),
        }
    }

    /// The token is read for each request, so that a changed Secret applies without a restart.
    async fn admit(&self, config: &HandoffConfig, headers: &mut HeaderMap) -> Result<(), Error> {
        let config = config.clone();
        let token = self.tasks.blocking(move || config.token()).await;
        let token = token.map_err(|error| Error::Unavailable(error.to_string()))?;
        let theirs = headers.remove(AUTHORIZATION);
        let theirs = theirs
            .as_ref()
            .and_then(|theirs| theirs.as_bytes().split_at_checked("bearer ".len()));
        match theirs {
            Some((scheme, theirs))
                if scheme.eq_ignore_ascii_case(b"bearer ") && blake3::hash(theirs.trim_ascii()) == token =>
            {
                Ok(())
            }
            _ => Err(Error::Unauthorized(
                "send the handoff token as `Authorization: Bearer TOKEN`".into(),
            )),
        }
    }

    /// Writes a request's body to a temporary file, and charges its bytes to `claim` as they arrive.
    async fn receive(&self, body: Body, claim: &mut QuotaShare) -> Result<Incoming, Error> {
        let stated = body.size_hint().lower();
        let store = self.store.clone();

        // The file must fit beside the pins and uploads, and into the half of the room that handoffs may take.
        let needed = stated.saturating_add(stated.max(store.space().retained_bytes()));
        if !store.space().can_keep(needed) {
            self.tasks
                .blocking(move || store.space().displace_idle_data(needed))
                .await;
        }
        claim.grow_to(stated)?;

        let store = self.store.clone();
        let mut incoming = self.tasks.blocking(move || Incoming::create(store)).await?;
        let mut body = body.into_data_stream();
        let mut buffer = Vec::new();
        let mut has_ended = false;
        while !has_ended {
            match tokio::time::timeout(IDLE, body.next()).await {
                Ok(Some(Ok(bytes))) => buffer.extend_from_slice(&bytes),
                Ok(None) => has_ended = true,
                Ok(Some(Err(_))) | Err(_) => return Err(Error::Invalid("the upload broke off; send it again".into())),
            }
            if has_ended || buffer.len() as u64 >= PIECE {
                claim.grow_to(incoming.size() + buffer.len() as u64)?;
                let bytes = std::mem::take(&mut buffer);
                incoming = self
                    .tasks
                    .blocking(move || incoming.append(&bytes).map(|()| incoming))
                    .await?;
            }
        }
        Ok(incoming)
    }

    /// Returns the name of the file once it is on this node's disk.
    async fn put(self: &Arc<Self>, config: &HandoffConfig, body: Body) -> Result<String, Error> {
        let mut claim = QuotaShare {
            handoffs: self.clone(),
            bytes: 0,
        };
        let incoming = self.receive(body, &mut claim).await?;
        let lifetime = config.lifetime;
        // A caller that hangs up now must not leave a put that the quota does not count.
        let keeping = self.tasks.jobs().track(async move {
            let name = claim.handoffs.keep(incoming, lifetime).await;
            drop(claim);
            name
        });
        tokio::spawn(keeping).await.map_err(std::io::Error::other)?
    }

    /// Stores a received file as an upload that expires after `lifetime`, and returns the name by which pods read it.
    async fn keep(&self, incoming: Incoming, lifetime: Duration) -> Result<String, Error> {
        let sha256 = incoming.sha256().to_string();
        let size = incoming.size();
        let file = api::File {
            path: FILE.into(),
            size,
            sha256: Some(sha256.clone()),
            ..api::File::default()
        };
        let put = api::Put {
            // A random name makes the upload's ID impossible to guess.
            name: hex::encode(rand::random::<[u8; 16]>()),
            is_file: false,
            files: vec![file],
            expires: seconds_since_1970() + lifetime.as_secs() + 1,
            replicas: 1,
        };

        let upload = self.puts.begin_put(put).await?;
        if let Some(offset) = upload.missing.get(&sha256) {
            self.puts
                .receive(&upload.id, &sha256, *offset, incoming.into_body(*offset))
                .await?;
        }
        let url = self.puts.finish_put(&upload.id, &Progress::default()).await?.url;

        // The mark makes the upload count toward the quota of handoffs.
        self.ledger.modify(&url, |record| record.is_handoff = true).await?;
        Ok(url.trim_start_matches("put://").to_owned())
    }

    /// Serves the file that a pod has handed off under the name in the request's path.
    async fn get(&self, request: &Parts) -> Result<Response, Error> {
        let unknown =
            || Error::Missing("no file has this name; give the whole name that its upload has returned".into());
        let id: PutId = name_in(&request.uri)
            .and_then(|name| name.parse().ok())
            .ok_or_else(unknown)?;
        self.ledger.require_alive(&id)?;

        let listing = self
            .lister
            .recall(&id.address().to_string(), &mut Caller::node())
            .await?;

        // A handoff is one file with a fixed path. Uploads of any other shape are not served to pods.
        let [file] = &listing.files[..] else {
            return Err(unknown());
        };
        if file.path != FILE {
            return Err(unknown());
        }

        let range = request.headers.get(RANGE).and_then(|range| range.to_str().ok());
        if let Wanted::Unsatisfiable = Wanted::of(range, file.size) {
            let size = [(CONTENT_RANGE, format!("bytes */{}", file.size))];
            return Ok((StatusCode::RANGE_NOT_SATISFIABLE, size).into_response());
        }
        if file.size == 0 {
            return Ok(StatusCode::OK.into_response());
        }

        let mut answer = self.reader.content_of(file, &Caller::node(), request).await?;

        // This header has the blob's name in the cache, which is not the file's sha256.
        answer.headers_mut().remove(CONTENT_DIGEST);
        Ok(answer)
    }
}
