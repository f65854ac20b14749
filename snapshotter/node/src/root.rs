//! Where the snapshotter's root belongs. All layers go there, so that is containerd's disk.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use nydus_node::config::{ROOT, check_root};
use nydus_node::layout::Layout;

use crate::containerd::Containerd;
use crate::files;
use crate::settings::{Dump, Stage};

/// The root's name in containerd's directory.
pub(crate) const NAME: &str = "io.containerd.snapshotter.v1.nydus";

/// Returns the directory of containerd's layers if `root` is on another disk.
pub(crate) fn other_disk(containerd: &Containerd, dump: &Dump, root: &Path) -> Option<String> {
    let theirs = containerd.custom_root(dump)?;
    (device(theirs.as_ref()) != device(root)).then_some(theirs)
}

/// Returns the root that replaces the `present` one. A root that the operator has chosen stays, and so does one with
/// snapshots.
pub(crate) fn replacement(containerd: &Containerd, dump: &Dump, present: &Path) -> Result<Option<PathBuf>> {
    let Some(theirs) = other_disk(containerd, dump, present).filter(|_| present == Path::new(ROOT)) else {
        return Ok(None);
    };
    if files::list(&Layout::new(present).snapshots())?.is_empty() {
        // The root's sockets limit its length.
        let [usual, short] = [NAME, "nydus"].map(|name| Path::new(&theirs).join(name));
        let root = if check_root(&usual).is_ok() { usual } else { short };
        let fix = "set `root` in the snapshotter's config.toml to another directory on that disk, and repeat this";
        check_root(&root).with_context(|| format!("the layers cannot go beside containerd's; {fix}"))?;
        return Ok(Some(root));
    }
    ensure!(
        dump.stage() == Stage::Selected,
        "all new layers would go to {ROOT}, which is not on the disk of {theirs}, and has snapshots that cannot move: \
         remove the containers and images of the snapshotter `nydus`, and repeat this"
    );
    Ok(None)
}

/// Returns the file system on which a directory is, or would be made.
fn device(directory: &Path) -> Option<u64> {
    directory.ancestors().find_map(|path| Some(path.metadata().ok()?.dev()))
}
