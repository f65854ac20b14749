//! Blobs and manifests on their way to the target.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Context as _;
use bytes::Bytes;
use nydus_registry::http::HttpError;
use nydus_registry::registry::{Client, Mounted, Reference, RegistryError, Upload};

use super::fetch::persist;
use super::layer::{self, TRIES, pause};
use super::place::{Place, blocking};
use super::spool::{Tail, pieces};
use crate::oci::{Descriptor, Index, Manifest, names};

/// What is tried where a registry, or a proxy before it, finds a request too large: the largest part, in bytes, then
/// smaller ones, down to what the strictest proxies take if nobody configures them.
const PARTS: [u64; 4] = [64 << 20, 16 << 20, 5 << 20, 1 << 20];
/// How many of them stores take that want every part but the last to have 5 MiB. Only who says that they are too large gets smaller ones.
const LARGE: usize = 3;

/// Where blobs go.
#[derive(Debug, Clone)]
pub(super) struct Destination {
    pub(super) place: Place,
    /// What the image will be called.
    pub(super) name: Reference,
    /// A repository of the same registry that may hold the blob already.
    pub(super) sibling: Option<String>,
    /// How many of [`PARTS`] were found too large.
    pub(super) too_large: Arc<AtomicUsize>,
}

/// A blob that was sent while it was made.
#[derive(Debug)]
pub(super) struct Begun {
    upload: Upload,
    sent: Result<(), RegistryError>,
}

impl Destination {
    /// Blobs go to `place`; those that lie in another repository of the same registry may be had from there.
    pub(super) fn new(place: Place, name: Reference, origin: &Place) -> Self {
        let sibling = match (&place, origin) {
            (Place::Repository { client, name }, Place::Repository { client: other, name: sibling })
                if client.host() == other.host() && name != sibling =>
            {
                Some(sibling.clone())
            }
            _ => None,
        };
        if let Place::Repository { client, .. } = &place {
            client.will_push();
        }
        Self { place, name, sibling, too_large: Arc::default() }
    }

    /// Tells whether the target is a repository with nothing in it yet, so that no blob can be there already.
    pub(super) async fn is_new(&self) -> bool {
        let Place::Repository { client, name } = &self.place else { return false };
        match client.has_tags(name).await {
            Ok(any) => !any,
            Err(error) => {
                // A registry that does not list its tags takes blobs all the same, once they are whole.
                tracing::debug!(%error, "cannot list the target's tags");
                false
            }
        }
    }

    /// Sends a blob while it is made, before its digest is known; [`Self::end`] gives it its name. Returns nothing where
    /// that has to wait until it is whole.
    pub(super) async fn begin(&self, mut tail: Tail) -> Option<Begun> {
        let Place::Repository { client, name } = &self.place else { return None };
        // An upload that was opened long before its first bytes would look stalled.
        if self.too_large.load(Ordering::Relaxed) > 0 || !tail.is_begun().await {
            return None;
        }
        let mut upload = match client.start_upload(name).await {
            Ok(upload) => upload,
            Err(error) => {
                tracing::debug!(%error, "upload postponed until the blob is complete");
                return None;
            }
        };
        match upload.stream(None, tail.pieces()).await {
            Err(error @ RegistryError::Source(_)) => {
                tracing::debug!(%error, "streaming upload cancelled: the blob was not completed");
                upload.cancel().await;
                None
            }
            sent => Some(Begun { upload, sent }),
        }
    }

    /// Makes the target have the blob, of which some may be there; returns whether it had to be sent.
    pub(super) async fn end(
        &self,
        digest: &str,
        size: u64,
        file: &Arc<File>,
        begun: Option<Begun>,
    ) -> anyhow::Result<bool> {
        match &self.place {
            Place::Repository { client, name } => self.upload(client, name, (digest, size), file, begun).await,
            Place::Layout(layout) => {
                let (layout, digest, file) = (Arc::clone(layout), digest.to_owned(), Arc::clone(file));
                Ok(blocking(move || layout.add(&digest, size, &file)).await?)
            }
        }
    }

    /// Makes the target have the blob; returns whether it had to be sent.
    pub(super) async fn push(&self, digest: &str, size: u64, file: &Arc<File>) -> anyhow::Result<bool> {
        self.end(digest, size, file, None).await
    }

    async fn upload(
        &self,
        client: &Client,
        repository: &str,
        (digest, size): (&str, u64),
        file: &Arc<File>,
        begun: Option<Begun>,
    ) -> anyhow::Result<bool> {
        let mut attempt = 0;
        let (mut session, mut broken) = (None, None);
        if let Some(Begun { upload, mut sent }) = begun {
            if sent.is_ok() {
                sent = upload.finish(digest, Bytes::new()).await;
            }
            match sent {
                Ok(()) => return Ok(true),
                Err(error) if error.is_transient() => (session, broken) = (Some(upload), Some(error)),
                Err(error) => {
                    // A registry, or a proxy before it, may want to hear how long a blob is before it takes any of it.
                    tracing::info!(digest, %error, "streaming upload failed; uploading the complete blob");
                    upload.cancel().await;
                }
            }
        }
        loop {
            let tried = self.too_large.load(Ordering::Relaxed);
            let part = tried.checked_sub(1).map(|index| PARTS[index]);
            let outcome = match broken.take() {
                Some(error) => Err(error),
                None => self.attempt(client, repository, (digest, size), part, file, &mut session).await,
            };
            let error = match outcome {
                Ok(sent) => return Ok(sent),
                Err(error) => error,
            };
            let named = || format!("pushing blob {digest} to {}", self.place);
            if error.status().is_some_and(|status| status.as_u16() == 413) {
                if tried == PARTS.len() {
                    if let Some(upload) = session {
                        upload.cancel().await;
                    }
                    return Err(error).with_context(|| {
                        format!(
                            "{}: the registry or its proxy rejects uploads of {} bytes; raise its limit \
                             (client_max_body_size in nginx)",
                            named(),
                            PARTS[tried - 1]
                        )
                    });
                }
                tracing::warn!(digest, %error, "uploading the blob in parts of {} bytes", PARTS[tried]);
                // Another layer may have found out meanwhile.
                self.too_large.fetch_max(tried + 1, Ordering::Relaxed);
                continue;
            }
            // A proxy that finds a request too large may close the connection under it, and its answer is lost.
            if attempt > 0 && matches!(error, RegistryError::Http(HttpError::Broken { .. })) && tried < LARGE {
                tracing::warn!(digest, %error, "upload interrupted again; uploading the blob in parts of {} bytes", PARTS[tried]);
                self.too_large.fetch_max(tried + 1, Ordering::Relaxed);
                continue;
            }
            attempt += 1;
            if attempt >= TRIES || !(error.is_transient() || Upload::may_restart(&error)) {
                if let Some(upload) = session {
                    upload.cancel().await;
                }
                return Err(error).with_context(named);
            }
            tracing::warn!(digest, %error, attempt, "upload interrupted");
            tokio::time::sleep(pause(attempt, error.retry_after())).await;
        }
    }

    /// Opens an upload, or goes on with `session`, which stays if this breaks off.
    async fn attempt(
        &self,
        client: &Client,
        repository: &str,
        (digest, size): (&str, u64),
        part: Option<u64>,
        file: &Arc<File>,
        session: &mut Option<Upload>,
    ) -> Result<bool, RegistryError> {
        if let Some(mut upload) = session.take() {
            match upload.resume().await {
                Ok(arrived) if arrived <= size => {
                    tracing::info!(digest, arrived, "resuming upload");
                    *session = Some(upload);
                }
                Ok(_) => upload.cancel().await,
                Err(error) if error.is_transient() && !matches!(error, RegistryError::Form { .. }) => {
                    *session = Some(upload);
                    return Err(error);
                }
                Err(error) => tracing::info!(digest, %error, "registry lost the upload session; restarting the upload"),
            }
        }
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
        while upload.sent() < size {
            let at = upload.sent();
            let end = part.map_or(size, |part| size.min(at.saturating_add(part.max(upload.least_part()))));
            let bytes = pieces(Arc::clone(file), at..end);
            // Of a blob in one piece nobody needs to hear where it begins.
            match (at, end) == (0, size) {
                true => upload.stream(Some(size), bytes).await?,
                false => upload.part(end - at, bytes).await?,
            }
        }
        upload.finish(digest, Bytes::new()).await?;
        Ok(true)
    }

    /// Makes the target have a blob of the source as it is; returns whether it had to be sent.
    pub(super) async fn bring(&self, origin: &Place, blob: &Descriptor, work_dir: &Path) -> anyhow::Result<bool> {
        if let Place::Repository { client, name } = &self.place {
            let there = persist("checking for a blob", async || Ok(client.has_blob(name, &blob.digest).await?)).await?;
            if there {
                return Ok(false);
            }
            if let Some(sibling) = &self.sibling {
                let mounting = persist("mounting a blob from another repository", async || {
                    Ok(client.mount_blob(name, &blob.digest, sibling).await?)
                });
                match mounting.await? {
                    Mounted::Done => return Ok(false),
                    // Begun again below, when its bytes are at hand.
                    Mounted::Upload(upload) => upload.cancel().await,
                }
            }
        }
        let spool = layer::keep(origin, blob, work_dir).await?;
        self.push(&blob.digest, blob.size, &spool).await
    }

    /// Pushes a document that is in memory.
    pub(super) async fn push_bytes(&self, digest: &str, bytes: Bytes) -> anyhow::Result<()> {
        match &self.place {
            Place::Repository { client, name } => {
                let what = format!("pushing blob {digest} to {}", self.place);
                persist(&what, async || Ok(client.push_blob(name, digest, bytes.clone()).await?)).await
            }
            Place::Layout(layout) => {
                let (layout, digest) = (Arc::clone(layout), digest.to_owned());
                blocking(move || layout.add_bytes(&digest, &bytes)).await?;
                Ok(())
            }
        }
    }

    /// Pushes a manifest or index that others refer to by its digest.
    pub(super) async fn put(&self, digest: &str, media_type: &str, bytes: &Bytes) -> anyhow::Result<()> {
        match &self.place {
            Place::Repository { client, name } => {
                persist("pushing a manifest", async || {
                    Ok(client.put_manifest(name, digest, media_type, bytes.clone()).await?)
                })
                .await?;
                Ok(())
            }
            Place::Layout(_) => self.push_bytes(digest, bytes.clone()).await,
        }
    }

    /// Makes a manifest findable by its subject: where the registry does not do so itself, in the index under the tag that
    /// the subject's digest makes.
    pub(super) async fn refer(&self, mut descriptor: Descriptor, bytes: &Bytes) -> anyhow::Result<()> {
        let manifest: Manifest = serde_json::from_slice(bytes).context("reading the new manifest")?;
        let (Place::Repository { client, name }, Some(subject)) = (&self.place, &manifest.subject) else {
            return Ok(());
        };
        let (digest, media_type) = (&descriptor.digest, &descriptor.media_type);
        let listed = persist("pushing a referrer", async || {
            Ok(client.put_referrer(name, digest, media_type, bytes.clone()).await?)
        });
        if listed.await? {
            return Ok(());
        }
        let known =
            persist("listing referrers", async || Ok(client.referrers(name, &subject.digest, None).await?)).await?;
        let mut index: Index =
            serde_json::from_value(serde_json::to_value(&known)?).context("reading the list of referrers")?;
        if index.manifests.iter().any(|entry| entry.digest == descriptor.digest) {
            return Ok(());
        }
        descriptor.platform = None;
        descriptor.artifact_type = Some(manifest.config.media_type);
        descriptor.annotations = manifest.annotations;
        index.media_type = names::OCI_INDEX.to_owned();
        index.manifests.push(descriptor);
        let index = Bytes::from(serde_json::to_vec(&index).context("writing the list of referrers")?);
        self.put(&subject.digest.replace(':', "-"), names::OCI_INDEX, &index).await
    }

    /// Gives a manifest or index the image's name. Nobody who asks for the image sees anything of it before.
    pub(super) async fn tag(&self, media_type: &str, bytes: &Bytes) -> anyhow::Result<()> {
        match &self.place {
            Place::Repository { .. } => self.put(self.name.tag().unwrap_or("latest"), media_type, bytes).await,
            Place::Layout(layout) => {
                let (layout, name) = (Arc::clone(layout), self.name.clone());
                let (media_type, bytes) = (media_type.to_owned(), bytes.clone());
                blocking(move || layout.name(&name, &media_type, &bytes)).await?;
                Ok(())
            }
        }
    }
}
