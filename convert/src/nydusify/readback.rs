//! The image read back from where it was brought, and compared with its source.
//!
//! A blob can be checked as soon as it has been pushed, while others are still made: [`blob`] reads it whole and checks every chunk
//! by the digest that it was made with. [`compare`] then takes the bootstrap as it was pushed, finds that it names these chunks
//! at these places by these digests, and compares its files with the source. Blobs that nobody has checked are read then.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use nix::time::{ClockId, clock_gettime};
use nydus_rafs::{Algorithm, BlobId, BlobInfo, Bootstrap, ChunkTable};
use tokio::sync::Semaphore;

use super::bundle;
use super::fetch::persist;
use super::layer::{self, TRIES, pause};
use super::place::{Place, PlaceError};
use super::progress::LayerBar;
use crate::oci::Descriptor;
use crate::verify::{self, Inventory, Rigour, Sound, VerifyError};

/// The most that the other files of a bootstrap layer hold together: chunk tables, of 24 bytes a chunk or 32 KiB a gzip restart point.
const MAX_TABLES: u64 = 512 << 20;

type Image = Bootstrap<Vec<u8>>;

/// Reads the bootstrap of an image.
pub(super) async fn bootstrap(place: &Place, layer: &Descriptor) -> anyhow::Result<Image> {
    let bytes = bootstrap_bytes(place, layer).await?;
    Ok(tokio::task::spawn_blocking(move || Bootstrap::open(bytes))
        .await
        .context("the task that reads the bootstrap failed")??)
}

/// Reads the bootstrap of an image as it is.
pub(super) async fn bootstrap_bytes(place: &Place, layer: &Descriptor) -> anyhow::Result<Vec<u8>> {
    unpacked(place, layer, bundle::bootstrap).await
}

/// Reads all files of a bootstrap layer, with their names.
pub(super) async fn members(place: &Place, layer: &Descriptor) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
    unpacked(place, layer, |input| bundle::members(input, MAX_TABLES)).await
}

async fn unpacked<T: Send + 'static>(
    place: &Place,
    layer: &Descriptor,
    unpack: impl FnOnce(layer::Pieces) -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let (download, input) = layer::pieces();
    let fetching = tokio::spawn(layer::fetch(place.clone(), layer.clone(), download, LayerBar::hidden()));
    let unpacking = tokio::task::spawn_blocking(move || unpack(input));
    let (fetched, bytes) = tokio::join!(fetching, unpacking);
    // A layer that is not what its digest says explains whatever else went wrong.
    fetched
        .context("the task that reads the bootstrap failed")?
        .with_context(|| format!("reading layer {}", layer.digest))?;
    bytes.context("the task that reads the bootstrap failed")?
}

/// A blob that was read back and whose chunks are sound.
#[derive(Debug)]
pub(super) struct Checked {
    info: BlobInfo,
    sound: Sound,
    /// What decoding and comparing took of the processors, without what reading did.
    pub(super) cpu: Duration,
}

impl Checked {
    /// Returns the blob's name.
    pub(super) fn id(&self) -> &BlobId {
        &self.info.id
    }

    /// Tells whether a bootstrap that describes the blob so leads to what was checked.
    fn is(&self, info: &BlobInfo) -> bool {
        let of = |info: &BlobInfo| (info.table.clone(), info.compressor, info.algorithm, info.cipher.clone());
        of(&self.info) == of(info)
    }
}

/// Reads everything back that is not among `checked`, `at_once` blobs at a time, and compares the image with the source.
/// Returns how many entries there are, and what that took of the processors, the checks before included.
pub(super) async fn compare(
    place: &Place,
    image: Image,
    mut source: Inventory,
    (algorithm, rigour): (Algorithm, Rigour),
    at_once: usize,
    checked: HashMap<BlobId, Checked>,
) -> anyhow::Result<(u64, Duration)> {
    let image = Arc::new(image);
    let turn = Semaphore::new(at_once);
    let mut checked = checked;
    let before: Duration = checked.values().map(|checked| checked.cpu).sum();
    let blobs = image.blobs().iter().enumerate().map(|(number, info)| {
        let known = checked.remove(&info.id).filter(|known| known.is(info));
        let (image, turn) = (Arc::clone(&image), &turn);
        async move {
            let _turn = turn.acquire().await.context("stopped")?;
            let number = u16::try_from(number).unwrap_or(u16::MAX);
            match known {
                None => {
                    let (named, cpu) = timed(move || image.chunks(number)).await?;
                    let named = Arc::new(named.map_err(VerifyError::Tables)?);
                    Ok((blob(place, info, named).await?.sound, cpu))
                }
                Some(Checked { sound, .. }) => {
                    let agreeing = timed(move || sound.is_named_by(&image, number).map(|()| sound)).await?;
                    anyhow::Ok((agreeing.0?, agreeing.1))
                }
            }
        }
    });
    let (sound, cpu): (Vec<_>, Vec<_>) =
        futures::future::try_join_all(blobs.collect::<Vec<_>>()).await?.into_iter().unzip();
    let shared = Arc::clone(&image);
    let (entries, comparing) = timed(move || verify::compare(&shared, &sound, &mut source, algorithm, rigour)).await?;
    Ok((entries?, before + cpu.into_iter().sum::<Duration>() + comparing))
}

/// Does what computes where that is allowed, and tells how long the processor was at it.
async fn timed<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> anyhow::Result<(T, Duration)> {
    let spent = || clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from);
    let work = move || {
        let before = spent();
        let done = work();
        (done, spent().saturating_sub(before))
    };
    tokio::task::spawn_blocking(work).await.context("the comparison task failed")
}

/// Reads a blob's own table, from the object that holds it, and joins it with what is known of the chunks.
async fn own_table(place: &Place, info: &BlobInfo, named: Arc<ChunkTable>) -> anyhow::Result<Arc<ChunkTable>> {
    let Some(table) = &info.table else { return Ok(named) };
    let object = format!("sha256:{}", info.table_object());
    let range = table.with_header();
    let len = range.end - range.start;
    let bytes =
        persist("reading a chunk table back", async || place.blob(&object, Some(range.clone())).await?.read(len).await)
            .await?;
    let info = info.clone();
    Ok(timed(move || verify::chunks(&info, named, &bytes)).await?.0?)
}

/// Reads a blob back and checks every chunk that is named.
pub(super) async fn blob(place: &Place, info: &BlobInfo, named: Arc<ChunkTable>) -> anyhow::Result<Checked> {
    let digest = format!("sha256:{}", info.id);
    let table = own_table(place, info, named).await?;
    let mut attempt = 0;
    loop {
        let (download, input) = layer::pieces();
        let (of, read) = (info.clone(), Arc::clone(&table));
        let checking = tokio::spawn(timed(move || verify::check_blob(&of, read, input)));
        let sending = async {
            let mut stream = place.blob(&digest, None).await?;
            while let Some(piece) = stream.next().await? {
                // The checker stops after the last chunk.
                if !download.send(piece).await {
                    break;
                }
            }
            Ok::<_, PlaceError>(())
        };
        let sent = sending.await;
        drop(download);
        let (checked, cpu) = checking.await.context("the verification task failed")??;
        match sent {
            Ok(()) => {
                return Ok(Checked { info: info.clone(), sound: checked?, cpu });
            }
            Err(error) => {
                attempt += 1;
                if attempt >= TRIES || !error.is_transient() {
                    return Err(error).with_context(|| format!("reading blob {digest} back"));
                }
                tokio::time::sleep(pause(attempt, error.retry_after())).await;
            }
        }
    }
}
