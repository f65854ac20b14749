//! Detects CPU steal. Measurements that overlap it show the hypervisor, not the program.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::libc;
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

/// The probe interval. A shorter one would keep idle CPUs from sleeping as they normally do.
const STEP: Duration = Duration::from_micros(500);
/// A real-time thread that wakes up later than this was delayed by the hypervisor.
const LATE: Duration = Duration::from_micros(500);

/// One probe thread per CPU.
#[derive(Debug)]
pub(crate) struct Watch {
    over: Arc<AtomicBool>,
    gone: Arc<Mutex<Vec<[Instant; 2]>>>,
    threads: Vec<JoinHandle<()>>,
}

impl Watch {
    pub(crate) fn start() -> Result<Self> {
        let all = sched_getaffinity(Pid::from_raw(0))?;
        let mut watch = Self { over: Arc::default(), gone: Arc::default(), threads: Vec::new() };
        for cpu in (0..CpuSet::count()).filter(|cpu| all.is_set(*cpu).unwrap_or(false)) {
            let (over, gone) = (watch.over.clone(), watch.gone.clone());
            let (tell, told) = std::sync::mpsc::channel();
            watch.threads.push(std::thread::spawn(move || {
                let ready = go_first(cpu);
                let goes = ready.is_ok();
                let _ = tell.send(ready);
                while goes && !over.load(Ordering::Relaxed) {
                    let begin = Instant::now();
                    std::thread::sleep(STEP);
                    let end = Instant::now();
                    if end - begin > STEP + LATE {
                        gone.lock().unwrap_or_else(PoisonError::into_inner).push([begin, end]);
                    }
                }
            }));
            told.recv()?.with_context(|| format!("could not watch processor {cpu}: this needs CAP_SYS_NICE"))?;
        }
        Ok(watch)
    }

    /// Whether a CPU was stolen during this interval.
    pub(crate) fn missed(&self, [from, to]: [Instant; 2]) -> bool {
        let gone = self.gone.lock().unwrap_or_else(PoisonError::into_inner);
        gone.iter().any(|[begin, end]| *begin < to && from < *end)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// Pins this thread to one CPU with real-time priority.
fn go_first(cpu: usize) -> nix::Result<()> {
    let mut only = CpuSet::new();
    only.set(cpu)?;
    sched_setaffinity(Pid::from_raw(0), &only)?;
    let first = libc::sched_param { sched_priority: 1 };
    // SAFETY: the call only reads the parameter, which outlives it, and affects only this thread.
    nix::errno::Errno::result(unsafe { libc::sched_setscheduler(0, libc::SCHED_FIFO, &raw const first) }).map(drop)
}
