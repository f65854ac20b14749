//! The worker threads that hash and compress chunks for all layers.
//!
//! The queue is unbounded, because each [`super::Packer`] limits its jobs in flight.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::JoinHandle;

use nydus_host::sync::{ignore_poison, lock};

use super::PackError;

type Work = Box<dyn FnOnce() + Send>;

pub(super) struct Job {
    /// Higher weights are served first.
    pub(super) weight: u64,
    pub(super) work: Work,
}

/// A pool of worker threads.
#[derive(Debug)]
pub(crate) struct Pool {
    queue: Arc<Queue>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: Mutex<QueueState>,
    changed: Condvar,
}

/// Jobs ordered by descending weight, then by arrival.
#[derive(Default, derive_more::Debug)]
#[debug("Waiting(jobs: {:?}, closed: {closed:?})", self.jobs.len())]
struct QueueState {
    jobs: BTreeMap<(Reverse<u64>, u64), Work>,
    next_number: u64,
    closed: bool,
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, QueueState> {
        lock(&self.waiting)
    }

    /// Waits for a job; `None` once the queue is closed and empty.
    fn next(&self) -> Option<Work> {
        let mut waiting = self.lock();
        loop {
            if let Some((_, work)) = waiting.jobs.pop_first() {
                return Some(work);
            }
            if waiting.closed {
                return None;
            }
            waiting = ignore_poison(self.changed.wait(waiting));
        }
    }
}

/// Closes the queue and drops all jobs if a worker panics, so that no packer waits forever.
struct PanicGuard<'q>(&'q Queue);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let mut waiting = self.0.lock();
            waiting.closed = true;
            let lost = std::mem::take(&mut waiting.jobs);
            drop(waiting);
            drop(lost);
            self.0.changed.notify_all();
        }
    }
}

impl Pool {
    /// Starts `threads` workers.
    pub(crate) fn start(threads: usize) -> io::Result<Self> {
        let mut pool = Self {
            queue: Arc::default(),
            threads: Vec::new(),
        };
        for number in 0..threads {
            let queue = Arc::clone(&pool.queue);
            let work = move || {
                let guard = PanicGuard(&queue);
                while let Some(work) = queue.next() {
                    work();
                }
                drop(guard);
            };
            pool.threads
                .push(std::thread::Builder::new().name(format!("pack-{number}")).spawn(work)?);
        }
        Ok(pool)
    }

    /// Starts one worker per available CPU.
    pub(crate) fn for_this_machine() -> io::Result<Self> {
        Self::start(std::thread::available_parallelism().map_or(1, usize::from))
    }

    /// Returns the number of workers.
    pub(crate) fn threads(&self) -> usize {
        self.threads.len()
    }

    pub(super) fn submit(&self, job: Job) -> Result<(), PackError> {
        let mut waiting = self.queue.lock();
        if waiting.closed {
            return Err(PackError::Stopped);
        }
        let key = (Reverse(job.weight), waiting.next_number);
        waiting.next_number += 1;
        waiting.jobs.insert(key, job.work);
        drop(waiting);
        self.queue.changed.notify_one();
        Ok(())
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.queue.lock().closed = true;
        self.queue.changed.notify_all();
        for thread in self.threads.drain(..) {
            drop(thread.join());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn panicking_job_fails_all_waiters() {
        let pool = Pool::start(1).unwrap();
        let (sender, answers) = channel::<()>();
        let other = sender.clone();
        let panicking = move || {
            let _held = sender;
            panic!("as a test wants it");
        };
        pool.submit(Job {
            weight: 1,
            work: Box::new(panicking),
        })
        .unwrap();
        // The worker may have panicked already.
        drop(pool.submit(Job {
            weight: 0,
            work: Box::new(move || other.send(()).unwrap()),
        }));
        assert!(answers.recv().is_err(), "the second job is dropped");
        assert!(
            pool.submit(Job {
                weight: 0,
                work: Box::new(|| {})
            })
            .is_err()
        );
    }

    #[test]
    fn jobs_run_by_weight_then_arrival() {
        let pool = Pool::start(1).unwrap();
        let (started, has_started) = channel();
        let (go, gone) = channel::<()>();
        let hold = move || {
            started.send(()).unwrap();
            let _held = gone.recv();
        };
        pool.submit(Job {
            weight: 0,
            work: Box::new(hold),
        })
        .unwrap();
        has_started.recv().unwrap();
        let (sender, served) = channel();
        for (name, weight) in [("light", 1), ("first", 7), ("second", 7), ("heavy", 9)] {
            let sender = sender.clone();
            let work = move || sender.send(name).unwrap();
            pool.submit(Job {
                weight,
                work: Box::new(work),
            })
            .unwrap();
        }
        drop((go, sender));
        assert_eq!(served.iter().collect::<Vec<_>>(), ["heavy", "first", "second", "light"]);
    }
}
