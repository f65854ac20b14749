//! Memory usage of running processes, from `/proc`.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

/// A memory statistic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Memory {
    /// Peak resident memory, including the pages of the binary.
    Peak,
    /// Current anonymous memory: heap and stacks.
    Anonymous,
}

/// Returns a statistic in bytes; `None` if the process has exited.
pub fn memory_usage(pid: u32, which: Memory) -> Option<u64> {
    let name = match which {
        Memory::Peak => "VmHWM:",
        Memory::Anonymous => "RssAnon:",
    };
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kilobytes = status
        .lines()
        .find_map(|line| line.strip_prefix(name)?.trim().strip_suffix(" kB"))?;
    Some(kilobytes.trim().parse::<u64>().ok()? * 1024)
}

/// Runs a command and returns its peak anonymous memory in bytes, sampled every 10 ms.
pub fn peak_anonymous(command: &mut Command) -> Result<u64> {
    let quiet = command.stdin(Stdio::null()).stdout(Stdio::null());
    let mut child = quiet
        .spawn()
        .with_context(|| format!("starting {}", quiet.get_program().display()))?;
    let mut peak = 0;
    let status = loop {
        peak = peak.max(memory_usage(child.id(), Memory::Anonymous).unwrap_or(0));
        if let Some(status) = child.try_wait()? {
            break status;
        }
        // The interval between two samples.
        std::thread::sleep(Duration::from_millis(10));
    };
    ensure!(status.success(), "{command:?} ended with {status}");
    ensure!(peak > 0, "could not sample the memory of {command:?}");
    Ok(peak)
}
