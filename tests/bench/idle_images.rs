//! The cost of images that are mounted but not used: many small ones, and one that is very large.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nydus_tests::process::memory::{Memory, memory_usage};
use nydus_tests::process::{bin, run as run_command};
use nydus_tests::scratch::Scratch;

use crate::failover::Daemon;
use crate::series::Series;

/// Images, and the files of each.
const ROWS: [(usize, usize); 2] = [(300, 10_000), (1, 500_000)];

/// Longer than nydusd keeps an unused image loaded.
const IDLE: Duration = Duration::from_secs(5);

pub(crate) async fn run(rounds: usize) -> Result<()> {
    println!("\n## Idle images\n");
    println!(
        "| images | files each | anonymous MB | after a failover | shared MB | descriptors | failover, s | first lookup, s |"
    );
    println!("| ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |");
    for (images, files) in ROWS {
        let scratch = Scratch::new("idle")?;
        let blobs = scratch.dir("blobs")?;
        let build = |image| build(scratch.path(), &blobs, image, files);
        let bootstraps = (0..images).map(build).collect::<Result<Vec<_>>>()?;
        let daemon = Daemon::start(&scratch.dir("node")?, &bootstraps, &blobs).await?;
        daemon.report(images, 0).await?;
        tokio::time::sleep(IDLE).await;
        let anonymous =
            || anyhow::Ok(memory_usage(daemon.pid()?, Memory::Anonymous).context("nydusd runs")? as f64 / 1e6);
        let idle = anonymous()?;
        let descriptors = descriptors(daemon.pid()?)?;
        let stalls = (0..rounds).map(|_| daemon.kill()).collect::<Result<Series>>()?;
        let after = anonymous()?;
        let shared = shared_memory(daemon.pid()?)? as f64 / 1e6;
        let begin = Instant::now();
        std::fs::metadata(daemon.mount.join("0/0/file-0.js"))?;
        let lookup = begin.elapsed().as_secs_f64();
        let descriptors = descriptors.len();
        println!(
            "| {images} | {files} | {idle:.1} | {after:.1} | {shared:.1} | {descriptors} | {stalls} | {lookup:.3} |"
        );
        daemon.stop().await?;
    }
    Ok(())
}

/// Builds an image that shares no chunk with the others, and returns its bootstrap.
fn build(dir: &Path, blobs: &Path, image: usize, files: usize) -> Result<PathBuf> {
    let layer = dir.join("layer.tar");
    let bootstrap = dir.join(format!("{image}.boot"));
    let mut tar = tar::Builder::new(std::io::BufWriter::new(std::fs::File::create(&layer)?));
    for file in 0..files {
        let mut header = tar::Header::new_gnu();
        let content = format!("{image} {file}");
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        tar.append_data(
            &mut header,
            format!("{}/file-{file}.js", file / 500),
            content.as_bytes(),
        )?;
    }
    tar.into_inner()?.into_inner()?;
    let mut create = Command::new(bin("nydus-image")?);
    create
        .args(["create", "--type", "tar-rafs", "--fs-version", "6", "--bootstrap"])
        .arg(&bootstrap);
    run_command(create.arg("--blob-dir").arg(blobs).arg(&layer))?;
    Ok(bootstrap)
}

fn descriptors(pid: u32) -> Result<Vec<PathBuf>> {
    std::fs::read_dir(format!("/proc/{pid}/fd"))?
        .map(|entry| Ok(entry?.path()))
        .collect()
}

/// Returns the allocated bytes of the memory file that nydusd shares with its holder.
fn shared_memory(pid: u32) -> Result<u64> {
    let is_shared = |path: &PathBuf| {
        path.read_link()
            .is_ok_and(|to| to.to_string_lossy().contains("nydusd-requests"))
    };
    let file = descriptors(pid)?
        .into_iter()
        .find(is_shared)
        .context("nydusd has a memory file")?;
    Ok(std::os::unix::fs::MetadataExt::blocks(&file.metadata()?) * 512)
}
