//! Versions of an image with incompressible files, each converted on its own.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use nydus_rafs::Algorithm;
use nydus_test_support::registry::MockRegistry;
use nydus_test_support::sources::content::Content;

use super::{Layer, indexed, rawtar};
use crate::process::{bin, run};

/// The files of one version, which are named by their positions.
#[derive(Debug, Clone)]
pub struct Version(pub Vec<Content>);

/// How a version becomes lazy.
#[derive(Debug, Clone, Copy)]
pub enum Format<'f> {
    /// By `nydus-image create` with these flags.
    Converted(&'f [&'f str]),
    /// By the index of its gzip layer.
    Indexed,
}

/// A version as a lazy image of one blob.
#[derive(Debug)]
pub struct Built {
    /// The file to mount.
    pub bootstrap: PathBuf,
    /// Its name is the blob's id.
    pub blob: PathBuf,
}

impl Version {
    /// Returns `count` files of `size` bytes, which share nothing with those of another `seed`.
    pub fn new(seed: u64, count: u64, size: u64) -> Self {
        Self((0..count).map(|file| Content::noise(seed << 32 | file, size)).collect())
    }

    /// Returns the next version, in which `count` evenly scattered files differ.
    #[must_use]
    pub fn changed(&self, seed: u64, count: usize) -> Self {
        let mut next = self.clone();
        let step = self.0.len() / count;
        for (file, number) in next.0.iter_mut().skip(step / 2).step_by(step).zip(0..) {
            *file = Content::noise(seed << 32 | number, file.size);
        }
        next
    }

    /// Returns the bytes of all files.
    pub fn size(&self) -> u64 {
        self.0.iter().map(|file| file.size).sum()
    }

    /// Returns the path of a file.
    pub fn name(file: usize) -> String {
        format!("file-{file:05}")
    }

    /// Returns its layer.
    pub fn tar(&self) -> Vec<u8> {
        rawtar::tar(&Vec::from_iter(
            self.0
                .iter()
                .enumerate()
                .map(|(at, file)| rawtar::file(Self::name(at), file.bytes())),
        ))
    }

    /// Builds it in the empty directory `dir`.
    pub fn build(&self, format: Format<'_>, dir: &Path) -> Result<Built> {
        let bootstrap = dir.join("image.boot");
        let blobs = dir.join("blobs");
        fs::create_dir_all(&blobs)?;
        let mut builder = Command::new(bin("nydus-image")?);
        match format {
            Format::Converted(flags) => {
                let tar = dir.join("layer.tar");
                fs::write(&tar, self.tar())?;
                builder
                    .args(["create", "--type", "tar-rafs"])
                    .args(flags)
                    .arg("--bootstrap")
                    .arg(&bootstrap);
                run(builder.arg("--blob-dir").arg(&blobs).arg(&tar))?;
                fs::remove_file(tar)?;
            }
            Format::Indexed => {
                let Layer { diff_id, gzip, .. } = Layer::stored(&self.tar())?;
                let digest = Algorithm::Sha256.digest(&gzip).to_string();
                let index = dir.join("index");
                fs::write(blobs.join(&digest), gzip)?;
                indexed::build(&blobs.join(&digest), &index)?;
                run(builder
                    .args(["index", "merge", "--output"])
                    .arg(dir)
                    .arg(format!("{digest}:{diff_id}:{}", index.display())))?;
            }
        }
        Ok(Built {
            bootstrap,
            blob: fs::read_dir(blobs)?.next().context("no blob was written")??.path(),
        })
    }

    /// Reads all files below `root`, and compares them.
    pub fn check(&self, root: &Path) -> Result<()> {
        (0..self.0.len()).try_for_each(|file| self.check_file(root, file))
    }

    /// The same for one file.
    pub fn check_file(&self, root: &Path, file: usize) -> Result<()> {
        let path = root.join(Self::name(file));
        let bytes = fs::read(&path).with_context(|| format!("reading {}", path.display()))?;
        ensure!(bytes == self.0[file].bytes(), "{} has wrong bytes", path.display());
        Ok(())
    }
}

impl Built {
    /// Adds its blob to a repository.
    pub fn pushed(self, registry: &MockRegistry, repository: &str) -> Result<Self> {
        registry.blob(repository, &fs::read(&self.blob)?);
        Ok(self)
    }

    /// Returns the blob's id.
    pub fn id(&self) -> String {
        self.blob.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }
}
