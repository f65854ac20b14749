//! Which pieces of a blob are offloaded, to which daemon, and when that daemon is asked about them. It does no I/O.
//!
//! A piece that nydusd has in its cache byte for byte is offloaded: it is not written, or its blocks are freed, and it
//! is read from there. It stays ready, with its sum and its attestation, and is compared with the sum at every read. It
//! becomes absent when nydusd no longer has it. For a blob of containerd's content store, the snapshotter is in
//! nydusd's place. `<digest>.offload` holds the [`Saved`] state as postcard; without it such pieces fail their
//! checksums. For a scoped blob its sha256 follows.

use std::collections::BTreeSet;
use std::io;

use nydus_control::offload::{Listing, Name, Request};
use nydus_rafs::Digest;
use serde::{Deserialize, Serialize};

use crate::cache::files::Stamp;
use crate::cache::pieces::PIECE;

/// A blob is offloaded when neither a caller nor a peer has read it for this long. nydusd is asked about it at the same
/// interval.
const QUIET: Stamp = 20_000_000;
/// On a disk that is short of room, nydusd is asked this often about a blob that is not quiet.
const EARLY_PAUSE: Stamp = 250_000;
/// nydusd counts as gone after this many unanswered requests in a row, which take longer than a restart or a boot.
const MAX_FAILURES: u32 = 15;
/// A failed read from nydusd drops this many pieces for each one that was dropped since the last successful read.
const MISS_GROWTH: usize = 15;

const _: () = assert!(PIECE == nydus_control::offload::PIECE);

/// The offload state of one blob.
#[derive(Debug, Default)]
pub(super) struct Offload {
    saved: Saved,
    /// The digest by which nydusd, containerd and the operator know a scoped blob. The cache stores such a blob under
    /// another name.
    sha256: Option<Digest>,
    /// Whether this state has changed since it was written to `<digest>.offload`.
    is_dirty: bool,
    /// The version of nydusd's last list of its cached data. It is `None` if the blob has gained pieces since.
    version: Option<u64>,
    asked: Stamp,
    failures: u32,
    /// The pieces that were given up since nydusd last supplied one.
    missed: usize,
    /// Those of them of which the scheduler has not been told.
    unreported: BTreeSet<u64>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Saved {
    daemon: Option<Name>,
    pieces: BTreeSet<u64>,
}

/// A request for the list of the pieces that a daemon has.
pub(super) struct DaemonPoll {
    pub(super) daemon: Name,
    pub(super) request: Request,
}

impl Offload {
    /// Treats a new piece as offloaded to `daemon`. Returns false if another nydusd has become the blob's reader.
    pub(super) fn add(&mut self, piece: u64, daemon: Name) -> bool {
        if self.saved.daemon != Some(daemon) {
            return false;
        }
        self.is_dirty |= self.saved.pieces.insert(piece);
        self.version = None;
        true
    }

    /// Stops treating a piece as offloaded, because it has become absent or was written to this cache.
    pub(super) fn forget(&mut self, piece: u64) {
        self.is_dirty |= self.saved.pieces.remove(&piece);
        self.version = None;
    }

    pub(super) fn daemon(&self) -> Option<Name> {
        self.saved.daemon
    }

    pub(super) fn pieces(&self) -> &BTreeSet<u64> {
        &self.saved.pieces
    }

    pub(super) fn sha256(&self) -> Option<Digest> {
        self.sha256
    }

    /// Records which nydusd reads the blob. An earlier one stays recorded if pieces are offloaded to it.
    pub(super) fn note_daemon(&mut self, name: Name) {
        if self.saved.pieces.is_empty() {
            self.set_daemon(name);
        }
    }

    fn set_daemon(&mut self, name: Name) {
        self.is_dirty |= self.saved.daemon != Some(name);
        self.saved.daemon = Some(name);
    }

    /// Records the digest of a scoped blob. For a small blob that is no reason to write the state.
    pub(super) fn note_sha256(&mut self, digest: Digest, is_small: bool) {
        self.is_dirty |= self.sha256.is_none() && !is_small;
        self.sha256 = Some(digest);
    }

    /// Treats pieces as offloaded to the recorded daemon.
    pub(super) fn extend(&mut self, pieces: impl Iterator<Item = u64>) {
        for piece in pieces {
            self.saved.pieces.insert(piece);
            self.is_dirty = true;
        }
    }

    /// Treats pieces as offloaded to `daemon`, which replaces the recorded one.
    pub(super) fn adopt(&mut self, daemon: Name, pieces: impl Iterator<Item = u64>) {
        self.extend(pieces);
        self.set_daemon(daemon);
        self.version = None;
        self.failures = 0;
    }

    /// Records that the daemon has supplied a piece.
    pub(super) fn note_hit(&mut self) {
        self.missed = 0;
    }

    /// Records that the daemon has not supplied the piece `first`, and returns the pieces to give up.
    ///
    /// Their number grows with each miss in a row. Otherwise a reader would wait for nydusd and then for the origin at
    /// each piece. Giving up all at once would lose the blob to one brief failure.
    pub(super) fn note_miss(&mut self, first: u64) -> Vec<u64> {
        let count = self.missed.saturating_mul(MISS_GROWTH).max(1);
        let pieces: Vec<u64> = self.saved.pieces.range(first..).take(count).copied().collect();
        self.missed += pieces.len();
        pieces
    }

    pub(super) fn note_given_up(&mut self, pieces: Vec<u64>) {
        self.unreported.extend(pieces);
    }

    pub(super) fn take_given_up(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.unreported).into_iter().collect()
    }

    /// Begins a poll if the blob is quiet and the last poll is old enough.
    pub(super) fn poll_if_quiet(&mut self, blob: String, last_read: Stamp, now: Stamp) -> Option<DaemonPoll> {
        let is_due = last_read + QUIET <= now && self.asked + QUIET <= now;
        if is_due { self.begin_poll(blob, now) } else { None }
    }

    /// Begins a poll if the blob is still being read and the last poll is old enough.
    pub(super) fn poll_early(&mut self, blob: String, last_read: Stamp, now: Stamp) -> Option<DaemonPoll> {
        // Writes wait meanwhile, so a daemon that has failed to answer is left to `poll_if_quiet`.
        let is_due = self.failures == 0 && self.asked + EARLY_PAUSE <= now && now < last_read + QUIET;
        if is_due { self.begin_poll(blob, now) } else { None }
    }

    fn begin_poll(&mut self, blob: String, now: Stamp) -> Option<DaemonPoll> {
        let daemon = self.saved.daemon?;
        self.asked = now;
        let request = Request::List {
            blob,
            unless_version: self.version,
        };
        Some(DaemonPoll { daemon, request })
    }

    /// Returns the listing to act on after a poll. That of a daemon that counts as gone is empty.
    pub(super) fn end_poll(&mut self, answer: io::Result<Listing>) -> io::Result<Listing> {
        self.failures = if answer.is_ok() { 0 } else { self.failures + 1 };
        if self.failures < MAX_FAILURES {
            return answer;
        }
        self.saved.daemon = None;
        self.failures = 0;
        self.is_dirty = true;
        Ok(Listing {
            pieces: Some(Vec::new()),
            ..Listing::default()
        })
    }

    /// Records that the blob agrees with this version of the daemon's listing.
    pub(super) fn note_applied(&mut self, version: u64) {
        self.version = Some(version);
    }

    /// Parses the content of `<digest>.offload`, and leaves out the pieces that are not ready.
    pub(super) fn decode(bytes: &[u8], is_ready: impl Fn(u64) -> bool) -> Option<Self> {
        let (mut saved, rest) = postcard::take_from_bytes::<Saved>(bytes).ok()?;
        saved.pieces.retain(|piece| is_ready(*piece));
        Some(Self {
            saved,
            sha256: rest.try_into().ok().map(Digest),
            ..Self::default()
        })
    }

    /// Returns the content for `<digest>.offload` if it has changed, and counts it as saved.
    pub(super) fn take_unsaved(&mut self) -> Option<Vec<u8>> {
        if !std::mem::take(&mut self.is_dirty) {
            return None;
        }
        let mut bytes = postcard::to_allocvec(&self.saved).expect("numbers can be encoded");
        if let Some(sha256) = self.sha256 {
            bytes.extend(sha256.0);
        }
        Some(bytes)
    }

    pub(super) fn mark_unsaved(&mut self) {
        self.is_dirty = true;
    }
}
