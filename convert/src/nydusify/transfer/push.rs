//! Uploads blobs and manifests to the target.

mod strategy;

use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use anyhow::Context as _;
use bytes::Bytes;
use nydus_host::sync::lock;
use nydus_registry::registry::{Client, Mounted, Reference, RegistryError, Upload};

use self::strategy::{Obstacle, Strategy};
use super::location::{Location, layout_io};
use super::referrers::Repository;
use super::retry::{MAX_ATTEMPTS, retry_delay, with_retry};
use super::store::{Blobs, Store, download_to_temp_file};
use crate::oci::{Annotations, Descriptor, Index, names};
use crate::spool::{Tail, stream_range};

/// The target of a push.
#[derive(Debug, Clone)]
pub(crate) struct Destination {
    pub(crate) location: Location,
    /// The reference to tag.
    pub(crate) name: Reference,
    /// A repository of the same registry that may hold the blob already.
    pub(crate) sibling: Option<String>,
    /// Shared by all layers, so that one refusal serves them all.
    pub(crate) strategy: Arc<Mutex<Strategy>>,
    /// Receives the data blobs instead of `location`.
    pub(crate) store: Option<Store>,
}

/// An upload that was streamed while its blob was built.
#[derive(Debug)]
pub(crate) struct EarlyUpload {
    upload: Upload,
    sent: Result<(), RegistryError>,
}

/// The outcome of [`Destination::refer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Referral {
    Done,
    /// The registry has the referrers API, but has sent no `OCI-Subject`. Quay does so, and up to 3.18.0 may cache its
    /// list for 60 s.
    Unconfirmed,
}

/// What a list of referrers repeats of a manifest or index.
#[derive(serde::Deserialize)]
#[serde(rename_all = "camelCase")]
struct Referrer {
    subject: Option<Descriptor>,
    artifact_type: Option<String>,
    config: Option<Descriptor>,
    annotations: Option<Annotations>,
}

impl Destination {
    /// Creates a destination. If `origin` is another repository of the same registry, blobs are mounted from it.
    pub(crate) fn new(location: Location, name: Reference, origin: &Location) -> Self {
        let sibling = match (&location, origin) {
            (
                Location::Repository { client, name },
                Location::Repository {
                    client: other,
                    name: sibling,
                },
            ) if client.host() == other.host() && name != sibling => Some(sibling.clone()),
            _ => None,
        };
        if let Location::Repository { client, .. } = &location {
            client.will_push();
        }
        Self {
            location,
            name,
            sibling,
            strategy: Arc::default(),
            store: None,
        }
    }

    fn strategy(&self) -> Strategy {
        *lock(&self.strategy)
    }

    /// Replaces the strategy, unless another layer has done so since it was `used`.
    fn change_shared_strategy(&self, used: Strategy, next: Strategy) {
        let mut strategy = lock(&self.strategy);
        if *strategy == used {
            *strategy = next;
        }
    }

    /// Returns the place of the data blobs.
    pub(crate) fn blobs(&self) -> Blobs {
        Blobs::of(&self.location, self.store.as_ref().map(|store| &store.bucket))
    }

    /// Like [`Self::end`], for a data blob.
    pub(crate) async fn finish_data_upload(
        &self,
        blob: &Descriptor,
        file: &Arc<File>,
        early: Option<EarlyUpload>,
    ) -> anyhow::Result<bool> {
        match &self.store {
            None => self.end(&blob.digest, blob.size, file, early).await,
            Some(store) if store.has(&blob.digest, blob.size).await? => Ok(false),
            Some(store) => store.put(&blob.digest, file).await.map(|()| true),
        }
    }

    /// Like [`Self::copy_blob`], for a data blob.
    pub(crate) async fn copy_data(&self, origin: &Blobs, blob: &Descriptor, work_dir: &Path) -> anyhow::Result<bool> {
        let is_there = match (&self.store, origin) {
            (None, Blobs::Beside(origin) | Blobs::Mirrored(_, origin)) => {
                return self.with_origin(origin).copy_blob(origin, blob, work_dir).await;
            }
            (None, Blobs::Store(_)) => self.location.size(&blob.digest).await.is_ok(),
            (Some(store), _) => store.has(&blob.digest, blob.size).await?,
        };
        Ok(!is_there
            && self
                .finish_data_upload(blob, &download_to_temp_file(origin, blob, work_dir).await?, None)
                .await?)
    }

    /// Returns the same destination for blobs that come from `origin`.
    fn with_origin(&self, origin: &Location) -> Self {
        Self {
            sibling: Self::new(self.location.clone(), self.name.clone(), origin).sibling,
            ..self.clone()
        }
    }

    /// Returns whether the target is a repository without tags, which is assumed to have no blobs.
    pub(crate) async fn is_new(&self) -> bool {
        let Location::Repository { client, name } = &self.location else {
            return false;
        };
        match client.has_tags(name).await {
            Ok(any) => !any,
            Err(error) => {
                // Without a tag list, blobs are still uploaded once they are complete.
                tracing::debug!(%error, "cannot list the target's tags");
                false
            }
        }
    }

    /// Uploads a blob while it is built; [`Self::end`] commits it under its digest. Returns `None` if the upload must
    /// wait for the complete blob.
    pub(crate) async fn begin(&self, mut tail: Tail) -> Option<EarlyUpload> {
        let Location::Repository { client, name } = &self.location else {
            return None;
        };
        // An upload opened long before its first byte would look stalled.
        if self.strategy() != Strategy::Stream || !tail.has_data().await {
            return None;
        }
        let mut upload = match client.start_upload(name).await {
            Ok(upload) => upload,
            Err(error) => {
                tracing::debug!(%error, "upload postponed until the blob is complete");
                return None;
            }
        };
        match upload.stream(None, tail.into_stream()).await {
            Err(error @ RegistryError::Source(_)) => {
                tracing::debug!(%error, "streaming upload cancelled: the blob was not completed");
                upload.cancel().await;
                None
            }
            sent => Some(EarlyUpload { upload, sent }),
        }
    }

    /// Ensures that the target has the blob, continuing `early` if given. Returns whether it was uploaded.
    pub(crate) async fn end(
        &self,
        digest: &str,
        size: u64,
        file: &Arc<File>,
        early: Option<EarlyUpload>,
    ) -> anyhow::Result<bool> {
        match &self.location {
            Location::Repository { client, name } => self.upload(client, name, (digest, size), file, early).await,
            Location::Layout(layout) => {
                let layout = Arc::clone(layout);
                let digest = digest.to_owned();
                let file = Arc::clone(file);
                Ok(layout_io(move || layout.add(&digest, size, &file)).await?)
            }
        }
    }

    /// Ensures that the target has the blob. Returns whether it was uploaded.
    pub(crate) async fn push(&self, digest: &str, size: u64, file: &Arc<File>) -> anyhow::Result<bool> {
        self.end(digest, size, file, None).await
    }

    /// Completes an `early` upload, or uploads the file with retries. A refusal may change the [`Strategy`].
    async fn upload(
        &self,
        client: &Client,
        repository: &str,
        (digest, size): (&str, u64),
        file: &Arc<File>,
        early: Option<EarlyUpload>,
    ) -> anyhow::Result<bool> {
        let mut attempt = 0;
        let mut session = None;

        // A transient error of the early upload stands in for the first attempt, so that the loop resumes its session.
        let mut broken = None;
        if let Some(EarlyUpload { upload, mut sent }) = early {
            if sent.is_ok() {
                sent = upload.finish(digest, Bytes::new()).await;
            }
            match sent {
                Ok(()) => return Ok(true),
                Err(error) if error.is_transient() => {
                    session = Some(upload);
                    broken = Some(error);
                }
                Err(error) => {
                    // A registry or proxy may require a `Content-Length`.
                    tracing::info!(digest, %error, "streaming upload failed; uploading the complete blob");
                    upload.cancel().await;
                }
            }
        }

        loop {
            let strategy = self.strategy();
            let begun = Instant::now();
            let outcome = match broken.take() {
                Some(error) => Err(error),
                None => {
                    self.attempt(client, repository, (digest, size), strategy, file, &mut session)
                        .await
                }
            };
            let error = match outcome {
                Ok(sent) => return Ok(sent),
                Err(error) => error,
            };

            // No registry announces which requests it takes, so the error and the request's length select the next
            // strategy.
            let length = size
                .saturating_sub(session.as_ref().map_or(0, Upload::sent))
                .min(strategy.limit());
            let obstacle = Obstacle::of(&error, attempt > 0);
            let next = obstacle.and_then(|obstacle| strategy.after(obstacle, length));
            // A switch to smaller parts does not count as an attempt, because there are only a few sizes to try.
            if !matches!(next, Some(Strategy::Parts(_))) {
                attempt += 1;
            }
            if attempt < MAX_ATTEMPTS {
                if let Some(next) = next {
                    tracing::warn!(digest, %error, "uploading the blob {next}");
                    self.change_shared_strategy(strategy, next);
                    continue;
                }
                if let Some(upload) = &session
                    && upload.renew(&error, begun).await
                {
                    tracing::info!(digest, %error, "continuing the upload with a new credential");
                    continue;
                }
            }

            if attempt >= MAX_ATTEMPTS || !Upload::may_restart(&error) {
                if let Some(upload) = session {
                    upload.cancel().await;
                }
                let mut context = format!("pushing blob {digest} to {}", self.location);
                if obstacle == Some(Obstacle::TooLarge) {
                    context += &format!(
                        ": the registry or its proxy rejects uploads of {length} bytes; raise its limit \
                         (client_max_body_size in nginx)"
                    );
                }
                return Err(error).context(context);
            }
            tracing::warn!(digest, %error, attempt, "upload interrupted");
            tokio::time::sleep(retry_delay(attempt, error.retry_after())).await;
        }
    }

    /// Starts an upload or resumes `session`, which is kept if the transfer is interrupted.
    async fn attempt(
        &self,
        client: &Client,
        repository: &str,
        (digest, size): (&str, u64),
        strategy: Strategy,
        file: &Arc<File>,
        session: &mut Option<Upload>,
    ) -> Result<bool, RegistryError> {
        // A monolithic upload is a single PUT, which cannot continue a session.
        if let Some(upload) = session.take_if(|_| strategy == Strategy::Monolithic) {
            upload.cancel().await;
        }
        if let Some(mut upload) = session.take() {
            match upload.resume().await {
                Ok(arrived) if arrived <= size => {
                    tracing::info!(digest, arrived, "resuming upload");
                    *session = Some(upload);
                }
                Ok(_) => upload.cancel().await,
                Err(error) if may_resume_later(&error) => {
                    *session = Some(upload);
                    return Err(error);
                }
                Err(error) => tracing::info!(digest, %error, "registry lost the upload session; restarting the upload"),
            }
        }

        // No new upload is needed if the target has the blob, or can mount it from another repository.
        let upload = match session {
            Some(upload) => upload,
            None => {
                if client.has_blob(repository, digest).await? {
                    tracing::debug!(digest, "the target has the blob");
                    return Ok(false);
                }
                session.insert(match &self.sibling {
                    Some(sibling) => match client.mount_blob(repository, digest, sibling).await? {
                        Mounted::Done => return Ok(false),
                        Mounted::Upload(upload) => upload,
                    },
                    None => client.start_upload(repository).await?,
                })
            }
        };

        if strategy == Strategy::Monolithic {
            upload
                .finish_with(digest, size, stream_range(Arc::clone(file), 0..size))
                .await?;
            return Ok(true);
        }
        while upload.sent() < size {
            let at = upload.sent();
            let end = size.min(at.saturating_add(strategy.limit().max(upload.least_part())));
            let bytes = stream_range(Arc::clone(file), at..end);
            // A whole blob needs no `Content-Range`.
            match (at, end) == (0, size) {
                true => upload.stream(Some(size), bytes).await?,
                false => upload.part(end - at, bytes).await?,
            }
        }
        upload.finish(digest, Bytes::new()).await?;
        Ok(true)
    }

    /// Copies a blob from `origin` unless the target has it or can mount it. Returns whether it was uploaded.
    pub(crate) async fn copy_blob(
        &self,
        origin: &Location,
        blob: &Descriptor,
        work_dir: &Path,
    ) -> anyhow::Result<bool> {
        if let Location::Repository { client, name } = &self.location {
            let exists = with_retry("checking for a blob", async || {
                Ok(client.has_blob(name, &blob.digest).await?)
            })
            .await?;
            if exists {
                return Ok(false);
            }
            if let Some(sibling) = &self.sibling {
                let mounting = with_retry("mounting a blob from another repository", async || {
                    Ok(client.mount_blob(name, &blob.digest, sibling).await?)
                });
                match mounting.await? {
                    Mounted::Done => return Ok(false),
                    // The upload restarts below, once the blob is downloaded.
                    Mounted::Upload(upload) => upload.cancel().await,
                }
            }
        }
        let spool = download_to_temp_file(&Blobs::Beside(origin.clone()), blob, work_dir).await?;
        self.push(&blob.digest, blob.size, &spool).await
    }

    /// Pushes a blob from memory.
    pub(crate) async fn push_bytes(&self, digest: &str, bytes: Bytes) -> anyhow::Result<()> {
        match &self.location {
            Location::Repository { client, name } => {
                let what = format!("pushing blob {digest} to {}", self.location);
                with_retry(&what, async || {
                    Ok(client.push_blob(name, digest, bytes.clone()).await?)
                })
                .await
            }
            Location::Layout(layout) => {
                let layout = Arc::clone(layout);
                let digest = digest.to_owned();
                layout_io(move || layout.add_bytes(&digest, &bytes)).await?;
                Ok(())
            }
        }
    }

    /// Pushes a manifest or index that others refer to by its digest.
    pub(crate) async fn put(&self, digest: &str, media_type: &str, bytes: &Bytes) -> anyhow::Result<()> {
        match &self.location {
            Location::Repository { client, name } => {
                with_retry("pushing a manifest", async || {
                    Ok(client.put_manifest(name, digest, media_type, bytes.clone()).await?)
                })
                .await?;
                Ok(())
            }
            Location::Layout(_) => self.push_bytes(digest, bytes.clone()).await,
        }
    }

    /// Registers a manifest as a referrer of its subject. Without the referrers API, updates the index under the
    /// fallback tag.
    pub(crate) async fn refer(&self, mut descriptor: Descriptor, bytes: &Bytes) -> anyhow::Result<Referral> {
        let manifest: Referrer = serde_json::from_slice(bytes).context("reading the new manifest")?;
        let (Location::Repository { client, name }, Some(subject)) = (&self.location, &manifest.subject) else {
            return Ok(Referral::Done);
        };

        let digest = &descriptor.digest;
        let media_type = &descriptor.media_type;
        let listed = with_retry("pushing a referrer", async || {
            Ok(client.put_referrer(name, digest, media_type, bytes.clone()).await?)
        });

        // A registry confirms with `OCI-Subject` that it lists the referrer. Quay has the API but does not confirm.
        if listed.await? {
            return Ok(Referral::Done);
        }
        if Repository::of(&self.location)?
            .has_referrers_api(&subject.digest)
            .await?
        {
            return Ok(Referral::Unconfirmed);
        }

        // The registry keeps no list of referrers, so the client adds the manifest to the fallback index.
        let tag = subject.digest.replace(':', "-");
        let known = Repository::of(&self.location)?.manifest(&tag).await?;
        // Anything but an index under that tag lists no referrer, and is replaced.
        let known = known.and_then(|known| serde_json::from_slice::<Index>(&known.bytes).ok());
        let mut index = known.unwrap_or_default();
        if index.manifests.iter().any(|entry| entry.digest == descriptor.digest) {
            return Ok(Referral::Done);
        }

        descriptor.platform = None;
        descriptor.artifact_type = manifest
            .artifact_type
            .filter(|kind| !kind.is_empty())
            .or(manifest.config.map(|it| it.media_type));
        descriptor.annotations = manifest.annotations.unwrap_or_default();
        index.schema_version = 2;
        index.media_type = names::OCI_INDEX.to_owned();

        // A registry refuses a list with an entry that was deleted.
        for entry in std::mem::take(&mut index.manifests) {
            let found = with_retry("checking a referrer", async || {
                Ok(client.has_manifest(name, &entry.digest).await?)
            });
            if found.await?.is_some() {
                index.manifests.push(entry.clone());
            }
        }
        index.manifests.push(descriptor);
        let index = Bytes::from(serde_json::to_vec(&index).context("writing the list of referrers")?);
        self.put(&tag, names::OCI_INDEX, &index).await?;
        Ok(Referral::Done)
    }

    /// Tags a manifest or index, which makes the image visible.
    pub(crate) async fn tag(&self, media_type: &str, bytes: &Bytes) -> anyhow::Result<()> {
        match &self.location {
            Location::Repository { .. } => self.put(self.name.tag().unwrap_or("latest"), media_type, bytes).await,
            Location::Layout(layout) => {
                let layout = Arc::clone(layout);
                let name = self.name.clone();
                let media_type = media_type.to_owned();
                let bytes = bytes.clone();
                layout_io(move || layout.name(&name, &media_type, &bytes)).await?;
                Ok(())
            }
        }
    }
}

/// Whether a registry that has not told the state of an upload may yet do so.
fn may_resume_later(error: &RegistryError) -> bool {
    let is_unsupported =
        matches!(error, RegistryError::Form { .. }) || error.status().is_some_and(|status| status == 501);
    error.is_transient() && !is_unsupported
}
