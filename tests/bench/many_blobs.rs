//! The cost of many small blobs in the mirror: descriptors, memory, disk and the next start. `BLOBS` sets their number.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use nydus_test_support::mirror::{Config, Mirror};
use nydus_test_support::registry::MockRegistry;
use nydus_tests::cluster::SECRET;
use nydus_tests::process::memory::{Memory, memory_usage};
use nydus_tests::process::{bin, run as run_command};
use nydus_tests::scratch::Scratch;

const BLOBS: usize = 50_000;
const BLOB_SIZE: usize = 1500;
const DESCRIPTORS: u32 = 1000;
const CALLERS: usize = 8;
/// Until the mirror has closed idle files and given back memory.
const SETTLE_TIME: Duration = Duration::from_secs(12);

pub(crate) fn run() -> Result<()> {
    let count = std::env::var("BLOBS")
        .map_or(Ok(BLOBS), |count| count.parse())
        .context("`BLOBS`")?;
    let registry = MockRegistry::start();
    let put = |number: usize| registry.put(Bytes::from(format!("{number:BLOB_SIZE$}")));
    let digests: Vec<String> = (0..count).map(put).collect();
    println!("\n## {count} blobs of {BLOB_SIZE} bytes in a mirror with {DESCRIPTORS} descriptors\n");
    println!("| | idle descriptors | anonymous memory, MB | disk, MB | disk / payload | start, s | memory then, MB |");
    println!("| --- | ---: | ---: | ---: | ---: | ---: | ---: |");
    for (name, in_cluster) in [("alone", false), ("with `[swarm]`", true)] {
        let scratch = Scratch::new("many-blobs")?;
        let dir = scratch.path();
        let mut mirror = start(dir, &registry.host, in_cluster)?;
        read_all(&mirror.listen, &digests)?;
        std::thread::sleep(SETTLE_TIME);
        let megabytes =
            |mirror: &Mirror| -> Result<f64> {
                Ok(memory_usage(mirror.pid().as_raw().unsigned_abs(), Memory::Anonymous)
                    .context("the mirror has ended")? as f64
                    / 1e6)
            };
        let descriptors = std::fs::read_dir(format!("/proc/{}/fd", mirror.pid()))?.count();
        let memory = megabytes(&mirror)?;
        mirror.stop()?;
        let du = run_command(Command::new("du").args(["-s", "-B1"]).arg(dir.join("data")))?;
        let disk: f64 = du.split_whitespace().next().context("du prints a number")?.parse()?;

        registry.take_sent();
        let begin = Instant::now();
        mirror.restart()?;
        read_all(&mirror.listen, &digests[..1])?;
        let seconds = begin.elapsed().as_secs_f64();
        std::thread::sleep(SETTLE_TIME);
        let restarted = megabytes(&mirror)?;
        read_all(&mirror.listen, &digests)?;
        ensure!(
            registry.take_sent().is_empty(),
            "blobs were fetched again after the restart"
        );
        let ratio = disk / (count * BLOB_SIZE) as f64;
        println!(
            "| {name} | {descriptors} | {memory:.0} | {:.0} | {ratio:.1} | {seconds:.2} | {restarted:.0} |",
            disk / 1e6
        );
    }
    Ok(())
}

fn start(dir: &Path, registry: &str, in_cluster: bool) -> Result<Mirror> {
    let mut config = Config::any_ports().log_level("warn").default_registry(registry);
    if in_cluster {
        config = config.swarm(SECRET, &[], "");
    }
    let mut command = Command::new("prlimit");
    command
        .arg(format!("--nofile={DESCRIPTORS}:{DESCRIPTORS}"))
        .arg(bin("nydus-p2p")?);
    Mirror::start(command, dir, &config)
}

fn read_all(address: &str, digests: &[String]) -> Result<()> {
    std::thread::scope(|scope| {
        let shares = digests.chunks(digests.len().div_ceil(CALLERS).max(1));
        let callers: Vec<_> = shares.map(|share| scope.spawn(move || read(address, share))).collect();
        callers
            .into_iter()
            .try_for_each(|caller| caller.join().ok().context("a caller panicked")?)
    })
}

fn read(address: &str, digests: &[String]) -> Result<()> {
    let mut stream = BufReader::new(TcpStream::connect(address)?);
    for digest in digests {
        stream
            .get_mut()
            .write_all(format!("GET /v2/many/blobs/{digest} HTTP/1.1\r\nHost: x\r\n\r\n").as_bytes())?;
        let mut head = String::new();
        while stream.read_line(&mut head)? > "\r\n".len() {}
        ensure!(head.starts_with("HTTP/1.1 200"), "{digest}: {head}");
        stream.read_exact(&mut [0; BLOB_SIZE])?;
    }
    Ok(())
}
