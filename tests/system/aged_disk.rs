//! The disk of a node that has run for months.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use nydus_host::space::Disk;
use nydus_tests::process::run;
use serde_json::json;

/// A sparse ext4, of which another program has a part. It is unmounted with its scratch directory.
pub(crate) struct AgedDisk(PathBuf);

/// Returns the environment of a program whose node has a kubelet that evicts below this free percent of any disk.
pub(crate) fn with_kubelet(dir: &Path, percent: u8) -> Result<Vec<(String, String)>> {
    let path = dir.join("kubelet.json");
    let signal = json!({"hard": {"share": format!("{percent}%")}});
    let kubelet = json!({"source": "set by the test", "nodefs": signal, "imagefs": signal});
    std::fs::write(&path, kubelet.to_string())?;
    Ok(vec![("SHOAL_KUBELET_FILE".to_owned(), path.display().to_string())])
}

impl AgedDisk {
    /// Mounts one that is 82 % full.
    pub(crate) fn mount(at: &Path, mib: u64) -> Result<Self> {
        let image = at.with_extension("ext4");
        File::create(&image)?.set_len(mib << 20)?;
        run(Command::new("mkfs.ext4")
            .args(["-q", "-m0", "-N", "5000", "-O", "^has_journal"])
            .arg(&image))?;
        run(Command::new("mount")
            .args(["-o", "loop,noinit_itable"])
            .arg(&image)
            .arg(at))?;
        let disk = Self(at.to_owned());
        disk.leave_free(18.0)?;
        Ok(disk)
    }

    /// Returns the free percent.
    pub(crate) fn free(&self) -> Result<f64> {
        let Disk { size, available } = Disk::of(&self.0)?;
        Ok(100.0 * available as f64 / size as f64)
    }

    /// Has the other program take or release space.
    pub(crate) fn leave_free(&self, percent: f64) -> Result<()> {
        let path = self.0.join("other");
        let file = File::options().create(true).append(true).open(&path)?;
        let Disk { size, available } = Disk::of(&self.0)?;
        let length = file.metadata()?.len() + available - (size as f64 * percent / 100.0) as u64;
        file.set_len(length)?;
        run(Command::new("fallocate").args(["-l", &length.to_string()]).arg(path)).map(drop)
    }
}
