//! Admission and deadlines of reads that wait for the backend.
//!
//! A read blocks the thread that took it, within limits per file, per image and overall. Beyond them it is *parked*: it
//! stays in its slot, where a successor finds it, and the thread takes the next request. So cache hits, metadata and
//! other images never queue behind an unresponsive registry. Files that the same images share count as an image of their
//! own. This module does no I/O and reads no clock.

use std::collections::{HashMap, HashSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::inodes::{MountIndex, NodeId};
use super::slot::Slot;

mod retries;
#[cfg(test)]
mod tests;

use retries::{Repeat, Retries};

/// Blocked threads per file: 32 MiB of the kernel's read-ahead.
const MAX_PER_FILE: usize = 128;

/// Limits of blocked threads, as pairs of overall and per image. The rest of the pool is for requests that do not
/// block.
const MAX_PER_IMAGE: [(usize, usize); 2] = [(512, 256), (896, 4)];

/// The kernel sends no read-ahead for any image while 65,535 such requests are pending.
const MAX_PARKED: usize = 32_768;

/// The blob reader has the same deadline and should fail first, because its error names the source.
const GRACE: Duration = Duration::from_secs(1);

/// How long a signalled reader waits if its signals are not visible. It may have been killed.
const INVISIBLE_READER_TIMEOUT: Duration = Duration::from_millis(500);

/// See [`Waiting::overdue`].
const OVERDUE: Duration = Duration::from_millis(300);

/// How many of an image's latest parked reads are checked again: another read may have been verifying their chunks.
const MAX_RECHECKED: usize = 64;

/// The images that have a file, sorted. Reads wait for each other only if these are the same.
pub(super) type Sources = Vec<MountIndex>;

/// A FUSE read request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Read {
    pub(super) unique: u64,
    pub(super) node: NodeId,
    pub(super) offset: u64,
    pub(super) size: u32,
    /// The calling thread; 0 if it is outside nydusd's PID namespace.
    pub(super) thread: u32,
}

impl Read {
    pub(super) fn range(&self) -> Range<u64> {
        self.offset..self.offset.saturating_add(self.size.into())
    }
}

#[derive(Debug, Clone)]
pub(super) struct Waiter {
    pub(super) read: Read,
    pub(super) slot: Arc<Slot>,
    arrived: Instant,
    /// The arrival of the first failed request that this one retries.
    first_request: Instant,
    /// Of one request. The kernel retries a failed one, so a reader waits twice as long.
    deadline: Duration,
    /// When a signal was first noticed.
    signalled: Option<Instant>,
    /// Set once the kernel has been sent an error. The fetch continues.
    ended: Option<End>,
}

/// The decision about a read that has to wait.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Admission {
    /// It blocks its thread, which calls [`Waiting::finish`] afterwards.
    Fetch,
    /// It waits without a thread.
    Parked,
    /// It fails at once.
    Refused,
}

/// What a signal does to the process that waits for a read.
#[derive(Debug, Clone, Copy)]
pub(super) enum ReaderFate {
    Dying,
    Surviving,
    /// Its signals cannot be inspected, as outside nydusd's PID namespace.
    Invisible,
}

/// The reason for failing a waiting read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// Its reader is dying, or may be.
    Interrupted,
    /// Its deadline has passed.
    Expired,
    /// It is read-ahead, and too many reads are parked. The kernel repeats it when a reader needs the page.
    Shed,
}

/// An action returned by [`Waiting::review`].
#[derive(Debug)]
pub(super) enum Step {
    /// Fail a read whose thread continues to fetch.
    Answer(Read, End),
    /// Fail a parked read, and free its slot.
    Drop(Waiter, End),
    /// Give a parked read a thread.
    Fetch(Waiter),
}

#[derive(Debug)]
struct Image {
    /// Reads that have a thread, and their number per file.
    fetching: HashMap<u64, Waiter>,
    files: HashMap<NodeId, usize>,
    parked: VecDeque<Waiter>,
    /// When a fetch last succeeded. Progress restarts the deadlines.
    progress: Instant,
    /// When a recovery that a read waits for last advanced. That restarts the deadlines of retries too.
    recovery: Option<Instant>,
}

/// The waiting reads of one connection.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    images: HashMap<Sources, Image>,
    /// Reads of all images that have a thread.
    fetching: usize,
    retries: Retries,
}

impl Waiting {
    /// Decides whether a read that missed the cache fetches on its thread, or is parked until one is free. A `local`
    /// read needs no backend, and is never parked.
    pub(super) fn enter(
        &mut self,
        read: Read,
        sources: Sources,
        slot: &Arc<Slot>,
        deadline: Duration,
        local: bool,
        now: Instant,
    ) -> Admission {
        // A repeated read keeps the time of its first request. It is refused if a signalled reader has just failed
        // twice, because the kernel would retry that page fault endlessly.
        let first_request = match self.retries.check(&read, deadline * 2, now) {
            Repeat::Refused if !local => return Admission::Refused,
            Repeat::Since(first_request) => first_request,
            _ => now,
        };

        let waiter = Waiter {
            read,
            slot: slot.clone(),
            arrived: now,
            first_request,
            deadline,
            signalled: None,
            ended: None,
        };
        let image = self.images.entry(sources).or_insert_with(|| Image {
            fetching: HashMap::new(),
            files: HashMap::new(),
            parked: VecDeque::new(),
            progress: now,
            recovery: None,
        });

        if local || image.has_thread_for(read.node, self.fetching) {
            image.assign_thread(waiter, &mut self.fetching);
            Admission::Fetch
        } else {
            slot.stop_hang_timer();
            image.parked.push_back(waiter);
            Admission::Parked
        }
    }

    /// Records the end of a fetch, before the reply. Returns a parked read for the same thread.
    pub(super) fn finish(&mut self, read: &Read, succeeded: bool, now: Instant) -> Option<Waiter> {
        // A mount or an unmount may have changed the file's sources since the read has entered.
        let mut images = self.images.values_mut();
        let image = images.find(|image| image.fetching.contains_key(&read.unique))?;
        let waiter = image.fetching.remove(&read.unique)?;
        self.fetching -= 1;
        match image.files.get_mut(&read.node) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(image.files.remove(&read.node)),
        }
        if succeeded {
            image.progress = now;
        } else if waiter.ended != Some(End::Expired) {
            waiter.record_failure(&mut self.retries, now);
        }
        let next = image
            .parked
            .iter()
            .position(|next| image.has_thread_for(next.read.node, self.fetching))?;
        let next = image.parked.remove(next)?;
        Some(image.assign_thread(next, &mut self.fetching))
    }

    /// Returns the reads whose readers got a signal.
    pub(super) fn signalled(&self) -> Vec<Read> {
        self.unanswered()
            .filter(|waiter| waiter.is_signalled())
            .map(|waiter| waiter.read)
            .collect()
    }

    /// Returns the reads without a known signal that have waited long enough for their readers to be polled.
    pub(super) fn overdue(&self, now: Instant) -> Vec<Read> {
        let overdue = self
            .unanswered()
            .filter(|waiter| now >= waiter.arrived + OVERDUE && !waiter.is_signalled());
        overdue.map(|waiter| waiter.read).collect()
    }

    fn unanswered(&self) -> impl Iterator<Item = &Waiter> {
        let all = self
            .images
            .values()
            .flat_map(|image| image.fetching.values().chain(&image.parked));
        all.filter(|waiter| waiter.ended.is_none())
    }

    /// Restarts the deadlines of reads that wait for the recovery of a lost blob, if `progress_of` says that it has
    /// advanced.
    pub(super) fn follow_recoveries(&mut self, progress_of: impl Fn(&Read) -> Option<Instant>, now: Instant) {
        for image in self.images.values_mut() {
            let known = image.recovery;
            for waiter in image.fetching.values().filter(|waiter| now >= waiter.arrived + OVERDUE) {
                let progress = progress_of(&waiter.read);
                if progress > known {
                    // The holder would take the thread for hung, even after its reader has gone.
                    waiter.slot.restart_hang_timer();
                    image.recovery = image.recovery.max(progress);
                }
            }
        }
    }

    /// Decides which waiting reads end, and which parked ones start to fetch.
    ///
    /// `fates` has an entry for each signalled reader.
    pub(super) fn review(
        &mut self,
        fates: &HashMap<u64, ReaderFate>,
        is_local: impl Fn(&Read) -> bool,
        now: Instant,
    ) -> Vec<Step> {
        let shed = self.surplus_read_ahead();
        let mut steps = Vec::new();
        for image in self.images.values_mut() {
            let progress = image.progress;
            let recovery = image.recovery;
            let mut end = |waiter: &mut Waiter| {
                let end = waiter.reason_to_fail(fates.get(&waiter.read.unique).copied(), progress, recovery, now);
                if end == Some(End::Expired) {
                    waiter.record_failure(&mut self.retries, now);
                }
                end
            };

            // A read that ends during its fetch is answered once, and stays listed.
            for waiter in image.fetching.values_mut().filter(|waiter| waiter.ended.is_none()) {
                waiter.ended = end(waiter);
                steps.extend(waiter.ended.map(|end| Step::Answer(waiter.read, end)));
            }

            // Each parked read ends, starts to fetch, or returns to the queue in the same order.
            for left in (0..image.parked.len()).rev() {
                let Some(mut waiter) = image.parked.pop_front() else {
                    break;
                };
                if let Some(end) = end(&mut waiter).or(shed.contains(&waiter.read.unique).then_some(End::Shed)) {
                    steps.push(Step::Drop(waiter, end));
                } else if image.has_thread_for(waiter.read.node, self.fetching)
                    || (left < MAX_RECHECKED && is_local(&waiter.read))
                {
                    steps.push(Step::Fetch(image.assign_thread(waiter, &mut self.fetching)));
                } else {
                    image.parked.push_back(waiter);
                }
            }
        }
        steps
    }

    /// Drops finished state; returns whether [`Self::review`] has work left.
    pub(super) fn prune(&mut self, now: Instant) -> bool {
        self.images
            .retain(|_, image| !image.fetching.is_empty() || !image.parked.is_empty());
        self.retries.prune(now) || !self.images.is_empty()
    }

    /// Returns the latest parked reads beyond [`MAX_PARKED`] that are certainly read-ahead: their thread has sent a
    /// later request.
    fn surplus_read_ahead(&self) -> HashSet<u64> {
        let count: usize = self.images.values().map(|image| image.parked.len()).sum();
        if count <= MAX_PARKED {
            return HashSet::new();
        }
        let mut reads: Vec<Read> = self
            .images
            .values()
            .flat_map(|image| &image.parked)
            .map(|waiter| waiter.read)
            .collect();
        reads.sort_unstable_by_key(|read| std::cmp::Reverse(read.unique));
        let mut threads = HashSet::new();
        let ahead = reads
            .iter()
            .filter(|read| read.thread != 0 && !threads.insert(read.thread));
        ahead.map(|read| read.unique).take(count - MAX_PARKED).collect()
    }
}

impl Image {
    fn has_thread_for(&self, file: NodeId, total: usize) -> bool {
        MAX_PER_IMAGE
            .iter()
            .any(|(all, own)| total < *all && self.fetching.len() < *own)
            && self.files.get(&file).is_none_or(|count| *count < MAX_PER_FILE)
    }

    fn assign_thread(&mut self, waiter: Waiter, total: &mut usize) -> Waiter {
        *total += 1;
        *self.files.entry(waiter.read.node).or_default() += 1;
        waiter.slot.restart_hang_timer();
        self.fetching.insert(waiter.read.unique, waiter.clone());
        waiter
    }
}

impl Waiter {
    fn is_signalled(&self) -> bool {
        self.slot.is_interrupted(self.read.unique)
    }

    fn record_failure(&self, retries: &mut Retries, now: Instant) {
        retries.failed(&self.read, [self.first_request, self.arrived], self.is_signalled(), now);
    }

    /// Returns the reason to fail the read now, if any. `fate` is present for a signalled reader.
    fn reason_to_fail(
        &mut self,
        fate: Option<ReaderFate>,
        progress: Instant,
        recovery: Option<Instant>,
        now: Instant,
    ) -> Option<End> {
        if let Some(fate) = fate {
            let signalled = *self.signalled.get_or_insert(now);
            let may_be_dying = match fate {
                ReaderFate::Dying => true,
                ReaderFate::Surviving => false,
                ReaderFate::Invisible => now >= signalled + INVISIBLE_READER_TIMEOUT,
            };
            if may_be_dying {
                return Some(End::Interrupted);
            }
        }
        let mut due = self.arrived.max(progress) + self.deadline;
        if self.first_request < self.arrived {
            due = due.min(self.first_request + self.deadline * 2);
        }
        if let Some(recovery) = recovery {
            due = due.max(recovery + self.deadline);
        }
        (now >= due + GRACE).then_some(End::Expired)
    }
}
