//! Detects the required overlayfs options, and cleans up after volatile mounts.

use std::path::Path;
use std::{fs, io};

use crate::snapshots::mounts::Overlay;

/// Detects the options for the current user namespace.
pub(crate) fn probe() -> Overlay {
    Overlay {
        // Known since Linux 4.13. The module cannot be asked: at boot it is loaded after this program has started.
        index_off: true,
        userxattr: nydus_host::processes::in_user_namespace(),
    }
}

/// Removes the marker that makes overlayfs reject directories once mounted `volatile`, unless they are mounted.
///
/// The marker warns that data may be missing after a crash, which a container that chose `volatile` accepted. With the
/// marker its snapshot could never be mounted again, even without `volatile`.
pub(crate) fn forget_volatile(upper: &Path, work: &Path) -> io::Result<()> {
    let mark = work.join("work/incompat/volatile");
    if !mark.exists() || is_upper_of_a_mount(upper)? {
        return Ok(());
    }
    fs::remove_dir_all(mark)
}

fn is_upper_of_a_mount(upper: &Path) -> io::Result<bool> {
    Ok(nydus_host::mounts::list()?
        .iter()
        .any(|mount| mount.upper().as_deref() == Some(upper)))
}
