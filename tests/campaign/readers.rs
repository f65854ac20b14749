//! Continuous readers. Each is a process, driven by a thread that verifies its results.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_host::sync::lock;
use nydus_tests::needs::program;

use crate::checker::{Checker, LIMIT, Outcome};
use crate::files::File;
use crate::rng::Rng;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadMode {
    /// `read(2)` on the overlay.
    Read,
    /// `mmap(2)` on the overlay.
    Map,
    /// `execve(2)` on the overlay.
    Exec,
    /// `O_DIRECT` on the nydusd mount.
    Direct,
}

/// Some modes appear twice, so that readers often wait for each other's chunks.
const READ_MODES: [ReadMode; 6] = [
    ReadMode::Read,
    ReadMode::Read,
    ReadMode::Map,
    ReadMode::Exec,
    ReadMode::Direct,
    ReadMode::Direct,
];

/// The pause between two reads of one reader, which leaves CPU time for the rest.
const PAUSE: Duration = Duration::from_millis(15);

impl ReadMode {
    fn word(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Map => "mmap",
            Self::Exec => "exec",
            Self::Direct => "direct",
        }
    }
}

/// The current paths of the image; they change with each new container.
#[derive(Debug, Clone, Default)]
pub(crate) struct Paths {
    /// The container's root file system.
    pub(crate) overlay: PathBuf,
    /// The nydusd mount of its image.
    pub(crate) rafs: PathBuf,
}

/// The state shared by all readers.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) files: Vec<File>,
    pub(crate) paths: RwLock<Paths>,
    pub(crate) checker: Arc<Checker>,
    pub(crate) workers: Workers,
}

/// The processes of the readers.
#[derive(Debug, Default)]
pub(crate) struct Workers(Mutex<BTreeMap<usize, (Pid, Status)>>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Status {
    Running,
    /// The result of its current read is ignored.
    Killed,
}

impl Workers {
    fn all(&self) -> MutexGuard<'_, BTreeMap<usize, (Pid, Status)>> {
        lock(&self.0)
    }

    /// Sends SIGURG, which is ignored until the handler is installed, to every reader; returns their number.
    pub(crate) fn signal_all(&self) -> usize {
        self.all()
            .values()
            .filter(|(pid, _)| kill(*pid, Signal::SIGURG).is_ok())
            .count()
    }

    /// Kills a reader's process, which is then restarted. Returns false if it has none.
    pub(crate) fn kill(&self, reader: usize) -> bool {
        self.all().get_mut(&reader).is_some_and(|(pid, fate)| {
            *fate = Status::Killed;
            kill(*pid, Signal::SIGKILL).is_ok()
        })
    }
}

/// The running readers. They stop when dropped.
#[derive(Debug)]
pub(crate) struct Readers {
    stop: Arc<AtomicBool>,
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Readers {
    pub(crate) const COUNT: usize = READ_MODES.len();

    /// Starts the readers, with their script in `dir`.
    pub(crate) fn start(shared: &Arc<Shared>, dir: &Path, seed: u64) -> Result<Self> {
        let script = dir.join("reader.py");
        std::fs::write(&script, include_str!("reader.py"))?;
        let stop = Arc::new(AtomicBool::new(false));
        let mut readers = Self {
            stop: Arc::clone(&stop),
            shared: Arc::clone(shared),
            threads: Vec::new(),
        };
        for (number, read_mode) in READ_MODES.into_iter().enumerate() {
            let reader = Reader {
                number,
                read_mode,
                shared: Arc::clone(shared),
                rng: Rng::new(seed ^ (number as u64 + 1)),
                script: script.clone(),
                worker: None,
            };
            let stop = Arc::clone(&stop);
            readers.threads.push(std::thread::spawn(move || reader.run_loop(&stop)));
        }
        Ok(readers)
    }
}

impl Drop for Readers {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        std::thread::sleep(Duration::from_millis(500));
        // Includes readers that hang.
        for reader in 0..Self::COUNT {
            self.shared.workers.kill(reader);
        }
        // A thread that hangs permanently ends with this process.
        let begin = Instant::now();
        while begin.elapsed() < LIMIT && !self.threads.iter().all(JoinHandle::is_finished) {
            std::thread::sleep(Duration::from_millis(10));
        }
        for thread in self.threads.drain(..).filter(JoinHandle::is_finished) {
            drop(thread.join());
        }
    }
}

struct Reader {
    number: usize,
    read_mode: ReadMode,
    shared: Arc<Shared>,
    rng: Rng,
    script: PathBuf,
    worker: Option<Worker>,
}

struct Worker {
    child: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
}

impl Reader {
    fn run_loop(mut self, stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) {
            let at = self.choose();
            self.shared.checker.begin_read(self.number, self.read_mode, at);
            let ended = match self.read(at) {
                Ok(ended) => ended,
                Err(error) => Outcome::Failed(format!("{error:#}")),
            };
            if !stop.load(Ordering::Relaxed) {
                self.shared.checker.end_read(self.number, ended);
            }
            std::thread::sleep(PAUSE);
        }
        if let Some(mut worker) = self.worker.take() {
            drop(worker.child.kill());
            drop(worker.child.wait());
        }
    }

    /// Picks a file: one that failed and was not read since, or else with even odds the one that other readers pick
    /// now.
    fn choose(&mut self) -> usize {
        let files = &self.shared.files;
        let fits = |at: &usize| self.read_mode != ReadMode::Exec || files[*at].output.is_some();
        let broken: Vec<usize> = self.shared.checker.broken().into_iter().filter(fits).collect();
        if !broken.is_empty() {
            return *self.rng.pick(&broken);
        }
        let all: Vec<usize> = (0..files.len()).filter(fits).collect();
        if self.rng.below(2) == 0 {
            let tick = self.shared.checker.age().as_millis() / 150;
            return all[usize::try_from(Rng::new(tick as u64).below(all.len() as u64)).unwrap_or(0)];
        }
        *self.rng.pick(&all)
    }

    fn read(&mut self, at: usize) -> Result<Outcome> {
        let file = &self.shared.files[at];
        let path = {
            let paths = self.shared.paths.read().expect("no writer panics");
            if self.read_mode == ReadMode::Direct {
                &paths.rafs
            } else {
                &paths.overlay
            }
            .join(&file.path)
        };
        let mut worker = match self.worker.take() {
            Some(worker) => worker,
            None => {
                let worker = Worker::start(&self.script)?;
                self.shared
                    .workers
                    .all()
                    .insert(self.number, (worker.pid(), Status::Running));
                worker
            }
        };
        let answer = worker.request(self.read_mode, &path);
        let Ok(answer) = answer else {
            // A failed read of a mapped page kills the reader with SIGBUS.
            drop(worker.child.kill());
            // A killed reader exits only when its read has been answered.
            let status = worker.child.wait()?;
            let fate = self.shared.workers.all().remove(&self.number);
            return Ok(match fate {
                Some((_, Status::Killed)) => Outcome::Killed,
                _ => Outcome::Failed(format!("the reader exited with {status}")),
            });
        };
        self.worker = Some(worker);
        let wanted = if self.read_mode == ReadMode::Exec {
            file.output.as_deref().unwrap_or_default()
        } else {
            &file.sum
        };
        Ok(match answer.split_at_checked(2) {
            Some(("= ", sum)) if sum == wanted => Outcome::Correct,
            Some(("= ", sum)) => Outcome::Wrong(format!("{} gave {sum:?}, not {wanted:?}", path.display())),
            Some(("! ", error)) => Outcome::Failed(error.to_owned()),
            _ => Outcome::Failed(format!("unexpected reader output {answer:?}")),
        })
    }
}

impl Worker {
    fn start(script: &Path) -> Result<Self> {
        let mut command = Command::new(program("python3").context("python3 is not installed")?);
        command
            .arg("-I")
            .arg(script)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut child = command.spawn().context("starting a reader")?;
        let stdin = child.stdin.take().context("a reader has an input")?;
        let stdout = BufReader::new(child.stdout.take().context("a reader has an output")?);
        Ok(Self { child, stdin, stdout })
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(i32::try_from(self.child.id()).expect("process ids fit an i32"))
    }

    /// Returns the reader's response; fails if it has died.
    fn request(&mut self, read_mode: ReadMode, path: &Path) -> Result<String> {
        writeln!(self.stdin, "{} {}", read_mode.word(), path.display())?;
        let mut answer = String::new();
        self.stdout.read_line(&mut answer)?;
        anyhow::ensure!(answer.ends_with('\n'), "the reader exited");
        Ok(answer.trim_end().to_owned())
    }
}

/// A read in flight.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InflightRead {
    pub(crate) read_mode: ReadMode,
    pub(crate) file: usize,
    pub(crate) began: Instant,
}
