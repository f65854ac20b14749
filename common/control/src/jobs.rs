//! Tracks the work of a program that may outlive its request, so that a caller can wait until the program has settled.
//!
//! A job begins before the work that causes it ends. So there is no moment between the two at which nothing seems to
//! run.

use std::collections::{BTreeMap, HashMap};
use std::future::poll_fn;
use std::panic::Location;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Wake, Waker};

use nydus_host::sync::lock;
use serde::{Deserialize, Serialize};
use tokio::task::coop;

/// The path at which each daemon serves its [`Report`].
pub const ROUTE: &str = "/api/v1/jobs";

tokio::task_local! {
    static CURRENT: Job;
}

/// The jobs of one program. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Jobs(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    starts: u64,
    running: HashMap<u64, &'static Location<'static>>,
}

/// What a program is doing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// How often a job has begun or resumed. If two reports have no running job and the same number, nothing has run
    /// between them.
    pub starts: u64,
    /// The number of running jobs, by the place in the source that began them.
    pub running: BTreeMap<String, usize>,
}

/// Work that runs until this value and its clones are dropped.
#[derive(Debug, Clone)]
#[must_use]
pub struct Job(Arc<Entry>);

#[derive(Debug)]
struct Entry {
    jobs: Jobs,
    id: u64,
    origin: &'static Location<'static>,
}

impl Jobs {
    #[track_caller]
    pub fn begin(&self) -> Job {
        let origin = Location::caller();
        let mut state = lock(&self.0);
        state.starts += 1;
        let id = state.starts;
        state.running.insert(id, origin);
        Job(Arc::new(Entry {
            jobs: self.clone(),
            id,
            origin,
        }))
    }

    /// Makes `work` a job from this call on, except while it is [`idle`].
    #[track_caller]
    pub fn track<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.begin(), work)
    }

    /// Makes blocking `work` a job from this call on.
    #[track_caller]
    pub fn track_blocking<T, F: FnOnce() -> T>(&self, work: F) -> impl FnOnce() -> T + use<T, F> {
        let job = self.begin();
        move || {
            let _job = job;
            work()
        }
    }

    pub fn report(&self) -> Report {
        let state = lock(&self.0);
        let mut running = BTreeMap::new();
        for origin in state.running.values() {
            *running
                .entry(format!("{}:{}", origin.file(), origin.line()))
                .or_default() += 1;
        }
        Report {
            starts: state.starts,
            running,
        }
    }
}

impl Entry {
    fn resume(&self) {
        let mut state = lock(&self.jobs.0);
        if state.running.insert(self.id, self.origin).is_none() {
            state.starts += 1;
        }
    }

    fn pause_unless(&self, is_woken: &AtomicBool) {
        // A waker sets the flag before it takes this lock, so its `resume` cannot be undone here.
        let mut state = lock(&self.jobs.0);
        if !is_woken.load(Ordering::SeqCst) {
            state.running.remove(&self.id);
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        lock(&self.jobs.0).running.remove(&self.id);
    }
}

/// Keeps the calling job running until blocking `work` has ended, which goes on if the future that awaits it is
/// dropped.
pub fn inherit<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
    let job = CURRENT.try_with(Job::clone).ok();
    move || {
        let _job = job;
        work()
    }
}

/// Waits for the next work of a loop. The calling job does not count as running meanwhile, so it must have nothing else
/// in progress.
///
/// The job runs again as soon as `wait` is woken, and not only when its task is next polled.
pub async fn idle<F: Future>(wait: F) -> F::Output {
    let Ok(job) = CURRENT.try_with(Job::clone) else {
        return wait.await;
    };
    // Tokio makes a busy task yield by pretending that its channel is empty. That must happen here, and not within the
    // wait.
    coop::consume_budget().await;
    let mut wait = pin!(coop::unconstrained(wait));
    let job = ResumeOnDrop(job.0);
    poll_fn(|context| {
        let task = context.waker().clone();
        let resume = Arc::new(ResumeOnWake {
            job: Arc::downgrade(&job.0),
            task,
            is_woken: AtomicBool::new(false),
        });
        let waker = Waker::from(resume.clone());
        let polled = wait.as_mut().poll(&mut Context::from_waker(&waker));
        if polled.is_pending() {
            job.0.pause_unless(&resume.is_woken);
        }
        polled
    })
    .await
}

struct ResumeOnDrop(Arc<Entry>);

impl Drop for ResumeOnDrop {
    fn drop(&mut self) {
        self.0.resume();
    }
}

struct ResumeOnWake {
    /// A channel may keep a waker after its job has ended.
    job: Weak<Entry>,
    task: Waker,
    is_woken: AtomicBool,
}

impl Wake for ResumeOnWake {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        if let Some(job) = self.job.upgrade() {
            job.resume();
        }
        self.task.wake_by_ref();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use futures::poll;
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    fn running(jobs: &Jobs) -> usize {
        jobs.report().running.values().sum()
    }

    #[test]
    fn work_runs_from_its_creation_until_it_ends_or_is_dropped() {
        let jobs = Jobs::default();
        let future = jobs.track(async {});
        let closure = jobs.track_blocking(|| running(&jobs));
        let place = format!("{}:{}", file!(), line!() - 1);
        assert!(jobs.report().running.contains_key(&place));
        assert_eq!(closure(), 2);
        assert_eq!(running(&jobs), 1);
        drop(future);
        assert_eq!(
            jobs.report(),
            Report {
                starts: 2,
                running: BTreeMap::new()
            }
        );
    }

    #[tokio::test]
    async fn inherited_job_outlives_its_future() {
        let jobs = Jobs::default();
        let work = jobs.track(async { inherit(|| running(&jobs)) }).await;
        assert_eq!(work(), 1);
        assert_eq!(running(&jobs), 0);
    }

    #[tokio::test]
    async fn idle_job_runs_again_before_it_is_polled() {
        let jobs = Jobs::default();
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let mut work = pin!(jobs.track(async { while idle(receiver.recv()).await.is_some() {} }));
        for starts in 1..3 {
            assert!(poll!(&mut work).is_pending());
            assert_eq!(
                jobs.report(),
                Report {
                    starts,
                    running: BTreeMap::new()
                }
            );
            sender.send(()).unwrap();
            assert_eq!(running(&jobs), 1);
        }
    }

    #[tokio::test]
    async fn job_runs_after_a_cancelled_wait() {
        let jobs = Jobs::default();
        let (cancel, cancelled) = oneshot::channel::<()>();
        let mut work = pin!(jobs.track(async {
            tokio::select! {
                () = idle(std::future::pending()) => {}
                _ = cancelled => {}
            }
            running(&jobs)
        }));
        assert!(poll!(&mut work).is_pending());
        drop(cancel);
        assert_eq!(work.await, 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn settled_loop_has_handled_every_message() {
        /// More than a task may receive without yielding.
        const BATCH: usize = 300;
        let jobs = Jobs::default();
        let handled = Arc::new(AtomicUsize::new(0));
        let counter = handled.clone();
        let (sender, mut receiver) = mpsc::unbounded_channel();
        tokio::spawn(jobs.track(async move {
            while idle(receiver.recv()).await.is_some() {
                counter.fetch_add(1, Ordering::SeqCst);
            }
        }));
        for round in 1..=100 {
            (0..BATCH).for_each(|_| sender.send(()).unwrap());
            while running(&jobs) > 0 {
                std::thread::yield_now();
            }
            assert_eq!(handled.load(Ordering::SeqCst), round * BATCH);
        }
    }
}
