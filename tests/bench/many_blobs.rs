//! The cost of many small blobs in the mirror: descriptors, memory, disk and the next start. `BLOBS` sets their number.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use nydus_tests::process::memory::{Memory, memory_usage};
use nydus_tests::process::{Process, READY_TIMEOUT, bin, free_port, run as run_command};
use nydus_tests::registry::blob_server::BlobServer;
use nydus_tests::scratch::Scratch;

const BLOBS: usize = 50_000;
const BLOB_SIZE: usize = 1500;
const DESCRIPTORS: u32 = 1000;
const CALLERS: usize = 8;
/// Until the mirror has closed idle files and given back memory.
const SETTLE_TIME: Duration = Duration::from_secs(12);

pub(crate) fn run() -> Result<()> {
    let count = std::env::var("BLOBS").map_or(Ok(BLOBS), |count| count.parse()).context("`BLOBS`")?;
    let registry = BlobServer::start(Ipv4Addr::LOCALHOST)?;
    let put = |number: usize| registry.put(Bytes::from(format!("{number:BLOB_SIZE$}")));
    let digests: Vec<String> = (0..count).map(put).collect();
    println!("\n## {count} blobs of {BLOB_SIZE} bytes in a mirror with {DESCRIPTORS} descriptors\n");
    println!("| | idle descriptors | anonymous memory, MB | disk, MB | disk / payload | start, s | memory then, MB |");
    println!("| --- | ---: | ---: | ---: | ---: | ---: | ---: |");
    for (name, in_cluster) in [("alone", false), ("with `[swarm]`", true)] {
        let scratch = Scratch::new("many-blobs")?;
        let (dir, port) = (scratch.path(), free_port()?);
        configure(dir, port, &registry.host, in_cluster)?;
        let mut mirror = start(dir, port)?;
        read_all(port, &digests)?;
        std::thread::sleep(SETTLE_TIME);
        let megabytes = |mirror: &Process| -> Result<f64> {
            Ok(memory_usage(mirror.pid().as_raw().unsigned_abs(), Memory::Anonymous).context("the mirror has ended")?
                as f64
                / 1e6)
        };
        let (descriptors, memory) =
            (std::fs::read_dir(format!("/proc/{}/fd", mirror.pid()))?.count(), megabytes(&mirror)?);
        ensure!(mirror.stop(READY_TIMEOUT)?, "the mirror did not exit");
        let du = run_command(Command::new("du").args(["-s", "-B1"]).arg(dir.join("data")))?;
        let disk: f64 = du.split_whitespace().next().context("du prints a number")?.parse()?;

        registry.take_sent();
        let begin = Instant::now();
        let mirror = start(dir, port)?;
        read_all(port, &digests[..1])?;
        let seconds = begin.elapsed().as_secs_f64();
        std::thread::sleep(SETTLE_TIME);
        let restarted = megabytes(&mirror)?;
        read_all(port, &digests)?;
        ensure!(registry.take_sent().is_empty(), "blobs were fetched again after the restart");
        let ratio = disk / (count * BLOB_SIZE) as f64;
        println!(
            "| {name} | {descriptors} | {memory:.0} | {:.0} | {ratio:.1} | {seconds:.2} | {restarted:.0} |",
            disk / 1e6
        );
    }
    Ok(())
}

fn configure(dir: &Path, port: u16, registry: &str, in_cluster: bool) -> Result<()> {
    let (data, key) = (dir.join("data"), dir.join("key"));
    nydus_backend::private::write(&key, "07".repeat(32))?;
    let swarm =
        format!("[swarm]\nlisten = \"127.0.0.1:0\"\ngossip_listen = \"127.0.0.1:0\"\ncluster_key_file = {key:?}\n");
    let text = format!(
        "listen = \"127.0.0.1:{port}\"\nhealth_listen = \"127.0.0.1:0\"\nmetrics_listen = \"127.0.0.1:0\"\ndata_dir = {data:?}\n\
         keep_free = \"0%\"\nlog_level = \"warn\"\ndefault_registry = {registry:?}\n\
         [[registry]]\nname = {registry:?}\nurl = \"http://{registry}\"\n{}",
        if in_cluster { &swarm } else { "" }
    );
    Ok(std::fs::write(dir.join("p2p.toml"), text)?)
}

fn start(dir: &Path, port: u16) -> Result<Process> {
    let mut command = Command::new("prlimit");
    command.arg(format!("--nofile={DESCRIPTORS}:{DESCRIPTORS}")).arg(bin("nydus-p2p")?);
    command.arg("--config").arg(dir.join("p2p.toml"));
    let mut mirror = Process::start("nydus-p2p", command, &dir.join("p2p.log"))?;
    mirror.wait_until(READY_TIMEOUT, || TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok())?;
    Ok(mirror)
}

fn read_all(port: u16, digests: &[String]) -> Result<()> {
    std::thread::scope(|scope| {
        let shares = digests.chunks(digests.len().div_ceil(CALLERS).max(1));
        let callers: Vec<_> = shares.map(|share| scope.spawn(move || read(port, share))).collect();
        callers.into_iter().try_for_each(|caller| caller.join().ok().context("a caller panicked")?)
    })
}

fn read(port: u16, digests: &[String]) -> Result<()> {
    let mut stream = BufReader::new(TcpStream::connect((Ipv4Addr::LOCALHOST, port))?);
    for digest in digests {
        stream.get_mut().write_all(format!("GET /v2/many/blobs/{digest} HTTP/1.1\r\nHost: x\r\n\r\n").as_bytes())?;
        let mut head = String::new();
        while stream.read_line(&mut head)? > "\r\n".len() {}
        ensure!(head.starts_with("HTTP/1.1 200"), "{digest}: {head}");
        stream.read_exact(&mut [0; BLOB_SIZE])?;
    }
    Ok(())
}
