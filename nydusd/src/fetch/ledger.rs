//! Stops the guesses whose bytes go unread.
//!
//! A guess that saves a round trip pays even if most of it is wasted. So a cause may request an advance, and beyond that
//! a multiple of what was read of its guesses. Each miss adds a round trip's worth for every cause: a guess of that size
//! costs no more than the wait that it may save next time.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::Cause;
use crate::cache::CachedBlob;

/// In round trips' worth. A guess is always ahead of its reader.
const ADVANCE: u64 = 4;
/// The credit for each byte that is read.
const EARNED_PER_BYTE: u64 = 3;
/// The read of a smaller chunk counts as one of this size, because it too would have waited for a round trip.
const MIN_READ: u64 = 64 << 10;

/// The plain bytes of one load of an image, by cause.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    accounts: [Account; Cause::COUNT],
    /// The requests of waiting readers.
    misses: AtomicU64,
}

#[derive(Debug, Default)]
struct Account {
    requested: AtomicU64,
    /// The size of the requested chunks of which a part was read.
    read: AtomicU64,
}

impl Ledger {
    /// Charges a request for the chunks at these positions to its cause.
    pub(super) fn charge(&self, cached: &CachedBlob, positions: &[usize], cause: Cause) {
        if cause == Cause::Miss {
            self.misses.fetch_add(1, Relaxed);
            return;
        }
        let mut bytes = 0;
        for &at in positions {
            cached.layout.slot(at).set_tag(cause as u8);
            bytes += cached.layout.chunk(at).plain_len();
        }
        self.account(cause).requested.fetch_add(bytes, Relaxed);
    }

    /// Credits the first read of a requested chunk to the cause of that request.
    pub(crate) fn note_read(&self, cached: &CachedBlob, at: usize) {
        let tag = cached.layout.slot(at).take_tag();
        if let Some(account) = usize::from(tag)
            .checked_sub(1)
            .and_then(|index| self.accounts.get(index))
        {
            account
                .read
                .fetch_add(cached.layout.chunk(at).plain_len().max(MIN_READ), Relaxed);
        }
    }

    /// Returns whether `cause` may request more. `worth` is the number of bytes that a round trip is worth.
    pub(super) fn has_credit(&self, cause: Cause, worth: u64) -> bool {
        let account = self.account(cause);
        let round_trips = ADVANCE + self.misses.load(Relaxed);
        let earned = EARNED_PER_BYTE * account.read.load(Relaxed);
        account.requested.load(Relaxed) < round_trips * worth + earned
    }

    fn account(&self, cause: Cause) -> &Account {
        &self.accounts[cause as usize - 1]
    }
}
