//! Resource limits of this process.

use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

pub use crate::sys::allocator::limit_malloc_arenas;

const MAX_FILES: u64 = 1_000_000;

/// Left to the rest of the machine.
const RESERVED_FILES: u64 = 16_384;

/// RAFS v6 has no more; such images are always taken.
const FEW_BLOBS: usize = 255;

/// Fails if the cache files of so many blobs would leave other images less than a quarter of the descriptors.
pub(crate) fn require_descriptors(blobs: usize) -> std::io::Result<()> {
    if blobs <= FEW_BLOBS {
        return Ok(());
    }
    let (limit, _) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let needed = (std::fs::read_dir("/proc/self/fd")?.count() + 2 * blobs) as u64 * 4 / 3;
    if needed <= limit {
        return Ok(());
    }
    Err(std::io::Error::other(format!(
        "the image has {blobs} blobs, which need a limit of {needed} open files, and it is {limit}: raise it \
         (ulimit -n, LimitNOFILE=)"
    )))
}

/// Raises the open file limit to `wanted`, as far as the system allows; 0 keeps it. A lower result is only a warning:
/// the daemon works with a thousand files too.
pub fn raise_open_files(wanted: u64) {
    if wanted == 0 {
        return;
    }
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else {
        return;
    };
    let machine = std::fs::read_to_string("/proc/sys/fs/file-max")
        .ok()
        .and_then(|text| text.trim().parse().ok());
    let wanted = target(wanted, soft, machine);
    if wanted <= soft {
        return;
    }
    let result = match setrlimit(Resource::RLIMIT_NOFILE, wanted, wanted.max(hard)) {
        // Raising the hard limit needs privileges.
        Err(Errno::EPERM) => setrlimit(Resource::RLIMIT_NOFILE, wanted.min(hard), hard),
        other => other,
    };
    match result {
        Ok(()) if wanted > hard => tracing::debug!(wanted, hard, "open file limit raised"),
        Ok(()) => {}
        Err(error) => tracing::warn!(wanted, soft, %error, "cannot raise the open file limit"),
    }
    if let Ok((soft, _)) = getrlimit(Resource::RLIMIT_NOFILE)
        && soft < wanted
    {
        tracing::warn!(wanted, soft, "open file limit is lower than --rlimit-nofile");
    }
}

fn target(wanted: u64, soft: u64, machine: Option<u64>) -> u64 {
    let max = machine.map_or(MAX_FILES, |files: u64| {
        files.saturating_sub(RESERVED_FILES).min(MAX_FILES)
    });
    wanted.min(max.max(soft))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_limit_keeps_reserve_and_never_drops() {
        assert_eq!(target(1_000_000, 1024, Some(100_000)), 83_616);
        assert_eq!(target(1_000_000, 1024, Some(9_223_372_036_854_775_807)), 1_000_000);
        assert_eq!(target(500, 1024, None), 500);
        assert_eq!(target(2_000_000, 1_500_000, None), 1_500_000);
    }
}
