//! CPU scheduling: the nodes of a [`Host`] share its cores with each other and with busy processes.

use std::collections::VecDeque;

use crate::event::{Job, SimEvent};
use crate::world::World;

/// Microseconds for which a process keeps its core while others wait.
const SLICE: u64 = 3000;

/// A machine on which all nodes run.
#[derive(Debug, Clone, Copy)]
pub struct Host {
    /// Its cores.
    pub cores: usize,
    /// Other processes, which never sleep.
    pub busy: usize,
}

/// Work that takes processor time.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Cost {
    /// An event of the scheduler, with its share of system calls and wake-ups.
    Step,
    /// One side's work for one flight of a handshake.
    Handshake,
    /// Signing an attestation, or checking one.
    Signature,
    /// Reading, encrypting and sending this many bytes.
    Send(u64),
    /// Decrypting, hashing twice, storing and serving this many bytes, and the reader's comparison.
    Receive(u64),
}

impl Cost {
    /// The costs of bytes are fitted to the time of eight real nodes at 1 Gbit/s on two cores; the others are
    /// estimates.
    fn microseconds(self) -> u64 {
        match self {
            Self::Step => 15,
            Self::Handshake => 250,
            Self::Signature => 100,
            Self::Send(bytes) => (bytes * 1500) >> 20,
            Self::Receive(bytes) => (bytes * 5000) >> 20,
        }
    }
}

/// The run queue of a [`Host`]. Processes are numbered like nodes, and the busy ones follow.
#[derive(Debug)]
pub(crate) struct Cores {
    idle: usize,
    runnable: VecDeque<usize>,
    /// By node; none while it sleeps.
    jobs: Vec<Option<VecDeque<Job>>>,
    /// Microseconds of the job that is running.
    spent: u64,
}

impl Cores {
    pub(crate) fn new(host: Host, nodes: usize) -> Self {
        let jobs = (0..nodes).map(|_| None).collect();
        Self {
            idle: host.cores,
            runnable: (nodes..nodes + host.busy).collect(),
            jobs,
            spent: 0,
        }
    }
}

impl World<'_> {
    /// Queues a job for a node. It runs immediately if the node has a dedicated machine and is not paused.
    pub(crate) fn work(&mut self, node: usize, job: Job) {
        if !self.nodes[node].alive {
            return;
        }
        if self.nodes[node].asleep > self.now {
            return self.schedule(self.nodes[node].asleep, SimEvent::Work(node, job));
        }
        let Some(cores) = &mut self.cores else {
            return self.run_job(node, job);
        };
        if cores.jobs[node].is_none() {
            cores.runnable.push_back(node);
        }
        cores.jobs[node].get_or_insert_default().push_back(job);
        self.dispatch();
    }

    /// Adds to the time of the running job.
    pub(crate) fn charge(&mut self, cost: Cost) {
        if let Some(cores) = &mut self.cores {
            cores.spent += cost.microseconds();
        }
    }

    fn dispatch(&mut self) {
        while let Some(cores) = self.cores.as_mut().filter(|cores| cores.idle > 0)
            && let Some(process) = cores.runnable.pop_front()
        {
            cores.idle -= 1;
            self.schedule(
                self.now,
                SimEvent::Run {
                    process,
                    until: self.now + SLICE,
                },
            );
        }
    }

    /// Runs the next job of a process that has a core, or releases the core.
    pub(crate) fn run_process(&mut self, process: usize, until: u64) {
        let Some(cores) = &mut self.cores else { return };
        let has_time = self.now < until;
        match cores.jobs.get_mut(process) {
            None if has_time => return self.schedule(until, SimEvent::Run { process, until }),
            Some(Some(jobs)) if has_time && !jobs.is_empty() => {
                let job = jobs.pop_front().expect("the queue is not empty");
                cores.spent = 0;
                if self.nodes[process].alive {
                    self.run_job(process, job);
                }
                let spent = self.cores.as_ref().map_or(0, |cores| cores.spent);
                return self.schedule(self.now + spent, SimEvent::Run { process, until });
            }
            Some(jobs) if jobs.as_ref().is_none_or(VecDeque::is_empty) => *jobs = None,
            _ => cores.runnable.push_back(process),
        }
        cores.idle += 1;
        self.dispatch();
    }
}
