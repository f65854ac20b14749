//! The pieces of a blob: which of them are there, and who is getting the others.
//!
//! A piece is 1 MiB of the blob as stored, the last one shorter. It is absent, being filled by whoever holds its [`Claim`], or
//! ready in the data file. A dropped claim makes it absent again and tells those who wait for it.
//!
//! `sync` is the standard library's; `tests/interleavings.rs` compiles this file with one that tries the orders of threads.

use std::ops::Range;
use std::sync::{Arc, PoisonError};

use super::inflight::{End, FetchGroup, InflightPiece, PieceSubscription};
use super::sync::{Mutex, MutexGuard};
use crate::transfer::upstream::UpstreamError;
use nydus_scheduler::Peer;

pub(crate) use nydus_scheduler::grid::PIECE;
pub(crate) use nydus_scheduler::protocol::Sum;

/// Who gave the bytes of a piece.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PieceSource {
    /// The registry.
    Registry,
    /// The configured mirror of this number.
    Mirror(usize),
    /// A member of the swarm.
    Peer(Peer),
    /// Somebody, before this process began.
    Earlier,
}

#[derive(Debug)]
enum Piece {
    Absent,
    Inflight(Arc<InflightPiece>),
    Ready { sum: Sum, checked: bool, source: PieceSource },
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
    /// Raised when a ready piece is dropped, so that a proof knows that it hashed something else.
    drops: u64,
}

impl State {
    fn at(&mut self, piece: u64) -> Option<&mut Piece> {
        self.pieces.get_mut(slot(piece))
    }
}

/// How a piece can be had.
#[derive(Debug)]
pub(crate) enum Look {
    /// From upstream.
    Absent,
    /// From the one who is getting it.
    Inflight(PieceSubscription),
    /// From the disk.
    Ready,
}

/// A comparison of the whole with its name, which is on its way.
#[derive(Debug)]
#[must_use = "nobody else can prove the blob until it is ended"]
pub(crate) struct Proving {
    drops: u64,
}

/// The pieces of one blob.
#[derive(Debug)]
pub(crate) struct Table {
    size: u64,
    state: Mutex<State>,
}

impl Table {
    /// The pieces of a blob of `size` bytes; those that have a sum are there, and if it is `sealed`, they are the blob.
    pub(crate) fn new(size: u64, sums: &[Option<Sum>], sealed: bool) -> Self {
        let piece = |sum: &Option<Sum>| match sum {
            Some(sum) => Piece::Ready { sum: *sum, checked: false, source: PieceSource::Earlier },
            None => Piece::Absent,
        };
        let (pieces, ready) = (sums.iter().map(piece).collect(), sums.iter().flatten().count());
        let proof = if sealed { Proof::Done } else { Proof::None };
        Self { size, state: Mutex::new(State { pieces, ready, proof, drops: 0 }) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Every change of the state is one assignment, so a panic elsewhere leaves it whole.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the bytes of the blob.
    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    /// Returns the number of its pieces.
    pub(crate) fn pieces(&self) -> u64 {
        self.size.div_ceil(PIECE)
    }

    /// Returns where `piece` lies in the blob.
    pub(crate) fn extent(&self, piece: u64) -> Range<u64> {
        piece * PIECE..((piece + 1) * PIECE).min(self.size)
    }

    /// Returns the bytes of `piece`.
    pub(crate) fn length(&self, piece: u64) -> u64 {
        let extent = self.extent(piece);
        extent.end - extent.start
    }

    /// Returns the bytes of the ready pieces.
    pub(crate) fn stored(&self) -> u64 {
        let state = self.state();
        let ready = (0..).zip(&state.pieces).filter(|(_, piece)| matches!(piece, Piece::Ready { .. }));
        ready.map(|(piece, _)| self.length(piece)).sum()
    }

    /// Tells how `piece` can be had now. A [`Look::Inflight`] keeps its fetch going.
    pub(crate) fn look(&self, piece: u64) -> Look {
        match self.state().at(piece) {
            Some(Piece::Inflight(inflight)) => Look::Inflight(PieceSubscription::new(inflight)),
            Some(Piece::Ready { .. }) => Look::Ready,
            Some(Piece::Absent) | None => Look::Absent,
        }
    }

    /// Returns the first absent piece from `from` on.
    pub(crate) fn next_absent(&self, from: u64) -> Option<u64> {
        let state = self.state();
        let absent = |piece: &Piece| matches!(piece, Piece::Absent);
        let after = state.pieces.get(slot(from)..)?.iter().position(absent)?;
        Some(from + after as u64)
    }

    /// Claims the run of absent pieces that begins at `within.start` and ends with `within` at the latest.
    ///
    /// The interests keep the fetch going; the claims are for the one who fetches. Both are empty if somebody else was first.
    pub(crate) fn claim(
        self: &Arc<Self>,
        within: Range<u64>,
        launch: &Arc<FetchGroup>,
    ) -> (Vec<Claim>, Vec<PieceSubscription>) {
        let mut state = self.state();
        let (mut claims, mut subscriptions) = (Vec::new(), Vec::new());
        for piece in within {
            let Some(place @ Piece::Absent) = state.at(piece) else { break };
            let inflight = Arc::new(InflightPiece::new(self.length(piece), launch.clone()));
            *place = Piece::Inflight(inflight.clone());
            subscriptions.push(PieceSubscription::new(&inflight));
            claims.push(Claim { table: self.clone(), piece, inflight: Some(inflight) });
        }
        (claims, subscriptions)
    }

    /// Returns the sum of a piece that is there, and whether this process has compared its bytes with it.
    pub(crate) fn ready(&self, piece: u64) -> Option<(Sum, bool)> {
        match self.state().at(piece) {
            Some(Piece::Ready { sum, checked, .. }) => Some((*sum, *checked)),
            _ => None,
        }
    }

    /// Notes that the bytes of a piece have the sum.
    pub(crate) fn checked(&self, piece: u64, sum: &Sum) {
        if let Some(Piece::Ready { sum: now, checked, .. }) = self.state().at(piece) {
            *checked |= now == sum;
        }
    }

    /// Makes a ready piece absent; returns who had given it. `record` is called before somebody else can fill it.
    pub(crate) fn drop_piece(&self, piece: u64, record: impl FnOnce()) -> Option<PieceSource> {
        let mut state = self.state();
        let place = state.at(piece)?;
        let Piece::Ready { source, .. } = *place else { return None };
        *place = Piece::Absent;
        state.ready -= 1;
        state.drops += 1;
        if state.proof == Proof::Done {
            state.proof = Proof::None;
        }
        record();
        Some(source)
    }

    /// Returns the pieces that are there with their sums, and whether the whole was compared with its name.
    pub(crate) fn inventory(&self) -> (Vec<(u64, Sum)>, bool) {
        let state = self.state();
        let ready = (0..).zip(&state.pieces).filter_map(|(piece, what)| match what {
            Piece::Ready { sum, .. } => Some((piece, *sum)),
            _ => None,
        });
        (ready.collect(), state.proof == Proof::Done)
    }

    /// Whether all pieces are there and nobody has compared the whole with its name yet.
    pub(crate) fn wants_proof(&self) -> bool {
        let state = self.state();
        state.ready == state.pieces.len() && state.proof == Proof::None
    }

    /// Whether the whole was compared with its name.
    pub(crate) fn proved(&self) -> bool {
        self.state().proof == Proof::Done
    }

    /// Begins to compare the whole with its name; none if it is not wanted or somebody is at it.
    pub(crate) fn begin_proof(&self) -> Option<Proving> {
        let mut state = self.state();
        if state.ready < state.pieces.len() || state.proof != Proof::None {
            return None;
        }
        state.proof = Proof::Running;
        Some(Proving { drops: state.drops })
    }

    /// Ends it: `same` says whether the whole is what its name says, none that it could not be read. Returns how many bytes
    /// came from whom, and none if what was compared is not what is there now. `seal` is called before a piece can be dropped.
    pub(crate) fn end_proof(
        &self,
        proving: Proving,
        same: Option<bool>,
        seal: impl FnOnce(&[Option<Sum>]),
    ) -> Option<Vec<(PieceSource, u64)>> {
        let mut state = self.state();
        state.proof = Proof::None;
        let same = same.filter(|_| state.drops == proving.drops)?;
        let (mut sources, mut sums) = (Vec::<(PieceSource, u64)>::new(), Vec::new());
        for (number, piece) in (0..).zip(&state.pieces) {
            let Piece::Ready { source, sum, .. } = piece else { continue };
            sums.push(Some(*sum));
            match sources.iter_mut().find(|(known, _)| known == source) {
                Some((_, bytes)) => *bytes += self.length(number),
                None => sources.push((*source, self.length(number))),
            }
        }
        sources.sort_unstable();
        if same {
            state.proof = Proof::Done;
            seal(&sums);
        }
        Some(sources)
    }

    /// Takes a claimed piece from the one who was filling it.
    fn settle(&self, piece: u64, now: Piece) {
        let mut state = self.state();
        state.ready += usize::from(matches!(now, Piece::Ready { .. }));
        if let Some(place) = state.at(piece) {
            *place = now;
        }
    }
}

fn slot(piece: u64) -> usize {
    usize::try_from(piece).unwrap_or(usize::MAX)
}

/// The right and the duty to fill one piece.
#[derive(Debug)]
#[must_use = "dropping a claim gives the piece back"]
pub(crate) struct Claim {
    table: Arc<Table>,
    piece: u64,
    /// Taken when the claim ends.
    inflight: Option<Arc<InflightPiece>>,
}

impl Claim {
    /// Returns which piece it is.
    pub(crate) fn piece(&self) -> u64 {
        self.piece
    }

    /// Returns where readers see the bytes come.
    pub(crate) fn inflight(&self) -> &Arc<InflightPiece> {
        self.inflight.as_ref().expect("a claim has its filling until it ends, and ending takes the claim")
    }

    /// Ends with all bytes on the disk.
    pub(crate) fn keep(mut self, sum: Sum, source: PieceSource) {
        self.end(Piece::Ready { sum, checked: true, source }, End::Stored);
    }

    /// Ends with all bytes received and not kept.
    pub(crate) fn pass(mut self) {
        self.end(Piece::Absent, End::Unstored);
    }

    /// Ends with the reason why there are no bytes.
    pub(crate) fn fail(mut self, error: Arc<UpstreamError>) {
        self.end(Piece::Absent, End::Failed(error));
    }

    /// Ends once: the table first, so that nobody who hears of the end finds the piece as it was.
    fn end(&mut self, now: Piece, end: End) {
        if let Some(inflight) = self.inflight.take() {
            self.table.settle(self.piece, now);
            inflight.end(end);
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.end(Piece::Absent, End::Abandoned);
    }
}
