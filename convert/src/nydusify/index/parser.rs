//! The other side of the sandbox: the indexer's container that parses tenants' layers.
//!
//! A crafted layer might take over the process that parses it. So each job has a process of its own, and nothing that
//! this has started or written is left when the next job begins.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{self, Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nix::errno::Errno;
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use nydus_host::input::if_exists;
use nydus_host::text;
use nydus_rafs::Digest;

use super::sandbox::{self, CONTROL_SOCKET, JOB_SOCKET, Job, OUT_OF_ROOM, POLL, Reply};
use super::startup;
use crate::image::index::published::{Pass, needs_recompression};
use crate::image::index::{Source, limit_process};

const RECONNECT_PAUSE: Duration = Duration::from_millis(250);

/// Serves the signer whose sockets are in `sockets`, and runs `job` for each of its jobs, in a new directory below
/// `work_dir`. Returns only with an error.
///
/// # Errors
///
/// If it cannot clean up after a job.
pub fn serve(sockets: &Path, work_dir: &Path, job: &mut Command) -> Result<()> {
    // The jobs have the same user, and could otherwise trace this process.
    nix::sys::prctl::set_dumpable(false).context("protecting this process")?;
    loop {
        // The signer listens only while it waits for a parser.
        let Ok(mut control) = UnixStream::connect(sockets.join(CONTROL_SOCKET)) else {
            std::thread::sleep(RECONNECT_PAUSE);
            continue;
        };
        while let Ok(limit) = sandbox::receive(&mut control) {
            let scratch = work_dir.join("job");
            remove(&scratch)?;
            fs::create_dir_all(&scratch).with_context(|| format!("creating {}", scratch.display()))?;
            let ending = run(job.current_dir(&scratch), sockets, limit, &control)?;
            end_all_others()?;
            remove(&scratch)?;
            if let Err(error) = sandbox::send(&mut control, &ending) {
                tracing::warn!("the signer is gone: {error:#}");
            }
        }
    }
}

fn remove(scratch: &Path) -> Result<()> {
    if_exists(fs::remove_dir_all(scratch))
        .map(drop)
        .with_context(|| format!("removing {}", scratch.display()))
}

/// Runs one job. Returns how its process has ended, unless it has succeeded.
fn run(job: &mut Command, sockets: &Path, limit: Duration, control: &UnixStream) -> Result<Option<String>> {
    let stream = UnixStream::connect(sockets.join(JOB_SOCKET)).context("connecting to the signer")?;
    let spawned = job.stdin(OwnedFd::from(stream)).spawn();
    // The command would keep the connection open.
    job.stdin(process::Stdio::null());
    wait(spawned.context("starting a job")?, limit, control)
}

fn wait(mut child: Child, limit: Duration, control: &UnixStream) -> Result<Option<String>> {
    let began = Instant::now();
    loop {
        if let Some(status) = child.try_wait()? {
            if status.signal() == Some(Signal::SIGXFSZ as i32) {
                return Ok(Some(OUT_OF_ROOM.to_owned()));
            }
            return Ok((!status.success()).then(|| format!("has ended with {status}; it may lack memory")));
        }
        if began.elapsed() > limit || sandbox::is_closed(control)? {
            child.kill()?;
            child.wait()?;
            return Ok(Some(format!("has not finished within {} s", limit.as_secs())));
        }
        std::thread::sleep(POLL);
    }
}

/// Kills every other process of the container. Elsewhere than as its first process, this does nothing.
fn end_all_others() -> Result<()> {
    if process::id() != 1 {
        return Ok(());
    }
    loop {
        match kill(Pid::from_raw(-1), Signal::SIGKILL) {
            Err(Errno::ESRCH) => return Ok(()),
            killed => killed.context("ending the processes of a job")?,
        }
        while waitpid(None, Some(WaitPidFlag::WNOHANG)).is_ok_and(|status| status != WaitStatus::StillAlive) {}
        std::thread::sleep(POLL);
    }
}

/// Does the job of the connection on standard input, in the current directory.
///
/// # Errors
///
/// If the connection fails.
pub fn do_job() -> Result<()> {
    limit_process(false)?;
    let mut stream = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let job = sandbox::receive(&mut stream)?;
    let Err(error) = answer(job, &mut stream) else {
        return Ok(());
    };
    let reply = match needs_recompression(&error) {
        Some(_) => Reply::Unseekable,
        None => Reply::Failed(text::report(&*error)),
    };
    sandbox::send(&mut stream, &reply)
}

fn answer(job: Job, stream: &mut UnixStream) -> Result<()> {
    match job {
        Job::Index {
            digest,
            size,
            compression,
            recompresses,
            room,
        } => {
            // The signal of that limit would otherwise leave a core dump on the node.
            nix::sys::prctl::set_dumpable(false)?;
            setrlimit(Resource::RLIMIT_FSIZE, room, room)?;
            let pass = Pass {
                digest: Digest(digest),
                size,
                compression,
                recompresses,
                index: Path::new("index"),
                chunks: &File::create("chunks")?,
            };
            let statement = pass.run(&mut *stream);
            // The signer listens only after it has sent the whole layer.
            io::copy(stream, &mut io::sink())?;
            let diff_id = statement?.diff_id.0;
            sandbox::send(stream, &Reply::Indexed { diff_id })?;
            sandbox::send_path(stream, pass.index)?;
            sandbox::send_path(stream, Path::new("chunks"))
        }
        Job::Merge { layers, question } => {
            let mut sources = Vec::new();
            for (layer, diff_id) in layers {
                let layer = Digest(layer);
                let path = layer.to_string().into();
                sandbox::receive_file(stream, u64::MAX, &mut File::create(&path)?)?;
                let diff_id = Digest(diff_id);
                sources.push(Source { layer, diff_id, path });
            }
            let mut read = |Digest(blob), std::ops::Range { start, end }| {
                sandbox::send(stream, &Reply::Read { blob, start, end })?;
                let mut bytes = Vec::new();
                sandbox::receive_file(stream, startup::BLOCK, &mut bytes)?;
                Ok(bytes.into())
            };
            let prediction = startup::merge_and_predict(&sources, question.as_ref(), Path::new("."), &mut read)?;
            sandbox::send(stream, &Reply::Merged(prediction))
        }
    }
}
