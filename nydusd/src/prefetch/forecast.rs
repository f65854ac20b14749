//! The chunks that a start is expected to read, and where its readers have departed from that.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use nydus_rafs::Chunk;
use tokio_util::sync::CancellationToken;

use super::profile::{self, ChunkKey};

/// After so many misses that it did not expect, a forecast is worth less than read-ahead. A well predicted start of Python has
/// half as many, and is slower if read-ahead goes first.
const POOR: usize = 32;

/// What readers and the streaming of one image know of each other.
#[derive(Debug, Default)]
pub(crate) struct Forecast {
    state: Mutex<State>,
    incomplete: CancellationToken,
    follows_files: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    /// The number of the request that brings each chunk.
    requests: HashMap<ChunkKey, usize>,
    /// The request whose chunk a reader has missed last.
    missed: Option<usize>,
    unexpected: usize,
}

impl Forecast {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Says which request brings which chunk; none at the end.
    pub(super) fn expect(&self, requests: HashMap<ChunkKey, usize>) {
        *self.state() = State { requests, ..State::default() };
    }

    /// A reader has missed these chunks. Returns whether one was expected: then what comes next need not be guessed.
    pub(crate) fn missed(&self, chunks: &[Chunk]) -> bool {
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
        request.is_some()
    }

    /// Returns whether what is being streamed has failed to expect many reads.
    pub(crate) fn is_poor(&self) -> bool {
        let state = self.state();
        !state.requests.is_empty() && state.unexpected >= POOR
    }

    /// Returns whether related files are being fetched, so that read-ahead need not reach far beyond the end of a file.
    pub(super) fn follows_files(&self) -> bool {
        self.follows_files.load(Ordering::Relaxed)
    }

    pub(super) fn follow_files(&self, on: bool) {
        self.follows_files.store(on, Ordering::Relaxed);
    }

    /// Returns the request that a reader has needed since the last call.
    pub(super) fn take_missed(&self) -> Option<usize> {
        self.state().missed.take()
    }

    /// Returns once a reader has missed a chunk that was not expected.
    pub(crate) async fn first_unexpected_miss(&self) {
        self.incomplete.cancelled().await;
    }
}
