//! Images of random bytes, each built on its first use.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use nydus_tests::cluster::REPOSITORY;
use nydus_tests::process::{bin, run};
use nydus_tests::scratch::Scratch;

/// The large file of an image.
pub(super) const WEIGHTS: &str = "weights";
/// A first file of this size shifts the chunks against the mirror's pieces.
const CONFIG_SIZE: u64 = 5000;
const SMALL_FILES: usize = 128;
const SMALL_SIZE: u64 = 128 << 10;
const STARTED_FILES: usize = 8;

pub(super) struct Images {
    dir: PathBuf,
    lone_mebibytes: u64,
    reader_mebibytes: u64,
    /// Of each byte. With fewer than eight, the chunks compress.
    random_bits: u64,
}

pub(super) struct Image {
    pub(super) name: String,
    pub(super) bootstrap: PathBuf,
    /// The path in the URL of its blob.
    pub(super) blob: String,
    /// The size of its blob.
    pub(super) size: u64,
}

impl Images {
    pub(super) fn new(dir: PathBuf, lone_mebibytes: u64, reader_mebibytes: u64, random_bits: u64) -> Result<Self> {
        ensure!(
            lone_mebibytes > 0 && reader_mebibytes > 0,
            "`MIB` and `READER_MIB` must be 1 or more"
        );
        ensure!((1..=8).contains(&random_bits), "`RANDOM_BITS` must be 1 to 8");
        let images = Self {
            dir,
            lone_mebibytes,
            reader_mebibytes,
            random_bits,
        };
        fs::create_dir_all(images.blobs())?;
        Ok(images)
    }

    /// Returns the directory of all blobs.
    pub(super) fn blobs(&self) -> PathBuf {
        self.dir.join("cloud-blobs")
    }

    /// Returns an image with [`WEIGHTS`] for each reader.
    pub(super) fn large(&self, readers: usize) -> Result<Vec<Image>> {
        let mebibytes = if readers == 1 {
            self.lone_mebibytes
        } else {
            self.reader_mebibytes
        };
        let files = [
            ("config".to_owned(), CONFIG_SIZE),
            (WEIGHTS.to_owned(), mebibytes << 20),
        ];
        (0..readers)
            .map(|reader| self.image(format!("large-{mebibytes}-{reader}"), &files))
            .collect()
    }

    /// Returns an image with the [`started_files`].
    pub(super) fn small(&self, name: &str) -> Result<Image> {
        let files = Vec::from_iter(small_files().map(|file| (file, SMALL_SIZE)));
        self.image(format!("small-{name}"), &files)
    }

    fn write_random(&self, path: &Path, size: u64) -> Result<()> {
        let mut random = File::open("/dev/urandom")?.take(size);
        let mut file = File::create(path)?;
        let mut block = vec![0; 1 << 20];
        while let length @ 1.. = random.read(&mut block)? {
            if self.random_bits < 8 {
                block.iter_mut().for_each(|byte| *byte >>= 8 - self.random_bits);
            }
            file.write_all(&block[..length])?;
        }
        Ok(())
    }

    /// Leaves the blob in the page cache, so that the origin waits for no disk.
    fn image(&self, name: String, files: &[(String, u64)]) -> Result<Image> {
        let name = format!("{name}-{}", self.random_bits);
        let bootstrap = self.dir.join(format!("{name}.boot"));
        let own = self.dir.join(&name);
        if !own.exists() {
            let root = Scratch::new("cloud-root")?;
            for (file, size) in files {
                self.write_random(&root.path().join(file), *size)?;
            }
            let partial = own.with_extension(std::process::id().to_string());
            fs::create_dir(&partial)?;
            let mut create = Command::new(bin("nydus-image")?);
            run(create
                .args(["create", "-B"])
                .arg(&bootstrap)
                .arg("-D")
                .arg(&partial)
                .arg(root.path()))?;
            fs::rename(partial, &own)?;
        }
        let id = fs::read_dir(&own)?
            .next()
            .context("nydus-image made no blob")??
            .file_name();
        let served = self.blobs().join(&id);
        if !served.exists() {
            fs::hard_link(own.join(&id), &served)?;
        }
        let size = io::copy(&mut File::open(served)?, &mut io::sink())?;
        Ok(Image {
            name,
            bootstrap,
            blob: format!("/v2/{REPOSITORY}/blobs/sha256:{}", id.display()),
            size,
        })
    }
}

/// Returns the files that a start reads: far apart and backwards, so that they do not look like a large read.
pub(super) fn started_files() -> impl Iterator<Item = String> {
    small_files().rev().step_by(SMALL_FILES / STARTED_FILES)
}

fn small_files() -> impl DoubleEndedIterator<Item = String> {
    (0..SMALL_FILES).map(|number| format!("{number:03}"))
}
