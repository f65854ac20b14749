//! Pulls and runs images with nerdctl if it is installed, and through CRI otherwise.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::node::containerd::Containerd;
use crate::node::cri::Cri;
use crate::node::nerdctl::Nerdctl;

/// A client of one containerd.
#[derive(Debug)]
pub struct Runner {
    client: Client,
    snapshotter: &'static str,
    interrupted: Arc<AtomicBool>,
}

#[derive(Debug)]
enum Client {
    Nerdctl(Nerdctl),
    Cri(Cri),
}

impl Runner {
    /// Connects to a containerd. Running commands are killed when `interrupted` becomes true.
    pub async fn new(
        containerd: &Containerd,
        snapshotter: &'static str,
        logs: &Path,
        interrupted: &Arc<AtomicBool>,
    ) -> Result<Self> {
        let client = match Nerdctl::find(containerd) {
            Some(nerdctl) => Client::Nerdctl(nerdctl),
            None => Client::Cri(Cri::connect(&containerd.socket, logs).await?),
        };
        Ok(Self {
            client,
            snapshotter,
            interrupted: Arc::clone(interrupted),
        })
    }

    /// Returns the client's display name.
    pub fn name(&self) -> &'static str {
        match self.client {
            Client::Nerdctl(_) => "nerdctl",
            Client::Cri(_) => "CRI (nerdctl is not on PATH)",
        }
    }

    /// Pulls the pause image, so that no measurement includes it.
    pub async fn warm_up(&self, pause: &str) -> Result<()> {
        match &self.client {
            Client::Nerdctl(_) => Ok(()),
            Client::Cri(cri) => cri.pull(pause).await,
        }
    }

    /// Pulls an image.
    pub async fn pull(&self, image: &str) -> Result<()> {
        match &self.client {
            Client::Nerdctl(nerdctl) => {
                let command = nerdctl.command(self.snapshotter, &["pull", "--quiet", image]);
                run(command, &self.interrupted).map(drop)
            }
            Client::Cri(cri) => cri.pull(image).await,
        }
    }

    /// Creates and runs a container, and returns the duration of both steps.
    pub async fn time(&self, image: &str, command: &[String]) -> Result<RunTimes> {
        let command: Vec<&str> = command.iter().map(String::as_str).collect();
        let name = format!(
            "time-{}",
            std::time::UNIX_EPOCH
                .elapsed()
                .context("the clock is before 1970")?
                .as_nanos()
        );
        let begin = Instant::now();
        match &self.client {
            Client::Nerdctl(nerdctl) => {
                let run = |words: &[&str]| run(nerdctl.command(self.snapshotter, words), &self.interrupted);
                let mut words = vec!["create", "--name", &name, "--net", "host", "--pull", "never", image];
                words.extend(&command);
                run(&words)?;
                let create = begin.elapsed();
                run(&["start", "--attach", &name])?;
                let run_time = begin.elapsed() - create;
                run(&["rm", &name])?;
                Ok(RunTimes { create, run_time })
            }
            Client::Cri(cri) => {
                let container = cri.create(&name, image, &command).await?;
                let create = begin.elapsed();
                cri.launch(&container).await?;
                let ended = cri.wait(&container, Duration::from_secs(120)).await;
                let run_time = begin.elapsed() - create;
                cri.remove(container).await?;
                let ended = ended?;
                ensure!(
                    ended.code == 0,
                    "{command:?} ended with {}:\n{}",
                    ended.code,
                    ended.output
                );
                Ok(RunTimes { create, run_time })
            }
        }
    }

    /// Runs a command in a container and returns its output.
    pub async fn run(&self, image: &str, command: &[String]) -> Result<String> {
        let command: Vec<&str> = command.iter().map(String::as_str).collect();
        match &self.client {
            Client::Nerdctl(nerdctl) => {
                let mut words = vec!["run", "--rm", "--net", "host", "--pull", "never", image];
                words.extend(&command);
                run(nerdctl.command(self.snapshotter, &words), &self.interrupted)
            }
            Client::Cri(cri) => {
                let name = format!(
                    "run-{}",
                    std::time::UNIX_EPOCH
                        .elapsed()
                        .context("the clock is before 1970")?
                        .as_nanos()
                );
                let ended = cri.run(&name, image, &command).await?;
                ensure!(
                    ended.code == 0,
                    "{command:?} ended with {}:\n{}",
                    ended.code,
                    ended.output
                );
                Ok(ended.output)
            }
        }
    }
}

/// The durations of a container run.
#[derive(Debug, Clone, Copy)]
pub struct RunTimes {
    /// Creating the container.
    pub create: Duration,
    /// From its start until its command exits.
    pub run_time: Duration,
}

/// Runs a command with inherited output.
pub fn run_visibly(mut command: Command, interrupted: &AtomicBool) -> Result<()> {
    command.stdin(Stdio::null());
    wait(command, interrupted).map(drop)
}

fn run(mut command: Command, interrupted: &AtomicBool) -> Result<String> {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    wait(command, interrupted)
}

/// Waits for a command, and kills it when the user interrupts.
fn wait(mut command: Command, interrupted: &AtomicBool) -> Result<String> {
    let mut child = command
        .spawn()
        .with_context(|| format!("starting {:?}", command.get_program()))?;
    while child.try_wait()?.is_none() {
        if interrupted.load(Ordering::Relaxed) {
            child.kill()?;
            child.wait()?;
            bail!("interrupted");
        }
        // The command is timed, and a pull over a slow link has no limit.
        std::thread::sleep(Duration::from_millis(2));
    }
    let output = child.wait_with_output()?;
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    ensure!(
        output.status.success(),
        "{command:?} ended with {}:\n{printed}{}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(printed)
}
