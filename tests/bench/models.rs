//! A model as an image volume on a later node, with links of 1 Gbit/s, against `nydusctl get` of the same files from
//! the same peer.
//!
//! `MODEL_MB` is its size, 4000 by default. Each round has a new later node with default settings; the first node has
//! read the model.

pub(crate) mod large;
pub(crate) mod revision;
mod tenths;

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};
use nydus_test_support::mirror::{Config, Mirror};
use nydus_test_support::sources::content::Content;
use nydus_test_support::sources::hub::Hub;
use nydus_test_support::wait;
use nydus_tests::cluster::SECRET;
use nydus_tests::cluster::network::{NETNS, VirtualNet};
use nydus_tests::needs::met;
use nydus_tests::node::stack::Stack;
use nydus_tests::process::{bin, run as run_command};
use nydus_tests::scratch::Scratch;
use serde_json::Value;

use crate::bulk::{MAP, resident};
use crate::series::Series;
use crate::variables::env_amount;

const FILES: u64 = 2;
const CONTAINERS: usize = 10;
const MIRROR: &str = "127.0.0.1:4001";
/// Reads a header, and then 64 KiB in the middle, through a mapping.
const TENSOR: &str = "import mmap, os, sys
data = mmap.mmap(os.open(sys.argv[1], os.O_RDONLY), 0, prot=mmap.PROT_READ)
data[:30000], data[len(data) // 2:len(data) // 2 + 65536]";

struct Lab {
    hub: Hub,
    net: VirtualNet,
    scratch: Scratch,
    size: u64,
    files: Vec<(String, Content)>,
    /// By its digest.
    image: String,
}

#[derive(Default)]
struct Rows {
    download: Series,
    pull: Series,
    tensor: Series,
    demand: Series,
    whole: Series,
    memory: Series,
    disk: Series,
}

pub(crate) fn run(rounds: usize) -> Result<()> {
    if !met(NETNS) {
        return Ok(());
    }
    let megabytes = env_amount("MODEL_MB", 4000)?;
    let mut lab = Lab::new(megabytes * 1_000_000, FILES)?;
    (0..2).try_for_each(|node| lab.net.shape(node, "1gbit"))?;
    let dir = lab.scratch.dir("first")?;
    let _first = lab.mirror(0, &dir, Config::default_ports())?;
    let begin = Instant::now();
    lab.image = run_command(nydusctl(&dir, &["image", "hf://org/model"])?.arg("--mirror-dir=p2p"))?
        .trim()
        .to_owned();
    let proof = begin.elapsed().as_secs_f64();
    let mut rows = Rows::default();
    for _ in 0..rounds {
        lab.later(|dir| {
            let begin = Instant::now();
            run_command(nydusctl(dir, &["get", "hf://org/model"])?.arg("--mirror-dir=p2p"))?;
            rows.download.push(begin.elapsed().as_secs_f64());
            Ok(())
        })?;
        lab.later(|dir| lab.volumes(dir, &mut rows))?;
    }
    ensure!(
        lab.hub.sent() <= lab.size * 105 / 100,
        "the hub sent {} bytes",
        lab.hub.sent()
    );
    let Rows {
        download,
        pull,
        tensor,
        demand,
        whole,
        memory,
        disk,
    } = &rows;
    println!(
        "\n## A model of {megabytes} MB on a later node, {rounds} rounds; the first node took {proof:.1} s on loopback\n"
    );
    println!("| | measured | limit |\n| --- | ---: | ---: |");
    println!("| `nydusctl get` from the peer, s | {download} | |\n| pull and mount, s | {pull} | |");
    println!("| then a small tensor, s | {tensor} | 1 |\n| its demand reads, MiB | {demand} | 8 |");
    println!(
        "| pull, mount and all of it through `mmap`, s | {whole} | |\n| that, of the download | {:.2} | 1.2 |",
        whole.ratio(download)
    );
    println!(
        "| copies in memory, {CONTAINERS} containers | {memory} | 1.25 |\n| copies on disk, when the mirror has offloaded | {disk} | 1.1 |"
    );
    Ok(())
}

/// Counts the chunks that readers have waited for. Each has 1 MiB.
fn demanded(trace: &Value) -> f64 {
    let reads = trace["traceEvents"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|event| event["cat"] == "reader");
    let chunks = reads.filter_map(|read| {
        let (first, last) = read["args"]["chunks"].as_str()?.split_once('-')?;
        Some((first.parse::<u64>().ok()?..=last.parse().ok()?).map(|chunk| (read["args"]["blob"].as_str(), chunk)))
    });
    chunks.flatten().collect::<BTreeSet<_>>().len() as f64
}

fn nydusctl(dir: &Path, words: &[&str]) -> Result<Command> {
    let mut command = Command::new(bin("nydusctl")?);
    command.current_dir(dir).args(words);
    Ok(command)
}

impl Lab {
    /// Makes the network of two nodes, and a hub on the first with a model of `size` bytes in `count` files.
    fn new(size: u64, count: u64) -> Result<Self> {
        let net = VirtualNet::new(2)?;
        let hub = net.inside(0, || Ok(Hub::start(net.address(0).into())?))?;
        let files =
            Vec::from_iter((0..count).map(|at| (format!("{at}.safetensors"), Content::noise(at, size / count))));
        hub.push("org/model", &files);
        Ok(Self {
            hub,
            net,
            scratch: Scratch::new("models")?,
            size,
            files,
            image: String::new(),
        })
    }

    fn mirror(&self, node: usize, dir: &Path, config: Config) -> Result<Mirror> {
        let seeds = Vec::from_iter((node > 0).then(|| self.net.address(0).to_string()));
        let config = config
            .source("hub", "huggingface", &self.hub.server.url())
            .set("data_dir", dir.join("p2p"))
            .swarm(SECRET, &seeds, "");
        let mirror = Mirror::start(self.net.command(node, bin("nydus-p2p")?), dir, &config)?;
        mirror.wait_for_members(node + 1)?;
        Ok(mirror)
    }

    /// Runs `work` in the network of a new node.
    fn later(&self, work: impl FnOnce(&Path) -> Result<()> + Send) -> Result<()> {
        let scratch = Scratch::new("later")?;
        let mut mirror = self.mirror(1, scratch.path(), Config::default_ports())?;
        nix::unistd::sync();
        self.net.inside(1, || work(scratch.path()))?;
        mirror.stop()?;
        Ok(())
    }

    fn volumes(&self, dir: &Path, rows: &mut Rows) -> Result<()> {
        let stack = Stack::of_mirror(&dir.join("stack"), MIRROR)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let cri = runtime.block_on(stack.cri())?;
        let volumes = Vec::from_iter((0..CONTAINERS).map(|number| dir.join(format!("volume{number}"))));
        volumes.iter().try_for_each(std::fs::create_dir)?;
        let python = |script: &str, file: &Path, more: &[String]| {
            run_command(Command::new("python3").args(["-c", script]).arg(file).args(more))
        };
        let map = |volume: &Path| {
            (0..FILES).try_for_each(|at| {
                python(
                    MAP,
                    &volume.join(format!("{at}.safetensors")),
                    &[(self.size / FILES).to_string(), "1".into()],
                )
                .map(drop)
            })
        };
        let socket = dir.join("stack/snap/socket/shared/api.sock");
        let daemon = nydusd_api::Client::new(socket);
        runtime.block_on(daemon.record_trace(true))?;

        let begin = Instant::now();
        runtime.block_on(cri.pull(&self.image))?;
        let chain_id = stack.only_chain_id()?;
        stack.mount_volume(&chain_id, "volume0", &volumes[0])?;
        let mounted = Instant::now();
        python(TENSOR, &volumes[0].join("1.safetensors"), &[])?;
        rows.tensor.push(mounted.elapsed().as_secs_f64());
        rows.pull.push((mounted - begin).as_secs_f64());
        rows.demand.push(demanded(&runtime.block_on(daemon.trace())?));
        map(&volumes[0])?;
        rows.whole.push(begin.elapsed().as_secs_f64());

        for (number, volume) in volumes.iter().enumerate().skip(1) {
            stack
                .mount_volume(&chain_id, &format!("volume{number}"), volume)
                .and_then(|()| map(volume))?;
        }
        let copies = |dirs: &[&str], measure: fn(&Path) -> Result<u64>| {
            let files = dirs
                .iter()
                .flat_map(|cache| std::fs::read_dir(dir.join(cache)))
                .flatten()
                .flatten()
                .map(|file| file.path());
            anyhow::Ok(
                files
                    .filter(|path| path.is_file())
                    .map(|path| measure(&path))
                    .sum::<Result<u64>>()? as f64
                    / self.size as f64,
            )
        };
        let caches = ["stack/snap/cache", "p2p/blobs"];
        let on_disk = |file: &Path| Ok(file.metadata()?.blocks() * 512);
        // Every volume shows the pages of the one mount below them.
        rows.memory
            .push(copies(&[caches[0], caches[1], "stack/snap/mnt/1"], resident)?);
        let is_offloaded = || {
            std::fs::read_to_string(dir.join("p2p.log"))
                .is_ok_and(|log| log.matches("offloaded").count() as u64 >= FILES)
        };
        wait::within(2 * wait::PATIENCE, "the offload", is_offloaded)?;
        rows.disk.push(copies(&caches, on_disk)?);
        run_command(Command::new("umount").args(&volumes)).map(drop)
    }
}
