//! How long containers wait when nydusd is killed: with one image, and with twenty of ten thousand files each.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::sys::statvfs::statvfs;
use nix::unistd::Pid;
use nydus_tests::process::{Process, READY_TIMEOUT, bin, kill_all_below, run as run_command};
use nydus_tests::scratch::Scratch;
use nydusd::api::{Client, MountRequest};
use nydusd::failover::{HolderClient, ON, VARIABLE};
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
    create.args(["create", "--fs-version", "6", "--bootstrap"]).arg(&bootstrap).arg("--blob-dir").arg(&blobs);
    run_command(create.arg(&source))?;
    println!("\nthe longest request when nydusd is killed, seconds");
    for images in IMAGES {
        let mut stalls = Series::default();
        for _ in 0..rounds {
            stall(&scratch.dir(&format!("n{images}"))?, images, &bootstrap, &blobs, &mut stalls).await?;
        }
        println!("{images:>2} images of {FILES} files  {stalls}");
    }
    Ok(())
}

/// Repeatedly kills a nydusd with `images` images, while sending it requests back to back.
async fn stall(dir: &Path, images: usize, bootstrap: &Path, blobs: &Path, stalls: &mut Series) -> Result<()> {
    let (mount, socket) = (dir.join("mnt"), dir.join("api.sock"));
    std::fs::create_dir_all(&mount)?;
    let mut command = Command::new(bin("nydusd")?);
    command.arg("fuse").arg("--mountpoint").arg(&mount).arg("--apisock").arg(&socket).env(VARIABLE, ON);
    let mut nydusd = Process::start("nydusd", command, &dir.join("log"))?;
    nydusd.wait_until(READY_TIMEOUT, || std::os::unix::net::UnixStream::connect(&socket).is_ok())?;
    let config = json!({
        "device": {"backend": {"type": "localfs", "config": {"dir": blobs}}, "cache": {"type": "blobcache", "config": {"work_dir": dir, "keep_free": "0%"}}},
        "mode": "direct",
    });
    let request = MountRequest::rafs(bootstrap.to_string_lossy(), config.to_string());
    let client = Client::new(&socket);
    for number in 0..images {
        client.mount(&format!("/{number}"), &request).await?;
    }
    let holder = HolderClient::of(&socket);
    for _ in 0..KILLS {
        let old = holder.status()?.pid.context("nydusd runs")?;
        kill(Pid::from_raw(old), Signal::SIGKILL)?;
        let (mut longest, begin) = (Duration::ZERO, Instant::now());
        // The kernel never answers statfs from its cache.
        while !holder.status().is_ok_and(|status| status.serving && status.pid != Some(old)) {
            let sent = Instant::now();
            statvfs(&mount)?;
            longest = longest.max(sent.elapsed());
            ensure!(begin.elapsed() < READY_TIMEOUT, "no successor took over; the log is in {}", dir.display());
        }
        stalls.push(longest.as_secs_f64());
    }
    let last = holder.status()?.pid.context("nydusd runs")?;
    kill(Pid::from_raw(last), Signal::SIGTERM)?;
    while holder.status().is_ok() || socket.exists() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    kill_all_below(dir);
    Ok(())
}
