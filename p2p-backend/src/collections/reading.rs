//! Reads the files of a collection, through the download path of all blobs.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use axum::response::Response;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use http::request::Parts;
use nydus_backend_core::cache::pieces::PieceSource;
use nydus_backend_core::cache::store::{Pin, Store};
use nydus_backend_core::origin::{Credential, Origin, PUT_SOURCE};
use nydus_backend_core::proxy::Proxy;
use nydus_backend_core::proxy::blob::Blobs;
use nydus_backend_core::proxy::logins::Logins;
use nydus_backend_core::services::Services;
use nydus_backend_core::tasks::Tasks;
use nydus_backend_core::transfer::Driver;
use nydus_backend_core::transfer::context::FetchContext;
use nydus_backend_core::transfer::filling::Fill;
use nydus_backend_core::transfer::range_reader::RangeReader;
use nydus_backend_core::transfer::readers::PieceSubscriptions;
use nydus_backend_core::transfer::verification::Verification;
use nydus_backend_core::upstream::Upstreams;
use nydus_control::socket::collections::Status;
use nydus_scheduler::grid::PIECE;
use nydus_scheduler::protocol::Urgency;
use nydus_scheduler::{Access, AuthKeys, Object};

use super::listing::{File, Listing};
use super::{Caller, Error, Progress};
use crate::sources::catalog::Catalog;
use crate::sources::source::question::Validation;

/// Files that are read at once.
const CONCURRENCY: usize = 8;
/// The same for files of one piece, which wait for the latency of their origin.
const SMALL_CONCURRENCY: usize = 64;
/// Reads of a file. After wrong bytes from a peer the next one takes the origin's.
const TRIES: u32 = 3;

/// Admits callers to listed files, and reads these.
#[derive(Debug)]
pub(crate) struct Reader {
    driver: Arc<Driver>,
    store: Arc<Store>,
    upstreams: Arc<Upstreams>,
    tasks: Tasks,
    keys: AuthKeys,
    blobs: Arc<Blobs>,
    catalog: Arc<Catalog>,
    logins: Arc<Logins>,
    stall: Duration,
}

impl Reader {
    pub(crate) fn new(
        services: &Services,
        proxy: &Arc<Proxy>,
        catalog: &Arc<Catalog>,
        logins: &Arc<Logins>,
        stall: Duration,
    ) -> Arc<Self> {
        Arc::new(Self {
            driver: services.driver.clone(),
            store: services.store.clone(),
            upstreams: services.upstreams.clone(),
            tasks: services.tasks.clone(),
            keys: services.keys,
            blobs: proxy.blobs.clone(),
            catalog: catalog.clone(),
            logins: logins.clone(),
            stall,
        })
    }

    /// Calls [`Self::admit_by`] where a recent grant will do.
    pub(crate) async fn admit(&self, file: &File, caller: &Caller) -> Result<FetchContext, Error> {
        self.admit_by(file, caller, Validation::Recent).await
    }

    /// Authorizes the caller for a file at its origin, and returns the context with which to read it.
    pub(crate) async fn admit_by(
        &self,
        file: &File,
        caller: &Caller,
        validation: Validation,
    ) -> Result<FetchContext, Error> {
        let access = |caller| Access {
            caller,
            object: file.object,
            origin: file.origin.as_str().into(),
        };
        let context = |access: Access| {
            let key = self.keys.key(&access);
            FetchContext::new(access)
                .map(|context| FetchContext { key, ..context })
                .ok_or_else(|| Error::Invalid("not a repository".into()))
        };

        let (context, size) = match Origin::parse(&file.origin) {
            Origin::Source { name: PUT_SOURCE, .. } => {
                // An upload has no origin. A placeholder caller marks it private, which prevents speculative reads from
                // one.
                let context = context(access(Some([0; 32])))?;
                // `held` finds a cached blob only after it has been loaded from disk.
                self.driver.wake(file.object.0).await;
                // After a digest mismatch a blob is read only from its registry, but an upload has only peers.
                if let Some(pin) = self.store.pin_if_awake(&file.object.0) {
                    pin.registry_only.store(false, Ordering::Relaxed);
                }
                // The size of an upload's index comes from the name that the caller gave, so it may be false.
                if self
                    .store
                    .pin_if_awake(&file.object.0)
                    .is_some_and(|pin| !pin.is_empty() && pin.size() != file.size)
                {
                    return Err(Error::Missing("its size is not that of the cached file".into()));
                }
                // The scheduler gets the grant and the size, as if an origin had stated them.
                self.driver.admit(&context.access, file.size);
                (context, file.size)
            }
            Origin::Source { name, locator } => {
                let credential = self.catalog.credential(name, &caller.credential, caller.listener)?;
                self.catalog.admit(name, locator, &credential, validation).await?
            }
            Origin::Registry { registry, repo } => {
                let theirs = caller.credential.authorization.as_ref();
                let anonymous = context(access(None))?;
                let authorization = self.logins.log_in(registry, repo, &anonymous.path, theirs).await?;
                let context = context(access(
                    authorization.as_ref().map(|value| self.keys.caller(value.as_bytes())),
                ))?;
                let context = FetchContext {
                    credential: Credential {
                        authorization,
                        ..Credential::default()
                    },
                    revalidates: validation != Validation::Recent,
                    ..context
                };
                let size = self.blobs.admit_blob(&context).await.map_err(Error::from);
                if let Err(error) = &size {
                    // A 401 drops the cached login, because the registry may have begun to ask for a token.
                    self.logins.log_out(registry, repo, theirs, error.status());
                }
                (context, size?)
            }
        };

        // The origin may have replaced the file since it was listed.
        if (context.access.object, size) == (file.object, file.size) {
            Ok(context)
        } else {
            Err(Error::Changed(format!("{:?}", file.path)))
        }
    }

    /// Succeeds if the caller may read all files of a listing.
    pub(crate) async fn admit_all(&self, listing: &Listing, caller: &Caller) -> Result<(), Error> {
        let admit = |file: File| async move {
            self.admit(&file, caller)
                .await
                .map(drop)
                .map_err(|error| error.about(format_args!("{:?}", file.path)))
        };
        let files: Vec<File> = listing.distinct().cloned().collect();
        futures::stream::iter(files)
            .map(admit)
            .buffer_unordered(CONCURRENCY)
            .try_collect()
            .await
    }

    /// Succeeds if the origin itself has just accepted the caller for a file.
    pub(crate) async fn confirm(&self, file: &File, caller: &Caller) -> Result<(), Error> {
        let context = self.admit(file, caller).await?;
        match Origin::parse(&file.origin) {
            Origin::Source { name, locator } => Ok(self.catalog.confirm(name, locator, &context.credential).await?),
            Origin::Registry { .. } => {
                let confirmed = Box::pin(self.upstreams.probe().confirm(&context.call())).await;
                confirmed.map(drop).map_err(|error| Arc::new(error).into())
            }
        }
    }

    /// Answers a request for the bytes of a file. All of them are compared with its hash, and a range rests on
    /// attestations.
    pub(crate) async fn content(
        &self,
        listing: &Listing,
        object: &str,
        caller: &Caller,
        request: &Parts,
    ) -> Result<Response, Error> {
        let file = object
            .parse()
            .ok()
            .and_then(|digest| {
                // A scoped file is also found by its digest.
                listing
                    .find(Object(digest))
                    .or_else(|| listing.distinct().find(|file| file.sha256 == Some(digest)))
            })
            .ok_or_else(|| Error::Changed(listing.url()))?;
        self.content_of(file, caller, request).await
    }

    pub(crate) async fn content_of(&self, file: &File, caller: &Caller, request: &Parts) -> Result<Response, Error> {
        let context = self.admit(file, caller).await?;
        // Nothing but its hash can prove a part of what was put.
        let verifies = has_no_origin(file) && request.headers.contains_key(http::header::RANGE);
        let context = FetchContext {
            whole: true,
            verifies,
            ..context
        };
        self.blobs
            .admitted_blob(context, file.size, request)
            .await
            .map_err(|failure| explain(file, failure.into()))
    }

    /// Counts the cached bytes of a listing, and how many of them came from peers and from the origin.
    pub(crate) fn status(&self, listing: &Listing) -> Status {
        let mut status = Status::default();
        for file in listing.distinct() {
            // A sleeping blob is complete on disk but not loaded, so the source of its bytes is unknown.
            let asleep = || {
                self.store
                    .is_asleep(&file.object.0)
                    .then(|| vec![(PieceSource::Earlier, file.size)])
            };
            for (source, bytes) in self
                .store
                .pin_if_awake(&file.object.0)
                .map(|pin| pin.sources())
                .or_else(asleep)
                .unwrap_or_default()
            {
                status.cached += bytes;
                match source {
                    PieceSource::Peer(_) => status.from_peers += bytes,
                    PieceSource::Registry | PieceSource::Mirror(_) => status.from_origin += bytes,
                    PieceSource::Earlier => {}
                }
            }
        }
        status
    }

    async fn open(&self, file: &File, caller: &Caller, urgency: Urgency) -> Result<(Pin, Arc<FetchContext>), Error> {
        let context = FetchContext {
            whole: true,
            urgency,
            ..self.admit(file, caller).await?
        };
        let pin = self.store.pin(file.object.0, file.size);
        Ok((
            pin.ok_or_else(|| Error::Unavailable("it is being read with another size; try again".into()))?,
            context.into(),
        ))
    }

    /// Passes all bytes of a file to `take`, none of them twice. It fails unless they match the file's hash.
    async fn read(&self, pin: &Pin, context: &Arc<FetchContext>, mut take: impl FnMut(Bytes)) -> Result<(), Error> {
        let reader = RangeReader::new(
            self.driver.clone(),
            pin.clone(),
            context.clone(),
            0..pin.size(),
            PieceSubscriptions::new(),
        );
        let mut reader = reader.with(Verification::of_whole(pin));
        let limit = self.stall.max(self.upstreams.whole_blob());
        let silent = |_| Error::Unavailable(format!("no source has sent a byte for {limit:?}"));
        while let Some(bytes) = tokio::time::timeout(limit, reader.next()).await.map_err(silent)?? {
            take(bytes);
            // Cached bytes are ready at once.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Reads a small file.
    pub(crate) async fn read_all(&self, file: &File, caller: &Caller) -> Result<Vec<u8>, Error> {
        let (pin, context) = self.open(file, caller, Urgency::Demand).await?;
        let mut all = Vec::new();
        self.read(&pin, &context, |bytes| all.extend_from_slice(&bytes))
            .await
            .map_err(|error| explain(file, error))?;
        Ok(all)
    }

    /// Returns the sums of a file's pieces, after its bytes have matched its hash on this node.
    async fn prove_file(
        &self,
        file: &File,
        caller: &Caller,
        urgency: Urgency,
        progress: &Progress,
    ) -> Result<Vec<u8>, Error> {
        let mut tries = 1..TRIES;
        loop {
            let (pin, context) = self.open(file, caller, urgency).await?;
            // A blob that has already matched its hash need not be read again.
            if let Verification::Sums(sums) = Verification::of_proved(&pin).unwrap_or(Verification::None) {
                progress.done.fetch_add(file.size, Ordering::Relaxed);
                return Ok(sums.concat());
            }
            let mut sums = Vec::new();
            let mut hash = blake3::Hasher::new();
            let mut read = 0;
            let mut last_byte = Instant::now();
            // A reader's bytes never span two pieces.
            let take = |bytes: Bytes| {
                progress.done.fetch_add(bytes.len() as u64, Ordering::Relaxed);
                read += bytes.len() as u64;
                last_byte = Instant::now();
                if hash.update(&bytes).count() == PIECE || read == file.size {
                    sums.extend(std::mem::take(&mut hash).finalize().as_bytes());
                }
            };
            let outcome = self.read(&pin, &context, take).await;
            // It has got past its first piece, or to within a piece of its end. A silence is not waited out again.
            let is_silence = matches!(outcome, Err(Error::Unavailable(_))) && last_byte.elapsed() > self.stall;
            let may_be_mismatch = read + PIECE >= file.size.min(2 * PIECE) && !is_silence;
            match outcome {
                Ok(()) => return Ok(sums),
                // A peer may have sent wrong bytes, and the next read then takes the origin's.
                Err(Error::Unavailable(error) | Error::Mismatch(error))
                    if may_be_mismatch && tries.next().is_some() =>
                {
                    tracing::debug!(path = file.path, error, "reading a file of a collection again");
                    progress.done.fetch_sub(read, Ordering::Relaxed);
                }
                Err(error) => return Err(explain(file, error)),
            }
        }
    }

    /// Verifies all files against their hashes, and returns their pieces' sums in the order of [`Listing::distinct`].
    pub(crate) async fn prove(
        &self,
        listing: &Listing,
        caller: &Caller,
        urgency: Urgency,
        progress: &Progress,
    ) -> Result<Bytes, Error> {
        progress.set((0, listing.size()));
        let prove = |file: File| async move {
            let sums = self.prove_file(&file, caller, urgency, progress).await;
            sums.map(|sums| (file.object, sums))
                .map_err(|error| error.about(format_args!("{:?}", file.path)))
        };

        // Small files mostly wait for the origin's latency, so more of them are read at once.
        let (small, large): (Vec<File>, Vec<File>) = listing.distinct().cloned().partition(|file| file.size <= PIECE);
        let all = |files, at_once| futures::stream::iter(files).map(prove).buffer_unordered(at_once);
        let sums: HashMap<Object, Vec<u8>> =
            futures::stream::select(all(small, SMALL_CONCURRENCY), all(large, CONCURRENCY))
                .try_collect()
                .await?;

        Ok(listing
            .distinct()
            .flat_map(|file| &sums[&file.object])
            .copied()
            .collect())
    }

    /// Brings all files of a listing onto this node's disk, verified and synced. The caller protects them from
    /// eviction.
    pub(crate) async fn fetch(&self, listing: &Listing, caller: &Caller, progress: &Progress) -> Result<(), Error> {
        // Pieces that only nydusd's cache holds are dropped, so that the mirror fetches its own copy.
        let store = self.store.clone();
        let blobs = listing.blobs();
        self.tasks
            .blocking(move || {
                for pin in blobs.keys().filter_map(|digest| store.pin_if_awake(digest)) {
                    store.reclaim(&pin);
                }
            })
            .await;

        self.prove(listing, caller, Urgency::Demand, progress).await?;

        // A verified file may still lack pieces on disk, because a read succeeds without caching them.
        for file in listing.distinct() {
            let (pin, context) = self.open(file, caller, Urgency::Demand).await?;
            if let Err(Some(error)) = self
                .driver
                .filler()
                .fill_range(&pin, &context, 0..pin.pieces(), Fill::Awaited, || true)
                .await
            {
                return Err(explain(file, error.into()));
            }
            if !self.driver.checker().is_whole(&pin).await {
                return Err(Error::NoRoom(format!(
                    "{:?} could not be cached; check the free space of the mirror's data_dir",
                    file.path
                )));
            }
        }

        let dir = self.store.dir().to_owned();
        Ok(self
            .tasks
            .blocking(move || Ok::<_, std::io::Error>(nix::unistd::syncfs(std::fs::File::open(dir)?)?))
            .await?)
    }
}

fn has_no_origin(file: &File) -> bool {
    matches!(Origin::parse(&file.origin), Origin::Source { name: PUT_SOURCE, .. })
}

/// What was put has no origin to speak of.
fn explain(file: &File, error: Error) -> Error {
    match error {
        Error::Unavailable(_) if has_no_origin(file) => {
            Error::Unavailable("no node that holds it answers: it was removed, or its replicas are down".into())
        }
        other => other,
    }
}
