//! The programs that a holder starts: what each can take over, and whether a process runs it.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nydus_registry::input;

use super::{LAYOUT_FLAG, VARIABLE};
use crate::fuse::requests::LAYOUT;

/// How long a program may take to say what it can take over.
const ANSWER: Duration = Duration::from_secs(5);

/// A nydusd that is open, so that it can be started when its file is gone.
#[derive(Debug)]
pub(super) struct Program {
    pub(super) file: File,
    /// Whether it looks at all slots, or only at those of layout 1.
    pub(super) extended: bool,
}

impl Program {
    /// Opens a program, provided that it can take over a connection of `layout`. Blocks while it is asked.
    pub(super) fn open(path: &Path, layout: u64) -> io::Result<Self> {
        let named = |error: io::Error| io::Error::other(format!("{}: {error}", path.display()));
        let tried = input::run(Command::new(path).args([LAYOUT_FLAG, "all"]).env_remove(VARIABLE), &[], ANSWER)
            .map_err(named)?;
        let said = String::from_utf8_lossy(&tried.stdout);
        let knows = |layout: u64| said.split_whitespace().any(|known| known == format!("{layout:#x}"));
        if !tried.status.success() || !knows(layout) {
            return Err(io::Error::other(format!(
                "{} cannot take over from the running nydusd: stop its containers and nydusd first, as by a reboot",
                path.display()
            )));
        }
        Ok(Self { file: File::open(path).map_err(named)?, extended: knows(LAYOUT) })
    }
}

/// Returns whether a process runs the program at `path`, or a copy of it. A version says too little: two builds of one commit share it.
///
/// # Errors
/// When the process has ended, or one of the programs cannot be read.
pub fn runs(pid: i32, path: &Path) -> io::Result<bool> {
    let (running, installed) = (File::open(format!("/proc/{pid}/exe"))?, File::open(path)?);
    let (one, other) = (running.metadata()?, installed.metadata()?);
    if (one.dev(), one.ino()) == (other.dev(), other.ino()) || one.len() != other.len() {
        return Ok(one.len() == other.len());
    }
    let [mut running, mut installed] = [running, installed].map(|file| BufReader::with_capacity(256 << 10, file));
    loop {
        let (one, other) = (running.fill_buf()?, installed.fill_buf()?);
        let common = one.len().min(other.len());
        if common == 0 || one[..common] != other[..common] {
            return Ok(one.is_empty() && other.is_empty());
        }
        running.consume(common);
        installed.consume(common);
    }
}
