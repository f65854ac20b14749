//! `nydusctl get`: downloads a file or a directory through the mirror.
//!
//! The mirror holds back the end of a whole file unless it matches its hash. A file that came in several responses is
//! hashed here.

mod staging;

use std::cell::{Cell, RefCell};
use std::fs::{self, OpenOptions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use futures::{StreamExt as _, TryStreamExt as _};
use nydus_control::socket::Refute;
use nydus_control::socket::collections::{File, Listing, Named, Status, check_paths, check_title};
use nydus_host::space::Size;
use nydus_rafs::{Digest, Sha256};
use serde_json::json;

use crate::cache::terminal::{self, count, escape};
use crate::filter::Filter;
use crate::mirror::{self, Login, MirrorSocket, PATIENCE, Place, Retries};
use crate::progress::{Meter, percent, speed};
use staging::Staging;

/// Files that are downloaded at once.
const CONCURRENCY: usize = 8;
/// The same for files of up to [`SMALL`] bytes, which wait for the latency of their origin.
const SMALL_CONCURRENCY: usize = 96;
const SMALL: u64 = 1 << 20;
/// Downloads of a file whose hash is wrong.
const TRIES: u32 = 3;
/// The mirror gives a source this long to begin its answer.
const FIRST_BYTE: Duration = Duration::from_secs(60);
const TICK: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(super) struct Options {
    url: String,
    /// The new file or directory; with a slash at its end, the directory to make it in [default: the last name in URL]
    #[arg(short, long, value_name = "PATH")]
    output: Option<PathBuf>,
    /// Fail unless the file has this hash
    #[arg(long, value_name = "sha256:HEX", value_parser = digest)]
    digest: Option<Digest>,
    #[command(flatten)]
    filter: Filter,
    #[command(flatten)]
    login: Login,
    #[command(flatten)]
    place: Place,
}

fn digest(text: &str) -> Result<Digest, &'static str> {
    let text = text.to_ascii_lowercase();
    text.strip_prefix("sha256:")
        .unwrap_or(&text)
        .parse()
        .map_err(|_| "give sha256: and 64 hex digits")
}

struct Download<'a> {
    mirror: &'a MirrorSocket,
    /// That of the listing, or the user's if it may be signed.
    url: String,
    staging: &'a Staging,
    /// Bytes in the files, and those of them that this run has received.
    present: Cell<u64>,
    received: Cell<u64>,
    /// The last error since the last byte.
    failure: RefCell<Option<String>>,
}

/// Runs `nydusctl get`: downloads a file or directory through the mirror into a staging directory, and moves it to the
/// output when it is complete.
pub(super) async fn run(options: Options, raw: bool) -> anyhow::Result<()> {
    let Options { url, digest, .. } = options;
    let mirror = options.login.log_in(options.place.mirror()?, &url).await?;
    let begun = Instant::now();
    let mut listed = options.filter.list(&mirror, &url).await?;
    let unusable = std::mem::take(&mut listed.omissions.unusable);
    let listing = mirror::warn_of(listed);
    if let Some(path) = unusable.first() {
        bail!(
            "the download would lack {}, such as {path:?}; to go on without them, name them with --exclude",
            count(unusable.len() as u64, "file")
        );
    }
    check_names(&listing)?;

    // A wrong --digest fails before the download if the listing states a hash, and otherwise after it.
    let stated = listing.files.first().and_then(|file| file.sha256.clone());
    if let Some(wanted) = digest {
        check_stated_digest(&listing, stated.as_deref(), wanted)?;
    }
    let staging = Staging::open(options.output, &listing)?;

    // The download resumes with what an earlier run has left in the staging directory.
    let present = listing
        .files
        .iter()
        .filter_map(|file| Some(fs::metadata(staging.path(&file.path)).ok()?.len().min(file.size)))
        .sum::<u64>();
    let url = if listing.url.starts_with("http") {
        url
    } else {
        listing.url.clone()
    };
    let download = Download {
        mirror: &mirror,
        url,
        staging: &staging,
        present: present.into(),
        received: 0.into(),
        failure: RefCell::default(),
    };
    let total = listing.files.iter().map(|file| file.size).sum();

    // The mirror's counters before the download are the baseline for the share that came from peers.
    let before = download.status().await.unwrap_or_default();

    download_all(&download, &listing, total, before).await?;

    if let Some(wanted) = digest
        && stated.is_none()
    {
        check_downloaded_digest(&mirror, &staging, &listing, wanted).await?;
    }

    let from_peers = download.share(before).await;
    let received = download.received.get();
    let files = listing.files.len() as u64;
    let target = staging.finish(&listing)?;
    let took = begun.elapsed();

    terminal::output(&if raw {
        terminal::json(&json!({
            "url": listing.url, "path": target.to_string_lossy(), "files": files, "size": total, "received": received,
            "seconds": took.as_secs_f64(), "percent_from_peers": from_peers,
        }))
    } else {
        summary(&target, files, total, present, received, took, from_peers)
    })
}

/// Checks the names in a listing before they become local paths.
fn check_names(listing: &Listing) -> anyhow::Result<()> {
    check_paths(listing.files.iter().map(|file| &*file.path))
        .and(check_paths([&*listing.name]))
        .map_err(anyhow::Error::msg)?;
    // The title comes from the image, and becomes the name of a file.
    if listing.url.starts_with("oci://") {
        listing
            .files
            .iter()
            .try_for_each(|file| check_title(&file.path))
            .map_err(anyhow::Error::msg)?;
    }
    Ok(())
}

fn mismatch(listing: &Listing, found: &str, wanted: Digest) -> String {
    format!("{} has sha256:{found}, and --digest is sha256:{wanted}", listing.url)
}

/// Checks that the listing is of one file, and states no other hash than `wanted`.
fn check_stated_digest(listing: &Listing, stated: Option<&str>, wanted: Digest) -> anyhow::Result<()> {
    ensure!(
        listing.is_file,
        "{} is a directory, and --digest is the hash of one file; name a commit or digest in the URL",
        listing.url
    );
    if let Some(stated) = stated
        && stated != wanted.to_string()
    {
        bail!(mismatch(listing, stated, wanted));
    }
    Ok(())
}

/// Downloads all files and shows the progress. A failure that leaves nothing to resume discards the staging directory.
async fn download_all(download: &Download<'_>, listing: &Listing, total: u64, before: Status) -> anyhow::Result<()> {
    // Small and large files have separate limits of concurrency.
    let get = async |file: &File| {
        download
            .file(file)
            .await
            .with_context(|| format!("could not get {:?}", file.path))
    };
    let (small, large): (Vec<&File>, Vec<&File>) = listing.files.iter().partition(|file| file.size <= SMALL);
    let all = |files, at_once| {
        futures::stream::iter(files)
            .map(Ok)
            .try_for_each_concurrent(at_once, &get)
    };
    let files = futures::future::try_join(all(small, SMALL_CONCURRENCY), all(large, CONCURRENCY));
    let fetched = tokio::select! {
        fetched = files => fetched,
        error = download.stall() => Err(error),
        never = download.show(total, before) => match never {},
    };
    if fetched.is_err() && download.present.get() == 0 {
        download.staging.discard()?;
    }
    fetched?;
    Ok(())
}

/// Hashes the downloaded file, and discards it on a mismatch. So do the mirrors, which may have cached a wrong answer.
async fn check_downloaded_digest(
    mirror: &MirrorSocket,
    staging: &Staging,
    listing: &Listing,
    wanted: Digest,
) -> anyhow::Result<()> {
    let found = sha256(&staging.path(&listing.files[0].path))?;
    if found != wanted {
        staging.discard()?;
        let message = mismatch(listing, &found.to_string(), wanted);
        let object = listing.files[0].object.clone();
        let refuted = mirror.call::<()>("/cache/refute", &Refute { object }).await;
        refuted.with_context(|| format!("{message}; the mirror could not drop its copy"))?;
        bail!("{message}; the next attempt reads it from its source");
    }
    Ok(())
}

/// Describes a finished download in one line. `present` is the number of bytes that an earlier run had left.
fn summary(
    target: &Path,
    files: u64,
    total: u64,
    present: u64,
    received: u64,
    took: Duration,
    from_peers: Option<u64>,
) -> String {
    let resumed = if present > 0 {
        format!(", resumed at {}", Size(present))
    } else {
        String::new()
    };
    let peers = from_peers
        .map(|share| format!(", {share} % from peers"))
        .unwrap_or_default();
    let path = escape(&target.to_string_lossy());
    let speed = speed(received, took);
    format!(
        "{path}: {}, {} in {:.1} s{resumed}, {speed}{peers}",
        count(files, "file"),
        Size(total),
        took.as_secs_f64()
    )
}

impl Download<'_> {
    /// None while the mirror does not answer, which the download reports.
    async fn status(&self) -> Option<Status> {
        self.mirror
            .call("/files/status", &Named { url: self.url.clone() })
            .await
            .ok()
    }

    /// Returns the percentage that peers have sent since `before`; the rest is from the origin, or was cached.
    async fn share(&self, before: Status) -> Option<u64> {
        let now = self.status().await?;
        let from_peers = now.from_peers.saturating_sub(before.from_peers);
        Some(percent(
            from_peers,
            from_peers + now.from_origin.saturating_sub(before.from_origin) + before.cached,
        ))
    }

    async fn show(&self, total: u64, before: Status) -> std::convert::Infallible {
        let mut meter = Meter::new("got");
        loop {
            let share = if meter.is_due() { self.share(before).await } else { None };
            meter.show(self.present.get(), total, share);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Returns once no file has got a byte for too long, whatever the mirror is still trying.
    async fn stall(&self) -> anyhow::Error {
        let mut received = 0;
        // Ticks are counted, because this task also hashes files and writes to a disk that may be slow.
        let mut silence = Duration::ZERO;
        while silence < if received == 0 { FIRST_BYTE } else { PATIENCE } {
            tokio::time::sleep(TICK).await;
            let has_advanced = std::mem::replace(&mut received, self.received.get()) != received;
            silence = if has_advanced || self.mirror.awaits_limit() {
                Duration::ZERO
            } else {
                silence + TICK
            };
        }
        let why = self
            .failure
            .take()
            .unwrap_or_else(|| "its source is silent; see the log of nydus-p2p".into());
        anyhow::anyhow!("no byte has arrived for {} s: {why}", silence.as_secs())
    }

    /// Downloads one file into the staging directory. Each attempt resumes behind the bytes that are there.
    async fn file(&self, file: &File) -> anyhow::Result<()> {
        let path = self.staging.path(&file.path);
        if file.path.ends_with('/') {
            return Ok(fs::create_dir_all(path)?);
        }
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let mut out = OpenOptions::new()
            .append(true)
            .create(true)
            .mode(if file.executable { 0o777 } else { 0o666 })
            .open(&path)?;

        let mut retries = Retries::new();
        let mut tries = 1..TRIES;
        let mut starts_over = false;
        loop {
            let mut from = out.metadata()?.len();
            // A `from_start` file cannot be resumed: only the mirror can verify it, and only from its first byte on.
            if std::mem::take(&mut starts_over) || file.from_start || from > file.size {
                self.present.set(self.present.get().saturating_sub(from.min(file.size)));
                from = 0;
                out.set_len(0)?;
            }
            if let Err(error) = self.append(file, from, &mut out).await {
                self.failure
                    .replace(Some(format!("could not get {:?}: {error:#}", file.path)));
                retries.pause_or_give_up(error, out.metadata()?.len()).await?;
                continue;
            }

            // A resumed file joins the bytes of several transfers, so it is hashed, and starts over on a mismatch.
            match file.sha256.as_ref().filter(|_| from > 0) {
                Some(stated) if sha256(&path)?.to_string() != *stated => {
                    ensure!(
                        tries.next().is_some(),
                        "its bytes do not match sha256:{stated}; see the log of nydus-p2p"
                    );
                    starts_over = true;
                }
                _ => return Ok(()),
            }
        }
    }

    async fn append(&self, file: &File, from: u64, out: &mut fs::File) -> anyhow::Result<()> {
        if from == file.size {
            return Ok(());
        }
        let response = self
            .mirror
            .get("/files/content", &[("url", &self.url), ("object", &file.object)], from)
            .await?;
        let mut body = response.into_body();
        while let Some(bytes) = mirror::next(&mut body).await? {
            out.write_all(&bytes)
                .with_context(|| format!("could not write beside {}", self.staging.target.display()))?;
            self.failure.take();
            for counter in [&self.present, &self.received] {
                counter.set(counter.get() + bytes.len() as u64);
            }
        }
        ensure!(
            out.metadata()?.len() == file.size,
            "the mirror has sent another length than {} bytes",
            file.size
        );
        Ok(())
    }
}

fn sha256(path: &Path) -> anyhow::Result<Digest> {
    hash(path, |_| {}).with_context(|| format!("could not read {}", path.display()))
}

/// Returns the sha256 of a file. `read` gets the length of each part.
pub(super) fn hash(path: &Path, mut read: impl FnMut(u64)) -> std::io::Result<Digest> {
    let mut file = nydus_host::input::open(path)?.0;
    let mut hash = Sha256::default();
    let mut buffer = vec![0; 256 << 10];
    while let length @ 1.. = file.read(&mut buffer)? {
        hash.update(&buffer[..length]);
        read(length as u64);
    }
    Ok(hash.finish())
}
