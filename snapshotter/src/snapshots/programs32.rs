//! Finds 32-bit programs in the layers that are unpacked on a lazy image. That image does not know of them, and other
//! images share its mount.

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nydus_host::{input, private};
use nydus_node::layout::Layout;
use nydus_rafs::Programs32;

/// The marker files of a layer that has been searched.
const FOUND: &str = "has-32-bit-program";
const NOT_FOUND: &str = "has-no-32-bit-program";

/// Whether the committed snapshot `id` has a 32-bit program that this host can run. Searches it once. Blocks.
pub(super) fn is_in_layer(layout: &Layout, id: u64) -> bool {
    let marker = |found: bool| layout.snapshot(id).join(if found { FOUND } else { NOT_FOUND });
    if let Some(known) = [false, true].into_iter().find(|found| marker(*found).exists()) {
        return known;
    }
    // Almost no layer has one, so a container starts even if the search fails.
    let found = match search(&layout.upper(id)) {
        Ok(found) => found,
        Err(error) => {
            tracing::warn!(id, %error, "cannot search a layer for 32-bit programs");
            return false;
        }
    };
    if let Err(error) = private::write(&marker(found), "") {
        tracing::warn!(id, %error, "cannot note whether a layer has 32-bit programs");
    }
    found
}

fn search(root: &Path) -> io::Result<bool> {
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let kind = entry.file_type()?;
            if kind.is_dir() {
                directories.push(entry.path());
            } else if kind.is_file() && is_program(&entry)? {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

fn is_program(file: &fs::DirEntry) -> io::Result<bool> {
    let name = file.file_name();
    let mode = file.metadata()?.mode();
    if !Programs32::may_be_program(mode) {
        return Ok(false);
    }
    let (file, _) = input::open(&file.path())?;
    let mut head = Vec::with_capacity(Programs32::HEAD_SIZE);
    file.take(Programs32::HEAD_SIZE as u64).read_to_end(&mut head)?;
    Ok(Programs32::of_file(name.as_bytes(), mode, &head).can_run_here())
}
