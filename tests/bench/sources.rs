//! Models, wheels and small files from an origin of 200 Mbit/s to nodes with links of 1 Gbit/s, with and without
//! mirrors.
//!
//! `SIZES=1000,800,5000` are the MB of the model, the MB of all wheels, and the number of small files. Each round has
//! new mirrors with default settings. Clients without mirrors wait only for the origin's link, and are measured once.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Result, bail, ensure};
use nydus_test_support::mirror::{Config, Mirror};
use nydus_test_support::sources::answer::Answer;
use nydus_test_support::sources::clients::{self, User};
use nydus_test_support::sources::content::Content;
use nydus_test_support::sources::hub::Hub;
use nydus_test_support::sources::index::Index;
use nydus_tests::cluster::SECRET;
use nydus_tests::cluster::crowd::in_parallel;
use nydus_tests::cluster::network::{NETNS, VirtualNet};
use nydus_tests::needs::met;
use nydus_tests::process::bin;
use nydus_tests::scratch::Scratch;

use crate::series::Series;

const NODES: usize = 8;
/// The number of the origin in the network.
const ORIGIN: usize = NODES;
/// The files of the model, and the wheels.
const PARTS: u64 = 8;
const SMALL_FILE: u64 = 4096;

type Files = Vec<(String, Content)>;

#[derive(Clone, Copy)]
enum Client {
    Hf,
    Pip,
}

struct Lab<'a> {
    hub: Hub,
    index: Index,
    net: VirtualNet,
    interrupted: &'a AtomicBool,
}

pub(crate) fn run(rounds: usize, interrupted: &AtomicBool) -> Result<()> {
    if !met(NETNS) || !clients::installed() {
        return Ok(());
    }
    let sizes = std::env::var("SIZES").unwrap_or_else(|_| "1000,800,5000".into());
    let sizes = sizes.split(',').map(str::parse).collect::<Result<Vec<u64>, _>>();
    let Ok(&[model_mb @ 1..=40_000, wheels_mb @ 1..=8000, small @ 1..=100_000]) = sizes.as_deref() else {
        bail!("`SIZES` must be the MB of the model, the MB of the wheels and a number of files, such as 1000,800,5000");
    };
    let net = VirtualNet::new(NODES + 1)?;
    (0..=NODES).try_for_each(|node| net.shape(node, if node == ORIGIN { "200mbit" } else { "1gbit" }))?;
    let ip = net.address(ORIGIN).into();
    let (hub, index) = net.inside(ORIGIN, || Ok((Hub::start(ip)?, Index::start(ip)?)))?;
    let lab = Lab {
        hub,
        index,
        net,
        interrupted,
    };

    let part = |seed, megabytes: u64| Content::noise(seed, megabytes * 1_000_000 / PARTS);
    let model: Files = (0..PARTS)
        .map(|at| (format!("model-{at}.safetensors"), part(at, model_mb)))
        .collect();
    lab.hub.push("org/model", &model);
    let wheel = |at| {
        lab.index
            .publish(&format!("part{at}"), "1.0", &[], &part(at, wheels_mb))
    };
    let wheels: Files = (0..PARTS)
        .map(|at| (format!("part{at}-1.0-py3-none-any.whl"), wheel(at)))
        .collect();

    println!("\n## Sources: the slowest client, {rounds} rounds, medians (min-max)\n");
    println!("| download | readers of nodes | without Shoal, s | with Shoal, s | ratio | limit | egress |");
    println!("| --- | --- | ---: | ---: | ---: | ---: | ---: |");
    lab.compare(&format!("`hf download`, {model_mb} MB"), Client::Hf, &model, rounds)?;
    lab.compare(&format!("`pip download`, {wheels_mb} MB"), Client::Pip, &wheels, rounds)?;
    lab.small_files(small, rounds)
}

fn verdict(is_met: bool) -> &'static str {
    if is_met { "" } else { " **missed**" }
}

impl Lab<'_> {
    fn compare(&self, name: &str, client: Client, files: &Files, rounds: usize) -> Result<()> {
        let size: u64 = files.iter().map(|(_, content)| content.size).sum();
        let direct = |readers| self.download(client, files, readers, false);
        let crowd = direct(NODES)?;
        let single = direct(1)?;
        for (readers, nodes, baseline) in [(NODES, NODES, crowd), (1, 1, single), (1, NODES, single)] {
            let mut seconds = Series::default();
            let mut egress = Series::default();
            for _ in 0..rounds {
                let before = self.hub.sent() + self.index.sent();
                seconds.push(self.with_mirrors(nodes, || self.download(client, files, readers, true))?);
                egress.push((self.hub.sent() + self.index.sent() - before) as f64 / size as f64);
            }
            let ratio = seconds.median() / baseline;
            let ratio = match readers {
                1 => format!("{ratio:.2}x the time | 1.05{}", verdict(ratio <= 1.05)),
                _ => format!("{:.2}x faster | 6{}", 1.0 / ratio, verdict(1.0 / ratio >= 6.0)),
            };
            println!("| {name} | {readers} of {nodes} | {baseline:.2} | {seconds} | {ratio} | {egress} |");
        }
        Ok(())
    }

    fn endpoint(&self, client: Client, is_mirrored: bool) -> String {
        match (client, is_mirrored) {
            (Client::Hf, true) => "http://127.0.0.1:4001/hf/hub".into(),
            (Client::Pip, true) => "http://127.0.0.1:4001/pypi/pypi/simple/".into(),
            (Client::Hf, false) => self.hub.server.url(),
            (Client::Pip, false) => format!("{}/simple/", self.index.server.url()),
        }
    }

    /// Runs `read` on the first nodes at once, each in its network.
    fn on_nodes<T: Send>(&self, readers: usize, read: impl Fn() -> Result<T> + Sync) -> Result<Vec<T>> {
        ensure!(!self.interrupted.load(Ordering::Relaxed), "interrupted");
        in_parallel(&Vec::from_iter(0..readers), |node| self.net.inside(node, &read))
    }

    /// Returns the seconds of the slowest client, and then checks all files.
    fn download(&self, client: Client, files: &Files, readers: usize, is_mirrored: bool) -> Result<f64> {
        let endpoint = self.endpoint(client, is_mirrored);
        let origin = self.net.address(ORIGIN).to_string();
        let words = match client {
            Client::Hf => "current/bin/hf download org/model --local-dir .".into(),
            Client::Pip => (0..PARTS).fold(
                format!("current/bin/pip download --no-deps --no-cache-dir --trusted-host {origin} -i {endpoint}"),
                |words, at| format!("{words} part{at}"),
            ),
        };
        // The mock announces Xet as the hub does, but does not serve it.
        let variables = [
            ("HF_ENDPOINT", &*endpoint),
            ("HF_HUB_DISABLE_XET", if is_mirrored { "0" } else { "1" }),
        ];
        let begin = Instant::now();
        let users = self.on_nodes(readers, || {
            let user = User::new()?;
            user.run(&Vec::from_iter(words.split(' ')), &variables)?;
            Ok(user)
        })?;
        let seconds = begin.elapsed().as_secs_f64();
        for (path, content) in files {
            let bytes = content.bytes();
            for user in &users {
                ensure!(
                    std::fs::read(user.home.path().join(path))? == bytes,
                    "a client saved a wrong {path}"
                );
            }
        }
        Ok(seconds)
    }

    /// Sends the requests of `snapshot_download` itself: the time of Python would hide that of the mirror.
    fn small_files(&self, count: u64, rounds: usize) -> Result<()> {
        let files: Files = (0..count)
            .map(|at| (format!("{}/{at}.json", at % 50), Content::noise(at, SMALL_FILE)))
            .collect();
        let commit = self.hub.push("org/small", &files);
        let read = |endpoint: &str| {
            for document in [
                "revision/main".into(),
                format!("tree/{commit}?recursive=true&expand=false"),
            ] {
                let answer = Answer::to("GET", &format!("{endpoint}/api/models/org/small/{document}"), &[])?;
                ensure!(answer.status == 200, "{document}: {answer:?}");
            }
            let time = |(path, content): &(String, Content)| {
                let begin = Instant::now();
                let mut url = format!("{endpoint}/org/small/resolve/{commit}/{path}");
                let head = Answer::to("HEAD", &url, &[])?;
                if head.status == 307 {
                    url = format!("{endpoint}{}", head.header("location"));
                    Answer::to("HEAD", &url, &[])?;
                }
                let answer = Answer::to("GET", &url, &[])?;
                ensure!(
                    answer.status == 200 && answer.body == content.bytes(),
                    "{path}: {answer:?}"
                );
                Ok(begin.elapsed().as_secs_f64() * 1e3)
            };
            files.iter().map(time).collect::<Result<Vec<f64>>>()
        };
        println!("\n| {count} files of {SMALL_FILE} bytes, HEAD and GET | p50, ms | p99, ms | p99 / p50 | limit |");
        println!("| --- | ---: | ---: | ---: | ---: |");
        for (readers, nodes) in [(NODES, 0), (NODES, NODES), (1, 1), (1, NODES)] {
            let endpoint = self.endpoint(Client::Hf, nodes > 0);
            let mut p50 = Series::default();
            let mut p99 = Series::default();
            for _ in 0..if nodes == 0 { 1 } else { rounds } {
                let times = self.with_mirrors(nodes, || self.on_nodes(readers, || read(&endpoint)))?;
                let times: Series = times.into_iter().flatten().collect();
                p50.push(times.median());
                p99.push(times.quantile(0.99));
            }
            let ratio = p99.ratio(&p50);
            match nodes {
                0 => println!("| {readers} readers without Shoal | {p50} | {p99} | {ratio:.1} | |"),
                _ => println!(
                    "| {readers} of {nodes} nodes | {p50} | {p99} | {ratio:.1} | 10{} |",
                    verdict(ratio < 10.0)
                ),
            }
        }
        Ok(())
    }

    /// Runs `work` while the first nodes have new mirrors.
    fn with_mirrors<T>(&self, nodes: usize, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let scratch = Scratch::new("sources")?;

        let launch = |node: usize| {
            let dir = scratch.dir(&format!("node{node}"))?;
            let seeds = Vec::from_iter((node > 0).then(|| self.net.address(0).to_string()));
            let config = Config::default_ports()
                .source("hub", "huggingface", &self.hub.server.url())
                .source("pypi", "pypi", &self.index.server.url())
                .swarm(SECRET, &seeds, "");
            Mirror::start(self.net.command(node, bin("nydus-p2p")?), &dir, &config)
        };
        let mirrors = (0..nodes).map(launch).collect::<Result<Vec<_>>>()?;
        mirrors.iter().try_for_each(|mirror| mirror.wait_for_members(nodes))?;
        work()
    }
}
