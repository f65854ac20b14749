//! Reads a pushed image back and compares it with its source.
//!
//! [`blob`] verifies every chunk of a blob as soon as it is pushed, while other layers are still converted. [`compare`]
//! then checks that the pushed bootstrap has the same chunk positions and digests, and compares its files with the
//! source. It also reads any blob that is not verified yet.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use nix::time::{ClockId, clock_gettime};
use nydus_rafs::{Algorithm, BlobId, BlobInfo, Bootstrap, ChunkTable};
use tokio::sync::Semaphore;

use super::download;
use super::location::{Location, LocationError};
use super::progress::LayerBar;
use super::retry::{MAX_ATTEMPTS, retry_delay};
use super::store::Blobs;
use crate::bundle;
use crate::oci::Descriptor;
use crate::verify::{self, CompareMode, Inventory, VerifiedBlob, VerifyError};

/// The size limit of a bootstrap layer's other files: chunk tables, with 24 bytes per chunk or 32 KiB per gzip seek
/// point.
const MAX_TABLES: u64 = 512 << 20;

type Image = Bootstrap<Vec<u8>>;

/// Reads the bootstrap of a RAFS image.
pub(crate) async fn bootstrap(location: &Location, layer: &Descriptor) -> anyhow::Result<Image> {
    unpacked(location, layer, |input| Ok(Bootstrap::open(bundle::bootstrap(input)?)?)).await
}

/// Reads the bootstrap of an image that may also be of Nydus 3.
pub(crate) async fn any_bootstrap(location: &Location, layer: &Descriptor) -> anyhow::Result<Image> {
    unpacked(location, layer, |input| {
        let mut members = bundle::members(input, MAX_TABLES)?;
        let bytes = bundle::take_bootstrap(&mut members)?;
        let members: HashMap<String, Vec<u8>> = members.into_iter().collect();
        let mut read_meta = |name: &str, limit| {
            let meta = members.get(&format!("image/{name}")).ok_or(io::ErrorKind::NotFound)?;
            nydus_host::input::read_stream(&meta[..], limit)
        };
        Ok(Bootstrap::open_with(bytes, &mut read_meta)?)
    })
    .await
}

/// Writes the files that nydusd needs from a bootstrap layer into `directory`.
pub(crate) async fn unpack(location: &Location, layer: &Descriptor, directory: PathBuf) -> anyhow::Result<()> {
    unpacked(location, layer, move |input| {
        let tar = flate2::read::MultiGzDecoder::new(input);
        Ok(nydusd_api::bootstrap::unpack(tar, &directory)?)
    })
    .await
}

/// Reads all files of a bootstrap layer, with their names.
pub(crate) async fn members(location: &Location, layer: &Descriptor) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
    unpacked(location, layer, |input| bundle::members(input, MAX_TABLES)).await
}

async fn unpacked<T: Send + 'static>(
    location: &Location,
    layer: &Descriptor,
    unpack: impl FnOnce(download::DownloadReader) -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let (download, input) = download::channel();
    let fetching = tokio::spawn(download::fetch(
        location.clone(),
        layer.clone(),
        download,
        LayerBar::hidden(),
    ));
    let unpacking = tokio::task::spawn_blocking(move || unpack(input));
    let (fetched, bytes) = tokio::join!(fetching, unpacking);
    // A download error comes first, since it explains any unpacking error.
    fetched
        .context("the task that reads the bootstrap failed")?
        .with_context(|| format!("reading layer {}", layer.digest))?;
    bytes.context("the task that reads the bootstrap failed")?
}

/// A blob that was read back and verified.
#[derive(Debug)]
pub(crate) struct CheckedBlob {
    info: BlobInfo,
    verified: VerifiedBlob,
    /// CPU time of decoding and verifying, excluding the download.
    pub(crate) cpu: Duration,
}

impl CheckedBlob {
    /// Accepts a blob that an earlier conversion has made, and that the target has under its digest.
    pub(crate) fn present(info: BlobInfo, chunks: Arc<ChunkTable>) -> Self {
        Self {
            info,
            verified: VerifiedBlob::assumed(chunks),
            cpu: Duration::ZERO,
        }
    }

    pub(crate) fn id(&self) -> &BlobId {
        &self.info.id
    }

    /// Returns whether `info` describes the blob as it was verified.
    fn matches(&self, info: &BlobInfo) -> bool {
        let of = |info: &BlobInfo| (info.table.clone(), info.compressor, info.algorithm, info.cipher.clone());
        of(&self.info) == of(info)
    }
}

/// Verifies the blobs that are not in `checked`, `concurrency` at a time, and compares the image with the source.
/// Returns the number of entries and the total CPU time, including that of `checked`.
pub(crate) async fn compare(
    location: &Blobs,
    image: Image,
    mut source: Inventory,
    (algorithm, mode): (Algorithm, CompareMode),
    concurrency: usize,
    mut checked: HashMap<BlobId, CheckedBlob>,
) -> anyhow::Result<(u64, Duration)> {
    let image = Arc::new(image);
    let slots = Semaphore::new(concurrency);
    let before: Duration = checked.values().map(|checked| checked.cpu).sum();

    let blobs = image.blobs().iter().enumerate().map(|(number, info)| {
        let known = checked.remove(&info.id).filter(|known| known.matches(info));
        let image = Arc::clone(&image);
        let slots = &slots;
        async move {
            let _slot = slots.acquire().await.context("stopped")?;
            let number = u16::try_from(number).unwrap_or(u16::MAX);
            match known {
                None => {
                    let (referenced, cpu) = timed(move || image.chunks(number)).await?;
                    let referenced = Arc::new(referenced.map_err(VerifyError::Tables)?);
                    Ok((blob(location, info, referenced).await?.verified, cpu))
                }
                // The blob's data is not read again, but the bootstrap must describe the same chunks.
                Some(CheckedBlob { verified, .. }) => {
                    let agreeing = timed(move || verified.is_named_by(&image, number).map(|()| verified)).await?;
                    anyhow::Ok((agreeing.0?, agreeing.1))
                }
            }
        }
    });
    let (verified, cpu): (Vec<_>, Vec<_>) = futures::future::try_join_all(blobs.collect::<Vec<_>>())
        .await?
        .into_iter()
        .unzip();

    let shared = Arc::clone(&image);
    let (entries, comparing) = timed(move || verify::compare(&shared, &verified, &mut source, algorithm, mode)).await?;
    Ok((entries?, before + cpu.into_iter().sum::<Duration>() + comparing))
}

/// Runs `work` on a blocking thread and measures its CPU time.
async fn timed<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> anyhow::Result<(T, Duration)> {
    let spent = || clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from);
    let work = move || {
        let before = spent();
        let done = work();
        (done, spent().saturating_sub(before))
    };
    tokio::task::spawn_blocking(work)
        .await
        .context("the comparison task failed")
}

/// Fetches a blob's own chunk table and joins it with the bootstrap's chunks.
async fn own_table(location: &Blobs, info: &BlobInfo, referenced: Arc<ChunkTable>) -> anyhow::Result<Arc<ChunkTable>> {
    let Some(table) = &info.table else {
        return Ok(referenced);
    };
    let object = format!("sha256:{}", info.table_object());
    let bytes = location
        .read(&object, table.with_header())
        .await
        .context("reading a chunk table back")?;
    let info = info.clone();
    Ok(timed(move || verify::chunks(&info, referenced, &bytes)).await?.0?)
}

/// Reads a blob back and verifies every referenced chunk.
pub(crate) async fn blob(blobs: &Blobs, info: &BlobInfo, referenced: Arc<ChunkTable>) -> anyhow::Result<CheckedBlob> {
    let digest = format!("sha256:{}", info.id);
    let table = own_table(blobs, info, referenced).await?;
    let mut attempt = 0;
    loop {
        let (download, input) = download::channel();
        let of = info.clone();
        let read = Arc::clone(&table);
        let checking = tokio::spawn(timed(move || verify::check_blob(&of, read, input)));
        let sent = if let Blobs::Beside(location) = blobs {
            // The blob streams to the checker. A transient failure restarts both from the first byte.
            let sending = async {
                let mut stream = location.blob(&digest, None).await?;
                while let Some(bytes) = stream.next().await? {
                    // The checker stops after the last chunk.
                    if !download.send(bytes).await {
                        break;
                    }
                }
                Ok::<_, LocationError>(())
            };
            let sent = sending.await;
            drop(download);
            sent
        } else {
            // The client of a store has its own retries.
            let blob = Descriptor::blob(&digest, blobs.size(&digest).await?);
            blobs.clone().fetch(blob, download, LayerBar::hidden()).await?;
            Ok(())
        };
        let (checked, cpu) = checking.await.context("the verification task failed")??;

        match sent {
            Ok(()) => {
                return Ok(CheckedBlob {
                    info: info.clone(),
                    verified: checked?,
                    cpu,
                });
            }
            Err(error) => {
                attempt += 1;
                if attempt >= MAX_ATTEMPTS || !error.is_transient() {
                    return Err(error).with_context(|| format!("reading blob {digest} back"));
                }
                tokio::time::sleep(retry_delay(attempt, error.retry_after())).await;
            }
        }
    }
}
