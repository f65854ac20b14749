//! Gives freed memory back to the kernel.
//!
//! Once glibc has seen a block of a piece's size freed, it takes such blocks from its heaps, and it shrinks a heap only
//! at the end. Mapping each piece anew instead would cost a page fault for every 4 KiB.

use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(5);

/// Never returns.
pub(super) async fn trim_periodically() {
    loop {
        tokio::time::sleep(INTERVAL).await;
        // It fails only when the runtime shuts down.
        drop(tokio::task::spawn_blocking(nydus_host::heap::trim).await);
    }
}
