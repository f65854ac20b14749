//! Overhead and savings of the P2P mirror, each against the simplest equivalent program.
//!
//! * Hits of 1 MiB, alternating with a bare HTTP file server, on one persistent connection each.
//! * Misses: the time that the mirrors add to the registry's own, alternating with a TCP relay. Measured for 1 MiB pieces of an authorized
//!   blob, and for new blobs of 64 KiB.
//! * Four nodes with 1 Gbit/s read 64 MiB from a registry behind 1 Gbit/s and 20 ms: without P2P, with TLS between peers, and without TLS.

use std::fmt;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CONTENT_LENGTH, CONTENT_RANGE, RANGE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse as _, Response};
use axum::serve::ListenerExt as _;
use futures::stream;
use nydus_tests::cluster::network::LAB;
use nydus_tests::cluster::{Cluster, Door, Manner, REPOSITORY, Seeds};
use nydus_tests::needs::{Need, met};
use nydus_tests::registry::throttling_proxy::{Gate, Pace};

use crate::cpu_steal::Watch;
use crate::idle;
use crate::series::Series;

const HIT: usize = 1 << 20;
const HITS: usize = 200;
const MISS: usize = 64 << 10;
const MISSES: usize = 300;
/// For this long after its start, a home node asks its peers for pieces, since one of them may have been the home.
const SETTLED: Duration = Duration::from_secs(60);
/// The pause before a miss, in which the previous one finishes its disk writes.
const QUIET: Duration = Duration::from_millis(20);
const PIECE: usize = 1 << 20;
/// The unit that has a home node.
const GROUP: usize = 4 << 20;
const CROWD: usize = 64 << 20;

pub(crate) async fn run(rounds: usize) -> Result<()> {
    if !met(&[LAB, &[Need::Program("docker-registry"), Need::Program("openssl")]].concat()) {
        return Ok(());
    }
    let slow = Pace { bits_per_second: 1_000_000_000, round_trip: Duration::from_millis(20) };
    // The packaged log level, since logging costs time.
    let log = "info";
    let swarm = |keys| Manner { keys: Some(keys), pace: slow, seeds: Seeds::Address, log };
    let alone = Cluster::start_in(4, Manner { keys: None, pace: slow, seeds: Seeds::None, log }).await?;
    let sealed = Cluster::start_in(4, swarm("")).await?;
    let plain = Cluster::start_in(4, swarm("tls = false")).await?;
    let begin = Instant::now();
    idle::run().await?;
    hits(&sealed).await?;
    tokio::time::sleep(SETTLED.saturating_sub(begin.elapsed())).await;
    let clusters = [("no swarm", &alone), ("swarm", &sealed), ("swarm without TLS", &plain)];
    misses(&clusters).await?;
    crowds(rounds, &clusters).await
}

/// A persistent connection.
struct Kept(BufReader<TcpStream>);

impl Kept {
    fn open(address: &str) -> Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        Ok(Self(BufReader::with_capacity(256 << 10, stream)))
    }

    /// Reads and discards a range; returns the duration.
    fn part(&mut self, path: &str, begin: usize, length: usize) -> Result<Duration> {
        let start = Instant::now();
        let end = begin + length - 1;
        let head = format!("GET {path} HTTP/1.1\r\nHost: x\r\nRange: bytes={begin}-{end}\r\n\r\n");
        self.0.get_mut().write_all(head.as_bytes())?;
        let (mut line, mut left, mut status) = (String::new(), 0, String::new());
        loop {
            line.clear();
            self.0.read_line(&mut line)?;
            if status.is_empty() {
                status = line.trim().to_owned();
            }
            if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
                left = value.trim().parse()?;
            }
            if line == "\r\n" {
                break;
            }
        }
        ensure!(status.contains(" 206") && left == length, "{status}, {left} bytes");
        let mut rest = vec![0; 256 << 10];
        while left > 0 {
            let most = rest.len().min(left);
            let got = self.0.read(&mut rest[..most])?;
            ensure!(got > 0, "the answer broke off");
            left -= got;
        }
        Ok(start.elapsed())
    }
}

/// Serves ranges of one file.
fn file_server(path: PathBuf, listener: std::net::TcpListener) -> Result<()> {
    async fn answer(path: PathBuf, request: Request) -> std::io::Result<Response> {
        let range = request.headers().get(RANGE).and_then(|range| range.to_str().ok()).unwrap_or_default();
        let (begin, end) = range.trim_start_matches("bytes=").split_once('-').unwrap_or_default();
        let (begin, end) = (begin.parse().unwrap_or(0), end.parse::<u64>().unwrap_or(0) + 1);
        let file = std::sync::Arc::new(std::fs::File::open(path)?);
        let size = file.metadata()?.len();
        let parts = stream::try_unfold(begin, move |at| {
            let file = file.clone();
            async move {
                if at >= end {
                    return Ok::<_, std::io::Error>(None);
                }
                let length = (end - at).min(256 << 10);
                let read = tokio::task::spawn_blocking(move || {
                    use std::os::unix::fs::FileExt as _;
                    let mut bytes = vec![0; length as usize];
                    file.read_exact_at(&mut bytes, at)?;
                    Ok::<_, std::io::Error>(bytes)
                });
                Ok(Some((read.await.map_err(std::io::Error::other)??, at + length)))
            }
        });
        let mut answer = Body::from_stream(parts).into_response();
        *answer.status_mut() = StatusCode::PARTIAL_CONTENT;
        answer.headers_mut().insert(CONTENT_LENGTH, (end - begin).into());
        let told = format!("bytes {begin}-{}/{size}", end - 1);
        answer.headers_mut().insert(CONTENT_RANGE, HeaderValue::try_from(told).map_err(std::io::Error::other)?);
        Ok(answer)
    }
    listener.set_nonblocking(true)?;
    let listener = tokio::net::TcpListener::from_std(listener)?.tap_io(|stream| {
        let _ = stream.set_nodelay(true);
    });
    let router = Router::new().fallback(move |request: Request| {
        let path = path.clone();
        async move { answer(path, request).await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR) }
    });
    tokio::spawn(async move { axum::serve(listener, router).await });
    Ok(())
}

async fn hits(cluster: &Cluster) -> Result<()> {
    let (path, bytes) = cluster.push(31, 32 << 20).await?;
    cluster.read(0, &path, "")?;
    let file = cluster.dir(0).join("data/blobs").join(name(&path)?).with_extension("data");
    // Both servers run on the client's node.
    let address = cluster.lab.address(0);
    let listener = cluster.lab.inside(0, || Ok(std::net::TcpListener::bind((address, 0))?))?;
    let bare = listener.local_addr()?.to_string();
    file_server(file, listener)?;
    let (ours, theirs) = cluster.lab.inside(0, || {
        let (mut bare, mut mirror) = (Kept::open(&bare)?, Kept::open(&format!("{address}:4001"))?);
        let (mut ours, mut theirs) = (Series::default(), Series::default());
        for round in 0..HITS {
            let at = round * HIT % (bytes.len() - HIT);
            theirs.push(bare.part("/", at, HIT)?.as_secs_f64() * 1e3);
            ours.push(mirror.part(&path, at, HIT)?.as_secs_f64() * 1e3);
        }
        Ok((ours, theirs))
    })?;
    println!("\nA hit of 1 MiB, ms: mirror {ours}, bare server {theirs}: {:.2}x of its speed", theirs.ratio(&ours));
    Ok(())
}

async fn misses(clusters: &[(&str, &Cluster)]) -> Result<()> {
    println!(
        "\nA miss, ms: what is added to the registry's own time, by a bare relay and by the mirrors (median, 99th of a hundred, and that of \
         those during which the host took no processor away):"
    );
    for (what, cluster) in clusters {
        let (large, _) = cluster.push(999, MISSES * GROUP).await?;
        let known: Vec<_> = (0..MISSES).map(|group| (large.clone(), group * GROUP)).collect();
        let mut new = Vec::new();
        for seed in 0..MISSES as u64 {
            new.push((cluster.push(1000 + seed, MISS).await?.0, 0));
        }
        for (kind, places, size) in [("1 MiB of a known blob", known, PIECE), ("new blobs of 64 KiB", new, MISS)] {
            let [relay, mirrors] = added(cluster, &places, size)?;
            println!("  {what:<20} {kind:<22} {relay}   {mirrors}");
        }
    }
    Ok(())
}

/// The latency that one route adds to misses, in ms.
#[derive(Default)]
struct Added {
    all: Series,
    /// Excluding samples with CPU steal.
    undisturbed: Series,
}

impl fmt::Display for Added {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [all, undisturbed] = [&self.all, &self.undisturbed].map(|series| series.part(0.99));
        write!(
            f,
            "{:>5.2} {all:>5.2} {undisturbed:>5.2} ({} of {})",
            self.all.median(),
            self.undisturbed.len(),
            self.all.len()
        )
    }
}

/// Reads `size` bytes at each of `places`, alternately through a relay and the mirror. Returns the time not spent in the registry.
fn added(cluster: &Cluster, places: &[(String, usize)], size: usize) -> Result<[Added; 2]> {
    let watch = Watch::start()?;
    cluster.lab.inside(0, || {
        // The baseline: two threads that copy bytes.
        let relay = Gate::open_at(&format!("{}:0", cluster.lab.address(0)), cluster.host(Door::Open), Pace::default())?;
        let mut ways = [Kept::open(&relay.host)?, Kept::open(&format!("{}:4001", cluster.lab.address(0)))?];
        let mut took = [Vec::new(), Vec::new()];
        for (round, (path, at)) in places.iter().enumerate() {
            for (way, took) in ways.iter_mut().zip(&mut took) {
                std::thread::sleep(QUIET);
                cluster.busy();
                let begin = Instant::now();
                let all = way.part(path, *at, size)?;
                // The first rounds open connections.
                if round >= 20 {
                    took.push(([begin, Instant::now()], all.saturating_sub(cluster.busy()).as_secs_f64() * 1e3));
                }
            }
        }
        Ok(took.map(|took| {
            let mut added = Added::default();
            for (when, ms) in took {
                added.all.push(ms);
                if !watch.missed(when) {
                    added.undisturbed.push(ms);
                }
            }
            added
        }))
    })
}

async fn crowds(rounds: usize, clusters: &[(&str, &Cluster)]) -> Result<()> {
    let mut times = vec![(Series::default(), Series::default()); clusters.len()];
    for (_, cluster) in clusters {
        for node in cluster.everybody() {
            cluster.lab.shape(node, "1gbit")?;
        }
    }
    for round in 0..rounds as u64 {
        for ((_, cluster), (time, left)) in clusters.iter().zip(&mut times) {
            let (path, bytes) = cluster.push(500 + round, CROWD).await?;
            let (before, begin) = (cluster.passed(), Instant::now());
            cluster.read_at_once(&cluster.everybody(), Door::Open, &path, &bytes)?;
            time.push(begin.elapsed().as_secs_f64());
            left.push((cluster.passed() - before).bytes as f64 / bytes.len() as f64);
        }
    }
    println!(
        "\nFour nodes read 64 MiB at once (/v2/{REPOSITORY}): until the last has it, s; what left the registry, times the blob:"
    );
    for ((what, _), (time, left)) in clusters.iter().zip(&times) {
        println!("  {what:<20} {time:<24} {left:<24} {:.2}x of the time without a swarm", time.ratio(&times[0].0));
    }
    Ok(())
}

fn name(path: &str) -> Result<&Path> {
    Ok(Path::new(path.rsplit_once(':').context("a path of a blob")?.1))
}
