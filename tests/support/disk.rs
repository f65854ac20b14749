//! A loop-mounted ext4 with fault injection.
//!
//! Separate from the harness, which depends on all programs, so that the tests of one crate can use it.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::mount::{MntFlags, umount2};

/// An ext4 in a file, mounted until dropped. It becomes read-only on file system errors.
#[derive(Debug)]
pub struct Disk {
    at: PathBuf,
    image: tempfile::NamedTempFile,
    /// A copy of the device from before it was truncated.
    lost: Option<tempfile::NamedTempFile>,
}

impl Disk {
    /// Creates a disk of `mib` MiB and mounts it at `at`.
    pub fn mount(at: &Path, mib: u64) -> Result<Self> {
        std::fs::create_dir_all(at)?;
        let image = tempfile::NamedTempFile::new()?;
        let disk = Self {
            at: at.to_owned(),
            image,
            lost: None,
        };
        disk.format(mib)?;
        disk.attach()?;
        Ok(disk)
    }

    fn format(&self, mib: u64) -> Result<()> {
        self.image.as_file().set_len(mib << 20)?;
        let mut mkfs = Command::new("mkfs.ext4");
        mkfs.args(["-q", "-F", "-E", "lazy_itable_init=0,lazy_journal_init=0"])
            .arg(self.image.path());
        run(&mut mkfs).map(drop)
    }

    fn attach(&self) -> Result<()> {
        let options = "loop,errors=remount-ro";
        run(Command::new("mount")
            .args(["-t", "ext4", "-o", options])
            .arg(self.image.path())
            .arg(&self.at))
        .map(drop)
    }

    /// Keeps the file system writable after errors.
    pub fn continue_on_errors(&self) -> Result<()> {
        run(Command::new("mount")
            .args(["-o", "remount,errors=continue"])
            .arg(&self.at))
        .map(drop)
    }

    /// Fills the disk completely; returns the path of the filler file.
    pub fn fill(&self) -> Result<PathBuf> {
        let path = self.at.join("filler");
        let mut file = File::options().create(true).append(true).open(&path)?;
        // Large writes first, then single blocks. Repeated, because a sync releases space that was reserved but not
        // needed.
        for step in [1 << 20, 4096, 4096, 4096] {
            while file.write_all(&vec![0xa5; step]).is_ok() {}
            file.sync_all()?;
        }
        Ok(path)
    }

    /// Blocks every write until the result is dropped. A blocked process cannot be killed before that.
    pub fn freeze(&self) -> Result<Frozen<'_>> {
        run(Command::new("fsfreeze").arg("--freeze").arg(&self.at))?;
        Ok(Frozen(self))
    }

    fn device(&self) -> Result<PathBuf> {
        Ok(
            run(Command::new("findmnt").args(["-n", "-o", "SOURCE", "-M"]).arg(&self.at))?
                .trim()
                .into(),
        )
    }

    /// Triggers a file system error, which makes the disk read-only.
    pub fn find_error(&self) -> Result<()> {
        let device = self.device()?;
        let name = device.file_name().context("a device has a name")?;
        std::fs::write(
            Path::new("/sys/fs/ext4").join(name).join("trigger_fs_error"),
            "for a test",
        )?;
        Ok(())
    }

    /// Truncates the device to `mib` MiB, so that uncached data beyond that cannot be read.
    pub fn lose_all_behind(&self, mib: u64) -> Result<()> {
        let device = self.device()?;
        // Until the device has shrunk too, a write to the journal makes the file grow again, and the lost part then
        // reads as zeros.
        crate::wait::until_ok("the truncation of the device", || {
            self.image.as_file().set_len(mib << 20)?;
            run(Command::new("losetup").arg("--set-capacity").arg(&device))?;
            ensure!(
                self.image.as_file().metadata()?.len() == mib << 20,
                "its file has grown again"
            );
            Ok(())
        })
    }

    /// Truncates the device until [`Disk::start_again`], which restores all of its current state: later writes to the
    /// remaining part would be inconsistent with the old end.
    pub fn hide_all_behind(&mut self, mib: u64) -> Result<()> {
        let before = tempfile::NamedTempFile::new()?;
        let frozen = self.freeze()?;
        std::fs::copy(self.image.path(), before.path())?;
        drop(frozen);
        self.lost = Some(before);
        self.lose_all_behind(mib)
    }

    /// Simulates a power failure: unwritten data is lost.
    pub fn cut_power(&self) -> Result<()> {
        // EXT4_IOC_SHUTDOWN with EXT4_GOING_FLAGS_NOLOGFLUSH.
        let script = "import fcntl, os, struct, sys\n\
                      fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587d, struct.pack('I', 2))";
        run(Command::new("python3").args(["-c", script]).arg(&self.at)).map(drop)
    }

    /// Remounts the disk as after a reboot.
    pub fn start_again(&mut self) -> Result<()> {
        self.detach()?;
        // Always use a new file: a mount namespace created in the meantime keeps the dead file system alive, and
        // `mount` would reuse its loop device.
        self.image = match self.lost.take() {
            Some(before) => before,
            None => {
                let copy = tempfile::NamedTempFile::new()?;
                run(Command::new("cp")
                    .arg("--sparse=always")
                    .arg(self.image.path())
                    .arg(copy.path()))?;
                copy
            }
        };
        self.attach()
    }

    /// Replaces the disk with an empty one of `mib` MiB.
    pub fn replace(&mut self, mib: u64) -> Result<()> {
        self.detach()?;
        (self.lost, self.image) = (None, tempfile::NamedTempFile::new()?);
        self.format(mib)?;
        self.attach()
    }

    fn detach(&self) -> Result<()> {
        // A killed program may still be exiting.
        crate::wait::until_ok(&format!("the unmount of {}", self.at.display()), || {
            Ok(umount2(&self.at, MntFlags::empty())?)
        })
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Fails if the owner has already unmounted the whole directory tree.
        let _ = umount2(&self.at, MntFlags::MNT_DETACH);
    }
}

/// A disk whose writes hang.
#[derive(Debug)]
pub struct Frozen<'d>(&'d Disk);

impl Drop for Frozen<'_> {
    #[expect(clippy::print_stdout, reason = "the test runner shows it")]
    fn drop(&mut self) {
        if let Err(error) = run(Command::new("fsfreeze").arg("--unfreeze").arg(&self.0.at)) {
            println!("the disk stays frozen: {error:#}");
        }
    }
}

fn run(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("starting {command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}
