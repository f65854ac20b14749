//! The chunks that a start is expected to read, and the misses that confirm or contradict that.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};

use nydus_host::sync::lock;
use nydus_rafs::Chunk;
use tokio_util::sync::CancellationToken;

use super::profile::{self, ChunkKey};

/// After this many unexpected misses, read-ahead outranks the forecast. A well predicted start of Python has half as
/// many, and is slower if read-ahead goes first.
const MAX_UNEXPECTED: usize = 32;

/// Shared by the kinds of prefetch of one image.
#[derive(Debug, Default)]
pub(crate) struct Forecast {
    state: Mutex<State>,
    incomplete: CancellationToken,
    is_fetching_related: AtomicBool,
    may_guess: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    /// The number of the startup request for each chunk.
    requests: HashMap<ChunkKey, usize>,
    /// The request of the latest expected miss.
    missed: Option<usize>,
    unexpected: usize,
}

/// Whether the startup prefetch lists the chunks that a reader has missed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum MissKind {
    Expected,
    Unexpected,
}

impl Forecast {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Replaces the forecast.
    pub(super) fn expect(&self, requests: HashMap<ChunkKey, usize>) {
        *self.state() = State {
            requests,
            ..State::default()
        };
    }

    pub(super) fn expects(&self, chunk: &Chunk) -> bool {
        profile::key(chunk).is_some_and(|name| self.state().requests.contains_key(&name))
    }

    /// Records a miss. The startup prefetch jumps to an expected one.
    pub(crate) fn record_miss(&self, chunks: &[Chunk]) -> MissKind {
        let mut state = self.state();
        let mut names = chunks.iter().filter_map(profile::key);
        let request = names.find_map(|name| state.requests.get(&name).copied());
        match request {
            Some(_) => state.missed = request,
            None => {
                state.unexpected += 1;
                self.incomplete.cancel();
            }
        }
        request.map_or(MissKind::Unexpected, |_| MissKind::Expected)
    }

    /// Returns whether the running forecast has had many unexpected misses.
    pub(crate) fn has_many_unexpected_misses(&self) -> bool {
        let state = self.state();
        !state.requests.is_empty() && state.unexpected >= MAX_UNEXPECTED
    }

    /// Returns whether the configuration allows more than the ordinary read-ahead.
    pub(super) fn may_guess(&self) -> bool {
        self.may_guess.load(Ordering::Relaxed)
    }

    pub(crate) fn allow_guesses(&self) {
        self.may_guess.store(true, Ordering::Relaxed);
    }

    /// Returns whether related files are being fetched, so that read-ahead need not reach far beyond the end of a file.
    pub(super) fn is_fetching_related(&self) -> bool {
        self.is_fetching_related.load(Ordering::Relaxed)
    }

    pub(super) fn related_fetch_began(&self) {
        self.is_fetching_related.store(true, Ordering::Relaxed);
    }

    pub(super) fn related_fetch_ended(&self) {
        self.is_fetching_related.store(false, Ordering::Relaxed);
    }

    /// Returns the request of the latest expected miss since the last call.
    pub(super) fn take_missed_request(&self) -> Option<usize> {
        self.state().missed.take()
    }

    pub(crate) async fn first_unexpected_miss(&self) {
        self.incomplete.cancelled().await;
    }
}
