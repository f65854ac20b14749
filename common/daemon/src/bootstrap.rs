//! The files of a bootstrap layer that nydusd reads: the bootstrap, and beside it a `.blob.meta` for each blob.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use nydus_host::{input, private};
use nydus_rafs::bootstrap::{self, Head, MAX_METAS_SIZE, MAX_SIZE};
use nydus_rafs::{Bootstrap, FormatError};

/// The name of the bootstrap in the directory `image` of its layer.
pub const FILE_NAME: &str = "image.boot";

/// Of a larger bootstrap, [`check`] reads only the head and the metas, because it would need all of it in memory.
const MAX_CHECKED: u64 = 64 << 20;

/// Opens the file `name` beside a bootstrap. It follows no link: one in an image's layer would lead to the node's files.
pub fn open_beside(bootstrap: &Path, name: &str) -> io::Result<File> {
    let path = bootstrap.with_file_name(name);
    if path.symlink_metadata()?.is_symlink() {
        return Err(io::Error::other("it is a symbolic link"));
    }
    Ok(input::open(&path)?.0)
}

/// Returns the reader of the metas beside a bootstrap.
pub fn metas_beside(bootstrap: &Path) -> impl Fn(&str, u64) -> io::Result<Vec<u8>> {
    move |name, limit| input::read_stream(open_beside(bootstrap, name)?, limit)
}

/// Fails with the reason for which nydusd would not mount the bootstrap at `path`. Blocks.
pub fn check(path: &Path) -> io::Result<()> {
    let refused = |error: FormatError| io::Error::new(io::ErrorKind::InvalidData, error);
    let (file, size) = input::open(path)?;
    let metas = &mut metas_beside(path);
    if size > MAX_CHECKED {
        let head = Head::read(&file, size)?.map_err(refused)?;
        return head.have_digests(&file, metas).map(drop);
    }

    let image = Bootstrap::open_with(bootstrap::read(file, size)?, metas).map_err(refused)?;
    for (number, blob) in (0u16..).zip(image.blobs()) {
        let chunks = image.chunks(number).map_err(refused)?;
        if blob.needed_table(&chunks).is_none() {
            let invalid = |why| io::Error::new(io::ErrorKind::InvalidData, format!("blob {}: {why}", blob.id));
            chunks.validate().map_err(invalid)?;
        }
    }
    Ok(())
}

/// Writes the bootstrap and the metas from the tar of a bootstrap layer into `directory`. Blocks.
pub fn unpack(layer: impl Read, directory: &Path) -> io::Result<()> {
    for entry in tar::Archive::new(layer.take(MAX_SIZE + MAX_METAS_SIZE)).entries()? {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let is_read = name == FILE_NAME || name.ends_with(".blob.meta");
        if is_read && entry.header().entry_type().is_file() && path.ends_with(Path::new("image").join(name)) {
            let mut file = private::options()
                .write(true)
                .create_new(true)
                .open(directory.join(name))?;
            io::copy(&mut entry, &mut file)?;
        }
    }
    if !directory.join(FILE_NAME).exists() {
        return Err(io::Error::other(format!("its layer has no image/{FILE_NAME}")));
    }
    Ok(())
}
