//! `nydusctl put`: uploads a file or a directory to the mirror, which has other nodes hold it too.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use clap::Args;
use futures::{StreamExt as _, TryStreamExt as _};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use hyper::{Request, StatusCode};
use nydus_control::socket::collections::{File, Item, MAX_FILES, Put, Upload};
use nydus_host::input;
use serde_json::json;

use crate::cache::terminal;
use crate::mirror::{self, Failure, MirrorSocket, Place, Retries};
use crate::progress::Meter;

/// Files that are uploaded at once.
const CONCURRENCY: usize = 4;
/// Bytes of one read.
const PART: u64 = 256 << 10;

#[derive(Debug, Args)]
pub(super) struct Options {
    /// A file or a directory; symbolic links are followed
    path: PathBuf,
    /// How long the cluster keeps it, such as 30m or 7d
    #[arg(
        long,
        value_name = "TIME",
        default_value = "24h",
        value_parser = |ttl: &str| mirror::end_of(ttl).map(|_| ttl.to_owned())
    )]
    ttl: String,
    /// Nodes that hold it, this one included
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=16))]
    replicas: u8,
    #[command(flatten)]
    place: Place,
}

/// Runs `nydusctl put`: hashes a file or directory, uploads what the mirror lacks of it, and prints its URL.
pub(super) async fn run(options: Options, raw: bool) -> anyhow::Result<()> {
    let Options { path, replicas, .. } = options;
    let mirror = options.place.mirror()?;
    let mut found = Vec::new();
    let real = path
        .canonicalize()
        .with_context(|| format!("could not read {}", path.display()))?;
    let name = path
        .file_name()
        .or(real.file_name())
        .and_then(|name| name.to_str())
        .unwrap_or("files")
        .to_owned();
    let is_file = !real.is_dir();
    let prefix = if is_file { name.clone() } else { String::new() };
    walk(&path, prefix, &mut Vec::new(), &mut found)?;

    let total = found.iter().map(|(file, _)| file.size).sum();
    let mut done = 0;
    let mut meter = Meter::new("hashed");
    for (file, path) in found.iter_mut().filter(|(file, _)| file.size > 0) {
        let hashed = crate::get::hash(path, |bytes| {
            done += bytes;
            meter.show(done, total, None);
        });
        let digest = hashed.with_context(|| format!("could not read {}", path.display()))?;
        file.sha256 = Some(digest.to_string());
    }
    drop(meter);

    let by_hash = found
        .iter()
        .filter_map(|(file, path)| Some((file.sha256.clone()?, (path.clone(), file.size))))
        .collect();
    let files = found.into_iter().map(|(file, _)| file).collect();
    let expires = mirror::end_of(&options.ttl).map_err(anyhow::Error::msg)?;
    let put = Put {
        name,
        is_file,
        files,
        expires,
        replicas,
    };

    // Failures are retried only once the mirror has accepted the upload. `held` then has the bytes that it holds.
    let mut retries = Retries::new();
    let held = Cell::new(None);
    let item = loop {
        match attempt(&mirror, &put, &by_hash, &held).await {
            Ok(item) => break item,
            Err(error) => match (held.get(), error.downcast_ref()) {
                (None, _) => return Err(error),
                // The mirror has restarted between two requests.
                (Some(held), Some(Failure::Refused { status, text })) if *status == StatusCode::NOT_FOUND => {
                    retries
                        .pause_or_give_up(Failure::Broken(text.clone()).into(), held)
                        .await?;
                }
                (Some(held), _) => retries.pause_or_give_up(error, held).await?,
            },
        }
    };

    let summary =
        json!({"url": item.url, "files": put.files.len(), "size": total, "replicas": replicas, "expires": expires});
    terminal::output(&if raw { terminal::json(&summary) } else { item.url })
}

/// Adds the files at and below `path` to `found`, under `name`. `above` has the device and inode of each ancestor, to
/// detect loops of links.
fn walk(
    path: &Path,
    name: String,
    above: &mut Vec<(u64, u64)>,
    found: &mut Vec<(File, PathBuf)>,
) -> anyhow::Result<()> {
    let unreadable = || format!("could not read {}", path.display());
    let shown = path.display();
    let metadata = path.metadata().with_context(unreadable)?;
    ensure!(
        found.len() < MAX_FILES,
        "there are more than {MAX_FILES} files; upload an archive of them"
    );

    if metadata.is_file() {
        let file = File {
            path: name,
            size: metadata.len(),
            executable: metadata.mode() & 0o100 != 0,
            ..File::default()
        };
        found.push((file, path.to_owned()));
        return Ok(());
    }

    ensure!(
        metadata.is_dir(),
        "{shown} is neither a file nor a directory; leave it out"
    );
    ensure!(
        !above.contains(&(metadata.dev(), metadata.ino())),
        "{shown} is a link to a directory above it; leave it out"
    );

    let prefix = if name.is_empty() { name } else { name + "/" };
    let before = found.len();
    above.push((metadata.dev(), metadata.ino()));
    for entry in path
        .read_dir()
        .and_then(Iterator::collect::<Result<Vec<_>, _>>)
        .with_context(unreadable)?
    {
        let Ok(child) = entry.file_name().into_string() else {
            bail!("the name of {} is not UTF-8; rename it", entry.path().display())
        };
        walk(&entry.path(), format!("{prefix}{child}"), above, found)?;
    }
    above.pop();

    // An empty directory is listed itself, with a trailing slash.
    if found.len() == before && !prefix.is_empty() {
        let folder = File {
            path: prefix,
            ..File::default()
        };
        found.push((folder, path.to_owned()));
    }
    Ok(())
}

/// Uploads what the mirror lacks. `held` becomes the bytes that it has, once it has accepted the put.
async fn attempt(
    mirror: &MirrorSocket,
    put: &Put,
    by_hash: &BTreeMap<String, (PathBuf, u64)>,
    held: &Cell<Option<u64>>,
) -> anyhow::Result<Item> {
    let Upload { id, missing } = mirror.call("/puts", put).await?;
    let missing = missing
        .iter()
        .filter_map(|(sha256, offset)| Some((sha256, *offset, by_hash.get(sha256)?)));
    let total: u64 = by_hash.values().map(|(_, size)| size).sum();
    let left: u64 = missing
        .clone()
        .map(|(_, offset, (_, size))| size.saturating_sub(offset))
        .sum();
    let sent = Arc::new(AtomicU64::new(total - left));
    held.set(Some(sent.load(Ordering::Relaxed)));

    // Each file resumes at the offset that the mirror has reported.
    let uploads = futures::stream::iter(missing).map(Ok).try_for_each_concurrent(
        CONCURRENCY,
        async |(sha256, offset, (path, size))| {
            let (file, now) = input::open(path).with_context(|| format!("could not read {}", path.display()))?;
            let size = *size;
            let sent = sent.clone();
            ensure!(
                now == size,
                "{} has changed meanwhile; upload it when it is complete",
                path.display()
            );
            let parts = futures::stream::iter((offset..size).step_by(PART as usize)).map(move |at| {
                let mut part = vec![0; PART.min(size - at) as usize];
                sent.fetch_add(part.len() as u64, Ordering::Relaxed);
                file.read_exact_at(&mut part, at)
                    .map(|()| Frame::data(Bytes::from(part)))
            });
            mirror
                .send(
                    Request::put(format!("/puts/{id}/{sha256}?offset={offset}")),
                    StreamBody::new(parts).boxed_unsync(),
                )
                .await?;
            Ok(())
        },
    );

    // The timeout only redraws the meter; the uploads continue.
    let mut uploads = std::pin::pin!(uploads);
    let mut meter = Meter::new("uploaded");
    loop {
        match tokio::time::timeout(Duration::from_millis(100), &mut uploads).await {
            Ok(uploaded) => break uploaded?,
            Err(_) => meter.show(sent.load(Ordering::Relaxed), total, None),
        }
    }
    drop(meter);
    Ok(mirror.follow(&format!("/puts/{id}"), &json!({}), "replicated").await?)
}
