//! Streams a blob from its location to a blocking reader, and verifies its digest.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use bytes::{Buf as _, Bytes};
use nydus_rafs::Sha256;
use tokio::sync::{Semaphore, mpsc};

use super::place::Place;
use super::progress::LayerBar;
use super::retry::{TRIES, pause};
use crate::oci::Descriptor;

/// The limit of downloaded bytes that wait for the consumer.
const WAITING: u32 = 2 << 20;

/// Streams a blob into `download` and checks its digest and size. Resumes interrupted transfers.
pub(super) async fn fetch(place: Place, source: Descriptor, download: Download, bar: LayerBar) -> anyhow::Result<()> {
    let mut hash = Sha256::default();
    let mut at = 0;
    let mut attempt = 0;
    let mut wanted = true;
    'again: while at < source.size {
        let failure = match place.blob(&source.digest, (at > 0).then_some(at..source.size)).await {
            Ok(mut stream) => loop {
                match stream.next().await {
                    Ok(Some(piece)) => {
                        attempt = 0;
                        at += piece.len() as u64;
                        if at > source.size {
                            bail!("size mismatch: {place} sent more than the manifest's {} bytes", source.size);
                        }
                        hash.update(&piece);
                        bar.add(piece.len() as u64);
                        // The decoder may stop early, but the digest needs all bytes.
                        wanted = wanted && download.send(piece).await;
                    }
                    Ok(None) if at < source.size => {
                        bail!("size mismatch: {place} has {at} bytes, the manifest says {}", source.size);
                    }
                    Ok(None) => break 'again,
                    Err(error) => break error,
                }
            },
            Err(error) => error,
        };
        attempt += 1;
        if attempt >= TRIES || !failure.is_transient() {
            download.fail();
            return Err(failure).context("the download failed");
        }
        tracing::warn!(digest = source.digest, at, error = %failure, "download interrupted; resuming");
        tokio::time::sleep(pause(attempt, failure.retry_after())).await;
    }
    let found = format!("sha256:{}", hash.finish());
    if found != source.digest {
        bail!("digest mismatch: found {found}; the copy in {place} is corrupt, push the source image again");
    }
    Ok(())
}

/// Downloads a blob into an unnamed file.
pub(super) async fn keep(place: &Place, blob: &Descriptor, work_dir: &Path) -> anyhow::Result<Arc<File>> {
    let trouble = || format!("writing to the work directory {}", work_dir.display());
    let mut file = tempfile::tempfile_in(work_dir).with_context(trouble)?;
    let (download, mut input) = pieces();
    let fetching = tokio::spawn(fetch(place.clone(), blob.clone(), download, LayerBar::hidden()));
    let writing = tokio::task::spawn_blocking(move || io::copy(&mut input, &mut file).map(|_| file));
    let (fetched, written) = tokio::join!(fetching, writing);
    fetched.context("the download task failed")?.with_context(|| format!("reading blob {}", blob.digest))?;
    Ok(Arc::new(written.context("the download task failed")?.with_context(trouble)?))
}

/// Creates a channel from a download to a blocking reader.
pub(super) fn pieces() -> (Download, Pieces) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let room = Arc::new(Semaphore::new(WAITING as usize));
    (Download { sender, room: Arc::clone(&room) }, Pieces { receiver, piece: Bytes::new(), room })
}

/// The sending half. It is bounded by bytes, because one network read returns from a few bytes to about 400 KiB.
#[derive(Debug)]
pub(super) struct Download {
    sender: mpsc::UnboundedSender<io::Result<Bytes>>,
    room: Arc<Semaphore>,
}

impl Download {
    /// Waits for capacity and sends `piece`. Returns false if the reader is gone.
    pub(super) async fn send(&self, piece: Bytes) -> bool {
        let len = u32::try_from(piece.len()).unwrap_or(WAITING).min(WAITING);
        tokio::select! {
            // The reader returns the permits.
            room = self.room.acquire_many(len) => match room {
                Ok(room) => room.forget(),
                Err(_) => return false,
            },
            () = self.sender.closed() => return false,
        }
        self.sender.send(Ok(piece)).is_ok()
    }

    /// Makes the reader fail.
    fn fail(&self) {
        drop(self.sender.send(Err(io::Error::other("the download failed"))));
    }
}

/// The receiving half, for a blocking thread.
#[derive(Debug)]
pub(super) struct Pieces {
    receiver: mpsc::UnboundedReceiver<io::Result<Bytes>>,
    piece: Bytes,
    room: Arc<Semaphore>,
}

impl Read for Pieces {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            match self.receiver.blocking_recv() {
                Some(piece) => self.piece = piece?,
                None => return Ok(0),
            }
            self.room.add_permits(self.piece.len().min(WAITING as usize));
        }
        let len = self.piece.len().min(into.len());
        self.piece.copy_to_slice(&mut into[..len]);
        Ok(len)
    }
}
