//! The directory of a recorded container: a tmpfs with its mounts and the runtime's state.
//!
//! It is a tmpfs because overlayfs takes no upper directory on another overlayfs. A shell removes it when a pipe from
//! this process closes, and so also after a kill.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::Context as _;
use nix::mount::{MsFlags, mount};

/// Its arguments are the directory, the runtime and the container's ID. nydusd exits when its mount has gone.
const REMOVAL: &str = r#"read -r _
if [ -d "$1/state/$3" ]; then "$2" --root "$1/state" delete --force "$3"; fi
umount --lazy --no-canonicalize "$1" && rmdir "$1""#;

#[derive(Debug)]
pub(super) struct Bundle {
    pub(super) path: PathBuf,
    /// Of the container. It names cgroups, and so is unique on the machine.
    pub(super) id: String,
    remover: Child,
}

impl Bundle {
    /// Makes one among the temporary files, because the path of a socket in it must be short.
    pub(super) fn create(runtime: &Path) -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new().prefix("nydusify-").rand_bytes(12).tempdir();
        let directory = directory.context("creating a temporary directory")?;
        mount(
            Some("tmpfs"),
            directory.path(),
            Some("tmpfs"),
            MsFlags::empty(),
            Some("mode=700"),
        )
        .context("mounting a tmpfs; in a container, this command needs to be privileged")?;
        let path = directory.keep();
        let id = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let mut command = Command::new("sh");
        command.args(["-c", REMOVAL, "sh"]).arg(&path).arg(runtime).arg(&id);
        let remover = command
            .stdin(Stdio::piped())
            .process_group(0)
            .spawn()
            .context("starting sh")?;
        Ok(Self { path, id, remover })
    }

    /// Creates a directory in it.
    pub(super) fn directory(&self, name: &str) -> anyhow::Result<PathBuf> {
        let path = self.path.join(name);
        std::fs::create_dir(&path).with_context(|| format!("creating {}", path.display()))?;
        Ok(path)
    }
}

impl Drop for Bundle {
    fn drop(&mut self) {
        // This closes the pipe first.
        match self.remover.wait() {
            Ok(status) if status.success() => {}
            failure => tracing::warn!(path = %self.path.display(), ?failure, "cannot remove the container's directory"),
        }
    }
}
