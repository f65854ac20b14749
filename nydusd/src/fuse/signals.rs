//! Detects whether a reader has a fatal signal pending.
//!
//! The kernel interrupts a request only for the first signal, of any kind, and never interrupts read-ahead. A read from
//! a local disk ends only for a fatal signal. To match that, the reader's pending signals are polled.

use nix::sys::signal::Signal;

/// Signals whose default action leaves the process alive.
const HARMLESS: [Signal; 8] = [
    Signal::SIGCHLD,
    Signal::SIGCONT,
    Signal::SIGSTOP,
    Signal::SIGTSTP,
    Signal::SIGTTIN,
    Signal::SIGTTOU,
    Signal::SIGURG,
    Signal::SIGWINCH,
];

/// Returns whether the thread dies once its read returns; `None` if it is not visible. The kernel sends 0 for a thread
/// outside nydusd's PID namespace.
pub(super) fn is_dying(thread: u32) -> Option<bool> {
    has_fatal_signal(&status(thread)?)
}

/// Returns whether a thread sleeps although it has a fatal signal. Only SIGKILL wakes one that waits for a page.
pub(super) fn sleeps_dying(thread: u32) -> bool {
    status(thread).is_some_and(|status| status.contains("\nState:\tD") && has_fatal_signal(&status) == Some(true))
}

fn status(thread: u32) -> Option<String> {
    // In the `/proc` of another PID namespace the id belongs to a different thread.
    std::fs::read_link("/proc/self")
        .ok()
        .filter(|own| *own.as_os_str() == *std::process::id().to_string())?;
    // The thread's name need not be UTF-8.
    let status = std::fs::read(format!("/proc/{thread}/status")).ok()?;
    Some(String::from_utf8_lossy(&status).into_owned())
}

/// Checking SIGKILL is not enough: the kernel adds it for another fatal signal only if that dumps no core and is the
/// first one pending.
fn has_fatal_signal(status: &str) -> Option<bool> {
    let field = |name: &str| {
        let value = status.lines().find_map(|line| line.strip_prefix(name))?;
        u128::from_str_radix(value.trim(), 16).ok()
    };
    let bit = |signal: Signal| 1 << (signal as u32 - 1);
    let pending = field("SigPnd:")? | field("ShdPnd:")?;
    if field("TracerPid:")? != 0 {
        // A debugger may discard any other signal.
        return Some(pending & bit(Signal::SIGKILL) != 0);
    }
    let survived = field("SigBlk:")? | field("SigIgn:")? | field("SigCgt:")? | HARMLESS.map(bit).iter().sum::<u128>();
    Some(pending & !survived != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_fatal_signals_count() {
        let alarm = 1 << 13;
        let term = 1 << 14;
        let kill = 1 << 8;
        let child = 1 << 16;
        // Pending, blocked, caught, tracer.
        let table: [([u32; 4], bool); 8] = [
            ([0, 0, 0, 0], false),
            ([alarm, 0, alarm, 0], false),
            ([child, 0, 0, 0], false),
            ([term, term, 0, 0], false),
            ([term, 0, 0, 7], false),
            ([alarm | term, 0, alarm, 0], true),
            ([alarm | kill, 0, alarm, 0], true),
            ([kill, 0, 0, 7], true),
        ];
        for ([pending, blocked, caught, tracer], fatal) in table {
            let status = format!(
                "TracerPid:\t{tracer}\nSigPnd:\t0\nShdPnd:\t{pending:016x}\nSigBlk:\t{blocked:x}\nSigIgn:\t0\nSigCgt:\t{caught:x}\n"
            );
            assert_eq!(has_fatal_signal(&status), Some(fatal), "{status}");
        }
        assert_eq!((is_dying(std::process::id()), is_dying(0)), (Some(false), None));
    }
}
