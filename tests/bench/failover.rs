//! How long containers wait when nydusd is killed: with one image, and with twenty of ten thousand files each.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::sys::statvfs::statvfs;
use nix::unistd::Pid;
use nydus_test_support::wait;
use nydus_tests::process::{Process, bin, kill_all_below, run as run_command};
use nydus_tests::scratch::Scratch;
use nydusd_api::cache::CacheChange;
use nydusd_api::holder::{HolderClient, ON, VARIABLE};
use nydusd_api::{Client, MountRequest};
use serde_json::json;

use crate::series::Series;

const IMAGES: [usize; 2] = [1, 20];
const FILES: usize = 10_000;
const KILLS: usize = 10;

pub(crate) async fn run(rounds: usize) -> Result<()> {
    let scratch = Scratch::new("failover")?;
    let source = scratch.dir("source")?;
    for number in 0..FILES {
        let dir = source.join((number / 100).to_string());
        std::fs::create_dir_all(&dir)?;
        std::fs::write(dir.join(format!("file{number}")), number.to_string())?;
    }
    let blobs = scratch.dir("blobs")?;
    let bootstrap = scratch.path().join("bootstrap");
    let mut create = Command::new(bin("nydus-image")?);
    create
        .args(["create", "--fs-version", "6", "--bootstrap"])
        .arg(&bootstrap)
        .arg("--blob-dir")
        .arg(&blobs);
    run_command(create.arg(&source))?;
    println!("\nthe longest request when nydusd is killed, seconds");
    for images in IMAGES {
        let mut stalls = Series::default();
        for _ in 0..rounds {
            let dir = scratch.dir(&format!("n{images}"))?;
            let daemon = Daemon::start(&dir, &vec![bootstrap.clone(); images], &blobs).await?;
            daemon.report(images, 1).await?;
            for kill in 0..KILLS {
                // A name that the kernel has not cached needs the bootstrap.
                let stall = daemon.kill()?;
                let begin = Instant::now();
                std::fs::metadata(daemon.mount.join(format!("0/0/file{kill}")))?;
                stalls.push(stall + begin.elapsed().as_secs_f64());
            }
            daemon.stop().await?;
        }
        println!("{images:>2} images of {FILES} files  {stalls}");
    }
    Ok(())
}

/// A nydusd with a holder, and with images at `/0`, `/1` and so on.
pub(crate) struct Daemon {
    pub(crate) mount: PathBuf,
    dir: PathBuf,
    socket: PathBuf,
    holder: HolderClient,
    _first: Process,
}

impl Daemon {
    pub(crate) async fn start(dir: &Path, bootstraps: &[PathBuf], blobs: &Path) -> Result<Self> {
        let mount = dir.join("mnt");
        let socket = dir.join("api.sock");
        std::fs::create_dir_all(&mount)?;
        let mut command = Command::new(bin("nydusd")?);
        command
            .arg("fuse")
            .arg("--mountpoint")
            .arg(&mount)
            .arg("--apisock")
            .arg(&socket)
            .env(VARIABLE, ON);
        let mut nydusd = Process::start("nydusd", command, &dir.join("log"))?;
        nydusd.wait_until(|| std::os::unix::net::UnixStream::connect(&socket).is_ok())?;
        let backend = json!({"type": "localfs", "config": {"dir": blobs}});
        let cache = json!({"type": "blobcache", "config": {"work_dir": dir, "keep_free": "0%"}});
        let config = json!({"device": {"backend": backend, "cache": cache}, "mode": "direct"});
        let client = Client::new(&socket);
        for (number, bootstrap) in bootstraps.iter().enumerate() {
            let request = MountRequest::rafs(bootstrap.to_string_lossy(), config.to_string());
            client.mount(&format!("/{number}"), &request).await?;
        }
        Ok(Self {
            mount,
            dir: dir.to_owned(),
            holder: HolderClient::of(&socket),
            socket,
            _first: nydusd,
        })
    }

    /// Reports the number of containers of the first `images`, as the snapshotter does.
    pub(crate) async fn report(&self, images: usize, containers: u32) -> Result<()> {
        let containers = (0..images).map(|number| (format!("/{number}"), containers)).collect();
        Ok(Client::new(&self.socket)
            .change_cache(&CacheChange {
                containers,
                ..CacheChange::default()
            })
            .await?)
    }

    pub(crate) fn pid(&self) -> Result<u32> {
        Ok(self.holder.status()?.pid.context("nydusd runs")?.cast_unsigned())
    }

    /// Kills nydusd while sending it requests back to back, and returns the seconds that the longest took.
    pub(crate) fn kill(&self) -> Result<f64> {
        let old = self.pid()?.cast_signed();
        kill(Pid::from_raw(old), Signal::SIGKILL)?;
        let mut longest = Duration::ZERO;
        let begin = Instant::now();
        // The kernel never answers statfs from its cache.
        while !self
            .holder
            .status()
            .is_ok_and(|status| status.serving && status.pid != Some(old))
        {
            let sent = Instant::now();
            statvfs(&self.mount)?;
            longest = longest.max(sent.elapsed());
            ensure!(
                begin.elapsed() < wait::PATIENCE,
                "no successor took over; the log is in {}",
                self.dir.display()
            );
        }
        Ok(longest.as_secs_f64())
    }

    pub(crate) async fn stop(self) -> Result<()> {
        kill(Pid::from_raw(self.pid()?.cast_signed()), Signal::SIGTERM)?;
        wait::until_async("the end of nydusd", async || {
            self.holder.status().is_err() && !self.socket.exists()
        })
        .await?;
        kill_all_below(&self.dir);
        Ok(())
    }
}
