//! Finds and checks the bootstrap that containerd unpacked into a snapshot.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use nydus_host::input;
use nydus_rafs::bootstrap::{BlobInfo, Head, MAX_SIZE};
pub(crate) use nydusd_api::bootstrap::FILE_NAME;
use nydusd_api::bootstrap::metas_beside;

/// The usual path of a bootstrap in its layer.
pub const PATH: &str = "image/image.boot";

const PATHS: [&str; 2] = [PATH, FILE_NAME];

/// Offset and magic number of a RAFS v6 superblock.
const V6_MAGIC_OFFSET: usize = 1024;
const V6_MAGIC: [u8; 4] = 0xE0F5_E1E2_u32.to_le_bytes();

pub(crate) const V5_MAGIC: [u8; 4] = 0x5241_4653_u32.to_le_bytes();

/// The size of a v6 bootstrap is a multiple of this.
const V6_BLOCK_SIZE: u64 = 4096;

/// A layer has a chunk table for each of the image's blobs, which are seldom more.
const SYNC_THREADS: usize = 16;

/// A snapshot has no mountable bootstrap.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BootstrapError {
    /// The file does not exist.
    #[error(
        "there is neither image/image.boot nor image.boot in {}: remove the image and pull it again",
        in_dir.display()
    )]
    Missing {
        /// The directory that was searched.
        in_dir: PathBuf,
    },
    /// The file is not a complete bootstrap.
    #[error("{} is not a complete RAFS bootstrap ({why}): remove the image and pull it again", path.display())]
    Incomplete {
        /// The file.
        path: PathBuf,
        /// The failed check.
        why: &'static str,
    },
    /// The file cannot be read.
    #[error("reading {}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

/// A bootstrap that passed the checks.
#[derive(Debug)]
pub(crate) struct BootstrapFile {
    /// The file.
    pub path: PathBuf,
    /// The IDs of its blobs; `None` if they cannot be parsed.
    pub blobs: Option<Vec<String>>,
}

/// Finds the bootstrap in `upper`, the directory of a bootstrap snapshot.
///
/// A committed snapshot is immutable, so the file can be incomplete only after a power cut that [`sync`] did not precede.
pub(crate) fn find(upper: &Path) -> Result<BootstrapFile, BootstrapError> {
    let path = locate(upper)?;
    Ok(BootstrapFile {
        blobs: blobs(&path)?,
        path,
    })
}

/// Fails with the reason for which nydusd would not mount the bootstrap in the unpacked layer `upper`.
pub(crate) fn check(upper: &Path) -> anyhow::Result<()> {
    Ok(nydusd_api::bootstrap::check(&locate(upper)?)?)
}

/// Syncs the bootstrap in the unpacked layer `upper`, and the chunk tables and the profile beside it.
pub(crate) fn sync(upper: &Path) -> io::Result<()> {
    let bootstrap = match locate(upper) {
        Ok(bootstrap) => bootstrap,
        Err(BootstrapError::Io { source, .. }) => return Err(source),
        // The mount reports that, with the fix.
        Err(BootstrapError::Missing { .. } | BootstrapError::Incomplete { .. }) => return Ok(()),
    };
    let bootstrap = bootstrap.canonicalize()?;
    let directory = bootstrap.parent().unwrap_or(upper);
    let mut files = vec![directory.to_owned()];
    for entry in directory.read_dir()? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            files.push(entry.path());
        }
    }

    // The file system serves concurrent syncs with one commit.
    let sync_each = |paths: &[PathBuf]| paths.iter().try_for_each(|path| File::open(path)?.sync_all());
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for share in files.chunks(files.len().div_ceil(SYNC_THREADS)) {
            threads.push(std::thread::Builder::new().spawn_scoped(scope, move || sync_each(share))?);
        }
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// Returns the path of the bootstrap in the unpacked layer `upper`.
fn locate(upper: &Path) -> Result<PathBuf, BootstrapError> {
    for relative in PATHS {
        let path = upper.join(relative);
        let resolved = match path.canonicalize() {
            Ok(resolved) => resolved,
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => continue,
            Err(source) => return Err(BootstrapError::Io { path, source }),
        };
        let top = upper.canonicalize().map_err(|source| BootstrapError::Io {
            path: upper.to_owned(),
            source,
        })?;
        // The layer is untrusted, and its symlinks are followed as root on the host.
        if !resolved.starts_with(top) {
            return Err(BootstrapError::Incomplete {
                path,
                why: "it is a link that leaves its layer",
            });
        }
        return Ok(path);
    }
    Err(BootstrapError::Missing {
        in_dir: upper.to_path_buf(),
    })
}

/// Whether an unpacked layer has a file that begins as a bootstrap, at one of the paths of a bootstrap.
pub(crate) fn is_present(upper: &Path) -> Result<bool, BootstrapError> {
    // Each layer is asked at every start, and almost none has such a path.
    let is_absent = |path: PathBuf| path.symlink_metadata().is_err_and(|error| is_the_layers_fault(&error));
    if PATHS.iter().all(|path| is_absent(upper.join(path))) {
        return Ok(false);
    }
    match find(upper) {
        Ok(_) => Ok(true),
        Err(error) if matches!(&error, BootstrapError::Io { source, .. } if !is_the_layers_fault(source)) => Err(error),
        Err(_) => Ok(false),
    }
}

/// Whether an error says what a layer holds, and not that the node has failed.
fn is_the_layers_fault(error: &io::Error) -> bool {
    use nix::libc::{ELOOP, ENAMETOOLONG, ENODEV, ENOENT, ENOTDIR, ENXIO};
    error
        .raw_os_error()
        .is_none_or(|code| [ENOENT, ENOTDIR, ELOOP, ENAMETOOLONG, ENXIO, ENODEV].contains(&code))
}

/// Whether the root of an unpacked layer has entries that a bootstrap layer does not have.
pub(crate) fn has_other_files(upper: &Path) -> io::Result<bool> {
    let entries = match upper.read_dir() {
        // The mount reports that, with the fix.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        entries => entries?,
    };
    for entry in entries {
        let name = entry?.file_name();
        if !PATHS.iter().any(|path| Path::new(path).starts_with(&name)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// What a bootstrap itself says about its blobs. Unlike annotations, that is covered by its layer's diff ID.
#[derive(Debug, Default)]
pub(crate) struct Outline {
    /// The digests that its data layers can have, in hex.
    pub(crate) layers: Vec<String>,
    /// Whether it has data and no chunk digests, as an image of raw tars does.
    pub(crate) is_unverified: bool,
}

impl Outline {
    /// Reads that of the bootstrap in `upper`.
    pub(crate) fn read(upper: &Path) -> anyhow::Result<Self> {
        let blobs = blobs_and_digests(upper)?;
        Ok(Self {
            layers: blobs.iter().map(|(blob, _)| blob.table_object().to_string()).collect(),
            is_unverified: !blobs.is_empty() && blobs.iter().all(|(_, has_digests)| !has_digests),
        })
    }
}

/// Whether the builder of the bootstrap in `upper` has noted a 32-bit program that this host can run.
pub(crate) fn has_32_bit_program(upper: &Path) -> anyhow::Result<bool> {
    let path = locate(upper)?;
    let read = || {
        let (file, size) = input::open(&path)?;
        anyhow::Ok(Head::read(&file, size)??.flags().programs32().can_run_here())
    };
    read().with_context(|| format!("reading {}", path.display()))
}

/// Returns those of `blobs` whose chunks have digests in the bootstrap in `upper`.
pub(super) fn with_chunk_digests(upper: &Path, mut blobs: Vec<String>) -> anyhow::Result<Vec<String>> {
    for (info, has_digests) in blobs_and_digests(upper)? {
        blobs.retain(|blob| has_digests || blob != info.id.as_str());
    }
    Ok(blobs)
}

/// Returns the blobs of the bootstrap in `upper`, each with whether its chunks have digests.
fn blobs_and_digests(upper: &Path) -> anyhow::Result<Vec<(BlobInfo, bool)>> {
    let path = locate(upper)?;
    let read = || {
        let (file, size) = input::open(&path)?;
        let head = Head::read(&file, size)??;
        let have_digests = head.have_digests(&file, &mut metas_beside(&path))?;
        anyhow::Ok(head.blobs().iter().cloned().zip(have_digests).collect())
    };
    read().with_context(|| format!("reading {}", path.display()))
}

/// Returns the IDs of a bootstrap's blobs, or `None` if it cannot be parsed. Checks file type, size and magic number,
/// and reads only as much as the blob table needs.
fn blobs(path: &Path) -> Result<Option<Vec<String>>, BootstrapError> {
    let failed = |source| BootstrapError::Io {
        path: path.to_owned(),
        source,
    };
    let (file, size) = input::open(path).map_err(failed)?;
    let mut bytes = Vec::new();
    (&file).take(V6_BLOCK_SIZE).read_to_end(&mut bytes).map_err(failed)?;
    check_header(&bytes, size).map_err(|why| BootstrapError::Incomplete {
        path: path.to_owned(),
        why,
    })?;
    let head = Head::read(&file, size).map_err(failed)?;
    let blobs = head.map(|head| head.blobs().iter().map(|blob| blob.id.to_string()).collect());
    // nydusd may support a format that this parser does not. Unknown blobs only delay cache cleanup.
    Ok(blobs
        .inspect_err(|error| tracing::debug!(path = %path.display(), %error, "cannot list the blobs of an image"))
        .ok())
}

/// Checks a file's size and first bytes.
fn check_header(bytes: &[u8], size: u64) -> Result<(), &'static str> {
    if size > MAX_SIZE {
        return Err("it is larger than the limit of 2 GiB");
    }
    if bytes.get(V6_MAGIC_OFFSET..V6_MAGIC_OFFSET + 4) == Some(&V6_MAGIC) {
        return if size.is_multiple_of(V6_BLOCK_SIZE) {
            Ok(())
        } else {
            Err("its size is not a multiple of 4096 bytes")
        };
    }
    match bytes.get(..4) {
        Some(start) if start == V5_MAGIC => Ok(()),
        Some(_) => Err("no RAFS v5 or v6 superblock found"),
        None => Err("it is empty"),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn v6(len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        bytes[V6_MAGIC_OFFSET..V6_MAGIC_OFFSET + 4].copy_from_slice(&V6_MAGIC);
        bytes
    }

    #[test]
    fn both_paths_are_searched() {
        let dir = tempfile::tempdir().expect("a directory");
        assert!(matches!(find(dir.path()), Err(BootstrapError::Missing { .. })));
        fs::write(dir.path().join("image.boot"), v6(8192)).expect("written");
        assert_eq!(find(dir.path()).expect("found").path, dir.path().join("image.boot"));
        fs::create_dir(dir.path().join("image")).expect("made");
        fs::write(dir.path().join("image/image.boot"), v6(8192)).expect("written");
        assert_eq!(
            find(dir.path()).expect("found").path,
            dir.path().join("image/image.boot")
        );
    }

    #[test]
    fn type_size_and_magic_are_checked() {
        let error_for = |make: &dyn Fn(&Path) -> io::Result<()>| {
            let dir = tempfile::tempdir().expect("a directory");
            make(&dir.path().join("image.boot")).expect("made");
            find(dir.path())
                .err()
                .map(|error| error.to_string())
                .unwrap_or_default()
        };
        let sparse = |head: &[u8], size| {
            error_for(&|path| {
                fs::write(path, head).and_then(|()| File::options().write(true).open(path)?.set_len(size))
            })
        };
        assert!(sparse(&[], MAX_SIZE).contains("no RAFS v5 or v6 superblock"));
        assert!(sparse(&v6(4096), MAX_SIZE + 4096).contains("limit of 2 GiB"));
        assert_eq!(sparse(&v6(4096), MAX_SIZE), "");
        assert!(error_for(&|path| std::os::unix::fs::symlink("/dev/zero", path)).contains("leaves its layer"));
        let pipe = error_for(&|path| Ok(nix::unistd::mkfifo(path, nix::sys::stat::Mode::S_IRWXU)?));
        assert!(pipe.contains("not a regular file"));
        let inside = |path: &Path| {
            fs::write(path.with_file_name("real"), v6(4096)).and_then(|()| std::os::unix::fs::symlink("real", path))
        };
        assert_eq!(error_for(&inside), "");
    }

    #[test]
    fn truncated_bootstrap_is_rejected() {
        for bytes in [vec![], vec![1, 2, 3, 4, 5], v6(8191), v6(8192)[..1026].to_vec()] {
            let dir = tempfile::tempdir().expect("a directory");
            fs::write(dir.path().join("image.boot"), bytes).expect("written");
            assert!(matches!(find(dir.path()), Err(BootstrapError::Incomplete { .. })));
        }
    }
}
