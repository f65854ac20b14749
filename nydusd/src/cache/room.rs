//! Admission of writes to a cache directory.
//!
//! A writer spends *credit*, which the evictor grants in small portions after it has measured the directory. The cache
//! therefore never exceeds its budget, and a write costs no system call for that. A writer without credit waits
//! briefly, and then leaves its chunk uncached.

use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use nydus_control::jobs::{Job, Jobs};
use nydus_host::space::{Account, Balance, Budget, Data, Disk, Limits, Space};
use nydus_host::sync::{ignore_poison, lock};

/// How long a writer waits for credit.
const CREDIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The portion of credit and of eviction is the smallest of these bytes, a twentieth of the budget and 0.5 % of the
/// disk.
const MAX_PORTION: u64 = 256 << 20;
/// A directory with more blobs takes too long to measure for each container that comes or goes.
const MANY_BLOBS: usize = 100;

#[derive(Debug, Default)]
pub(super) struct Room {
    state: Mutex<State>,
    /// Wakes the evictor.
    requested: Condvar,
    /// Wakes the writers.
    granted: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// `None`: no evictor runs, and every write is admitted.
    limits: Option<Limits>,
    space: Space,
    /// The bytes of the directory, and those of images in use: as last measured, plus this process's writes.
    used: u64,
    in_use: u64,
    /// As last measured.
    blobs: usize,
    /// Images have come into use or out of it since then.
    is_outdated: bool,
    credit: u64,
    /// Below this, more credit is requested.
    low_credit: u64,
    /// All bytes ever admitted, and those of them that are not written yet.
    admitted: u64,
    writing: u64,
    /// The evictor cannot make room, so writers do not wait.
    is_stuck: bool,
    request: Option<Request>,
    /// The round that `request` asks for, until the evictor takes it.
    round: Option<Job>,
    /// Set when the evictor starts.
    jobs: Option<Jobs>,
    is_closed: bool,
    /// Replaces [`CREDIT_TIMEOUT`].
    timeout: Option<Duration>,
}

/// Why the evictor is woken.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Request {
    /// The size of the largest write that needs credit; 0 if none does.
    pub(super) write: u64,
    /// A write has failed with `ENOSPC`.
    pub(super) no_space: bool,
}

/// A measurement of the directory.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Measurement {
    /// [`Room::written`] before it began.
    pub(super) written: u64,
    pub(super) space: Space,
    pub(super) used: u64,
    pub(super) in_use: u64,
    pub(super) blobs: usize,
    /// The credit that other daemons have or wait for, and how many do.
    pub(super) promised: u64,
    pub(super) writers: u64,
}

/// What follows from a measurement.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) credit: u64,
    /// The credit that is missing to a whole portion, if a writer asked.
    pub(super) missing: u64,
    /// Bytes to evict, of which only `any` may be in use.
    pub(super) unused: u64,
    pub(super) any: u64,
}

/// Credit for one write, until it is done.
#[derive(Debug)]
pub(super) struct Reservation<'r>(&'r Room, u64);

/// The running estimate of a directory's size, and its budget.
#[derive(Debug)]
pub(super) struct Estimate {
    pub(super) used: u64,
    pub(super) budget: Budget,
}

impl Room {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub(super) fn limits(&self) -> Limits {
        self.state().limits.unwrap_or(Limits::NONE)
    }

    /// Returns the directory's account, as last measured.
    pub(super) fn account(&self) -> Account {
        self.state().account()
    }

    /// From now on writes need credit.
    pub(super) fn set_limits(&self, limits: Limits, space: Space) {
        let mut state = self.state();
        if state.limits.replace(limits) != Some(limits) {
            state.credit = 0;
            state.space = space;
            state.is_stuck = false;
            self.request(&mut state, Request::default());
        }
    }

    #[cfg(test)]
    pub(super) fn set_timeout(&self, timeout: Duration) {
        self.state().timeout = Some(timeout);
    }

    /// Takes `bytes` for a write from the credit, the space that the eviction thread has granted. Waits briefly if that
    /// is too little, and returns `None` if there is no room.
    pub(super) fn reserve(&self, bytes: u64) -> Option<Reservation<'_>> {
        let mut state = self.state();
        let began = Instant::now();
        let Some(limits) = state.limits else {
            return Some(Reservation(self, 0));
        };
        let request = Request {
            write: bytes,
            no_space: false,
        };
        while state.credit < bytes {
            if limits.quota.is_some_and(|quota| quota < bytes) {
                return None;
            }
            self.request(&mut state, request);
            let left = state.timeout.unwrap_or(CREDIT_TIMEOUT).saturating_sub(began.elapsed());

            // After one timeout, later writers do not wait either.
            state.is_stuck |= left.is_zero();
            if state.is_stuck || state.is_closed {
                return None;
            }
            state = ignore_poison(self.granted.wait_timeout(state, left)).0;
        }

        state.credit -= bytes;
        state.used += bytes;
        state.in_use += bytes;
        state.admitted += bytes;
        state.writing += bytes;

        // More credit is requested early, so that the next writer need not wait.
        if state.credit < state.low_credit {
            self.request(&mut state, request);
        }
        Some(Reservation(self, bytes))
    }

    /// Reports that the disk has refused a write.
    pub(super) fn report_disk_full(&self, bytes: u64) {
        let mut state = self.state();
        state.credit = 0;
        let request = Request {
            write: bytes,
            no_space: true,
        };
        self.request(&mut state, request);
    }

    /// Returns whether fetched chunks can be cached at the moment.
    pub(super) fn admits(&self) -> bool {
        let state = self.state();
        !state.is_stuck && state.limits.is_none_or(|limits| limits.quota != Some(0))
    }

    /// Returns the most that the cache can hold at the moment.
    pub(super) fn capacity(&self) -> u64 {
        let state = self.state();
        state.account().budget().hard
    }

    /// Returns the bytes that fit without evicting data in use, and 0 where idle data is evicted.
    pub(super) fn spare(&self) -> u64 {
        self.beside(|state| state.in_use)
    }

    /// The same without evicting anything.
    pub(super) fn free(&self) -> u64 {
        self.beside(|state| state.used)
    }

    /// Returns the bytes that may be added now to complete images.
    pub(super) fn for_completion(&self) -> u64 {
        let limits = self.limits();
        if !limits.follows_kubelet() {
            return self.free();
        }
        let state = self.state();
        let left_free = state.account().left_free(Data::Completion);
        let by_disk = state.space.disk.available.saturating_sub(left_free);
        if state.is_stuck {
            0
        } else {
            by_disk.min(state.below_quota(limits))
        }
    }

    /// The same once idle data has given way, and kubelet has removed all that it might.
    pub(super) fn for_completion_at_best(&self) -> u64 {
        let limits = self.limits();
        if !limits.follows_kubelet() {
            return self.free();
        }
        let state = self.state();
        let taken = state.in_use + state.account().left_free(Data::Completion);
        let by_disk = state
            .space
            .disk
            .size
            .max(state.space.disk.available)
            .saturating_sub(taken);
        by_disk.min(state.below_quota(limits))
    }

    /// Tells an operator how to make room for a completion of `bytes`.
    pub(super) fn remedy(&self, bytes: u64) -> String {
        let limits = self.limits();
        let state = self.state();
        let size = state.used + bytes;
        // Three portions are at most 15 % of a budget.
        let needed = size + (size / 5).min(3 * portion(limits, state.space.disk, u64::MAX));
        state.account().remedy(Data::Completion, needed)
    }

    fn beside(&self, kept: fn(&State) -> u64) -> u64 {
        let state = self.state();
        let Some(limits) = state.limits else { return u64::MAX };
        if state.is_stuck || state.space.disk.available < state.account().left_free(Data::Idle) {
            return 0;
        }
        let soft = state.account().budget().soft;
        soft.saturating_sub(kept(&state) + 3 * portion(limits, state.space.disk, soft))
    }

    /// Makes the evictor measure again.
    pub(super) fn request_measurement(&self) {
        self.request(&mut self.state(), Request::default());
    }

    /// Notes that the use of an image has changed. That matters little while the directory could double without an
    /// eviction, so a large one is then measured later.
    pub(super) fn note_use(&self) {
        let free = self.free();
        let mut state = self.state();
        if state.blobs > MANY_BLOBS && free > state.used {
            state.is_outdated = true;
        } else {
            self.request(&mut state, Request::default());
        }
    }

    /// Returns whether a measurement was put off since the last call.
    pub(super) fn take_outdated(&self) -> bool {
        std::mem::take(&mut self.state().is_outdated)
    }

    pub(super) fn close(&self) {
        self.state().is_closed = true;
        self.requested.notify_all();
        self.granted.notify_all();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state().is_closed
    }

    fn request(&self, state: &mut State, new: Request) {
        let old = state.request.unwrap_or_default();
        state.request = Some(Request {
            write: old.write.max(new.write),
            no_space: old.no_space || new.no_space,
        });
        if let Some(jobs) = state.jobs.as_ref().filter(|_| !state.is_closed) {
            state.round = Some(jobs.begin());
        }
        self.requested.notify_one();
    }

    /// Makes the pending request and each later one a job. The evictor must answer them from now on.
    pub(super) fn track_requests(&self, jobs: &Jobs) {
        let mut state = self.state();
        state.round = state.request.map(|_| jobs.begin());
        state.jobs = Some(jobs.clone());
    }

    /// Takes the pending request, or the next within `timeout`, and the job that answers it.
    pub(super) fn next_request(&self, timeout: Duration) -> Option<(Request, Job)> {
        let is_idle = |state: &mut State| state.request.is_none() && !state.is_closed;
        let waited = self.requested.wait_timeout_while(self.state(), timeout, is_idle);
        let (mut state, _) = ignore_poison(waited);
        state.request.take().zip(state.round.take())
    }

    /// Returns the bytes that this process has written so far.
    pub(super) fn written(&self) -> u64 {
        let state = self.state();
        state.admitted - state.writing
    }

    /// Records the free space; returns the estimated size of the directory and its budget.
    pub(super) fn observe(&self, space: Space) -> Estimate {
        let mut state = self.state();
        state.space = space;
        Estimate {
            used: state.used,
            budget: state.account().budget(),
        }
    }

    /// Replaces the credit according to a measurement.
    pub(super) fn settle(&self, measured: Measurement, request: Request) -> Plan {
        let mut state = self.state();
        let unmeasured = state.admitted - measured.written;
        let plan = plan(state.limits.unwrap_or(Limits::NONE), measured, unmeasured, request);
        state.space = measured.space;
        state.used = measured.used + unmeasured;
        state.in_use = measured.in_use + unmeasured;
        state.blobs = measured.blobs;
        state.credit = plan.credit;
        state.low_credit = (plan.credit + plan.missing) / 2;
        state.is_stuck &= plan.credit < request.write.max(1);
        self.granted.notify_all();
        plan
    }

    /// Releases the writers that wait: no room can be made for them.
    pub(super) fn give_up(&self) {
        self.state().is_stuck = true;
        self.granted.notify_all();
    }

    pub(super) fn revoke_credit(&self) {
        self.state().credit = 0;
    }
}

impl Measurement {
    pub(super) fn account(&self, limits: Limits) -> Account {
        account(limits, self.space, self.used, self.in_use)
    }
}

fn account(limits: Limits, space: Space, used: u64, in_use: u64) -> Account {
    let own = Balance {
        used,
        kept: in_use,
        wanted: 0,
    };
    Account { limits, space, own }
}

impl State {
    fn account(&self) -> Account {
        account(self.limits.unwrap_or(Limits::NONE), self.space, self.used, self.in_use)
    }

    /// Returns the bytes that can be added before the quota causes an eviction.
    fn below_quota(&self, limits: Limits) -> u64 {
        let Some(quota) = limits.quota else { return u64::MAX };
        quota.saturating_sub(self.used + 3 * portion(limits, self.space.disk, quota))
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.0.state().writing -= self.1;
    }
}

fn portion(limits: Limits, disk: Disk, budget: u64) -> u64 {
    // The mirror may spend the same free space at the same time.
    let of_disk = if disk.size > 0 && limits.keep_free.of(disk.size) > 0 {
        disk.size / 200
    } else {
        u64::MAX
    };
    MAX_PORTION.min(budget / 20).min(of_disk)
}

/// Decides how many bytes this daemon may write (its credit), and how many must be evicted. `unmeasured` bytes were
/// admitted during the measurement.
fn plan(limits: Limits, measured: Measurement, unmeasured: u64, request: Request) -> Plan {
    let Measurement { promised, writers, .. } = measured;
    let disk = measured.space.disk;
    let Budget { soft, mut hard } = measured.account(limits).budget();

    // After `ENOSPC` the cache must not grow, whatever the disk reports as free.
    if request.no_space {
        hard = hard.min(measured.used);
    }
    let used = measured.used + unmeasured;

    // Credit comes in portions, which are split with the other daemons that write. Those hold `promised` bytes.
    let portion = portion(limits, disk, hard);
    let share = (portion / (writers + 1)).max(request.write);
    let credit = share.min(hard.saturating_sub(used + promised));
    let wanted = if (1..=hard).contains(&request.write) { share } else { 0 };

    // Evicting one portion more than needed spares the next round. That extra may take the cache below its working
    // minimum only if new data is to replace it.
    let excess = |budget: u64, reserved: u64| match (used + reserved).saturating_sub(budget) {
        0 => 0,
        excess if reserved > 0 => excess + portion,
        excess => excess + portion.min(budget.saturating_sub(disk.working_minimum())),
    };

    // Any data is evicted for the hard limit, but only unused data for the soft one.
    let any = excess(hard, promised + wanted);
    Plan {
        credit,
        missing: wanted.saturating_sub(credit),
        unused: excess(soft, 0).max(any),
        any,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// All sizes in MiB, on a disk of 10,000.
    fn planned(quota: Option<u64>, available: u64, used: u64, promised: u64, write: u64) -> [u64; 3] {
        let limits = Limits::new(quota.map(|quota| quota * MIB), None, "16%".parse().ok()).unwrap();
        let disk = Disk {
            size: 10_000 * MIB,
            available: available * MIB,
        };
        let writers = promised.min(1);
        let measured = Measurement {
            space: Space {
                disk,
                ..Space::default()
            },
            used: used * MIB,
            promised: promised * MIB,
            writers,
            ..Default::default()
        };
        let plan = plan(
            limits,
            measured,
            0,
            Request {
                write: write * MIB,
                no_space: false,
            },
        );
        [plan.credit, plan.unused, plan.any].map(|bytes| bytes / MIB)
    }

    #[test]
    fn shares_decide_what_is_evicted() {
        assert_eq!(planned(None, 5000, 3000, 0, 1), [50, 0, 0]);
        assert_eq!(planned(None, 1900, 3000, 0, 1), [50, 150, 0]);
        assert_eq!(planned(None, 1500, 3000, 0, 0), [0, 550, 150]);
        assert_eq!(planned(None, 0, 1000, 0, 0), [0, 800, 800], "the working minimum stays");
        assert_eq!(planned(None, 0, 200, 0, 1), [0, 20, 20], "new data replaces it");
    }

    #[test]
    fn credit_stays_within_quota() {
        assert_eq!(planned(Some(400), 5000, 390, 0, 0), [10, 0, 0]);
        assert_eq!(planned(Some(400), 5000, 390, 0, 1), [10, 30, 30]);
        assert_eq!(
            planned(Some(400), 5000, 380, 15, 1),
            [5, 25, 25],
            "another daemon has credit"
        );
        assert_eq!(planned(Some(0), 5000, 7, 0, 0), [0, 7, 7]);
    }
}
