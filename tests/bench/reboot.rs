//! Snapshotter startup time after a reboot, with many images and with none.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use containerd_snapshots::api::snapshots::v1::snapshots_client::SnapshotsClient;
use containerd_snapshots::api::snapshots::v1::{
    CommitSnapshotRequest, ListSnapshotsRequest, MountsRequest, PrepareSnapshotRequest,
};
use nydus_test_support::wait;
use nydus_tests::image::upstream::UpstreamImages;
use nydus_tests::node::stack::snapshots;
use nydus_tests::process::{Process, bin, kill_all_below};
use nydus_tests::scratch::{Scratch, mounts_below};
use serde_json::json;
use tonic::transport::Channel;

use crate::series::Series;

const IMAGES: usize = 200;

pub(crate) async fn run(rounds: usize) -> Result<()> {
    let scratch = Scratch::new("reboot")?;
    let upstream = UpstreamImages::unpack(&scratch.dir("images")?)?;
    let mut nodes = [Node::new(&scratch.dir("many")?)?, Node::new(&scratch.dir("none")?)?];
    nodes[0].start().await?;
    nodes[0].pull(&upstream.path("out/merge6/bootstrap")).await?;
    let mut serves = [Series::default(), Series::default()];
    let mut first = Series::default();
    let mut all = Series::default();
    for _ in 0..rounds {
        for (node, serves) in nodes.iter_mut().zip(&mut serves) {
            node.power_off();
            let begin = Instant::now();
            node.start().await?;
            serves.push(begin.elapsed().as_secs_f64());
            if node.images > 0 {
                // Without a request, this image would be mounted last.
                node.client
                    .mounts(MountsRequest {
                        snapshotter: String::new(),
                        key: format!("c{}", IMAGES - 1),
                    })
                    .await?;
                first.push(begin.elapsed().as_secs_f64());
                node.wait_for_all()?;
                all.push(begin.elapsed().as_secs_f64());
            }
        }
    }
    println!("\nafter a reboot, seconds");
    println!("serves, with no image          {}", serves[1]);
    println!(
        "serves, with {IMAGES} images        {}  {:.2}x",
        serves[0],
        serves[0].ratio(&serves[1])
    );
    println!("the image of a container that starts at once  {first}");
    println!("all {IMAGES} images are mounted     {all}");
    Ok(())
}

struct Node {
    dir: PathBuf,
    client: SnapshotsClient<Channel>,
    snapshotter: Option<Process>,
    images: usize,
}

impl Node {
    fn new(dir: &Path) -> Result<Self> {
        let template = json!({
            "device": {"backend": {"type": "localfs", "config": {"dir": dir}}, "cache": {"type": "blobcache", "config": {"keep_free": "0%"}}},
            "mode": "direct", "enable_xattr": true,
        });
        std::fs::write(dir.join("template.json"), template.to_string())?;
        Ok(Self {
            dir: dir.to_owned(),
            client: snapshots(&dir.join("s.sock")),
            snapshotter: None,
            images: 0,
        })
    }

    /// Starts the snapshotter and waits until it responds.
    async fn start(&mut self) -> Result<()> {
        let socket = self.dir.join("s.sock");
        let mut command = Command::new(bin("containerd-nydus-grpc")?);
        command
            .arg("--root")
            .arg(self.dir.join("r"))
            .arg("--address")
            .arg(&socket)
            .arg("--log-to-stdout");
        command
            .arg("--nydusd-config")
            .arg(self.dir.join("template.json"))
            .arg("--nydusd")
            .arg(bin("nydusd")?);
        self.snapshotter = Some(Process::start("containerd-nydus-grpc", command, &self.dir.join("log"))?);
        let begin = Instant::now();
        loop {
            // A new client each time avoids the reconnect backoff.
            self.client = snapshots(&socket);
            if self.client.list(ListSnapshotsRequest::default()).await.is_ok() {
                return Ok(());
            }
            ensure!(
                begin.elapsed() < wait::PATIENCE,
                "the snapshotter does not serve; its log is in {}",
                self.dir.display()
            );
            // The start is timed, so the pauses do not grow.
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
    }

    /// Kills all processes and removes their mounts, like a power failure.
    fn power_off(&mut self) {
        self.snapshotter = None;
        kill_all_below(&self.dir);
        for mount in mounts_below(&self.dir) {
            if let Err(error) = nix::mount::umount2(&mount, nix::mount::MntFlags::MNT_DETACH) {
                println!("could not unmount {}: {error}", mount.display());
            }
        }
    }

    /// Prepares the same image under many names, each with a container.
    async fn pull(&mut self, bootstrap: &Path) -> Result<()> {
        let text = String::new;
        for number in 0..IMAGES {
            let labels = HashMap::from([("containerd.io/snapshot/nydus-bootstrap".to_owned(), "true".to_owned())]);
            let key = format!("x{number}");
            let name = format!("i{number}");
            let request = PrepareSnapshotRequest {
                snapshotter: text(),
                key: key.clone(),
                parent: text(),
                labels: labels.clone(),
            };
            let mounts = self.client.prepare(request).await?.into_inner().mounts;
            let layer = PathBuf::from(&mounts.first().context("a snapshot has a mount")?.source);
            std::fs::create_dir(layer.join("image"))?;
            std::fs::copy(bootstrap, layer.join("image/image.boot"))?;
            self.client
                .commit(CommitSnapshotRequest {
                    snapshotter: text(),
                    name: name.clone(),
                    key,
                    labels,
                })
                .await?;
            let request = PrepareSnapshotRequest {
                snapshotter: text(),
                key: format!("c{number}"),
                parent: name,
                labels: HashMap::new(),
            };
            self.client.prepare(request).await?;
        }
        self.images = IMAGES;
        Ok(())
    }

    fn wait_for_all(&mut self) -> Result<()> {
        let mounts = self.dir.join("r/mnt");
        let snapshotter = self.snapshotter.as_mut().context("the snapshotter runs")?;
        wait::promptly("all mounts", || {
            std::fs::read_dir(&mounts).is_ok_and(|found| found.count() >= IMAGES)
        })
        .with_context(|| snapshotter.log())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.power_off();
    }
}
