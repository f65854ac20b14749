//! CPU priority of threads.

#![expect(unsafe_code, reason = "priorities of threads are set through the C library")]

/// A thread that is this much nicer gets a tenth of a competing thread's CPU time, and all idle time.
const NICE_INCREMENT: libc::c_int = 10;

/// Permanently lowers the priority of the calling thread.
pub(crate) fn lower_thread_priority() {
    // SAFETY: `nice` takes an integer and no pointer. Linux applies it to the calling thread only, and a failure has no effect.
    unsafe {
        libc::nice(NICE_INCREMENT);
    }
}
