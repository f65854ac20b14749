//! Writes the entries of a tar into a folder, with the system calls of containerd's differ.
//!
//! Every call names one component below a directory that was opened without following a link, so nothing outside the
//! folder changes. A layer is refused if containerd would follow a link or remove a directory for it. containerd then
//! unpacks it itself.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{Read, Write as _};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;

use anyhow::{Context as _, Result, bail, ensure};
use nydus_control::unpacking::{Deferred, Implied};
use nydus_rafs::Stat;
use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;

use crate::layer::Rules;
use crate::path::{self, OPAQUE, Parts, WHITEOUT};
use crate::tar::{Archive, Entry, EntryKind};

/// containerd's paths begin with the snapshot's folder, and the kernel refuses those of 4,096 bytes.
const MAX_PATH: usize = 3800;
const BUFFER: usize = 256 << 10;
const NO_FOLLOW: AtFlags = AtFlags::SYMLINK_NOFOLLOW;

type Xattrs = BTreeMap<OsString, Vec<u8>>;

/// Writes all entries into the empty folder `root`. The process's umask must be 0.
///
/// # Errors
///
/// If the tar is damaged or unusual, or a file cannot be written.
pub fn write<R: Read>(archive: &mut Archive<R>, root: OwnedFd, rules: Rules) -> Result<Deferred> {
    let mut writer = Writer {
        rules,
        parents: Parents { root, open: Vec::new() },
        implied: BTreeMap::new(),
        opaque: Vec::new(),
        times: Vec::new(),
        buffer: vec![0; BUFFER],
    };
    loop {
        let entry = archive.next_entry()?;
        ensure!(archive.take_globals().is_empty(), "it has a global pax header");
        let Some(entry) = entry else { break };
        writer
            .add(&entry, archive)
            .with_context(|| format!("entry `{}`", entry.name()))?;
    }
    writer.finish()
}

/// The open directories of the last entry's path. The next entry mostly has the same.
struct Parents {
    root: OwnedFd,
    open: Vec<(OsString, OwnedFd)>,
}

impl Parents {
    fn last(&self) -> BorrowedFd<'_> {
        self.open
            .last()
            .map_or(self.root.as_fd(), |(_, directory)| directory.as_fd())
    }

    /// Opens the directory `parts`. `if_missing` may create a component, given its parent and its path.
    fn enter(
        &mut self,
        parts: &[OsString],
        mut if_missing: impl FnMut(BorrowedFd<'_>, &[OsString]) -> Result<()>,
    ) -> Result<()> {
        let common = self
            .open
            .iter()
            .zip(parts)
            .take_while(|((name, _), part)| name == *part)
            .count();
        self.open.truncate(common);
        for (depth, name) in parts.iter().enumerate().skip(common) {
            let mut opened = open_directory(self.last(), name);
            if opened.as_ref().is_err_and(|error| *error == Errno::NOENT) {
                if_missing(self.last(), &parts[..=depth])?;
                opened = open_directory(self.last(), name);
            }
            self.open
                .push((name.clone(), opened.context("a parent is no directory")?));
        }
        Ok(())
    }
}

struct Writer {
    rules: Rules,
    parents: Parents,
    /// The directories that were made for an entry below them, and whether the tar has listed each since.
    implied: BTreeMap<Parts, bool>,
    opaque: Vec<Vec<u8>>,
    /// The listed directories with their times, which are set last, because each new entry changes them.
    times: Vec<(Vec<u8>, Timestamps)>,
    buffer: Vec<u8>,
}

impl Writer {
    fn add<R: Read>(&mut self, entry: &Entry, archive: &mut Archive<R>) -> Result<()> {
        ensure!(entry.path.len() <= MAX_PATH, "its name is too long");
        ensure!(
            !matches!(entry.flag, b'7' | b'S'),
            "containerd does not unpack its type"
        );
        let is_id = |id: i64| (0..u32::MAX.into()).contains(&id);
        ensure!(is_id(entry.uid) && is_id(entry.gid), "its owner is out of range");
        let parts = path::clean(&entry.path);
        // containerd ignores an entry for the root.
        let Some((name, parent)) = parts.split_last() else {
            return Ok(());
        };
        self.parents.enter(parent, |above, path| {
            self.implied.insert(path.to_vec(), false);
            make_implied(above, &path[path.len() - 1])
        })?;

        let stat = self.rules.stat(entry);
        if name.as_bytes().starts_with(WHITEOUT) {
            return self.add_whiteout(parent, name, &stat);
        }
        let xattrs = self.rules.xattrs(entry)?;
        let times = times(entry, archive.atime());
        match entry.kind {
            EntryKind::Directory => self.add_directory(&parts, name, times, &stat, &xattrs),
            EntryKind::Regular => self.add_file(name, &times, &stat, &xattrs, archive),
            _ => self.add_other(name, entry, &times, &stat, &xattrs),
        }
    }

    fn add_whiteout(&mut self, parent: &[OsString], name: &OsStr, stat: &Stat) -> Result<()> {
        let directory = self.parents.last();
        let hidden = OsStr::from_bytes(&name.as_bytes()[WHITEOUT.len()..]);
        let is_opaque = name.as_bytes() == OPAQUE;
        ensure!(
            !matches!(hidden.as_bytes(), b"" | b"." | b".."),
            "it is a whiteout without a name"
        );
        match (self.rules, is_opaque) {
            (Rules::Upper, true) => self.opaque.push(joined(parent)),
            (Rules::Upper, false) => {
                fs::mknodat(directory, hidden, FileType::CharacterDevice, Mode::empty(), 0)?;
                fs::chownat(directory, hidden, user(stat), group(stat), NO_FOLLOW)?;
            }
            // In the lowest layer a whiteout can only remove what this layer has made. A marker removes the directories
            // that it has not listed.
            (_, true) => {
                let from_here = self.implied.range(parent.to_vec()..);
                let mut below = from_here.take_while(|(path, _)| path.starts_with(parent));
                let keeps_all = below.all(|(path, is_listed)| *is_listed || path == parent);
                ensure!(keeps_all, "it removes directories of its own layer");
            }
            (_, false) => {
                let is_absent = fs::statat(directory, hidden, NO_FOLLOW).is_err_and(|error| error == Errno::NOENT);
                ensure!(is_absent, "it removes an entry of its own layer");
            }
        }
        Ok(())
    }

    fn add_directory(
        &mut self,
        parts: &[OsString],
        name: &OsStr,
        times: Timestamps,
        stat: &Stat,
        xattrs: &Xattrs,
    ) -> Result<()> {
        let parent = self.parents.last();
        let is_new = match fs::mkdirat(parent, name, mode(stat)) {
            Err(Errno::EXIST) => false,
            made => made.map(|()| true)?,
        };
        let directory = open_directory(parent, name).context("it replaces something else")?;
        set_attributes(directory.as_fd(), stat, xattrs, is_new)?;
        if let Some(is_listed) = self.implied.get_mut(parts) {
            *is_listed = true;
        }
        self.times.push((joined(parts), times));
        self.parents.open.push((name.to_owned(), directory));
        Ok(())
    }

    fn add_file<R: Read>(
        &mut self,
        name: &OsStr,
        times: &Timestamps,
        stat: &Stat,
        xattrs: &Xattrs,
        archive: &mut Archive<R>,
    ) -> Result<()> {
        let parent = self.parents.last();
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mut file = File::from(replacing(parent, name, || fs::openat(parent, name, flags, mode(stat)))?);
        while let length @ 1.. = archive.read_body(&mut self.buffer)? {
            file.write_all(&self.buffer[..length])?;
        }
        set_attributes(file.as_fd(), stat, xattrs, true)?;
        Ok(fs::futimens(&file, times)?)
    }

    /// Adds a link, a device or a pipe.
    fn add_other(&self, name: &OsStr, entry: &Entry, times: &Timestamps, stat: &Stat, xattrs: &Xattrs) -> Result<()> {
        let parent = self.parents.last();
        let device = fs::makedev(entry.device.0, entry.device.1);
        let make_node = |kind| replacing(parent, name, || fs::mknodat(parent, name, kind, mode(stat), device));
        match entry.kind {
            EntryKind::HardLink => {
                let (folder, target) = self.link_target(&entry.link)?;
                replacing(parent, name, || {
                    fs::linkat(folder.last(), &target, parent, name, AtFlags::empty())
                })?;
            }
            EntryKind::Symlink => replacing(parent, name, || fs::symlinkat(&entry.link[..], parent, name))?,
            EntryKind::CharDevice => make_node(FileType::CharacterDevice)?,
            EntryKind::BlockDevice => make_node(FileType::BlockDevice)?,
            _ => make_node(FileType::Fifo)?,
        }

        // The header of a hard link overwrites the attributes of the inode that it shares.
        let kind = FileType::from_raw_mode(fs::statat(parent, name, NO_FOLLOW)?.st_mode);
        if kind == FileType::RegularFile {
            let file = fs::openat(parent, name, OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
            set_attributes(file.as_fd(), stat, xattrs, false)?;
        } else {
            ensure!(
                xattrs.is_empty(),
                "it is no file or directory, and has extended attributes"
            );
            fs::chownat(parent, name, user(stat), group(stat), NO_FOLLOW)?;
            if kind != FileType::Symlink {
                fs::chmodat(parent, name, mode(stat), AtFlags::empty())?;
            }
        }
        Ok(fs::utimensat(parent, name, times, NO_FOLLOW)?)
    }

    /// Opens the directory of a hard link's target, and returns it with the target's name.
    fn link_target(&self, link: &[u8]) -> Result<(Parents, OsString)> {
        let components = Vec::from_iter(link.split(|byte| *byte == b'/'));
        let is_clean = !components.contains(&&b".."[..]) && !matches!(components[..], [.., b"" | b"."]);
        ensure!(
            is_clean && link.len() <= MAX_PATH,
            "it is a hard link with an unusual target"
        );
        let mut parts = path::clean(link);
        let name = parts.pop().context("it is a hard link to the root")?;
        let mut folder = Parents {
            root: self.parents.root.try_clone()?,
            open: Vec::new(),
        };
        folder.enter(&parts, |_, _| bail!("this layer lacks its target"))?;
        Ok((folder, name))
    }

    fn finish(mut self) -> Result<Deferred> {
        for (path, times) in &self.times {
            self.parents
                .enter(&path::clean(path), |_, _| bail!("a directory is gone"))?;
            fs::futimens(self.parents.last(), times)?;
        }
        let implied = |(parts, is_listed): (Parts, bool)| Implied {
            path: joined(&parts),
            is_listed,
        };
        Ok(Deferred {
            implied: self.implied.into_iter().map(implied).collect(),
            opaque: self.opaque,
        })
    }
}

fn open_directory(parent: BorrowedFd<'_>, name: &OsStr) -> Result<OwnedFd, Errno> {
    fs::openat(
        parent,
        name,
        OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    )
}

fn make_implied(parent: BorrowedFd<'_>, name: &OsStr) -> Result<()> {
    let mode = Mode::from_raw_mode(0o755);
    fs::mkdirat(parent, name, mode)?;
    // This clears the set-group-ID bit that it may have inherited.
    Ok(fs::chmodat(parent, name, mode, AtFlags::empty())?)
}

/// Runs `create`, and again after removing an earlier entry of that name. That fails for a directory.
fn replacing<T>(parent: BorrowedFd<'_>, name: &OsStr, create: impl Fn() -> Result<T, Errno>) -> Result<T, Errno> {
    match create() {
        Err(Errno::EXIST) => fs::unlinkat(parent, name, AtFlags::empty()).and_then(|()| create()),
        created => created,
    }
}

/// Sets the owner, the extended attributes and the mode, in that order, because a change of the owner clears
/// capabilities and the set-ID bits. A new inode is spared the calls that would change nothing.
fn set_attributes(inode: BorrowedFd<'_>, stat: &Stat, xattrs: &Xattrs, is_new: bool) -> Result<()> {
    let found = fs::fstat(inode)?;
    let needs_owner = !is_new || (found.st_uid, found.st_gid) != (stat.uid, stat.gid);
    if needs_owner {
        fs::fchown(inode, user(stat), group(stat))?;
    }
    for (name, value) in xattrs {
        match fs::fsetxattr(inode, name, value, XattrFlags::empty()) {
            // containerd ignores an attribute that the file system does not support.
            Ok(()) | Err(Errno::NOTSUP) => {}
            Err(error) => return Err(error).with_context(|| format!("setting {}", name.display())),
        }
    }
    if needs_owner || !xattrs.is_empty() || Mode::from_raw_mode(found.st_mode) != mode(stat) {
        fs::fchmod(inode, mode(stat))?;
    }
    Ok(())
}

fn joined(parts: &[OsString]) -> Vec<u8> {
    parts.join(OsStr::new("/")).into_encoded_bytes()
}

fn user(stat: &Stat) -> Option<Uid> {
    Some(Uid::from_raw(stat.uid))
}

fn group(stat: &Stat) -> Option<Gid> {
    Some(Gid::from_raw(stat.gid))
}

fn mode(stat: &Stat) -> Mode {
    Mode::from_raw_mode(stat.permissions.into())
}

fn times(entry: &Entry, atime: Option<(i64, u32)>) -> Timestamps {
    let [last_access, last_modification] = entry.unpacked_times(atime).map(|(seconds, nanoseconds)| Timespec {
        tv_sec: seconds,
        tv_nsec: nanoseconds.into(),
    });
    Timestamps {
        last_access,
        last_modification,
    }
}
