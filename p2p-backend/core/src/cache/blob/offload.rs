//! Which pieces of a blob are offloaded, to which daemon, and when that daemon is asked about them. It does no I/O.
//!
//! A piece that nydusd has in its cache byte for byte is offloaded: it is not written, or its blocks are freed, and it
//! is read from there. It stays ready, with its sum and its attestation, and is compared with the sum at every read.
//! For a blob of containerd's content store, the snapshotter is in nydusd's place.
//!
//! A piece that nydusd does not supply is *suspended*: it is absent, so that readers get it elsewhere, but keeps its
//! records. It is ready again as soon as nydusd lists it.
//!
//! `<digest>.offload` holds the [`Saved`] state as postcard; without it such pieces fail their checksums. For a scoped
//! blob its sha256 follows.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use nydus_control::offload::{Listing, Name, Request};
use nydus_rafs::Digest;
use serde::{Deserialize, Serialize};

use crate::cache::files::Stamp;
use crate::cache::pieces::{PIECE, Sum};

/// A blob is offloaded when neither a caller nor a peer has read it for this long. nydusd is asked about it at the same
/// interval.
const QUIET: Stamp = 20_000_000;
/// On a disk that is short of room, nydusd is asked this often about a blob that is not quiet.
const EARLY_PAUSE: Stamp = 250_000;
/// Readers wait this long for a silent nydusd, which covers an upgrade or a failover.
const RESTART_TIME: Stamp = 3_000_000;
/// nydusd counts as gone after this silence, which is longer than a restart or a boot.
const MAX_SILENCE: Stamp = 300_000_000;
/// For this long nydusd may take back that it lacks a piece. After a restart, it gets its images one by one.
const REMOUNT_TIME: Stamp = 30_000_000;

const _: () = assert!(PIECE == nydus_control::offload::PIECE);

/// The offload state of one blob.
#[derive(Debug, Default)]
pub(crate) struct Offload {
    saved: Saved,
    /// The digest by which nydusd, containerd and the operator know a scoped blob. The cache stores such a blob under
    /// another name.
    sha256: Option<Digest>,
    /// Whether this state has changed since it was written to `<digest>.offload`.
    is_dirty: bool,
    /// The version of nydusd's last list of its cached data. It is `None` if the blob has gained pieces since.
    version: Option<u64>,
    asked: Stamp,
    /// Since when nydusd has not answered.
    silent_since: Option<Stamp>,
    /// Since when it has answered without the suspended pieces.
    lacking_since: Option<Stamp>,
    suspended: BTreeMap<u64, Sum>,
    /// The pieces that have become absent without the scheduler being told.
    unreported: BTreeSet<u64>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Saved {
    daemon: Option<Name>,
    pieces: BTreeSet<u64>,
}

/// A request for the list of the pieces that a daemon has.
pub(super) struct DaemonPoll {
    pub daemon: Name,
    pub request: Request,
}

impl Offload {
    /// Treats a new piece as offloaded to `daemon`. Returns false if another nydusd has become the blob's reader.
    pub(crate) fn add(&mut self, piece: u64, daemon: Name) -> bool {
        if self.saved.daemon != Some(daemon) {
            return false;
        }
        self.is_dirty |= self.saved.pieces.insert(piece);
        self.suspended.remove(&piece);
        self.version = None;
        true
    }

    /// Stops treating a piece as offloaded, because it has become absent or was written to this cache.
    pub(crate) fn forget(&mut self, piece: u64) {
        self.is_dirty |= self.saved.pieces.remove(&piece);
        self.is_dirty |= self.suspended.remove(&piece).is_some();
        self.version = None;
    }

    pub(crate) fn daemon(&self) -> Option<Name> {
        self.saved.daemon
    }

    pub(crate) fn pieces(&self) -> &BTreeSet<u64> {
        &self.saved.pieces
    }

    pub(crate) fn sha256(&self) -> Option<Digest> {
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
    pub(crate) fn extend(&mut self, pieces: impl Iterator<Item = u64>) {
        for piece in pieces {
            self.saved.pieces.insert(piece);
            self.suspended.remove(&piece);
            self.is_dirty = true;
        }
    }

    /// Treats pieces as offloaded to `daemon`, which replaces the recorded one.
    pub(crate) fn adopt(&mut self, daemon: Name, pieces: impl Iterator<Item = u64>) {
        self.extend(pieces);
        self.set_daemon(daemon);
        self.version = None;
        self.silent_since = None;
    }

    /// Records that the daemon has supplied a piece.
    pub(super) fn note_hit(&mut self) {
        self.silent_since = None;
    }

    /// Records that the daemon has not answered.
    pub(super) fn note_silence(&mut self, now: Stamp) {
        self.silent_since.get_or_insert(now);
    }

    /// Whether the daemon has fallen silent so recently that a reader should wait for it.
    pub(super) fn may_be_restarting(&self, now: Stamp) -> bool {
        self.silent_since.is_some_and(|since| now < since + RESTART_TIME)
    }

    /// Records that an offloaded piece has become absent for now.
    pub(super) fn suspend(&mut self, piece: u64, sum: Sum) {
        self.saved.pieces.remove(&piece);
        self.suspended.insert(piece, sum);
        self.unreported.insert(piece);
        self.lacking_since = None;
        self.version = None;
    }

    pub(super) fn suspended(&self) -> &BTreeMap<u64, Sum> {
        &self.suspended
    }

    /// Returns the suspended pieces if it is time to drop them. Call it after each listing.
    pub(super) fn overdue(&mut self, now: Stamp) -> Vec<u64> {
        if self.suspended.is_empty() {
            return Vec::new();
        }
        let since = *self.lacking_since.get_or_insert(now);
        let is_due = self.saved.daemon.is_none() || since + REMOUNT_TIME <= now;
        self.suspended.keys().copied().filter(|_| is_due).collect()
    }

    pub(super) fn note_given_up(&mut self, piece: u64) {
        self.unreported.insert(piece);
    }

    pub(super) fn take_given_up(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.unreported).into_iter().collect()
    }

    /// Whether nobody has read the blob for so long that its own copies may go.
    pub(super) fn is_quiet(last_read: Stamp, now: Stamp) -> bool {
        last_read + QUIET <= now
    }

    /// Begins a poll if pieces are suspended, or if the blob is quiet and the last poll is old enough.
    pub(super) fn poll_if_due(&mut self, blob: String, last_read: Stamp, now: Stamp) -> Option<DaemonPoll> {
        let is_due = !self.suspended.is_empty() || (Self::is_quiet(last_read, now) && self.asked + QUIET <= now);
        if is_due { self.begin_poll(blob, now) } else { None }
    }

    /// Begins a poll if the blob is still being read and the last poll is old enough.
    pub(super) fn poll_early(&mut self, blob: String, last_read: Stamp, now: Stamp) -> Option<DaemonPoll> {
        // Writes wait meanwhile, so a daemon that has failed to answer is left to `poll_if_due`.
        let is_due = self.silent_since.is_none() && self.asked + EARLY_PAUSE <= now && now < last_read + QUIET;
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
    pub(super) fn end_poll(&mut self, answer: io::Result<Listing>, now: Stamp) -> io::Result<Listing> {
        if answer.is_ok() {
            self.silent_since = None;
            return answer;
        }
        self.lacking_since = None;
        if now < *self.silent_since.get_or_insert(now) + MAX_SILENCE {
            return answer;
        }
        self.saved.daemon = None;
        self.silent_since = None;
        self.is_dirty = true;
        Ok(Listing {
            pieces: Some(Vec::new()),
            ..Listing::default()
        })
    }

    /// Records that the blob agrees with this version of the daemon's listing.
    pub(super) fn note_applied(&mut self, version: u64) {
        // A suspended piece that was being fetched has to be tried again.
        self.version = Some(version).filter(|_| self.suspended.is_empty());
    }

    /// Parses the content of `<digest>.offload`, and leaves out the pieces that are not ready.
    pub(crate) fn decode(bytes: &[u8], is_ready: impl Fn(u64) -> bool) -> Option<Self> {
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
        // After a restart, suspended pieces are offloaded like the others.
        let saved = Saved {
            daemon: self.saved.daemon,
            pieces: self.saved.pieces.iter().chain(self.suspended.keys()).copied().collect(),
        };
        let mut bytes = postcard::to_allocvec(&saved).expect("numbers can be encoded");
        if let Some(sha256) = self.sha256 {
            bytes.extend(sha256.0);
        }
        Some(bytes)
    }

    pub(super) fn mark_unsaved(&mut self) {
        self.is_dirty = true;
    }
}
