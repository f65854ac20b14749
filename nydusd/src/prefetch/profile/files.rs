//! Learning what a start of an image reads, and having it at hand for the next one.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;

use nydus_rafs::{FormatError, Kind};
use serde_json::{Value, json};
use tokio::runtime::Handle;

use super::Instance;
use crate::profile::{self, Profiles, Ranks};

/// The environment variable that turns profiles off, with any value but an empty one.
const OFF: &str = "NYDUSD_NO_PROFILES";

/// Returns where starts of the image are remembered; `None` where they are not to be, and where blobs are at hand anyway.
fn profiles(instance: &Instance) -> Option<Profiles> {
    let wanted = instance.prepares_starts() && std::env::var_os(OFF).is_none_or(|off| off.is_empty());
    wanted.then(|| Profiles::below(instance.store.dir()))
}

/// Notes what the start of a newly mounted image reads, and remembers it when the start is over or the image goes.
pub(super) fn start(instance: &Instance, runtime: &Handle) {
    let Some(profiles) = profiles(instance) else { return };
    let (reads, stop, repository) =
        (instance.store.first_reads().clone(), instance.stop.clone(), instance.route.place());
    runtime.spawn(async move {
        let run = tokio::select! {
            run = reads.listen() => run,
            () = stop.cancelled() => reads.end(),
        };
        if run.is_empty() {
            return;
        }
        let chunks = run.len();
        let kept = tokio::task::spawn_blocking(move || profiles.add(&repository, run).map(|()| repository)).await;
        match kept {
            Ok(Ok(repository)) => tracing::debug!(repository, chunks, "startup profile saved"),
            Ok(Err(error)) => tracing::debug!(%error, "cannot save startup profile"),
            Err(_) => {}
        }
    });
}

/// Returns the rank of each chunk that earlier starts have read. Blocks.
pub(super) fn ranks(instance: &Instance) -> Ranks {
    profiles(instance).map(|profiles| profiles.ranks(&instance.route.place())).unwrap_or_default()
}

/// Lists the files that earlier starts have read, in their order, as `nydusify optimize --prefetch-files` takes it. Blocks.
pub(crate) fn list(instance: &Instance) -> Result<Value, FormatError> {
    let ranks = ranks(instance);
    let mut chunks = HashMap::new();
    for (index, _) in (0u16..).zip(&instance.blobs) {
        for chunk in instance.bootstrap.chunks(index)?.all() {
            if let Some(rank) = chunk.digest.as_ref().and_then(|digest| ranks.get(&profile::name(digest))) {
                chunks.insert((index, chunk.plain.start), *rank);
            }
        }
    }
    let bootstrap = &instance.bootstrap;
    let (mut files, mut open) = (Vec::new(), vec![(bootstrap.root(), PathBuf::from("/"))]);
    let mut seen = HashSet::new();
    while let Some((ino, path)) = open.pop().filter(|_| !chunks.is_empty()) {
        let attr = bootstrap.attr(ino)?;
        if attr.kind == Kind::Directory {
            // Images are strangers: a directory may lie in itself.
            if !seen.insert(ino) {
                continue;
            }
            for entry in bootstrap.entries(ino, 0)? {
                let entry = entry?;
                if !matches!(entry.name.as_encoded_bytes(), b"." | b"..") {
                    open.push((entry.ino, path.join(entry.name)));
                }
            }
            continue;
        }
        if attr.kind != Kind::Regular {
            continue;
        }
        let (mut first, mut ranges, mut whole) = (usize::MAX, Vec::<(u64, u64)>::new(), true);
        for extent in bootstrap.extents(ino, 0..attr.size)? {
            let extent = extent?;
            let Some(rank) = chunks.get(&(extent.blob, extent.plain.start)) else {
                whole = false;
                continue;
            };
            first = first.min(*rank);
            match ranges.last_mut() {
                Some((at, size)) if *at + *size == extent.file.start => *size = extent.file.end - *at,
                _ => ranges.push((extent.file.start, extent.file.end - extent.file.start)),
            }
        }
        // A list is JSON: what is no text cannot be in it.
        if let Some(path) = path.to_str().filter(|_| !ranges.is_empty()) {
            files.push((first, if whole { json!({"path": path}) } else { json!({"path": path, "ranges": ranges}) }));
        }
    }
    files.sort_by_key(|(first, _)| *first);
    Ok(json!({"version": "v1", "files": files.into_iter().map(|(_, file)| file).collect::<Vec<_>>()}))
}
