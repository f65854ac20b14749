//! Tuning of glibc's malloc, to limit the freed memory that it retains.

#![expect(unsafe_code, reason = "the allocator is asked through the C library")]

/// By default each thread has an arena, and each arena retains buffers of every size. Threads still cache a few small
/// blocks.
const MAX_ARENAS: u8 = 1;

/// Blocks of this size or more are unmapped when freed. Chunks of 1 MiB stay below it, because the kernel zeroes new
/// mappings page by page (0.3 s for 300 MB). glibc's dynamic threshold grows up to 32 MiB, and then a layer's growing
/// tables fragment the heap.
#[cfg(target_env = "gnu")]
const MMAP_THRESHOLD: libc::c_int = 3 << 19;

/// Free bytes that may remain at the top of an arena.
#[cfg(target_env = "gnu")]
const TRIM_THRESHOLD: libc::c_int = 1 << 20;

/// Limits the freed memory that malloc retains: each layer runs on new threads, which would not reuse it.
///
/// Call this before starting any thread.
pub fn limit_malloc_arenas() {
    nydus_host::heap::limit_arenas(MAX_ARENAS);
    // SAFETY: `mallopt` takes two integers and no pointer, and no other thread allocates yet. A rejected setting has no
    // effect.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD);
        libc::mallopt(libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD);
    }
}

/// The bootstrap size, in bytes, from which trimming is worth its milliseconds.
const MIN_TRIM_BOOTSTRAP: u64 = 8 << 20;

/// Releases free heap pages after a tree was dropped, if its bootstrap of `bootstrap` bytes shows that it was large.
pub(crate) fn trim_heap(bootstrap: u64) {
    if bootstrap >= MIN_TRIM_BOOTSTRAP {
        nydus_host::heap::trim();
    }
}
