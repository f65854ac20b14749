//! Writes the changes of a container as a layer: its overlay's upper directory, and whole paths as the container sees
//! them.
//!
//! The container chooses these files, and other containers may change a volume meanwhile. So no symbolic link is
//! followed: each name is looked up in an open directory.

use std::collections::{BTreeMap, HashMap};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io::{self, Read as _, Write};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Component, Path, PathBuf};
use std::str::FromStr;

use anyhow::{Context as _, bail, ensure};
use nix::sys::stat::{major, minor};

use crate::layer::directory::xattrs_of;
use crate::path::{OPAQUE, WHITEOUT, whiteout_of};
use crate::tar::write::{self, Header};

/// Linux's limit for a path, in bytes. It also bounds the recursion.
const MAX_PATH: usize = 4095;

/// A value of `--with-path`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PathRule {
    /// `PATH`: replaces the image's path with what the container sees there, such as a volume.
    Include(PathBuf),
    /// `!PATH`: changes at and below it are left out.
    Exclude(PathBuf),
}

impl FromStr for PathRule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        let path = Path::new(text.trim_start_matches('!'));
        if !path.is_absolute() || path.file_name().is_none() || path.components().any(|it| it == Component::ParentDir) {
            return Err("expected an absolute path below `/` and without `..`, such as /data or !/tmp".to_owned());
        }
        let path = path.components().collect();
        Ok(if text.starts_with('!') {
            Self::Exclude(path)
        } else {
            Self::Include(path)
        })
    }
}

/// The upper directory of an overlay.
#[derive(Debug, Clone)]
pub(super) struct Upper {
    pub(super) dir: PathBuf,
    /// Whether overlayfs keeps its attributes in `user.overlay.` instead of `trusted.overlay.`.
    pub(super) userxattr: bool,
}

/// Writes a container's changes as a layer's tar. `root` is the container's root directory, if it runs.
pub(super) fn write(
    upper: &Upper,
    root: Option<&Path>,
    rules: &[PathRule],
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let mut included = Vec::new();
    let mut excluded = Vec::new();
    for rule in rules {
        match rule {
            PathRule::Include(path) => included.push(path.as_path()),
            PathRule::Exclude(path) => excluded.push(path.as_path()),
        }
    }

    // A path below another included one is covered by it.
    included.sort_unstable();
    included.dedup_by(|inner, outer| inner.starts_with(outer));

    // The first walk covers the upper directory of the overlay, except for the paths that a rule names.
    let overlay = Some(if upper.userxattr {
        "user.overlay."
    } else {
        "trusted.overlay."
    });
    let skipped = [&included[..], &excluded].concat();
    let mut walk = Walk {
        out,
        overlay,
        skipped,
        unmatched: excluded.clone(),
        links: HashMap::new(),
    };
    let dir = File::open(&upper.dir).with_context(|| format!("opening {}", upper.dir.display()))?;
    walk.children(&dir, Path::new("/"))?;

    // Included paths are taken whole from the running container.
    walk.overlay = None;
    walk.skipped = excluded;
    for path in included {
        let root = root.context("--with-path needs a running container: start it, or remove the flag")?;
        walk.whole(root, path)
            .with_context(|| format!("--with-path {}", path.display()))?;
    }

    for path in walk.unmatched {
        tracing::warn!(
            "--with-path '!{}' leaves nothing out: no file to commit has this path",
            path.display()
        );
    }
    write::end(walk.out).context(WRITING)
}

const WRITING: &str = "copying it to the work directory (set by --work-dir)";

struct Walk<'w, W> {
    out: &'w mut W,
    /// The prefix of overlayfs's attributes, while an upper directory is read.
    overlay: Option<&'static str>,
    skipped: Vec<&'w Path>,
    /// The excluded paths that the walk has not met.
    unmatched: Vec<&'w Path>,
    /// The first path of each hard-linked file, by device and inode.
    links: HashMap<(u64, u64), PathBuf>,
}

/// Returns a path that leads to an open directory, whatever has become of its name.
fn path_of(dir: &File) -> PathBuf {
    format!("/proc/self/fd/{}", dir.as_raw_fd()).into()
}

fn open(at: &Path, flags: i32) -> io::Result<File> {
    File::options()
        .read(true)
        .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK | flags)
        .open(at)
}

impl<W: Write> Walk<'_, W> {
    /// Writes the parents of `path`, and everything at and below it.
    fn whole(&mut self, root: &Path, path: &Path) -> anyhow::Result<()> {
        let mut dir =
            File::open(root).context("opening the container's root, which needs the PID namespace of containerd")?;
        let mut walked = PathBuf::from("/");
        for name in path.iter().skip(1) {
            walked.push(name);
            let at = path_of(&dir).join(name);
            let metadata = fs::symlink_metadata(&at).with_context(|| format!("reading {}", walked.display()))?;
            ensure!(
                !metadata.is_symlink(),
                "{} is a symbolic link; name what it points to",
                walked.display()
            );
            if walked == path {
                return self.tree(&at, path, true);
            }
            ensure!(metadata.is_dir(), "{} is not a directory", walked.display());
            self.entry(&at, &walked, &metadata)?;
            dir = open(&at, libc::O_DIRECTORY).with_context(|| format!("opening {}", walked.display()))?;
        }
        Ok(())
    }

    fn children(&mut self, dir: &File, path: &Path) -> anyhow::Result<()> {
        let names = fs::read_dir(path_of(dir)).and_then(|names| names.map(|it| Ok(it?.file_name())).collect());
        let mut names: Vec<OsString> = names.with_context(|| format!("listing {}", path.display()))?;
        names.sort_unstable();
        names
            .iter()
            .try_for_each(|name| self.tree(&path_of(dir).join(name), &path.join(name), false))
    }

    /// Writes the entry `at`, which the container calls `path`, and all below it. With `replaces` it hides the image's
    /// entries.
    fn tree(&mut self, at: &Path, path: &Path, replaces: bool) -> anyhow::Result<()> {
        if self.skipped.iter().any(|skipped| path.starts_with(skipped)) {
            self.unmatched.retain(|excluded| !path.starts_with(excluded));
            return Ok(());
        }

        let context = || format!("reading {}", path.display());
        ensure!(
            path.as_os_str().len() <= MAX_PATH,
            "{} is too long a path; leave it out with --with-path",
            path.display()
        );
        let name = path.file_name().unwrap_or_default();
        if name.as_bytes().starts_with(WHITEOUT) {
            tracing::warn!(path = %path.display(), "left out: in a layer, this name would be a whiteout");
            return Ok(());
        }

        let metadata = fs::symlink_metadata(at).with_context(context)?;
        let kind = metadata.file_type();
        if kind.is_socket() {
            tracing::warn!(path = %path.display(), "left out: a layer cannot hold sockets");
        }

        // The device 0:0 is a whiteout of overlayfs. A socket becomes a whiteout too, since it hides the image's file.
        if kind.is_socket() || kind.is_char_device() && metadata.rdev() == 0 {
            return self.marker(&path.with_file_name(whiteout_of(name)));
        }

        let is_opaque = self.entry(at, path, &metadata).with_context(context)?;
        if !kind.is_dir() {
            return Ok(());
        }
        if is_opaque || replaces {
            self.marker(&path.join(OsStr::from_bytes(OPAQUE)))?;
        }
        self.children(&open(at, libc::O_DIRECTORY).with_context(context)?, path)
    }

    fn marker(&mut self, path: &Path) -> anyhow::Result<()> {
        Header {
            name: relative(path),
            kind: b'0',
            ..Header::default()
        }
        .write(self.out)
        .context(WRITING)
    }

    /// Writes one entry, and returns whether overlayfs marks it as opaque.
    fn entry(&mut self, at: &Path, path: &Path, metadata: &Metadata) -> anyhow::Result<bool> {
        let mut xattrs = xattrs_of(at)?;
        let is_opaque = self.take_overlay_xattrs(&mut xattrs, path)?;
        let mut header = Header {
            name: relative(path),
            mode: metadata.mode() & 0o7777,
            uid: metadata.uid(),
            gid: metadata.gid(),
            mtime: (metadata.mtime(), u32::try_from(metadata.mtime_nsec()).unwrap_or(0)),
            xattrs: xattrs
                .iter()
                .map(|(name, value)| (name.as_bytes(), &value[..]))
                .collect(),
            ..Header::default()
        };

        let kind = metadata.file_type();
        let key = (metadata.dev(), metadata.ino());
        let target;
        if let Some(first) = self.links.get(&key).filter(|_| !kind.is_dir()) {
            header.kind = b'1';
            header.link = relative(first);
        } else if kind.is_dir() {
            header.kind = b'5';
        } else if kind.is_symlink() {
            target = fs::read_link(at)?;
            header.kind = b'2';
            header.link = target.as_os_str().as_bytes();
        } else if kind.is_file() {
            header.kind = b'0';
            header.size = metadata.len();
        } else if kind.is_fifo() {
            header.kind = b'6';
        } else {
            header.kind = if kind.is_char_device() { b'3' } else { b'4' };
            header.device = (major(metadata.rdev()).try_into()?, minor(metadata.rdev()).try_into()?);
        }

        header.write(self.out).context(WRITING)?;
        let size = header.size;
        if size > 0 {
            let file = open(at, 0)?;
            let is_whole =
                file.metadata()?.is_file() && io::copy(&mut file.take(size), self.out).context(WRITING)? == size;
            ensure!(
                is_whole,
                "it changed while it was read; stop the programs that write to it"
            );
            write::pad(self.out, size).context(WRITING)?;
        }

        // Later names of this inode become hard links to this one.
        if metadata.nlink() > 1 && !kind.is_dir() {
            self.links.entry(key).or_insert_with(|| path.to_owned());
        }
        Ok(is_opaque)
    }

    /// Removes overlayfs's own attributes, and the node's SELinux label. Returns whether the entry is opaque.
    fn take_overlay_xattrs(&self, xattrs: &mut BTreeMap<OsString, Vec<u8>>, path: &Path) -> anyhow::Result<bool> {
        xattrs.remove(OsStr::new("security.selinux"));
        let Some(prefix) = self.overlay else { return Ok(false) };
        let get = |name: &str| xattrs.get(OsStr::new(&format!("{prefix}{name}")));
        if get("redirect").or(get("metacopy")).is_some() {
            bail!(
                "overlayfs has left its contents in the image (redirect_dir or metacopy is on); add --with-path {}",
                path.display()
            );
        }
        let is_opaque = get("opaque").is_some_and(|value| value == b"y");
        xattrs.retain(|name, _| !name.as_bytes().starts_with(prefix.as_bytes()));
        Ok(is_opaque)
    }
}

fn relative(path: &Path) -> &[u8] {
    path.strip_prefix("/").unwrap_or(path).as_os_str().as_bytes()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::tar::Archive;

    /// Returns the names in the tar of `dir/upper` and `dir/root`.
    fn names(dir: &Path, rules: &[&str]) -> anyhow::Result<Vec<String>> {
        let rules: Vec<PathRule> = rules.iter().map(|rule| rule.parse().unwrap()).collect();
        let upper = Upper {
            dir: dir.join("upper"),
            userxattr: true,
        };
        let mut tar = Vec::new();
        write(&upper, Some(&dir.join("root")), &rules, &mut tar)?;
        let mut archive = Archive::new(&tar[..]);
        let mut names = Vec::new();
        while let Some(entry) = archive.next_entry()? {
            assert!(entry.xattrs.is_empty(), "{entry:?}");
            names.push(entry.name());
        }
        Ok(names)
    }

    fn directories(paths: &[&str]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        paths
            .iter()
            .for_each(|path| fs::create_dir_all(dir.path().join(path)).unwrap());
        dir
    }

    #[test]
    fn links_do_not_leave_the_container() {
        let dir = directories(&["upper", "root/data", "host/secret"]);
        symlink(dir.path().join("host"), dir.path().join("root/data/link")).unwrap();
        assert_eq!(
            names(dir.path(), &["/data", "/data/link"]).unwrap(),
            ["data", "data/.wh..wh..opq", "data/link"]
        );
        for path in ["/data/link/secret", "/data/link"] {
            let error = names(dir.path(), &[path]).unwrap_err();
            assert!(
                format!("{error:#}").contains("/data/link is a symbolic link"),
                "{error:#}"
            );
        }
    }

    #[test]
    fn renamed_directory_needs_its_path() {
        let dir = directories(&["upper/moved", "upper/new", "upper/.wh.x", "root/moved/inner"]);
        xattr::set(dir.path().join("upper/moved"), "user.overlay.redirect", b"/old").unwrap();
        xattr::set(dir.path().join("upper/new"), "user.overlay.opaque", b"y").unwrap();
        let error = names(dir.path(), &[]).unwrap_err();
        assert!(format!("{error:#}").contains("add --with-path /moved"), "{error:#}");
        let expected = ["new", "new/.wh..wh..opq", "moved", "moved/.wh..wh..opq", "moved/inner"];
        assert_eq!(names(dir.path(), &["/moved/"]).unwrap(), expected);
    }
}
