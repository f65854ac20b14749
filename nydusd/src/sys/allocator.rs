//! Tuning of glibc's malloc, and buffers that bypass it.

use std::io;
use std::num::NonZeroUsize;
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;

use nix::sys::mman::{MapFlags, ProtFlags, mmap_anonymous, munmap};

/// With glibc's default of an arena per thread, each arena would retain free buffers of every size.
const ARENAS: u8 = 2;

/// Larger allocations are mapped, and twice as much may stay free at the end of an arena, where a trim does not reach.
/// glibc would raise this to 32 MiB with the first large chunk table that is freed.
#[cfg(target_env = "gnu")]
const MMAP_THRESHOLD: libc::c_int = 5 << 20;

/// Limits retained memory: dozens of threads each fetch and decode a chunk occasionally. Call before other threads
/// exist.
pub(crate) fn limit_arenas() {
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

/// Zeroed bytes of which only the written pages take memory. malloc would clear reused memory, and so touch all pages.
#[derive(Debug)]
pub(crate) struct Buffer(NonNull<[u8]>);

// SAFETY: it owns its mapping, as a `Box` does.
unsafe impl Send for Buffer {}

impl Buffer {
    pub(crate) fn new(len: usize) -> io::Result<Self> {
        let length = NonZeroUsize::new(len).ok_or(io::ErrorKind::InvalidInput)?;
        // `MAP_STACK` keeps huge pages out of it.
        // SAFETY: the kernel picks the address, so nothing is mapped over.
        let start = unsafe {
            mmap_anonymous(
                None,
                length,
                ProtFlags::PROT_READ | ProtFlags::PROT_WRITE,
                MapFlags::MAP_PRIVATE | MapFlags::MAP_STACK,
            )?
        };
        Ok(Self(NonNull::slice_from_raw_parts(start.cast(), len)))
    }

    /// Locks pages in memory once they are written, for the same reason as [`super::shared::Shared::pin`].
    pub(crate) fn pin_written(&self) -> io::Result<()> {
        // SAFETY: the range is our mapping, and the call does not touch its bytes.
        let done = unsafe { libc::mlock2(self.as_ptr().cast(), self.len(), libc::MLOCK_ONFAULT as libc::c_uint) };
        if done == 0 {
            Ok(())
        } else {
            Err(io::Error::last_os_error())
        }
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the mapping is initialized, private, and lives as long as `self`.
        unsafe { self.0.as_ref() }
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as above, and `self` is borrowed exclusively.
        unsafe { self.0.as_mut() }
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        // SAFETY: the range is our mapping, and no borrow of it is left.
        if let Err(error) = unsafe { munmap(self.0.cast(), self.0.len()) } {
            tracing::warn!(%error, "cannot unmap a buffer");
        }
    }
}
