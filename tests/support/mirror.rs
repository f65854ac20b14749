//! Runs `nydus-p2p` as a process.

mod config;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

use anyhow::{Context as _, Result, ensure};
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde_json::Value;

pub use self::config::Config;
use crate::jobs;
use crate::metrics::Metrics;
use crate::process::Process;
use crate::sources::answer::Answer;
use crate::wait::{self, Outcome};

const READY: &str = "nydus-p2p is ready";

/// A mirror with `p2p.toml` and `p2p.log` in a directory of the caller. Dropping it kills the process.
///
/// The addresses are those of its last start, as `host:port`.
#[derive(Debug, Default)]
pub struct Mirror {
    /// The address for clients.
    pub listen: String,
    /// The address of `/healthy`.
    pub health_listen: String,
    /// The address of `/metrics`.
    pub metrics_listen: String,
    /// The address for peers; empty outside a cluster.
    pub swarm: String,
    dir: PathBuf,
    command: Option<Command>,
    process: Option<Process>,
}

impl Mirror {
    /// Configures a mirror and [runs](Self::run) it.
    pub fn start(command: Command, dir: &Path, config: &Config) -> Result<Self> {
        let mut mirror = Self::prepare(dir, config)?;
        mirror.run(command)?;
        Ok(mirror)
    }

    /// Configures a mirror without starting it.
    pub fn prepare(dir: &Path, config: &Config) -> Result<Self> {
        let mut mirror = Self::default();
        mirror.dir = dir.to_owned();
        fs::create_dir_all(dir)?;
        fs::write(mirror.config_file(), config.install(dir)?)?;
        Ok(mirror)
    }

    /// Returns the path of its configuration.
    pub fn config_file(&self) -> PathBuf {
        self.dir.join("p2p.toml")
    }

    /// Replaces `part` of the configuration for the next start.
    pub fn edit(&self, part: &str, instead: &str) -> Result<()> {
        let text = fs::read_to_string(self.config_file())?;
        ensure!(text.contains(part), "{part:?} is not in:\n{text}");
        Ok(fs::write(self.config_file(), text.replace(part, instead))?)
    }

    /// [Restarts](Self::restart) it as `command --config FILE`. A wrapper such as `prlimit` or `nsenter` must exec the
    /// program.
    pub fn run(&mut self, mut command: Command) -> Result<()> {
        command.arg("--config").arg(self.config_file());
        self.command = Some(command);
        self.restart()
    }

    /// Kills it if it runs, starts the last command, and waits until it is ready.
    pub fn restart(&mut self) -> Result<()> {
        self.crash()?;
        let log = self.log_file();
        let earlier = self.log().len();
        let command = self.command.as_mut().context("the mirror has never run")?;
        let mut process = Process::spawn("nydus-p2p", command, &log)?;
        let ready_line = || {
            let log = self.log();
            let mut lines = log.get(earlier..)?.split_inclusive('\n');
            lines
                .find(|line| line.contains(READY) && line.ends_with('\n'))
                .map(str::to_owned)
        };
        // Benches time the start.
        let line = wait::promptly(READY, || process.poll(ready_line)).with_context(|| process.tail())?;
        self.process = Some(process);
        self.listen = field(&line, "listen")?;
        self.health_listen = field(&line, "health")?;
        self.metrics_listen = field(&line, "metrics")?;
        self.swarm = field(&line, "swarm")?;
        Ok(())
    }

    /// Sends `signal` and waits for its end.
    pub fn end(&mut self, signal: Signal) -> Result<ExitStatus> {
        self.process.take().context("the mirror does not run")?.end(signal)
    }

    /// Ends it with SIGTERM.
    pub fn stop(&mut self) -> Result<()> {
        self.end(Signal::SIGTERM).map(drop)
    }

    /// Kills it if it runs.
    pub fn crash(&mut self) -> Result<()> {
        Ok(self.process.take().map_or(Ok(()), |mut process| process.crash())?)
    }

    /// Returns whether it runs.
    pub fn is_running(&mut self) -> bool {
        self.process.as_mut().is_some_and(Process::is_running)
    }

    /// Returns its process id.
    ///
    /// # Panics
    ///
    /// If it has been stopped, or has never run.
    pub fn pid(&self) -> Pid {
        self.process.as_ref().expect("the mirror runs").pid()
    }

    /// Returns the output of all its starts.
    pub fn log(&self) -> String {
        fs::read_to_string(self.log_file()).unwrap_or_default()
    }

    /// Returns the URL for clients.
    pub fn url(&self) -> String {
        format!("http://{}", self.listen)
    }

    /// Requests `path` as a client. Each of `headers` is a line without its end.
    pub fn get(&self, path: &str, headers: &[&str]) -> Result<Answer> {
        self.ask(&self.listen, "GET", path, headers)
    }

    /// Sends a request to one of its addresses, from its network namespace.
    pub fn ask(&self, address: &str, method: &str, path: &str, headers: &[&str]) -> Result<Answer> {
        let url = format!("http://{address}{path}");
        let send = || Answer::to(method, &url, headers).with_context(|| format!("{method} {url}"));
        let process = self.process.as_ref().context("the mirror does not run")?;
        let network = format!("/proc/{}/ns/net", process.pid());
        if fs::read_link(&network).context("the mirror has ended")? == fs::read_link("/proc/thread-self/ns/net")? {
            return send();
        }
        let send_inside = || {
            setns(File::open(&network)?, CloneFlags::CLONE_NEWNET)?;
            send()
        };
        std::thread::scope(|scope| scope.spawn(send_inside).join())
            .ok()
            .context("the request panicked")?
    }

    /// Scrapes it.
    pub fn metrics(&self) -> Result<Metrics> {
        let answer = self.ask(&self.metrics_listen, "GET", "/metrics", &[])?;
        ensure!(
            answer.status == 200 && answer.is_complete,
            "/metrics answered {answer:?}"
        );
        Metrics::parse(&answer.text())
    }

    /// Scrapes it for one [count](Metrics::count).
    pub fn metric(&self, selector: &str) -> Result<u64> {
        Ok(self.metrics()?.count(selector))
    }

    /// Returns its report for [`jobs::settle`].
    pub fn jobs(&self) -> Result<Value> {
        jobs::parse(&self.ask(&self.metrics_listen, "GET", jobs::ROUTE, &[])?)
    }

    /// Waits until it has no background work.
    pub fn settle(&self) -> Result<()> {
        jobs::settle(|| Ok(vec![self.jobs()?]))
    }

    /// Like [`wait::until`], with the end of the log in its error.
    pub fn until<O: Outcome>(&self, what: &str, condition: impl FnMut() -> O) -> Result<O::Found> {
        wait::until(what, condition).with_context(|| self.process.as_ref().map_or_else(|| self.log(), Process::tail))
    }

    /// Waits until a metric has this value.
    pub fn wait_for_metric(&self, selector: &str, value: u64) -> Result<()> {
        self.until(&format!("{selector} to be {value}"), || {
            self.metric(selector).map(|found| found == value)
        })
    }

    /// Waits until it counts exactly this many members, itself included.
    pub fn wait_for_members(&self, count: usize) -> Result<()> {
        self.wait_for_metric("nydus_p2p_swarm_members", count as u64)
    }

    /// Waits for a line of the log that contains all `words`.
    pub fn wait_for_log(&self, words: &[&str]) -> Result<()> {
        let is_logged = || {
            self.log()
                .lines()
                .any(|line| words.iter().all(|word| line.contains(word)))
        };
        self.until(&format!("{words:?} in the log"), is_logged)
    }

    fn log_file(&self) -> PathBuf {
        self.dir.join("p2p.log")
    }
}

impl Drop for Mirror {
    #[expect(clippy::print_stdout, reason = "the test runner shows it")]
    fn drop(&mut self) {
        if let Some(process) = self.process.as_ref().filter(|_| std::thread::panicking()) {
            println!("--- {} {}", self.swarm, process.tail());
        }
        if let Err(error) = self.crash() {
            println!("could not kill the mirror in {}: {error}", self.dir.display());
        }
    }
}

/// Returns the value of `key="value"` in a line of the log.
fn field(line: &str, key: &str) -> Result<String> {
    let value = line
        .split_once(&format!(" {key}=\""))
        .and_then(|(_, rest)| rest.split('"').next());
    value
        .map(str::to_owned)
        .with_context(|| format!("{line:?} has no {key}"))
}
