//! Frees the blocks of pieces that nydusd has in its cache byte for byte, and reads them from there.
//!
//! An offloaded piece stays ready, with its sum and its attestation, and is compared with the sum at every read. It becomes absent when
//! nydusd no longer has it. For a blob of containerd's content store, the snapshotter is in nydusd's place.
//! `<digest>.offload` holds the [`Saved`] state as postcard; without it such pieces fail their checksums. For a scoped blob its sha256 follows.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::PoisonError;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use nydus_rafs::Digest;
use nydus_registry::offload::{Listing, Name, Request};
use nydus_registry::{input, private};
use serde::{Deserialize, Serialize};

use super::Blob;
use crate::cache::files::Stamp;
use crate::cache::inflight::FetchGroup;
use crate::cache::lock;
use crate::cache::map::Map;
use crate::cache::pieces::{PIECE, Sum};

/// A blob is offloaded when neither a caller nor a peer has read it for this long. nydusd is asked about it at the same interval.
const QUIET: Stamp = 20_000_000;
/// Unanswered questions in a row after which nydusd counts as gone: more than a restart or a boot takes.
const MAX_FAILURES: u32 = 15;

const _: () = assert!(PIECE == nydus_registry::offload::PIECE);

#[derive(Debug, Default)]
pub(super) struct Offload {
    saved: Saved,
    /// By which nydusd, containerd and the operator know a scoped blob.
    sha256: Option<Digest>,
    /// The file is out of date.
    is_dirty: bool,
    /// That of the last listing, unless the blob has gained pieces since.
    version: Option<u64>,
    asked: Stamp,
    failures: u32,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Saved {
    daemon: Option<Name>,
    pieces: BTreeSet<u64>,
}

impl Offload {
    /// The piece has become absent, or has been written.
    pub(super) fn forget(&mut self, piece: u64) {
        self.is_dirty |= self.saved.pieces.remove(&piece);
        self.version = None;
    }
}

impl Blob {
    /// Records that a nydusd reads the blob. One that holds pieces is not replaced.
    pub(crate) fn note_daemon(&self, name: Name) {
        let offload = &mut *lock(&self.offload);
        if self.is_large() && offload.saved.pieces.is_empty() {
            offload.is_dirty |= offload.saved.daemon.replace(name) != Some(name);
        }
    }

    /// Records the digest by which a caller has asked for the blob.
    pub(crate) fn note_stated(&self, digest: Digest) {
        if digest != self.digest {
            let offload = &mut *lock(&self.offload);
            offload.is_dirty |= offload.sha256.replace(digest).is_none() && !self.is_small();
        }
    }

    /// Returns that digest, or else its name.
    pub(crate) fn stated(&self) -> Digest {
        lock(&self.offload).sha256.unwrap_or(self.digest)
    }

    pub(crate) fn has_daemon(&self) -> bool {
        lock(&self.offload).saved.daemon.is_some()
    }

    pub(in crate::cache) fn is_offloaded(&self, piece: u64) -> bool {
        lock(&self.offload).saved.pieces.contains(&piece)
    }

    pub(in crate::cache) fn offloaded(&self) -> Vec<u64> {
        lock(&self.offload).saved.pieces.iter().copied().collect()
    }

    pub(in crate::cache) fn offloaded_bytes(&self) -> u64 {
        let (pieces, last) = (&lock(&self.offload).saved.pieces, self.pieces().saturating_sub(1));
        pieces.len() as u64 * PIECE - if pieces.contains(&last) { PIECE - self.length(last) } else { 0 }
    }

    pub(super) fn load_offload(&self) {
        let bytes = input::read(&self.files.dir.file(&self.digest, "offload"), input::MAX_STATE);
        if let Ok((mut saved, rest)) = postcard::take_from_bytes::<Saved>(&bytes.unwrap_or_default()) {
            saved.pieces.retain(|piece| self.ready(*piece).is_some());
            let offload = &mut *lock(&self.offload);
            offload.saved = saved;
            offload.sha256 = rest.try_into().ok().map(Digest);
        }
    }

    pub(super) fn read_offloaded(&self, piece: u64, sum: Sum) -> io::Result<Bytes> {
        let daemon = lock(&self.offload).saved.daemon.ok_or(io::ErrorKind::NotFound)?;
        let bytes = daemon.ask(&Request::Read { blob: self.stated().to_string(), piece, sum })?;
        if bytes.len() as u64 == self.length(piece) { Ok(bytes.into()) } else { Err(io::ErrorKind::NotFound.into()) }
    }

    /// Follows nydusd's cache if the blob is quiet at `now`. `gone` gets the pieces that became absent. Blocks.
    pub(in crate::cache) fn follow_daemon(&self, now: Stamp, gone: impl Fn(&[u64])) {
        let blob = self.stated().to_string();
        let is_quiet = self.summary().last_read + QUIET <= now;
        let mut offload = lock(&self.offload);
        let due = offload.saved.daemon.filter(|_| is_quiet && offload.asked + QUIET <= now);
        let request = Request::List { blob, unless_version: offload.version };
        offload.asked = if due.is_some() { now } else { offload.asked };
        drop(offload);
        let listing = due.map(|daemon| Ok(serde_json::from_slice::<Listing>(&daemon.ask(&request)?)?));
        let outcome = listing.map_or(Ok(()), |listing| self.apply(listing, gone));
        if let Err(error) = outcome.and(self.save_offload()) {
            tracing::debug!(blob = %self.digest, %error, "could not offload pieces to nydusd");
        }
    }

    fn apply(&self, listing: io::Result<Listing>, gone: impl Fn(&[u64])) -> io::Result<()> {
        let mut offload = lock(&self.offload);
        offload.failures = if listing.is_ok() { 0 } else { offload.failures + 1 };
        let Listing { version, pieces, evicts } = match listing {
            Err(_) if offload.failures >= MAX_FAILURES => {
                (offload.saved.daemon, offload.failures, offload.is_dirty) = (None, 0, true);
                Listing { pieces: Some(Vec::new()), ..Listing::default() }
            }
            listing => listing?,
        };
        drop(offload);
        let Some(pieces) = pieces else { return Ok(()) };
        let lost: Vec<u64> = self.offloaded().into_iter().filter(|piece| !contains(&pieces, *piece)).collect();
        if !lost.is_empty() {
            self.evict(&lost, gone);
        }
        if !evicts {
            self.offload_pieces(&pieces)?;
        }
        lock(&self.offload).version = Some(version);
        Ok(())
    }

    /// Makes `daemon`, which has all pieces with these sums, their holder. Those that are in flight or differ stay as they are.
    pub(crate) fn adopt(&self, daemon: Name, sums: &[Sum]) -> io::Result<()> {
        let alone = self.writing.write().unwrap_or_else(PoisonError::into_inner);
        let (files, group, mut claims) = (self.files.open(true)?, FetchGroup::new([0; 32], false), Vec::new());
        let mut freed = Vec::new();
        for (piece, sum) in (0..self.pieces()).zip(sums) {
            match self.ready(piece) {
                Some((own, _)) => freed.extend((own == *sum && !self.is_offloaded(piece)).then_some(piece)),
                None => claims.extend(self.claim(piece..piece + 1, &group).0.pop().map(|claim| (claim, *sum))),
            }
        }
        let mut offload = lock(&self.offload);
        offload.saved.pieces.extend(freed.iter().copied().chain(claims.iter().map(|(claim, _)| claim.piece())));
        offload.is_dirty |= offload.saved.daemon.replace(daemon) != Some(daemon) || freed.len() + claims.len() > 0;
        (offload.version, offload.failures) = (None, 0);
        drop(offload);
        // Without the records the pieces are absent after a restart, and are adopted again.
        let mut written = self.write_offload();
        for (claim, sum) in claims {
            written =
                written.and_then(|()| files.map.iter().try_for_each(|map| Map::record(map, claim.piece(), Some(&sum))));
            self.files.dir.cached.fetch_add(self.length(claim.piece()), Ordering::Relaxed);
            claim.adopt(sum);
        }
        let written = written.and_then(|()| self.free_blocks(&freed));
        drop(alone);
        self.files.measure(self.on_disk());
        written
    }

    fn offload_pieces(&self, listed: &[Range<u64>]) -> io::Result<()> {
        let alone = self.writing.write().unwrap_or_else(PoisonError::into_inner);
        let mut new: Vec<u64> = self.inventory().0.into_iter().map(|(piece, _)| piece).collect();
        new.retain(|piece| contains(listed, *piece) && self.length(*piece) == PIECE && !self.is_offloaded(*piece));
        if new.is_empty() {
            return Ok(());
        }
        let mut offload = lock(&self.offload);
        offload.saved.pieces.extend(&new);
        offload.is_dirty = true;
        drop(offload);
        let freed = self.write_offload().and_then(|()| self.free_blocks(&new));
        drop(alone);
        self.files.measure(self.on_disk());
        tracing::info!(blob = %self.digest, bytes = new.len() as u64 * PIECE, "pieces offloaded: nydusd's cache has them");
        freed
    }

    fn save_offload(&self) -> io::Result<()> {
        // The blob's files are not removed meanwhile.
        let _writing = self.writing.read().unwrap_or_else(PoisonError::into_inner);
        if self.is_empty() { Ok(()) } else { self.write_offload() }
    }

    fn write_offload(&self) -> io::Result<()> {
        let mut offload = lock(&self.offload);
        if !std::mem::take(&mut offload.is_dirty) {
            return Ok(());
        }
        let mut bytes = postcard::to_allocvec(&offload.saved).expect("numbers can be encoded");
        bytes.extend(offload.sha256.iter().flat_map(|sha256| sha256.0));
        drop(offload);
        let written = private::write(&self.files.dir.file(&self.digest, "offload"), bytes);
        written.inspect_err(|_| lock(&self.offload).is_dirty = true)
    }

    /// Reads that overlap it are repeated.
    pub(super) fn free_blocks(&self, pieces: &[u64]) -> io::Result<()> {
        let files = self.files.open(false)?;
        self.punches.fetch_add(1, Ordering::SeqCst);
        let mut runs = pieces.chunk_by(|piece, next| piece + 1 == *next);
        runs.try_for_each(|run| files.punch(run[0]..run[run.len() - 1] + 1))
    }
}

fn contains(sorted: &[Range<u64>], piece: u64) -> bool {
    sorted.get(sorted.partition_point(|range| range.end <= piece)).is_some_and(|range| range.contains(&piece))
}
