//! Completes a staged layer with what depends on the layers below it, and moves it into its snapshot.
//!
//! The paths come from the process that has read the layer, and so are untrusted. No link is followed.

use std::ffi::OsStr;
use std::fs::{self, File, FileTimes, Metadata};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use nix::libc;
use nydus_control::unpacking::{Apply, Implied};
use nydus_host::input::if_exists;
use nydus_host::private;
use nydus_node::layout::Layout;

use super::worker::Staged;

/// Leaves the snapshot empty if it fails. Blocks.
pub(super) fn place(staged: &Staged, layout: &Layout, request: &Apply) -> Result<()> {
    let files = staged.files();
    let deferred = &staged.extracted.deferred;
    for implied in &deferred.implied {
        let name = || format!("its directory `{}`", String::from_utf8_lossy(&implied.path));
        inherit(files, implied, &request.lowers).with_context(name)?;
    }
    for path in &deferred.opaque {
        xattr::set(own_directory(files, path)?, "trusted.overlay.opaque", b"y")?;
    }

    let upper = layout.upper(request.snapshot);
    let root = fs::metadata(&upper)?;
    chown(files, Some(root.uid()), Some(root.gid()))?;
    fs::set_permissions(files, root.permissions())?;
    // The files are synced before their name, so that a full disk leaves the snapshot empty.
    if request.sync {
        nix::unistd::syncfs(File::open(files)?).context("syncing its files")?;
    }
    private::write(&layout.streamed_mark(request.snapshot), "")?;
    fs::rename(files, &upper).with_context(|| format!("moving it to {}", upper.display()))?;
    if request.sync {
        File::open(layout.snapshot(request.snapshot))?.sync_all()?;
    }
    Ok(())
}

/// Gives an implied directory the attributes that it has in the nearest layer below, as containerd does.
fn inherit(files: &Path, implied: &Implied, lowers: &[PathBuf]) -> Result<()> {
    let mut found = lowers.iter().filter_map(|lower| find(lower, &implied.path).transpose());
    let Some((lower, attributes)) = found.next().transpose()?.filter(|(_, found)| found.is_dir()) else {
        return Ok(());
    };
    let own = own_directory(files, &implied.path)?;
    let names = match xattr::list(&lower) {
        Err(error) if error.raw_os_error() == Some(libc::ENOTSUP) => Vec::new(),
        listed => listed?
            .filter(|name| !name.as_bytes().starts_with(b"trusted."))
            .collect(),
    };

    // Both would have changed the entries that were made in the directory.
    let has_acl = names
        .iter()
        .any(|name| name.as_bytes().starts_with(b"system.posix_acl_"));
    ensure!(
        !has_acl && attributes.mode() & libc::S_ISGID == 0,
        "it inherits an ACL or a group"
    );

    if !implied.is_listed {
        chown(&own, Some(attributes.uid()), Some(attributes.gid()))?;
        fs::set_permissions(&own, attributes.permissions())?;
        // Any entry in it would have changed these again.
        if fs::read_dir(&own)?.next().is_none() {
            let times = FileTimes::new().set_accessed(attributes.accessed()?);
            File::open(&own)?.set_times(times.set_modified(attributes.modified()?))?;
        }
    }
    for name in names {
        if xattr::get(&own, &name)?.is_none()
            && let Some(value) = xattr::get(&lower, &name)?
        {
            xattr::set(&own, &name, &value)?;
        }
    }
    Ok(())
}

fn own_directory(files: &Path, path: &[u8]) -> Result<PathBuf> {
    let found = find(files, path)?.filter(|(_, found)| found.is_dir());
    Ok(found.context("a directory is missing")?.0)
}

/// Looks `path` up below `root`. Fails where containerd would follow a link.
fn find(root: &Path, path: &[u8]) -> Result<Option<(PathBuf, Metadata)>> {
    let mut place = root.to_owned();
    let mut found = fs::metadata(root)?;
    for component in Path::new(OsStr::from_bytes(path)).components() {
        ensure!(matches!(component, Component::Normal(_)), "its name leaves the layer");
        place.push(component);
        let Some(next) = if_exists(fs::symlink_metadata(&place))? else {
            return Ok(None);
        };
        ensure!(!next.is_symlink(), "it is a symbolic link in a layer below");
        found = next;
    }
    Ok(Some((place, found)))
}
