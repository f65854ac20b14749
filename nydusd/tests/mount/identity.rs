//! Inode numbers, file handles and attributes, as overlayfs passes them on.

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, umount2};

use super::daemon::{Sandbox, can_mount};
use super::failover::mount;
use super::fixture::file;

/// An overlay on an image, as in a container.
pub(crate) struct Overlay(pub(crate) PathBuf);

impl Overlay {
    pub(crate) fn on(sandbox: &Sandbox, lower: &Path, xino: &str) -> Self {
        let [upper, work, root] = ["upper", "work", "root"].map(|name| sandbox.path(name));
        [&upper, &work, &root]
            .iter()
            .for_each(|dir| std::fs::create_dir_all(dir).unwrap());
        let [lower, upper, work] = [lower, &upper, &work].map(Path::display);
        let options = format!("index=off,xino={xino},lowerdir={lower},upperdir={upper},workdir={work}");
        nix::mount::mount(
            Some("overlay"),
            &root,
            Some("overlay"),
            MsFlags::empty(),
            Some(options.as_str()),
        )
        .unwrap();
        Self(root)
    }

    fn number(&self, name: &str) -> u64 {
        std::fs::metadata(self.0.join(name)).unwrap().ino()
    }
}

impl Drop for Overlay {
    fn drop(&mut self) {
        umount2(&self.0, MntFlags::MNT_DETACH).unwrap();
        // A mount namespace that was made meanwhile has a copy of the overlay, until its mountpoint is removed.
        std::fs::remove_dir(&self.0).unwrap();
    }
}

#[test]
fn handle_resolves_only_in_its_mount() {
    if !can_mount() {
        return;
    }
    let sandbox = Sandbox::new();
    let start = || {
        let daemon = sandbox.start(&[]);
        mount(&daemon, "/1", &sandbox.localfs(&file("v6-none", "blobs")));
        (Overlay::on(&sandbox, &sandbox.mnt().join("1"), "on"), daemon)
    };
    let (overlay, daemon) = start();
    let before = overlay.number("sizes/m1");
    std::fs::set_permissions(overlay.0.join("sizes/m1"), PermissionsExt::from_mode(0o600)).unwrap();
    drop(overlay);
    sandbox.drop_kernel_caches();
    let overlay = Overlay::on(&sandbox, &sandbox.mnt().join("1"), "on");
    // The second use revalidates the dentry.
    assert_eq!([overlay.number("sizes/m1"), overlay.number("sizes/m1")], [before; 2]);
    drop(overlay);

    // The stored handle now matches a node of the next daemon, which may belong to any image.
    drop(daemon);
    std::fs::remove_file(sandbox.path("api.sock")).unwrap();
    let (overlay, _daemon) = start();
    assert_eq!(
        overlay.number("sizes/m1"),
        std::fs::metadata(sandbox.path("upper/sizes/m1")).unwrap().ino()
    );
}

#[test]
fn small_inode_numbers_fit_32_bits() {
    if !can_mount() {
        return;
    }
    let sandbox = Sandbox::new();
    let daemon = sandbox.start(&[]);
    let mut config = sandbox.localfs(&file("v6-none", "blobs"));
    config["small_inode_numbers"] = true.into();
    mount(&daemon, "/1", &config);
    assert!(!nydusd_api::mount::fits_xino(
        std::fs::metadata(sandbox.mnt().join("1")).unwrap().ino()
    ));
    let overlay = Overlay::on(&sandbox, &sandbox.mnt().join("1"), "off");
    for entry in std::fs::read_dir(overlay.0.join("sizes")).unwrap().map(Result::unwrap) {
        let listed = std::os::unix::fs::DirEntryExt::ino(&entry);
        assert!(
            listed == entry.metadata().unwrap().ino() && u32::try_from(listed).is_ok(),
            "{entry:?}: {listed}"
        );
    }
    assert!(
        !sandbox.log().contains("small_inode_numbers"),
        "the key is known: {}",
        sandbox.log()
    );
}

#[test]
fn unknown_xattr_namespace_is_unsupported() {
    if !can_mount() {
        return;
    }
    let sandbox = Sandbox::new();
    let _daemon = sandbox.start_with(
        &file("v6-none", "bootstrap"),
        &sandbox.localfs(&file("v6-none", "blobs")),
    );
    let get = |name| xattr::get(sandbox.mnt().join("sizes/m1"), name).map_err(|error| error.raw_os_error());
    assert_eq!(
        [get("system.nfs4_acl"), get("user.absent")],
        [Err(Some(libc::EOPNOTSUPP)), Ok(None)]
    );
}
