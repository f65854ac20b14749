//! Shows the logs where Dragonfly's guide to Nydus looks for them.
//!
//! That directory was the root of earlier upstream snapshotters, and may be another installation's. It is ours only
//! while it has nothing but the link. It is no link itself, so that deleting its content leaves the state alone.

use std::path::Path;
use std::{fs, io};

use nydus_host::private;

/// The directory that gets the link.
pub const DIRECTORY: &str = "/var/lib/containerd-nydus";
const LINK: &str = "logs";

/// Makes `directory/logs` a link to `logs`, unless the directory is in other use.
pub fn create(directory: &Path, logs: &Path) -> io::Result<()> {
    remove(directory)?;
    if directory.symlink_metadata().is_ok() {
        return Ok(());
    }
    private::create_dir(directory)?;
    std::os::unix::fs::symlink(logs, directory.join(LINK))
}

/// Deletes the directory, if it has nothing but the link.
pub fn remove(directory: &Path) -> io::Result<()> {
    let link = directory.join(LINK);
    if directory.is_symlink() || !link.is_symlink() || fs::read_dir(directory)?.count() > 1 {
        return Ok(());
    }
    fs::remove_file(link)?;
    fs::remove_dir(directory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_follows_the_root_and_goes_with_its_directory() {
        let scratch = tempfile::tempdir().unwrap();
        let directory = scratch.path().join("guide");
        for logs in ["/old/logs", "/new/logs"].map(Path::new) {
            create(&directory, logs).unwrap();
            assert_eq!(fs::read_link(directory.join("logs")).unwrap(), logs);
        }
        remove(&directory).unwrap();
        assert!(!directory.exists());
    }

    #[test]
    fn directory_of_another_installation_is_untouched() {
        for (has_state, has_link) in [(false, false), (true, false), (true, true)] {
            let directory = tempfile::tempdir().unwrap();
            let link = directory.path().join("logs");
            if has_state {
                fs::write(directory.path().join("nydus.db"), "").unwrap();
            }
            if has_link {
                std::os::unix::fs::symlink("/theirs", &link).unwrap();
            }
            create(directory.path(), Path::new("/ours")).unwrap();
            remove(directory.path()).unwrap();
            assert!(directory.path().exists());
            assert_eq!(fs::read_link(link).ok(), has_link.then(|| "/theirs".into()));
        }
    }
}
