//! The six starts that Dragonfly's users compare: one command on new nodes that find more and more of its image.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use anyhow::Result;

use super::containerd::Containerd;
use super::runner::Runner;
use super::{Node, Setup, SwarmSettings, cache};
use crate::process::{bin, run};

/// In the order of [`SixStarts::measure`].
pub const NAMES: [&str; 6] = [
    "OCI image",
    "lazy, cold",
    "cold, through the mirror",
    "hit in a peer",
    "hit in the local mirror",
    "hit in nydusd's cache",
];

/// What is started.
#[derive(Debug)]
pub struct SixStarts<'s> {
    /// Of a node that is alone.
    pub setup: &'s Setup,
    /// The plain image, and the converted one.
    pub images: [&'s str; 2],
    /// What their containers run.
    pub command: &'s [String],
    /// Ends a running command.
    pub interrupted: &'s Arc<AtomicBool>,
}

impl SixStarts<'_> {
    /// Returns the seconds from each pull until the command has exited. The last start has no pull.
    pub async fn measure(&self, dir: &Path) -> Result<[f64; 6]> {
        let [plain, lazy] = self.images;
        let oci = self
            .start(
                &self.setup.plain_containerd(&dir.join("oci"))?,
                "overlayfs",
                plain,
                true,
            )
            .await?;
        let direct = Node::start(
            &dir.join("direct"),
            &Setup {
                direct: true,
                ..self.setup.clone()
            },
        )?;
        let cold = self.start(&direct.containerd, "nydus", lazy, true).await?;
        drop(direct);

        // A node joins only after the last one's start. As a home node it would have pieces already.
        let mut seeds = Vec::new();
        let mut join = || {
            let member = SwarmSettings::new(dir, &seeds)?;
            seeds.push(member.listen.clone());
            let setup = Setup {
                member: Some(member),
                ..self.setup.clone()
            };
            let node = Node::start(&dir.join(seeds.len().to_string()), &setup)?;
            node.mirror.wait_for_members(seeds.len()).map(|()| node)
        };
        let mut first = join()?;
        let mirrored = self.start(&first.containerd, "nydus", lazy, true).await?;
        let profiles = first.dir.join("cache/profiles");
        first.snapshotter.wait_until(|| cache::has_profile(&profiles))?;
        first.wait_for_backfill()?;
        let second = join()?;
        let peer = self.start(&second.containerd, "nydus", lazy, true).await?;
        let third = join()?;
        run(Command::new(bin("nydusctl")?)
            .args(["preheat", lazy, "--nodes=1", "--mirror-dir"])
            .arg(third.dir.join("p2p")))?;
        let local = self.start(&third.containerd, "nydus", lazy, true).await?;
        Ok([
            oci,
            cold,
            mirrored,
            peer,
            local,
            self.start(&third.containerd, "nydus", lazy, false).await?,
        ])
    }

    async fn start(&self, containerd: &Containerd, snapshotter: &'static str, image: &str, pulls: bool) -> Result<f64> {
        let runner = Runner::new(
            containerd,
            snapshotter,
            &containerd.dir.join("client-logs"),
            self.interrupted,
        )
        .await?;
        runner.warm_up(&self.setup.pause).await?;
        nix::unistd::sync();
        let begin = Instant::now();
        if pulls {
            runner.pull(image).await?;
        }
        let pulled = begin.elapsed();
        let took = runner.time(image, self.command).await?;
        Ok((pulled + took.create + took.run_time).as_secs_f64())
    }
}
