//! Streams a blob from its location to a blocking reader, and verifies its digest.

use std::io::{self, Read};
use std::sync::Arc;

use anyhow::{Context as _, bail};
use bytes::{Buf as _, Bytes};
use nydus_rafs::Sha256;
use tokio::sync::{Semaphore, mpsc};

use super::location::Location;
use super::mirror::{ThroughMirror, pass_by};
use super::progress::LayerBar;
use super::retry::{MAX_ATTEMPTS, retry_delay};
use crate::oci::Descriptor;

/// The limit of downloaded bytes that wait for the consumer.
const MAX_BUFFERED: u32 = 2 << 20;

/// Rejects a layer whose digest [`fetch`] cannot check.
pub(crate) fn require_sha256(layer: &Descriptor) -> anyhow::Result<()> {
    if let Some((kind, _)) = layer.digest.split_once(':').filter(|(kind, _)| *kind != "sha256") {
        bail!("unsupported digest algorithm {kind}: push the source image with sha256 digests");
    }
    Ok(())
}

/// Streams a blob into `download` and checks its digest and size. Resumes interrupted transfers.
pub(crate) async fn fetch(
    location: Location,
    source: Descriptor,
    download: DownloadSender,
    bar: LayerBar,
) -> anyhow::Result<()> {
    fetch_through(None, location, source, download, bar).await
}

/// The same, as far as possible from a mirror.
pub(crate) async fn fetch_through(
    mirror: Option<ThroughMirror>,
    location: Location,
    source: Descriptor,
    download: DownloadSender,
    bar: LayerBar,
) -> anyhow::Result<()> {
    let mut intake = Intake {
        download,
        bar,
        hash: Sha256::default(),
        at: 0,
        has_reader: true,
    };
    if let Some(mirror) = mirror
        && let Err(error) = intake.take_from_mirror(&mirror, &location, &source).await
    {
        pass_by(&source.digest, &error);
    }

    let mut attempt = 0;
    'retry: while intake.at < source.size {
        let rest = (intake.at > 0).then_some(intake.at..source.size);
        let failure = match location.blob(&source.digest, rest).await {
            Ok(mut stream) => loop {
                match stream.next().await {
                    Ok(Some(bytes)) => {
                        attempt = 0;
                        intake.take(bytes, &location, &source).await?;
                    }
                    Ok(None) if intake.at < source.size => {
                        bail!(
                            "size mismatch: {location} has {} bytes, the manifest says {}",
                            intake.at,
                            source.size
                        );
                    }
                    Ok(None) => break 'retry,
                    Err(error) => break error,
                }
            },
            Err(error) => error,
        };

        // Only failures in a row count, because any received byte resets `attempt`.
        attempt += 1;
        if attempt >= MAX_ATTEMPTS || !failure.is_transient() {
            intake.download.fail();
            return Err(failure).context("the download failed");
        }
        tracing::warn!(digest = source.digest, at = intake.at, error = %failure, "download interrupted; resuming");
        tokio::time::sleep(retry_delay(attempt, failure.retry_after())).await;
    }

    let found = format!("sha256:{}", intake.hash.finish());
    if found != source.digest {
        bail!("digest mismatch: found {found}; the copy in {location} is corrupt, and has to be pushed again");
    }
    Ok(())
}

/// Where the bytes of a download go.
struct Intake {
    download: DownloadSender,
    bar: LayerBar,
    hash: Sha256,
    at: u64,
    has_reader: bool,
}

impl Intake {
    async fn take(&mut self, bytes: Bytes, location: &Location, source: &Descriptor) -> anyhow::Result<()> {
        let end = self.at + bytes.len() as u64;
        if end > source.size {
            bail!(
                "size mismatch: {location} sent more than the manifest's {} bytes",
                source.size
            );
        }
        self.at = end;
        self.hash.update(&bytes);
        self.bar.add(bytes.len() as u64);
        // The decoder may stop early, but the digest needs all bytes.
        self.has_reader = self.has_reader && self.download.send(bytes).await;
        Ok(())
    }

    async fn take_from_mirror(
        &mut self,
        mirror: &ThroughMirror,
        location: &Location,
        source: &Descriptor,
    ) -> anyhow::Result<()> {
        let mut body = mirror.open(location, &source.digest, None).await?;
        while let Some(bytes) = body.next().await? {
            self.take(bytes, location, source).await?;
        }
        Ok(())
    }
}

/// Creates a channel from a download to a blocking reader.
pub(crate) fn channel() -> (DownloadSender, DownloadReader) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let capacity = Arc::new(Semaphore::new(MAX_BUFFERED as usize));
    (
        DownloadSender {
            sender,
            capacity: Arc::clone(&capacity),
        },
        DownloadReader {
            receiver,
            bytes: Bytes::new(),
            capacity,
        },
    )
}

/// The sending half. It is bounded by bytes, because one network read returns from a few bytes to about 400 KiB.
#[derive(Debug)]
pub(crate) struct DownloadSender {
    sender: mpsc::UnboundedSender<io::Result<Bytes>>,
    capacity: Arc<Semaphore>,
}

impl DownloadSender {
    /// Waits for capacity and sends `bytes`. Returns false if the reader is gone.
    pub(crate) async fn send(&self, bytes: Bytes) -> bool {
        let len = u32::try_from(bytes.len()).unwrap_or(MAX_BUFFERED).min(MAX_BUFFERED);
        tokio::select! {
            // The reader returns the permits.
            capacity = self.capacity.acquire_many(len) => match capacity {
                Ok(capacity) => capacity.forget(),
                Err(_) => return false,
            },
            () = self.sender.closed() => return false,
        }
        self.sender.send(Ok(bytes)).is_ok()
    }

    /// Makes the reader fail.
    fn fail(&self) {
        drop(self.sender.send(Err(io::Error::other("the download failed"))));
    }
}

/// The receiving half, for a blocking thread.
#[derive(Debug)]
pub(crate) struct DownloadReader {
    receiver: mpsc::UnboundedReceiver<io::Result<Bytes>>,
    bytes: Bytes,
    capacity: Arc<Semaphore>,
}

impl Read for DownloadReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.bytes.is_empty() {
            match self.receiver.blocking_recv() {
                Some(bytes) => self.bytes = bytes?,
                None => return Ok(0),
            }
            self.capacity.add_permits(self.bytes.len().min(MAX_BUFFERED as usize));
        }
        let len = self.bytes.len().min(into.len());
        self.bytes.copy_to_slice(&mut into[..len]);
        Ok(len)
    }
}
