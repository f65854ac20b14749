//! A disk as slow as a cloud's volume, and the bytes that any disk has written.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use nix::sys::stat::{major, minor};
use nydus_tests::process::run;
use nydus_tests::scratch::Scratch;

/// A limit in the top group holds for writeback too. Only cgroup v1 has one there.
const LIMITS: &str = "/sys/fs/cgroup/blkio";
const REQUESTS_PER_SECOND: u64 = 3000;
/// The file is sparse.
const SIZE: u64 = 64 << 30;
const SECTOR: f64 = 512.0;

/// An ext4 on a loop device, whose limits end when this is dropped. The device goes with the mount.
pub(crate) struct SlowDisk {
    device: String,
    _image: Scratch,
}

impl SlowDisk {
    /// Mounts one over the empty directory `at`, whose owner unmounts it.
    pub(crate) fn mount(at: &Path, megabytes_per_second: u64) -> Result<Self> {
        let scratch = Scratch::new("cloud-disk")?;
        let image = scratch.path().join("ext4");
        File::create(&image)?.set_len(SIZE)?;
        run(Command::new("mkfs.ext4")
            .args(["-qF", "-E", "lazy_itable_init=0,lazy_journal_init=0"])
            .arg(&image))?;
        run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(at))?;
        let source = run(Command::new("findmnt").args(["-no", "SOURCE", "-M"]).arg(at))?;
        run(Command::new("losetup").args(["--direct-io=on", source.trim()]))?;
        let disk = Self {
            device: device_of(at)?,
            _image: scratch,
        };
        disk.limit(megabytes_per_second * 1_000_000, REQUESTS_PER_SECOND)?;
        Ok(disk)
    }

    pub(crate) fn is_possible() -> bool {
        Path::new(LIMITS).join("blkio.throttle.write_bps_device").exists()
    }

    /// Zeros remove the limits.
    fn limit(&self, bytes: u64, requests: u64) -> Result<()> {
        let limits = [
            ("read_bps", bytes),
            ("write_bps", bytes),
            ("read_iops", requests),
            ("write_iops", requests),
        ];
        for (name, value) in limits {
            let path = format!("{LIMITS}/blkio.throttle.{name}_device");
            fs::write(&path, format!("{} {value}", self.device)).with_context(|| format!("writing {path}"))?;
        }
        Ok(())
    }
}

impl Drop for SlowDisk {
    fn drop(&mut self) {
        if let Err(error) = self.limit(0, 0) {
            println!("the loop device {} stays slow: {error:#}", self.device);
        }
    }
}

/// Returns the bytes that the disk of `path` has written since the boot, or 0 if there is no disk.
pub(super) fn written(path: &Path) -> Result<f64> {
    let statistics = Path::new("/sys/dev/block").join(device_of(path)?).join("stat");
    if !statistics.exists() {
        return Ok(0.0);
    }
    let fields = fs::read_to_string(statistics)?;
    let sectors: f64 = fields
        .split_whitespace()
        .nth(6)
        .context("the disk's statistics are short")?
        .parse()?;
    Ok(sectors * SECTOR)
}

fn device_of(path: &Path) -> Result<String> {
    let device = path.metadata()?.dev();
    Ok(format!("{}:{}", major(device), minor(device)))
}
