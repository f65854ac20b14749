//! `nydus-image unpack`: writes the files of an image to a tar.

use std::collections::HashMap;
use std::ffi::OsString;
use std::io::{BufWriter, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use nydus_rafs::{Attr, Bootstrap, Ino, Kind};
use nydus_registry::Backend;

use super::contents::Contents;
use crate::layer::{IMPLIED_XATTR, acl};
use crate::tar::write::{self, Header};

/// Writes the files of `image` as a pax tar to `output`, which may be a pipe.
///
/// The root and sockets get no entry. Further names of a file become hard links to the first.
///
/// # Errors
///
/// If the image or a blob is damaged or missing, or the tar cannot be written.
pub fn unpack(image: Bootstrap<Vec<u8>>, backend: &Backend, output: &Path) -> anyhow::Result<()> {
    let mut contents = Contents::open(image, backend)?;
    let out = BufWriter::with_capacity(256 << 10, super::output::open_stream(output)?);
    let mut unpacker = Unpacker {
        contents: &mut contents,
        out,
        names: HashMap::new(),
        is_layer: false,
    };
    unpacker.all()?;
    let context = || format!("writing {}", output.display());
    write::end(&mut unpacker.out).with_context(context)?;
    unpacker.out.flush().with_context(context)
}

/// Writes the files of an image as a tar that containerd unpacks to the same tree.
pub(crate) fn layer(contents: &mut Contents, out: impl Write) -> anyhow::Result<()> {
    let mut unpacker = Unpacker {
        contents,
        out,
        names: HashMap::new(),
        is_layer: true,
    };
    unpacker.all()?;
    write::end(&mut unpacker.out).context("writing the layer")
}

struct Unpacker<'c, W> {
    contents: &'c mut Contents,
    out: W,
    /// The first path of each hard-linked file.
    names: HashMap<Ino, PathBuf>,
    /// Whether default ACLs are set last, in second entries of their directories, so that no file inherits one.
    is_layer: bool,
}

impl<W: Write> Unpacker<'_, W> {
    /// Writes everything below the root, depth first.
    fn all(&mut self) -> anyhow::Result<()> {
        let mut open = self.children(self.contents.image.root(), Path::new(""))?;
        let mut again = Vec::new();
        while let Some((ino, path)) = open.pop() {
            let attr = self.contents.image.attr(ino)?;
            let is_dir = attr.kind == Kind::Directory;
            let defers =
                is_dir && self.is_layer && self.contents.image.xattrs(ino)?.iter().any(|it| it.0 == acl::DEFAULT);
            self.entry(attr, &path, defers)
                .with_context(|| format!("unpacking /{}", path.display()))?;
            if is_dir {
                open.extend(self.children(ino, &path)?);
            }
            again.extend(defers.then_some((attr, path)));
        }
        again
            .into_iter()
            .try_for_each(|(attr, path)| self.entry(attr, &path, false))
    }

    /// Returns the entries of a directory in reverse order.
    fn children(&self, dir: Ino, path: &Path) -> anyhow::Result<Vec<(Ino, PathBuf)>> {
        let mut children = Vec::new();
        for entry in self.contents.image.entries(dir, 0)? {
            let entry = entry?;
            if entry.name != "." && entry.name != ".." {
                children.push((entry.ino, path.join(entry.name)));
            }
        }
        children.reverse();
        Ok(children)
    }

    /// Writes one inode as a tar entry. With `defers_acl`, its default ACL is left out.
    fn entry(&mut self, attr: Attr, path: &Path, defers_acl: bool) -> anyhow::Result<()> {
        let image = &self.contents.image;
        let mut name = path.as_os_str().as_bytes().to_vec();
        let mut xattrs = image.xattrs(attr.ino)?;
        // This marker is for merging, and not an attribute of the file.
        xattrs.retain(|(name, _)| name != IMPLIED_XATTR && !(defers_acl && name == acl::DEFAULT));
        let mut header = Header {
            mode: u32::from(attr.permissions),
            uid: attr.uid.unwrap_or(0),
            gid: attr.gid.unwrap_or(0),
            mtime: (attr.mtime, attr.mtime_nsec),
            xattrs: xattrs
                .iter()
                .map(|(name, value)| (name.as_bytes(), &value[..]))
                .collect(),
            ..Header::default()
        };

        // Each further name of an inode becomes a hard link to the first.
        let first = if attr.nlink > 1 && attr.kind != Kind::Directory {
            self.names.get(&attr.ino).cloned()
        } else {
            None
        };
        let target: OsString;
        if let Some(first) = &first {
            header.kind = b'1';
            header.link = first.as_os_str().as_bytes();
            header.name = &name;
            return Ok(header.write(&mut self.out)?);
        }

        match attr.kind {
            Kind::Directory => {
                name.push(b'/');
                header.kind = b'5';
            }
            Kind::Regular => {
                header.kind = b'0';
                header.size = attr.size;
            }
            Kind::Symlink => {
                target = image.readlink(attr.ino)?;
                header.kind = b'2';
                header.link = target.as_bytes();
            }
            Kind::CharDevice | Kind::BlockDevice => {
                header.kind = if attr.kind == Kind::CharDevice { b'3' } else { b'4' };
                // This splits Linux's 32-bit device number into major and minor.
                header.device = (attr.rdev >> 8 & 0xfff, attr.rdev & 0xff | attr.rdev >> 12 & 0xf_ff00);
            }
            Kind::Fifo => header.kind = b'6',
            Kind::Socket => {
                tracing::warn!(path = %path.display(), "socket skipped: tar cannot store sockets");
                return Ok(());
            }
        }

        header.name = &name;
        header.write(&mut self.out)?;
        if attr.kind == Kind::Regular {
            self.contents.copy(attr.ino, &mut self.out)?;
            write::pad(&mut self.out, attr.size)?;
        }
        if attr.nlink > 1 {
            self.names.insert(attr.ino, path.to_owned());
        }
        Ok(())
    }
}
