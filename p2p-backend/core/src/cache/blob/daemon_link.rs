//! Reads a blob's offloaded pieces from their daemon, and keeps the blob in step with what that daemon has. All calls
//! block.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nydus_control::offload::{Listing, Name, Request, TIMEOUT};
use nydus_host::sync::{lock, write_lock};

use super::Blob;
use super::offload::{DaemonPoll, Offload};
use crate::cache::buffers;
use crate::cache::files::{Stamp, lacks_descriptors};
use crate::cache::inflight::FetchGroup;
use crate::cache::pieces::{PIECE, Sum};

/// How often a reader tries a nydusd that may be restarting.
const RESTART_POLL: Duration = Duration::from_millis(50);

pub(in crate::cache) struct DaemonLink<'b> {
    blob: &'b Blob,
}

impl<'b> DaemonLink<'b> {
    pub(crate) fn of(blob: &'b Blob) -> Self {
        Self { blob }
    }

    /// Reads a piece, and waits briefly if nydusd may be restarting. A failure suspends all pieces that nydusd does not
    /// list, or a reader would wait for it and then for the origin at each of them.
    pub(crate) fn read(&self, piece: u64, sum: Sum) -> io::Result<Bytes> {
        let blob = self.blob;
        let Some(daemon) = blob.daemon() else {
            self.give_up(piece);
            return Err(ErrorKind::NotFound.into());
        };
        let read = Request::Read {
            blob: blob.stated_digest().to_string(),
            piece,
            sum,
        };
        let mut was_listed = false;
        loop {
            let began = blob.files.dir.now();
            let asked = Instant::now();
            let error = match buffers::filled(blob.length(piece) as usize, |bytes| daemon.ask_into(&read, bytes)) {
                Ok(bytes) => {
                    lock(&blob.offload).note_hit();
                    return Ok(bytes);
                }
                Err(error) if lacks_descriptors(&error) => return Err(error),
                Err(error) => error,
            };

            // A nydusd that is ending or too slow answers nothing too, so only its list tells what it lacks.
            let is_refusal = error.kind() == ErrorKind::UnexpectedEof && asked.elapsed() < TIMEOUT;
            let listed = is_refusal.then(|| self.listed(daemon)).flatten();
            match &listed {
                Some(listed) if contains(listed, piece) && was_listed => {
                    self.give_up(piece);
                    return Err(error);
                }
                Some(listed) if contains(listed, piece) => {
                    was_listed = true;
                    continue;
                }
                Some(_) => {}
                None => lock(&blob.offload).note_silence(began),
            }
            if !lock(&blob.offload).may_be_restarting(blob.files.dir.now()) {
                self.suspend_except(&listed.unwrap_or_default());
                return Err(error);
            }
            std::thread::sleep(RESTART_POLL);
        }
    }

    /// Returns the pieces that `daemon` has; `None` if it does not answer.
    fn listed(&self, daemon: Name) -> Option<Vec<Range<u64>>> {
        let request = Request::List {
            blob: self.blob.stated_digest().to_string(),
            unless_version: None,
        };
        ask_for_listing(daemon, &request).ok()?.pieces
    }

    fn give_up(&self, piece: u64) {
        tracing::debug!(blob = %self.blob.digest, piece, "nydusd has other bytes for a piece; it is fetched again");
        self.blob.drop_piece(piece);
        lock(&self.blob.offload).note_given_up(piece);
    }

    /// Suspends the offloaded pieces that are not `listed`.
    fn suspend_except(&self, listed: &[Range<u64>]) {
        let mut pieces = self.blob.offloaded();
        pieces.retain(|piece| !contains(listed, *piece));
        if !pieces.is_empty() {
            tracing::debug!(blob = %self.blob.digest, pieces = pieces.len(), "nydusd does not supply some pieces");
        }
        for piece in pieces {
            self.blob.suspend(piece);
        }
    }

    /// Makes the suspended pieces that are `listed` ready again, unless they are being fetched. Returns them.
    fn resume(&self, listed: &[Range<u64>]) -> Vec<u64> {
        let blob = self.blob;
        let _alone = write_lock(&blob.writing);
        let mut suspended = blob.suspended();
        suspended.retain(|piece, _| contains(listed, *piece));
        // The claims belong to no caller, hence the key of zeros.
        let group = FetchGroup::new([0; 32], false);
        let mut resumed = Vec::new();
        for (piece, sum) in suspended {
            let Some(claim) = blob.claim(piece..piece + 1, &group).0.pop() else {
                continue;
            };
            lock(&blob.offload).extend(std::iter::once(piece));
            blob.files.dir.cached.fetch_add(blob.length(piece), Ordering::Relaxed);
            claim.adopt(sum);
            resumed.push(piece);
        }
        resumed
    }

    /// Updates which pieces are offloaded, if that is due. `gone` is told which became absent. Returns those that are
    /// ready again.
    pub(crate) fn follow(&self, now: Stamp, gone: impl Fn(&[u64])) -> Vec<u64> {
        let name = self.blob.stated_digest().to_string();
        let last_read = self.blob.summary().last_read;
        let poll = lock(&self.blob.offload).poll_if_due(name, last_read, now);
        let mut resumed = Vec::new();
        let outcome = poll.map_or(Ok(()), |poll| {
            let mut listing = self.poll(&poll, now)?;
            // A blob that is being read keeps its own copies.
            listing.evicts |= !Offload::is_quiet(last_read, now);
            resumed = self.resume(listing.pieces.as_deref().unwrap_or_default());
            self.apply(listing, now, &gone)
        });
        self.log_failure(outcome.and(self.blob.save_offload()));
        resumed
    }

    /// Offloads what nydusd has of a blob that is still being read.
    pub(in crate::cache) fn offload_early(&self, now: Stamp, gone: impl Fn(&[u64])) {
        let name = self.blob.stated_digest().to_string();
        let last_read = self.blob.summary().last_read;
        let poll = lock(&self.blob.offload).poll_early(name, last_read, now);
        let outcome = poll.map_or(Ok(()), |poll| {
            let mut listing = self.poll(&poll, now)?;
            // The pieces would otherwise be evicted, so it does not matter whether nydusd may evict them too.
            listing.evicts = false;
            self.apply(listing, now, gone)
        });
        self.log_failure(outcome);
    }

    fn poll(&self, poll: &DaemonPoll, now: Stamp) -> io::Result<Listing> {
        let answer = ask_for_listing(poll.daemon, &poll.request);
        lock(&self.blob.offload).end_poll(answer, now)
    }

    fn log_failure(&self, outcome: io::Result<()>) {
        if let Err(error) = outcome {
            tracing::debug!(blob = %self.blob.digest, %error, "could not offload pieces to nydusd");
        }
    }

    /// Suspends the offloaded pieces that the daemon lacks, and in time drops them. Offloads those that it has, unless
    /// it may evict them.
    fn apply(&self, listing: Listing, now: Stamp, gone: impl Fn(&[u64])) -> io::Result<()> {
        let blob = self.blob;
        let Some(pieces) = listing.pieces else { return Ok(()) };
        self.suspend_except(&pieces);
        let given_up = blob.take_given_up();
        if !given_up.is_empty() {
            gone(&given_up);
        }
        let mut overdue = lock(&blob.offload).overdue(now);
        overdue.retain(|piece| !contains(&pieces, *piece));
        if !overdue.is_empty() {
            blob.evict(&overdue, |_| gone(&overdue));
        }
        if !listing.evicts {
            self.offload(&pieces)?;
        }
        // What a blob that is being read has kept is offloaded later, with the same listing.
        if !listing.evicts || Offload::is_quiet(blob.summary().last_read, now) {
            lock(&blob.offload).note_applied(listing.version);
        }
        Ok(())
    }

    /// Frees the whole pieces that are `listed`.
    fn offload(&self, listed: &[Range<u64>]) -> io::Result<()> {
        let blob = self.blob;
        let alone = write_lock(&blob.writing);
        let mut new: Vec<u64> = blob.ready_pieces().into_iter().map(|(piece, _)| piece).collect();
        new.retain(|piece| contains(listed, *piece) && blob.length(*piece) == PIECE && !blob.is_offloaded(*piece));
        if new.is_empty() {
            return Ok(());
        }
        lock(&blob.offload).extend(new.iter().copied());
        let freed = blob.write_offload().and_then(|()| blob.free_blocks(&new));
        drop(alone);
        blob.files.measure(blob.on_disk());
        tracing::info!(
            blob = %blob.digest,
            bytes = new.len() as u64 * PIECE,
            "pieces offloaded: nydusd's cache has them"
        );
        freed
    }
}

fn ask_for_listing(daemon: Name, request: &Request) -> io::Result<Listing> {
    let answer = daemon.ask(request)?;
    Ok(serde_json::from_slice(&answer)?)
}

fn contains(sorted: &[Range<u64>], piece: u64) -> bool {
    sorted
        .get(sorted.partition_point(|range| range.end <= piece))
        .is_some_and(|range| range.contains(&piece))
}
