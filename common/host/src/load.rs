//! How many tasks share each processor of the machine.

use std::sync::LazyLock;

/// Returns the tasks that can run now, for each processor, and at least 1. Work takes that many times as long as on an
/// idle machine. Without `/proc`, the machine counts as idle.
pub fn crowding() -> u32 {
    // Both numbers are those of the whole machine, also in a container.
    static PROCESSORS: LazyLock<Option<u32>> =
        LazyLock::new(|| processors(&std::fs::read_to_string("/proc/stat").ok()?));
    let measure = || runnable(&std::fs::read_to_string("/proc/loadavg").ok()?)?.checked_div((*PROCESSORS)?);
    measure().unwrap_or(1).max(1)
}

fn processors(stat: &str) -> Option<u32> {
    let is_one = |line: &&str| line.starts_with("cpu") && !line.starts_with("cpu ");
    stat.lines().filter(is_one).count().try_into().ok()
}

fn runnable(loadavg: &str) -> Option<u32> {
    loadavg.split([' ', '/']).nth(3)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernels_files_are_read() {
        assert_eq!(processors("cpu  9 0 3\ncpu0 4 0 1\ncpu1 5 0 2\nctxt 7\n"), Some(2));
        assert_eq!(runnable("7.43 10.55 6.95 13/174 8038\n"), Some(13));
    }
}
