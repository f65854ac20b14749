//! Overhead and savings of the P2P mirror, each against the simplest equivalent program.
//!
//! * Hits of 1 MiB, alternating with a bare HTTP file server, on one persistent connection each.
//! * Misses: the time that the mirrors add to the registry's own, alternating with a TCP relay. Measured for 1 MiB
//!   pieces of an authorized blob, and for new blobs of 64 KiB.
//! * Four nodes with 1 Gbit/s read 64 MiB from a registry behind 1 Gbit/s and 20 ms: without P2P, with TLS between
//!   peers, and without TLS.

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
use nydus_tests::cluster::network::NETNS;
use nydus_tests::cluster::{Cluster, ClusterOptions, Endpoint, REPOSITORY, Seeds};
use nydus_tests::needs::{Need, met};
use nydus_tests::registry::throttling_proxy::{LinkSpeed, ThrottlingProxy};

use crate::cpu_steal::StealMonitor;
use crate::idle;
use crate::series::Series;

const HIT: usize = 1 << 20;
const HITS: usize = 200;
const MISS: usize = 64 << 10;
const MISSES: usize = 300;
/// For this long after its start, a home node asks its peers for pieces, since one of them may have been the home.
const HANDOVER_TIME: Duration = Duration::from_secs(60);
/// The pause before a miss, in which the previous one finishes its disk writes.
const QUIET: Duration = Duration::from_millis(20);
const PIECE: usize = 1 << 20;
/// The unit that has a home node.
const GROUP: usize = 4 << 20;
const CROWD: usize = 64 << 20;

pub(crate) async fn run(rounds: usize) -> Result<()> {
    if !met(&[NETNS, &[Need::Program("docker-registry"), Need::Program("openssl")]].concat()) {
        return Ok(());
    }
    let slow = LinkSpeed {
        bits_per_second: 1_000_000_000,
        round_trip: Duration::from_millis(20),
    };
    // The packaged log level, since logging costs time.
    let log = "info";
    let swarm = |keys| ClusterOptions {
        keys: Some(keys),
        speed: slow,
        seeds: Seeds::Address,
        log,
    };
    let alone = Cluster::start_with(
        4,
        ClusterOptions {
            keys: None,
            speed: slow,
            seeds: Seeds::None,
            log,
        },
    )
    .await?;
    let tls = Cluster::start_with(4, swarm("")).await?;
    let plain = Cluster::start_with(4, swarm("tls = false")).await?;
    let begin = Instant::now();
    idle::run().await?;
    hits(&tls).await?;
    tokio::time::sleep(HANDOVER_TIME.saturating_sub(begin.elapsed())).await;
    let clusters = [("no swarm", &alone), ("swarm", &tls), ("swarm without TLS", &plain)];
    misses(&clusters).await?;
    crowds(rounds, &clusters).await
}

/// A persistent connection.
struct Connection(BufReader<TcpStream>);

impl Connection {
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
        let mut line = String::new();
        let mut remaining = 0;
        let mut status = String::new();
        loop {
            line.clear();
            self.0.read_line(&mut line)?;
            if status.is_empty() {
                status = line.trim().to_owned();
            }
            if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
                remaining = value.trim().parse()?;
            }
            if line == "\r\n" {
                break;
            }
        }
        ensure!(
            status.contains(" 206") && remaining == length,
            "{status}, {remaining} bytes"
        );
        let mut rest = vec![0; 256 << 10];
        while remaining > 0 {
            let most = rest.len().min(remaining);
            let got = self.0.read(&mut rest[..most])?;
            ensure!(got > 0, "the response is truncated");
            remaining -= got;
        }
        Ok(start.elapsed())
    }
}

/// Serves ranges of one file.
fn file_server(path: PathBuf, listener: std::net::TcpListener) -> Result<()> {
    async fn serve(path: PathBuf, request: Request) -> std::io::Result<Response> {
        let range = request
            .headers()
            .get(RANGE)
            .and_then(|range| range.to_str().ok())
            .unwrap_or_default();
        let (begin, end) = range.trim_start_matches("bytes=").split_once('-').unwrap_or_default();
        let begin = begin.parse().unwrap_or(0);
        let end = end.parse::<u64>().unwrap_or(0) + 1;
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
        let mut response = Body::from_stream(parts).into_response();
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        response.headers_mut().insert(CONTENT_LENGTH, (end - begin).into());
        let content_range = format!("bytes {begin}-{}/{size}", end - 1);
        response.headers_mut().insert(
            CONTENT_RANGE,
            HeaderValue::try_from(content_range).map_err(std::io::Error::other)?,
        );
        Ok(response)
    }
    listener.set_nonblocking(true)?;
    let listener = tokio::net::TcpListener::from_std(listener)?.tap_io(|stream| {
        let _ = stream.set_nodelay(true);
    });
    let router = Router::new().fallback(move |request: Request| {
        let path = path.clone();
        async move {
            serve(path, request)
                .await
                .map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
        }
    });
    tokio::spawn(async move { axum::serve(listener, router).await });
    Ok(())
}

async fn hits(cluster: &Cluster) -> Result<()> {
    let (path, bytes) = cluster.push(31, 32 << 20).await?;
    cluster.read(0, &path, "")?;
    let file = cluster
        .dir(0)
        .join("data/blobs")
        .join(name(&path)?)
        .with_extension("data");
    // Both servers run on the client's node.
    let address = cluster.net.address(0);
    let listener = cluster
        .net
        .inside(0, || Ok(std::net::TcpListener::bind((address, 0))?))?;
    let bare = listener.local_addr()?.to_string();
    file_server(file, listener)?;
    let (mirror_ms, bare_ms) = cluster.net.inside(0, || {
        let mut bare = Connection::open(&bare)?;
        let mut mirror = Connection::open(&format!("{address}:4001"))?;
        let mut mirror_ms = Series::default();
        let mut bare_ms = Series::default();
        for round in 0..HITS {
            let at = round * HIT % (bytes.len() - HIT);
            bare_ms.push(bare.part("/", at, HIT)?.as_secs_f64() * 1e3);
            mirror_ms.push(mirror.part(&path, at, HIT)?.as_secs_f64() * 1e3);
        }
        Ok((mirror_ms, bare_ms))
    })?;
    println!(
        "\nA hit of 1 MiB, ms: mirror {mirror_ms}, bare server {bare_ms}: {:.2}x of its speed",
        bare_ms.ratio(&mirror_ms)
    );
    Ok(())
}

async fn misses(clusters: &[(&str, &Cluster)]) -> Result<()> {
    println!("\nLatency added to a miss, ms, by a TCP relay and by the mirrors (median, p99, p99 without CPU steal):");
    for (what, cluster) in clusters {
        let (large, _) = cluster.push(999, MISSES * GROUP).await?;
        let known: Vec<_> = (0..MISSES).map(|group| (large.clone(), group * GROUP)).collect();
        let mut new = Vec::new();
        for seed in 0..MISSES as u64 {
            new.push((cluster.push(1000 + seed, MISS).await?.0, 0));
        }
        for (kind, ranges, size) in [
            ("1 MiB of a known blob", known, PIECE),
            ("new blobs of 64 KiB", new, MISS),
        ] {
            let [relay, mirrors] = added(cluster, &ranges, size)?;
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
        let [all, undisturbed] = [&self.all, &self.undisturbed].map(|series| series.quantile(0.99));
        write!(
            f,
            "{:>5.2} {all:>5.2} {undisturbed:>5.2} ({} of {})",
            self.all.median(),
            self.undisturbed.len(),
            self.all.len()
        )
    }
}

/// Reads `size` bytes at each of `ranges`, alternately through a relay and the mirror. Returns the time not spent in
/// the registry.
fn added(cluster: &Cluster, ranges: &[(String, usize)], size: usize) -> Result<[Added; 2]> {
    let monitor = StealMonitor::start()?;
    cluster.net.inside(0, || {
        // The baseline: two threads that copy bytes.
        let relay = ThrottlingProxy::open_at(
            &format!("{}:0", cluster.net.address(0)),
            cluster.host(Endpoint::Public),
            LinkSpeed::default(),
        )?;
        let mut routes = [
            Connection::open(&relay.host)?,
            Connection::open(&format!("{}:4001", cluster.net.address(0)))?,
        ];
        let mut took = [Vec::new(), Vec::new()];
        for (round, (path, at)) in ranges.iter().enumerate() {
            for (route, took) in routes.iter_mut().zip(&mut took) {
                std::thread::sleep(QUIET);
                cluster.take_busy_time();
                let begin = Instant::now();
                let all = route.part(path, *at, size)?;
                // The first rounds open connections.
                if round >= 20 {
                    took.push((
                        [begin, Instant::now()],
                        all.saturating_sub(cluster.take_busy_time()).as_secs_f64() * 1e3,
                    ));
                }
            }
        }
        Ok(took.map(|took| {
            let mut added = Added::default();
            for (when, ms) in took {
                added.all.push(ms);
                if !monitor.overlaps(when) {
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
        for node in cluster.all_nodes() {
            cluster.net.shape(node, "1gbit")?;
        }
    }
    for round in 0..rounds as u64 {
        for ((_, cluster), (time, egress)) in clusters.iter().zip(&mut times) {
            let (path, bytes) = cluster.push(500 + round, CROWD).await?;
            let before = cluster.traffic();
            let begin = Instant::now();
            cluster.read_in_parallel(&cluster.all_nodes(), Endpoint::Public, &path, &bytes)?;
            time.push(begin.elapsed().as_secs_f64());
            egress.push((cluster.traffic() - before).bytes as f64 / bytes.len() as f64);
        }
    }
    println!(
        "\nFour nodes read 64 MiB at once (/v2/{REPOSITORY}): seconds of the slowest, and egress as a multiple of the blob:"
    );
    for ((what, _), (time, egress)) in clusters.iter().zip(&times) {
        println!(
            "  {what:<20} {time:<24} {egress:<24} {:.2}x of the time without a swarm",
            time.ratio(&times[0].0)
        );
    }
    Ok(())
}

fn name(path: &str) -> Result<&Path> {
    Ok(Path::new(path.rsplit_once(':').context("a path of a blob")?.1))
}
