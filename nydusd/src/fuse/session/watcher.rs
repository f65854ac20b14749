//! The thread that ends waiting reads whose reader is dying or whose deadline has passed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nydus_host::sync::{ignore_poison, lock};

use super::Shared;
use super::worker::Job;
use crate::fuse::errno::{FAILED, INTERRUPTED};
use crate::fuse::signals::{is_dying, sleeps_dying};
use crate::fuse::slot::Slot;
use crate::fuse::waiting::{Admission, End, Read, ReaderFate, Step, Waiting};

/// Between checks of the waiting reads.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Between warnings about failed reads.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default, PartialEq, Eq)]
enum Watcher {
    #[default]
    Awake,
    Asleep,
}

/// The waiting reads, and the state of the thread that watches them.
#[derive(Debug, Default)]
pub(super) struct WatchedReads {
    pub(super) reads: Waiting,
    watcher: Watcher,
}

impl Shared {
    /// Decides whether a read may block its thread, and registers it with the watcher.
    pub(super) fn admit(&self, read: Read, slot: &Arc<Slot>, deadline: Duration, local: bool) -> Admission {
        let sources = self.filesystem.sources_of(&read);
        let WatchedReads { reads, watcher } = &mut *lock(&self.waiting);
        if std::mem::take(watcher) == Watcher::Asleep {
            self.watcher.notify_one();
        }
        reads.enter(read, sources, slot, deadline, local, Instant::now())
    }

    pub(super) fn wake_watcher(&self) {
        lock(&self.waiting).watcher = Watcher::Awake;
        self.watcher.notify_one();
    }

    /// Runs until the connection ends.
    pub(super) fn watch(self: Arc<Self>) {
        let mut logged: Option<Instant> = None;
        while self.wait_for_reads() {
            std::thread::sleep(CHECK_INTERVAL);
            let fates = self.reader_fates();
            lock(&self.waiting)
                .reads
                .follow_recoveries(|read| self.filesystem.recovery_progress(read), Instant::now());
            let steps = lock(&self.waiting)
                .reads
                .review(&fates, |read| self.filesystem.is_local(read), Instant::now());
            let ends: Vec<End> = steps.into_iter().filter_map(|step| self.execute(step)).collect();
            let [expired, shed] = [End::Expired, End::Shed].map(|why| ends.iter().filter(|end| **end == why).count());
            if expired + shed > 0 && logged.is_none_or(|logged| logged.elapsed() >= LOG_INTERVAL) {
                logged = Some(Instant::now());
                tracing::warn!(
                    expired,
                    shed,
                    "gave up reads that waited for a source: check the registry and the mirrors"
                );
            }
        }
    }

    /// Returns, for each read whose reader has a signal, whether the reader is dying.
    fn reader_fates(&self) -> HashMap<u64, ReaderFate> {
        let state = lock(&self.waiting);
        let signalled = state.reads.signalled();
        let mut overdue = state.reads.overdue(Instant::now());
        drop(state);
        let mut threads = HashMap::new();
        overdue.retain(|read| *threads.entry(read.thread).or_insert_with(|| sleeps_dying(read.thread)));
        let fate_of = |thread| match is_dying(thread) {
            Some(true) => ReaderFate::Dying,
            Some(false) => ReaderFate::Surviving,
            None => ReaderFate::Invisible,
        };
        let signalled = signalled.iter().map(|read| (read.unique, fate_of(read.thread)));
        signalled
            .chain(overdue.iter().map(|read| (read.unique, ReaderFate::Dying)))
            .collect()
    }

    /// Sleeps while no read waits; returns whether the connection is still open.
    fn wait_for_reads(&self) -> bool {
        let mut state = lock(&self.waiting);
        if !state.reads.prune(Instant::now()) && !*self.ended.borrow() {
            state.watcher = Watcher::Asleep;
            drop(ignore_poison(
                self.watcher.wait_while(state, |state| state.watcher == Watcher::Asleep),
            ));
        }
        !*self.ended.borrow()
    }

    fn execute(self: &Arc<Self>, step: Step) -> Option<End> {
        let answer = |read: Read, end| {
            self.reply(
                read.unique,
                Err(if end == End::Interrupted { INTERRUPTED } else { FAILED }),
            );
            Some(end)
        };
        match step {
            Step::Answer(read, end) => answer(read, end),
            Step::Drop(waiter, end) => {
                answer(waiter.read, end).inspect(|_| self.release(&waiter.slot, waiter.read.unique))
            }
            Step::Fetch(waiter) => {
                lock(&self.jobs).push_back(Job::Resumed(waiter));
                self.spawn();
                None
            }
        }
    }
}
