//! The unlisted entries in the root of a shared mount, and its inode numbers.

/// An unlisted, empty directory in the root of a shared mount.
///
/// overlayfs resolves no handle of a lower file system if one before it in `lowerdir` has the same UUID. FUSE has the
/// null UUID, and so may the disk with local layers. This directory at the head of the list makes the image's file
/// system the first.
pub const EMPTY_DIRECTORY: &str = ".empty";

/// The mountpoint of a second FUSE connection, which serves the images without extended attributes.
pub const NOXATTR_DIRECTORY: &str = ".noxattr";

/// A symbolic link that leads a shim to [`NOXATTR_DIRECTORY`], and any other program to the root.
pub const NOXATTR_LINK: &str = ".lower";

/// If this environment variable is set, a shared nydusd mounts the second connection.
pub const NOXATTR_VARIABLE: &str = "NYDUSD_NOXATTR";

/// Low bits of an inode number that stay zero. With bit 63 set, doubles are 2,048 apart, and JavaScript has no other
/// numbers.
pub const SPACING_BITS: u32 = 11;

/// Returns whether an image's inode numbers suit `xino=on`, given the number of its root.
pub fn fits_xino(root: u64) -> bool {
    root.trailing_zeros() >= SPACING_BITS
}
