//! The quota of a mirror that has none configured, and the share of a quota that pins and uploads may take.
//!
//! Such a quota is half of the file system, because nydusd needs as much again for its copy of a model. Where nydusd
//! evicts data in use at `min_free`, what the cache holds beyond [`LEAST`] gives way at `keep_free` even while it is
//! being read.

use nydus_host::space::{Account, Budget, Data, Disk, Limits};

/// The quota on a small file system.
pub(crate) const LEAST: u64 = 20 << 30;
/// Pins and uploads may take this much down to `min_free`, and leave as much to the rest of the cache.
pub(super) const LEAST_RETAINED: u64 = LEAST / 2;

/// Returns the quota that is in force.
pub fn of(limits: Limits, disk: Disk) -> u64 {
    limits.quota.unwrap_or(LEAST.max(disk.size / 2))
}

/// Returns `account` with that quota.
pub fn applied(mut account: Account) -> Account {
    account.limits.quota = Some(of(account.limits, account.space.disk));
    account
}

/// Whether a large cache gives way at `keep_free` even while it is being read.
pub(super) fn yields_early(limits: Limits) -> bool {
    limits.quota.is_none() && !limits.follows_kubelet()
}

pub fn budget(account: Account) -> Budget {
    let soft = applied(account).limit(Data::Idle);
    let hard = applied(account).limit(Data::Shared);
    let hard = if yields_early(account.limits) {
        hard.min(LEAST).max(soft)
    } else {
        hard
    };
    Budget { soft, hard }
}

/// Returns the part of the quota that pins and uploads may take.
pub fn retainable(limits: Limits, disk: Disk) -> u64 {
    limits
        .quota
        .map_or_else(|| of(limits, disk) - LEAST_RETAINED, |quota| quota / 2)
}

#[cfg(test)]
mod tests {
    use nydus_host::space::{Balance, Space};

    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn quota_follows_the_disk_and_yields_at_keep_free() {
        // The quota, the disk's size and free space, and the cache's use; then the budget and what may be retained.
        for (quota, size, available, used, expected) in [
            (None, 2000, 2000, 0, (1000, 1000, 990)),
            (None, 30, 30, 0, (20, 20, 10)),
            (None, 1000, 180, 300, (280, 280, 490)),
            (None, 1000, 180, 25, (5, 20, 490)),
            (Some(400), 1000, 180, 300, (280, 320, 200)),
            (Some(20), 2000, 2000, 0, (20, 20, 10)),
            (Some(0), 2000, 2000, 0, (0, 0, 0)),
        ] {
            let limits = Limits::new(quota.map(|quota: u64| quota * GIB), None, "16%".parse().ok()).unwrap();
            let disk = Disk {
                size: size * GIB,
                available: available * GIB,
            };
            let space = Space {
                disk,
                ..Space::default()
            };
            let own = Balance {
                used: used * GIB,
                ..Balance::default()
            };
            let Budget { soft, hard } = budget(Account { limits, space, own });
            assert_eq!(
                (soft / GIB, hard / GIB, retainable(limits, disk) / GIB),
                expected,
                "{quota:?} {disk:?}"
            );
        }
    }
}
