//! Detects whether a reader has a fatal signal pending.
//!
//! The kernel interrupts a request only for the first signal, of any kind, and never interrupts read-ahead. A read from
//! a local disk ends only for a fatal signal. To match that, the reader's pending signals are polled.

use nix::sys::signal::Signal;
use nydus_host::processes::{Process, Status};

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
    status(thread).as_ref().map(has_fatal_signal)
}

/// Returns whether a thread sleeps although it has a fatal signal. Only SIGKILL wakes one that waits for a page.
pub(super) fn sleeps_dying(thread: u32) -> bool {
    status(thread).is_some_and(|status| status.state.starts_with('D') && has_fatal_signal(&status))
}

fn status(thread: u32) -> Option<Status> {
    // In the `/proc` of another PID namespace the id belongs to a different thread.
    Process::own()
        .ok()
        .filter(|own| own.pid().cast_unsigned() == std::process::id())?;
    Process::of(thread.cast_signed()).ok()?.status().ok()
}

/// Checking SIGKILL is not enough: the kernel adds it for another fatal signal only if that dumps no core and is the
/// first one pending.
fn has_fatal_signal(status: &Status) -> bool {
    let bit = |signal: Signal| 1 << (signal as u32 - 1);
    let pending = status.sigpnd | status.shdpnd;
    if status.tracerpid != 0 {
        // A debugger may discard any other signal.
        return pending & bit(Signal::SIGKILL) != 0;
    }
    let survived = status.sigblk | status.sigign | status.sigcgt | HARMLESS.map(bit).iter().sum::<u64>();
    pending & !survived != 0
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
        let table: [([u64; 4], bool); 8] = [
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
            let mut status = status(std::process::id()).unwrap();
            (status.shdpnd, status.sigblk, status.sigcgt) = (pending, blocked, caught);
            (status.tracerpid, status.sigign) = (tracer.try_into().unwrap(), 0);
            assert_eq!(has_fatal_signal(&status), fatal, "{status:?}");
        }
        assert_eq!((is_dying(std::process::id()), is_dying(0)), (Some(false), None));
    }
}
