//! Tuning of glibc's malloc, and buffers that bypass it.

use std::io;

use memmap2::{MmapMut, MmapOptions};
use nix::errno::Errno;

/// With glibc's default of an arena per thread, each arena would retain free buffers of every size.
const ARENAS: u8 = 2;

/// Larger allocations are mapped, and twice as much may stay free at the end of an arena, where a trim does not reach.
/// glibc would raise this to 32 MiB with the first large chunk table that is freed.
#[cfg(target_env = "gnu")]
const MMAP_THRESHOLD: libc::c_int = 5 << 20;

/// Limits retained memory: dozens of threads each fetch and decode a chunk occasionally. Call before other threads
/// exist.
pub fn limit_malloc_arenas() {
    nydus_host::heap::limit_arenas(ARENAS);
    // SAFETY: `mallopt` takes two integers, and no other thread allocates yet. On failure the setting is unchanged.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 2 * MMAP_THRESHOLD);
        // Without fast bins, freeing many small allocations shrinks an arena too.
        libc::mallopt(libc::M_MXFAST, 0);
    }
}

/// Returns zeroed bytes of which only the written pages take memory. malloc would clear reused memory, and so touch all
/// pages.
pub(crate) fn buffer(len: usize) -> io::Result<MmapMut> {
    // `MAP_STACK` keeps huge pages out of it.
    MmapOptions::new().len(len).stack().map_anon()
}

/// Locks pages in memory once they are written, for the same reason as [`super::shared::Shared::pin`].
pub(crate) fn pin_written(buffer: &MmapMut) -> io::Result<()> {
    // SAFETY: the range is a mapping, and the call does not touch its bytes.
    let done = unsafe {
        libc::mlock2(
            buffer.as_ptr().cast(),
            buffer.len(),
            libc::MLOCK_ONFAULT as libc::c_uint,
        )
    };
    Ok(Errno::result(done).map(drop)?)
}
