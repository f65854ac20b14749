//! Gives cached blobs other names, before anything reads them.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use nydus_host::private;
use nydus_rafs::Digest;

use super::Store;
use crate::cache::blob::Blob;
use crate::cache::files::allocated;
use crate::cache::index::Summary;
use crate::cache::map::Map;
use crate::cache::pieces::Sum;

/// Moves a blob that is whole on this disk to `names`, which are not in use and state the same hash. Returns whether it
/// did. Blocks.
pub fn rename(store: &Store, digest: &Digest, names: &[Digest]) -> io::Result<bool> {
    let Some(((last, others), (summary, sums))) = names.split_last().zip(whole(store, digest)) else {
        return Ok(false);
    };
    let data = store.dir.file(digest, "data");
    for name in others {
        // After a kill, the next start deletes this file as a stray one.
        let copy = store.dir.file(name, "copy");
        std::fs::copy(&data, &copy)?;
        take_in(store, &copy, *name, summary, &sums)?;
    }
    take_in(store, &data, *last, summary, &sums)?;
    store.unlink(digest);
    Ok(true)
}

/// A sleeping blob has no sums: it is checked when it wakes.
fn whole(store: &Store, digest: &Digest) -> Option<(Summary, Vec<Option<Sum>>)> {
    if let Some(asleep) = store.index().asleep.get(digest) {
        return Some((*asleep, Vec::new()));
    }
    let pin = store
        .pin_if_awake(digest)
        .filter(|pin| pin.proved() && !pin.has_daemon())?;
    Some((
        pin.summary(),
        pin.ready_pieces().into_iter().map(|(_, sum)| Some(sum)).collect(),
    ))
}

/// Makes `data` the file of the blob `name`. It moves after its map is written, so a kill leaves the blob whole under
/// one of its names.
fn take_in(store: &Store, data: &Path, name: Digest, mut summary: Summary, sums: &[Option<Sum>]) -> io::Result<()> {
    summary.allocated = allocated(data);
    if sums.is_empty() {
        std::fs::rename(data, store.dir.file(&name, "data"))?;
        store.dir.cached.fetch_add(summary.size, Ordering::Relaxed);
        store.dir.allocated.fetch_add(summary.allocated, Ordering::Relaxed);
        store.index().asleep.insert(name, summary);
        return Ok(());
    }
    let path = store.dir.file(&name, "pieces");
    let map = private::options().write(true).create(true).truncate(true).open(&path)?;
    Map::create(&map, &name, summary.size)?;
    (0..)
        .zip(sums)
        .try_for_each(|(piece, sum)| Map::record(&map, piece, sum.as_ref()))?;
    Map::seal(&map, sums)?;
    std::fs::rename(data, store.dir.file(&name, "data"))?;
    summary.allocated += allocated(&path);
    let blob = Blob::reopen(&store.dir, name, summary).ok_or_else(|| io::Error::other("its map is unreadable"))?;
    store.index().awake.insert(name, Arc::new(blob));
    Ok(())
}
