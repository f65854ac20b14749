//! The table of hosts that all routes of this process use. Like the proxy variables, it belongs to the process's
//! surroundings.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nydus_host::input;
use nydus_host::sync::lock;

use super::Hosts;

/// The table's name, beside the snapshotter's socket for nydusd and in the mirror's `data_dir`.
pub const FILE: &str = "hosts.json";

/// The snapshotter itself looks for changes only every two seconds.
const RECENT: Duration = Duration::from_millis(100);

static FOLLOWED: Mutex<Option<Followed>> = Mutex::new(None);

struct Followed {
    path: PathBuf,
    /// Inode and time of change of the file that was read last.
    stamp: (u64, i64, i64),
    checked: Option<Instant>,
    hosts: Option<Arc<Hosts>>,
}

/// Has the routes of this process use the table at `path`, once that exists.
pub fn follow(path: PathBuf) {
    *lock(&FOLLOWED) = Some(Followed {
        path,
        stamp: (0, 0, 0),
        checked: None,
        hosts: None,
    });
}

/// Returns the current table, for one `stat` while it is unchanged. The last one stays if the file is deleted or
/// damaged.
pub fn of_node() -> Option<Arc<Hosts>> {
    not_older_than(Duration::ZERO)
}

/// The same for each read, which mostly needs no `stat`.
pub(crate) fn recent() -> Option<Arc<Hosts>> {
    not_older_than(RECENT)
}

fn not_older_than(age: Duration) -> Option<Arc<Hosts>> {
    let mut followed = lock(&FOLLOWED);
    let followed = followed.as_mut()?;
    if followed.checked.is_some_and(|checked| checked.elapsed() < age) {
        return followed.hosts.clone();
    }
    followed.checked = Some(Instant::now());
    if let Ok(found) = followed.path.metadata() {
        let stamp = (found.ino(), found.ctime(), found.ctime_nsec());
        if std::mem::replace(&mut followed.stamp, stamp) != stamp {
            match read(&followed.path) {
                Ok(hosts) => followed.hosts = Some(Arc::new(hosts)),
                Err(error) => tracing::warn!(
                    path = %followed.path.display(),
                    %error,
                    "cannot read the hosts of registries; restart the snapshotter, which writes them"
                ),
            }
        }
    }
    followed.hosts.clone()
}

fn read(path: &Path) -> std::io::Result<Hosts> {
    Ok(serde_json::from_slice(&input::read(path, input::MAX_STATE)?)?)
}
