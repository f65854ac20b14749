//! The piece table of a blob: which pieces are cached and which are in flight.
//!
//! A piece is 1 MiB of the blob as stored, the last one shorter. It is absent, being filled by the holder of its
//! [`PieceClaim`], or ready in the data file. A dropped claim makes it absent again and wakes its waiters.
//!
//! `sync` is the standard library's; `tests/interleavings.rs` compiles this file with one that explores thread
//! interleavings.

use std::ops::Range;
use std::sync::Arc;

use nydus_host::sync::ignore_poison;
use nydus_scheduler::Peer;
pub(crate) use nydus_scheduler::grid::PIECE;
pub(crate) use nydus_scheduler::protocol::Sum;

use super::inflight::{End, FetchGroup, InflightPiece, PieceSubscription};
use super::sync::{Mutex, MutexGuard};
use crate::origin::error::UpstreamError;

/// The source of a piece's bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PieceSource {
    /// The registry.
    Registry,
    /// The configured mirror of this number.
    Mirror(usize),
    /// A peer.
    Peer(Peer),
    /// Unknown: cached before this process started.
    Earlier,
}

#[derive(Debug)]
enum Piece {
    Absent,
    Inflight(Arc<InflightPiece>),
    Ready {
        sum: Sum,
        checked: bool,
        source: PieceSource,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Proof {
    None,
    Running,
    Done,
}

#[derive(Debug)]
struct State {
    pieces: Vec<Piece>,
    ready: usize,
    proof: Proof,
    /// Incremented when a ready piece is dropped, which invalidates a running digest check.
    drops: u64,
    /// Incremented whenever readers may have seen other bytes of a piece than it will have.
    revision: u64,
    /// The revision in which a reader has hashed all bytes, and whether they match the digest.
    hashed: Option<(u64, bool)>,
}

impl Piece {
    fn checked(sum: Sum, source: PieceSource) -> Self {
        let checked = true;
        Self::Ready { sum, checked, source }
    }

    fn sum(&self) -> Option<Sum> {
        match self {
            Self::Ready { sum, .. } => Some(*sum),
            Self::Absent | Self::Inflight(_) => None,
        }
    }
}

impl State {
    fn at(&mut self, piece: u64) -> Option<&mut Piece> {
        self.pieces.get_mut(slot(piece))
    }
}

/// Where a piece can be read.
#[derive(Debug)]
pub(crate) enum PieceLookup {
    /// From upstream.
    Absent,
    /// From a fetch in flight.
    Inflight(PieceSubscription),
    /// From the disk.
    Ready,
}

/// A running digest check of the whole blob.
#[derive(Debug)]
#[must_use = "no other digest check can start until this one is ended"]
pub(crate) struct Proving {
    drops: u64,
    /// The result of a reader that has hashed these very bytes.
    pub matches: Option<bool>,
}

#[derive(Debug)]
pub struct Table {
    size: u64,
    state: Mutex<State>,
}

impl Table {
    /// Creates the table for `size` bytes. Pieces with a sum are ready; `sealed` means that the blob matched its
    /// digest.
    pub(crate) fn new(size: u64, sums: &[Option<Sum>], sealed: bool) -> Self {
        let piece = |sum: &Option<Sum>| match sum {
            Some(sum) => Piece::Ready {
                sum: *sum,
                checked: false,
                source: PieceSource::Earlier,
            },
            None => Piece::Absent,
        };
        let pieces = sums.iter().map(piece).collect();
        let ready = sums.iter().flatten().count();
        let proof = if sealed { Proof::Done } else { Proof::None };
        Self {
            size,
            state: Mutex::new(State {
                pieces,
                ready,
                proof,
                drops: 0,
                revision: 0,
                hashed: None,
            }),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Every change of the state is one assignment, so a panic elsewhere leaves it consistent.
        ignore_poison(self.state.lock())
    }

    /// Returns the blob's size in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    pub fn pieces(&self) -> u64 {
        self.size.div_ceil(PIECE)
    }

    /// Returns the byte range of `piece` in the blob.
    pub fn extent(&self, piece: u64) -> Range<u64> {
        piece * PIECE..((piece + 1) * PIECE).min(self.size)
    }

    /// Returns the length of `piece`.
    pub fn length(&self, piece: u64) -> u64 {
        let extent = self.extent(piece);
        extent.end - extent.start
    }

    /// Returns the total size of the ready pieces.
    pub fn stored(&self) -> u64 {
        let state = self.state();
        let has_last = matches!(state.pieces.last(), Some(Piece::Ready { .. }));
        let shortfall = if has_last { self.pieces() * PIECE - self.size } else { 0 };
        state.ready as u64 * PIECE - shortfall
    }

    /// Whether no piece is ready.
    pub fn is_empty(&self) -> bool {
        self.state().ready == 0
    }

    /// Returns where `piece` can be read. A [`PieceLookup::Inflight`] keeps its fetch going.
    pub(crate) fn look(&self, piece: u64) -> PieceLookup {
        match self.state().at(piece) {
            Some(Piece::Inflight(inflight)) => PieceLookup::Inflight(PieceSubscription::new(inflight)),
            Some(Piece::Ready { .. }) => PieceLookup::Ready,
            Some(Piece::Absent) | None => PieceLookup::Absent,
        }
    }

    /// Returns the first absent piece from `from` on.
    pub fn next_absent(&self, from: u64) -> Option<u64> {
        let state = self.state();
        let absent = |piece: &Piece| matches!(piece, Piece::Absent);
        let after = state.pieces.get(slot(from)..)?.iter().position(absent)?;
        Some(from + after as u64)
    }

    /// Claims the run of absent pieces that begins at `within.start` and ends with `within` at the latest.
    ///
    /// The subscriptions keep the fetch alive; the claims go to the fetcher. Both are empty if the first piece is not
    /// absent.
    pub(crate) fn claim(
        self: &Arc<Self>,
        within: Range<u64>,
        launch: &Arc<FetchGroup>,
    ) -> (Vec<PieceClaim>, Vec<PieceSubscription>) {
        let mut state = self.state();
        let mut claims = Vec::new();
        let mut subscriptions = Vec::new();
        for piece in within {
            let Some(place @ Piece::Absent) = state.at(piece) else {
                break;
            };
            let inflight = Arc::new(InflightPiece::new(self.length(piece), launch.clone()));
            *place = Piece::Inflight(inflight.clone());
            subscriptions.push(PieceSubscription::new(&inflight));
            claims.push(PieceClaim {
                table: self.clone(),
                piece,
                inflight: Some(inflight),
            });
        }
        (claims, subscriptions)
    }

    /// Returns the sum of a ready piece, and whether this process has verified its bytes.
    pub fn ready(&self, piece: u64) -> Option<(Sum, bool)> {
        match self.state().at(piece) {
            Some(Piece::Ready { sum, checked, .. }) => Some((*sum, *checked)),
            _ => None,
        }
    }

    /// Records that a piece matches its sum.
    pub(crate) fn checked(&self, piece: u64, sum: &Sum) {
        if let Some(Piece::Ready { sum: now, checked, .. }) = self.state().at(piece) {
            *checked |= now == sum;
        }
    }

    /// Makes a ready piece absent and returns its source. `record` runs before the piece can be claimed again.
    pub(crate) fn drop_piece(&self, piece: u64, record: impl FnOnce()) -> Option<PieceSource> {
        let mut state = self.state();
        let place = state.at(piece)?;
        let Piece::Ready { source, .. } = *place else {
            return None;
        };
        *place = Piece::Absent;
        state.ready -= 1;
        state.drops += 1;
        state.revision += 1;
        if state.proof == Proof::Done {
            state.proof = Proof::None;
        }
        record();
        Some(source)
    }

    /// Returns the ready pieces with their sums, and whether the blob matched its digest.
    pub(crate) fn inventory(&self) -> (Vec<(u64, Sum)>, bool) {
        let state = self.state();
        let ready = (0..)
            .zip(&state.pieces)
            .filter_map(|(piece, what)| Some((piece, what.sum()?)));
        (ready.collect(), state.proof == Proof::Done)
    }

    pub fn ready_pieces(&self) -> Vec<(u64, Sum)> {
        let (ready, _is_proved) = self.inventory();
        ready
    }

    /// Whether the blob is complete and its digest is still unchecked.
    pub(crate) fn wants_proof(&self) -> bool {
        let state = self.state();
        state.ready == state.pieces.len() && state.proof == Proof::None
    }

    /// Whether the blob matched its digest.
    pub fn proved(&self) -> bool {
        self.state().proof == Proof::Done
    }

    pub fn revision(&self) -> u64 {
        self.state().revision
    }

    /// Records that a reader that began in `revision` has hashed all bytes, which spares the check its reads.
    pub fn note_hashed(&self, revision: u64, matches: bool) {
        let mut state = self.state();
        state.hashed = state.hashed.max(Some((revision, matches)));
    }

    /// Starts a digest check, unless none is needed or one is running.
    pub(crate) fn begin_proof(&self) -> Option<Proving> {
        let mut state = self.state();
        if state.ready < state.pieces.len() || state.proof != Proof::None {
            return None;
        }
        state.proof = Proof::Running;
        Some(Proving {
            drops: state.drops,
            matches: state
                .hashed
                .filter(|(revision, _)| *revision == state.revision)
                .map(|(_, matches)| matches),
        })
    }

    /// Ends a digest check. `same` is the result, `None` after a read error. Returns the bytes per source, or `None` if
    /// the pieces changed during the check. `seal` runs before a piece can be dropped.
    pub(crate) fn end_proof(
        &self,
        proving: Proving,
        same: Option<bool>,
        seal: impl FnOnce(&[Option<Sum>]),
    ) -> Option<Vec<(PieceSource, u64)>> {
        let mut state = self.state();
        state.proof = Proof::None;
        let same = same.filter(|_| state.drops == proving.drops)?;
        let sources = self.sources_in(&state);
        let sums = state.pieces.iter().map(Piece::sum).collect::<Vec<_>>();
        if same {
            state.proof = Proof::Done;
            seal(&sums);
        }
        Some(sources)
    }

    /// Returns the bytes of the ready pieces per source.
    pub fn sources(&self) -> Vec<(PieceSource, u64)> {
        self.sources_in(&self.state())
    }

    fn sources_in(&self, state: &State) -> Vec<(PieceSource, u64)> {
        let mut sources = std::collections::BTreeMap::new();
        for (number, piece) in (0..).zip(&state.pieces) {
            if let Piece::Ready { source, .. } = piece {
                *sources.entry(*source).or_default() += self.length(number);
            }
        }
        sources.into_iter().collect()
    }

    /// Releases a claimed piece.
    fn settle(&self, piece: u64, now: Piece, inflight: &InflightPiece) {
        let is_revised = inflight.was_rewritten() || (matches!(now, Piece::Absent) && inflight.got() > 0);
        let mut state = self.state();
        state.revision += u64::from(is_revised);
        state.ready += usize::from(matches!(now, Piece::Ready { .. }));
        if let Some(place) = state.at(piece) {
            *place = now;
        }
    }
}

fn slot(piece: u64) -> usize {
    usize::try_from(piece).unwrap_or(usize::MAX)
}

/// The exclusive obligation to fill one piece.
#[derive(Debug)]
#[must_use = "dropping a claim releases the piece"]
pub(crate) struct PieceClaim {
    table: Arc<Table>,
    piece: u64,
    /// Taken when the claim ends.
    inflight: Option<Arc<InflightPiece>>,
}

impl PieceClaim {
    pub(crate) fn piece(&self) -> u64 {
        self.piece
    }

    /// Returns the buffer from which readers stream the piece.
    pub(crate) fn inflight(&self) -> &Arc<InflightPiece> {
        self.inflight
            .as_ref()
            .expect("a claim has its in-flight piece until it is consumed")
    }

    /// Ends with all bytes on the disk.
    pub(crate) fn keep(mut self, sum: Sum, source: PieceSource) {
        self.end(Piece::checked(sum, source), End::Stored);
    }

    /// Ends with the piece in another program's keeping. No byte has passed, so waiting readers look again.
    pub(crate) fn adopt(mut self, sum: Sum) {
        self.end(Piece::checked(sum, PieceSource::Earlier), End::Abandoned);
    }

    /// Ends with all bytes received and not cached.
    pub(crate) fn pass(mut self) {
        self.end(Piece::Absent, End::Unstored);
    }

    /// Ends with an error.
    pub(crate) fn fail(mut self, error: Arc<UpstreamError>) {
        self.end(Piece::Absent, End::Failed(error));
    }

    /// Ends at most once. Updates the table first, so that a woken waiter never sees the old state.
    fn end(&mut self, now: Piece, end: End) {
        if let Some(inflight) = self.inflight.take() {
            self.table.settle(self.piece, now, &inflight);
            inflight.end(end);
        }
    }
}

impl Drop for PieceClaim {
    fn drop(&mut self) {
        self.end(Piece::Absent, End::Abandoned);
    }
}
