//! Gives freed memory back to the kernel.
//!
//! Once glibc has seen a block of a piece's size freed, it takes such blocks from its heaps, and it shrinks a heap only at the end. Mapping
//! each piece anew instead would cost a page fault for every 4 KiB.

#![expect(unsafe_code, reason = "the allocator is asked through the C library")]

use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(5);

/// Never returns.
pub(super) async fn trim_periodically() {
    loop {
        tokio::time::sleep(INTERVAL).await;
        // It fails only when the runtime shuts down.
        drop(tokio::task::spawn_blocking(trim).await);
    }
}

fn trim() {
    // SAFETY: `malloc_trim` takes an integer and locks what it looks at.
    #[cfg(target_env = "gnu")]
    unsafe {
        nix::libc::malloc_trim(0);
    }
}
