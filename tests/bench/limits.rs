//! Measures the time limits of docs/dev/guarantees.md against a registry that never responds. Tests do not assert them,
//! because a loaded machine would exceed them.

use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use nydus_test_support::mirror::Config;
use nydus_test_support::wait;
use nydus_tests::node::start_mirror;
use nydus_tests::process::{Process, bin, run as run_command};
use nydus_tests::scratch::Scratch;
use nydusd_api::{Client, MountRequest};
use serde_json::json;

use crate::series::Series;

/// The kinds of read, with their `dd` options.
const READ_MODES: [(&str, &[&str]); 2] = [("read", &[]), ("direct read", &["iflag=direct"])];

pub(crate) async fn run(rounds: usize) -> Result<()> {
    let scratch = Scratch::new("limits")?;
    let source = scratch.dir("source")?;
    for name in ["read", "direct read", "last"] {
        std::fs::write(source.join(name), name.repeat(1 << 16))?;
    }
    let bootstrap = scratch.path().join("bootstrap");
    let mut create = Command::new(bin("nydus-image")?);
    create
        .args(["create", "--fs-version", "6", "--bootstrap"])
        .arg(&bootstrap);
    run_command(create.arg("--blob-dir").arg(scratch.dir("blobs")?).arg(&source))?;
    let silent = silent_registry()?;

    println!("\n## Limits, with a registry that never responds\n");
    println!("| | limit, s | seconds |\n| --- | ---: | ---: |");
    let mut dead = [Series::default(), Series::default()];
    let mut ended = Series::default();
    for round in 0..rounds {
        readers(
            &scratch.dir(&format!("n{round}"))?,
            &silent,
            &bootstrap,
            &mut dead,
            &mut ended,
        )
        .await?;
    }
    for ((name, _), series) in READ_MODES.iter().zip(&dead) {
        println!("| a killed reader exits ({name}) | 1 | {series} |");
    }
    println!("| nydusd exits with reads in flight | 5 | {ended} |");
    println!(
        "| the mirror answers or gives up | 5 | {} |",
        mirror(&scratch.dir("mirror")?, &silent, rounds)?
    );
    Ok(())
}

/// Returns the address of a listener that accepts connections and sends nothing.
fn silent_registry() -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?.to_string();
    std::thread::spawn(move || {
        let _held: Vec<TcpStream> = listener.incoming().flatten().collect();
    });
    Ok(address)
}

async fn readers(
    dir: &Path,
    registry: &str,
    bootstrap: &Path,
    dead: &mut [Series; 2],
    ended: &mut Series,
) -> Result<()> {
    let mount = dir.join("mnt");
    let socket = dir.join("api.sock");
    std::fs::create_dir_all(&mount)?;
    let mut command = Command::new(bin("nydusd")?);
    command
        .arg("fuse")
        .arg("--mountpoint")
        .arg(&mount)
        .arg("--apisock")
        .arg(&socket);
    let mut nydusd = Process::start("nydusd", command, &dir.join("log"))?;
    nydusd.wait_until(|| std::os::unix::net::UnixStream::connect(&socket).is_ok())?;
    let backend = json!({"type": "registry", "config": {"scheme": "http", "host": registry, "repo": "silent"}});
    let cache = json!({"type": "blobcache", "config": {"work_dir": dir, "keep_free": "0%"}});
    let config = json!({"device": {"backend": backend, "cache": cache}, "mode": "direct"});
    let client = Client::new(&socket);
    client
        .mount(
            "/1",
            &MountRequest::rafs(bootstrap.to_string_lossy(), config.to_string()),
        )
        .await?;
    // One file per reader: the kernel requests a page only once, even if its first reader has died.
    for ((name, options), series) in READ_MODES.iter().zip(dead) {
        let mut reader = reader(&client, &mount.join("1").join(name), options).await?;
        let begin = Instant::now();
        reader.kill()?;
        reader.wait()?;
        series.push(begin.elapsed().as_secs_f64());
    }
    let mut reader = reader(&client, &mount.join("1/last"), &[]).await?;
    let begin = Instant::now();
    ensure!(nydusd.stop(wait::PATIENCE)?, "nydusd did not exit");
    ended.push(begin.elapsed().as_secs_f64());
    reader.wait()?;
    Ok(())
}

/// Starts a reader, and returns it once nydusd has its request.
async fn reader(client: &Client, file: &Path, options: &[&str]) -> Result<Child> {
    let before = client.inflight().await?.len();
    let mut command = Command::new("dd");
    command
        .arg(format!("if={}", file.display()))
        .args(["of=/dev/null", "bs=64k"])
        .args(options);
    let reader = command
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .context("starting dd")?;
    wait::until_async("the request", async || {
        anyhow::Ok(client.inflight().await?.len() > before)
    })
    .await?;
    Ok(reader)
}

/// Measures how long the mirror takes to respond with an error.
fn mirror(dir: &Path, registry: &str, rounds: usize) -> Result<Series> {
    let mirror = start_mirror(dir, Config::any_ports().registry(registry), &[])?;
    let mut series = Series::default();
    for round in 0..rounds {
        let url = format!("{}/v2/silent/blobs/sha256:{round:064x}?ns={registry}", mirror.url());
        let begin = Instant::now();
        let status =
            run_command(Command::new("curl").args(["-s", "-r", "0-9", "-o", "/dev/null", "-w", "%{http_code}", &url]))?;
        ensure!(status.starts_with('5'), "the mirror answers {status}");
        series.push(begin.elapsed().as_secs_f64());
    }
    Ok(series)
}
