//! Waits until programs have settled, which means that they have no background work left.
//!
//! Work that a periodic timer starts is seen only once it has begun. A test waits for its first effect, and settles
//! afterwards.

use std::os::unix::net::UnixStream;
use std::path::Path;
use std::{fs, io};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::sources::answer::Answer;
use crate::wait;

pub(crate) const ROUTE: &str = "/api/v1/jobs";

/// Waits for a moment at which none of the programs has a job. Giving up names the jobs that still run.
pub fn settle(mut reports: impl FnMut() -> Result<Vec<Value>>) -> Result<()> {
    let mut last = Vec::new();
    let waited = wait::until("the end of all background work", || {
        last = reports()?;
        let are_idle = last.iter().all(|report| report["running"] == json!({}));
        // A program may hand work to one that was asked before it. That one's count of starts has then risen.
        anyhow::Ok(are_idle && reports()? == last)
    });
    waited.with_context(|| format!("the last jobs were {}", Value::from(last)))
}

/// Returns the report of the nydusd or snapshotter at `socket`.
pub fn of_socket(socket: &Path) -> Result<Value> {
    let stream = UnixStream::connect(socket).with_context(|| format!("connecting to {}", socket.display()))?;
    stream.set_read_timeout(Some(wait::PATIENCE))?;
    parse(&Answer::over(stream, "GET", "localhost", ROUTE, &[])?)
}

/// Returns the reports of the snapshotter with this `root`, and of its running nydusd daemons.
pub fn of_snapshotter(root: &Path) -> Result<Vec<Value>> {
    let sockets = root.join("socket");
    let mut reports = vec![of_socket(&sockets.join("own.sock"))?];
    for entry in fs::read_dir(sockets)? {
        match of_socket(&entry?.path().join("api.sock")) {
            Ok(report) => reports.push(report),
            // Starting or stopping a daemon is a job of the snapshotter.
            Err(error) if error.downcast_ref().is_some_and(is_no_daemon) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(reports)
}

fn is_no_daemon(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, NotADirectory, NotFound, UnexpectedEof};
    matches!(
        error.kind(),
        NotFound | NotADirectory | ConnectionRefused | ConnectionReset | BrokenPipe | UnexpectedEof
    )
}

pub(crate) fn parse(answer: &Answer) -> Result<Value> {
    ensure!(answer.status == 200, "{ROUTE} answered {answer:?}");
    Ok(serde_json::from_slice(&answer.body)?)
}
