//! Idle containers of `ctr`. Unlike those of CRI, they can be restarted with their files, as Docker's and nerdctl's are.

use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Result;
use nydus_test_support::wait;

use crate::node::containerd::Containerd;
use crate::process::run;

/// Makes containers of the images that CRI has pulled into one containerd.
#[derive(Debug)]
pub struct Tasks {
    ctr: Command,
    snapshotter: &'static str,
    bundles: PathBuf,
}

/// A container that sleeps. It ends with its containerd, unless it is removed before.
#[derive(Debug)]
pub struct Task<'t> {
    /// Where its root is mounted while it runs. To the kernel, a file there is the one that the container sees.
    pub root: PathBuf,
    name: String,
    tasks: &'t Tasks,
}

impl Tasks {
    /// Uses the snapshotter `nydus` or `overlayfs`.
    pub fn new(containerd: &Containerd, snapshotter: &'static str) -> Self {
        Self {
            ctr: containerd.limited_ctr(wait::PATIENCE.as_secs()),
            snapshotter,
            bundles: containerd.dir.join("state/io.containerd.runtime.v2.task/k8s.io"),
        }
    }

    /// Creates a container.
    pub fn create(&self, image: &str) -> Result<Task<'_>> {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        // runc's state is shared by every containerd of the machine.
        let name = format!("task-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let create = ["containers", "create", "--snapshotter", self.snapshotter];
        self.ctr(&[&create[..], &[image, &name, "/bin/sleep", "1000000"]].concat())?;
        Ok(Task {
            root: self.bundles.join(&name).join("rootfs"),
            name,
            tasks: self,
        })
    }

    /// Creates and starts one.
    pub fn run(&self, image: &str) -> Result<Task<'_>> {
        let task = self.create(image)?;
        task.start()?;
        Ok(task)
    }

    fn ctr(&self, words: &[&str]) -> Result<()> {
        let mut ctr = Command::new(self.ctr.get_program());
        ctr.args(self.ctr.get_args());
        run(ctr.args(["-n", "k8s.io"]).args(words)).map(drop)
    }
}

impl Task<'_> {
    /// Mounts its root, and starts its process.
    pub fn start(&self) -> Result<()> {
        self.tasks.ctr(&["tasks", "start", "--detach", "--null-io", &self.name])
    }

    /// Kills its process, and unmounts its root.
    pub fn stop(&self) -> Result<()> {
        self.tasks.ctr(&["tasks", "delete", "--force", &self.name])
    }

    /// Stops and starts it.
    pub fn restart(&self) -> Result<()> {
        self.stop()?;
        self.start()
    }

    /// Deletes a stopped container with its files.
    pub fn delete(&self) -> Result<()> {
        self.tasks.ctr(&["containers", "delete", &self.name])
    }

    /// Stops and deletes it.
    pub fn remove(self) -> Result<()> {
        self.stop()?;
        self.delete()
    }
}
