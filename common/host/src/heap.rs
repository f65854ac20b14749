//! Gives memory that glibc's malloc has retained back to the kernel.

#![expect(unsafe_code, reason = "the allocator is asked through the C library")]

/// Limits the number of arenas, unless `MALLOC_ARENA_MAX` does. Call before other threads exist.
///
/// By default there are up to eight for each core. All but the first keep the free memory at their ends, where [`trim`]
/// does not reach.
pub fn limit_arenas(count: u8) {
    if std::env::var_os("MALLOC_ARENA_MAX").is_some() {
        return;
    }
    // SAFETY: `mallopt` takes two integers, and no other thread allocates yet. On failure the setting is unchanged.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, count.into());
    }
}

/// Returns free pages to the kernel, also those between allocations. Other allocations block meanwhile.
pub fn trim() {
    // SAFETY: `malloc_trim` takes an integer and locks the arenas.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0);
    }
}
