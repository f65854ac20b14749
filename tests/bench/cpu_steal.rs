//! Detects CPU steal. Measurements that overlap it show the hypervisor, not the program.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::libc;
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use nydus_host::sync::lock;

/// The probe interval. A shorter one would keep idle CPUs from sleeping as they normally do.
const INTERVAL: Duration = Duration::from_micros(500);
/// A real-time thread that wakes up later than this was delayed by the hypervisor.
const STEAL_THRESHOLD: Duration = Duration::from_micros(500);

/// One probe thread per CPU.
#[derive(Debug)]
pub(crate) struct StealMonitor {
    stop: Arc<AtomicBool>,
    stolen: Arc<Mutex<Vec<[Instant; 2]>>>,
    threads: Vec<JoinHandle<()>>,
}

impl StealMonitor {
    pub(crate) fn start() -> Result<Self> {
        let all = sched_getaffinity(Pid::from_raw(0))?;
        let mut monitor = Self {
            stop: Arc::default(),
            stolen: Arc::default(),
            threads: Vec::new(),
        };
        for cpu in (0..CpuSet::count()).filter(|cpu| all.is_set(*cpu).unwrap_or(false)) {
            let stop = monitor.stop.clone();
            let stolen = monitor.stolen.clone();
            let (sender, receiver) = std::sync::mpsc::channel();
            monitor.threads.push(std::thread::spawn(move || {
                let ready = pin_realtime(cpu);
                let is_pinned = ready.is_ok();
                let _ = sender.send(ready);
                while is_pinned && !stop.load(Ordering::Relaxed) {
                    let begin = Instant::now();
                    std::thread::sleep(INTERVAL);
                    let end = Instant::now();
                    if end - begin > INTERVAL + STEAL_THRESHOLD {
                        lock(&stolen).push([begin, end]);
                    }
                }
            }));
            receiver
                .recv()?
                .with_context(|| format!("could not monitor CPU {cpu}: this needs CAP_SYS_NICE"))?;
        }
        Ok(monitor)
    }

    /// Whether a CPU was stolen during this interval.
    pub(crate) fn overlaps(&self, [from, to]: [Instant; 2]) -> bool {
        let stolen = lock(&self.stolen);
        stolen.iter().any(|[begin, end]| *begin < to && from < *end)
    }
}

impl Drop for StealMonitor {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// Pins this thread to one CPU with real-time priority.
fn pin_realtime(cpu: usize) -> nix::Result<()> {
    let mut only = CpuSet::new();
    only.set(cpu)?;
    sched_setaffinity(Pid::from_raw(0), &only)?;
    let first = libc::sched_param { sched_priority: 1 };
    // SAFETY: the call only reads the parameter, which outlives it, and affects only this thread.
    nix::errno::Errno::result(unsafe { libc::sched_setscheduler(0, libc::SCHED_FIFO, &raw const first) }).map(drop)
}
