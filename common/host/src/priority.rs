//! CPU priority of threads.

#![expect(unsafe_code, reason = "priorities of threads are set through the C library")]

use nix::libc;

/// A thread that is this much nicer gets a tenth of a competing thread's CPU time, and all idle time.
const NICE_INCREMENT: libc::c_int = 10;

/// Permanently lowers the priority of the calling thread.
pub fn lower_thread_priority() {
    // SAFETY: `nice` takes an integer and no pointer. Linux applies it to the calling thread only, and a failure has no
    // effect.
    unsafe {
        libc::nice(NICE_INCREMENT);
    }
}

/// Runs `work` on a new thread of lower priority, and waits for it. Without a privilege, a thread could not get its own
/// priority back. If no thread can be started, `work` runs on this one.
pub fn at_low_priority(mut work: impl FnMut() + Send) {
    let has_run = std::thread::scope(|scope| {
        let lowered = || {
            lower_thread_priority();
            work();
        };
        std::thread::Builder::new().spawn_scoped(scope, lowered).is_ok()
    });
    if !has_run {
        work();
    }
}

/// Lets the calling thread, and those that it starts, have CPU and disk only when no other wants them.
pub fn make_thread_idle() {
    const IOPRIO_WHO_PROCESS: libc::c_long = 1;
    const IOPRIO_IDLE: libc::c_long = 3 << 13;
    // SAFETY: the only pointer is to a zeroed structure of integers, which outlives the call. A failure has no effect.
    unsafe {
        libc::syscall(
            libc::SYS_sched_setscheduler,
            0,
            libc::SCHED_IDLE,
            &std::mem::zeroed::<libc::sched_param>(),
        );
        libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, IOPRIO_IDLE);
    }
}
