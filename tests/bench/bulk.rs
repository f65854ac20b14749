//! Large incompressible files, as model weights are: time, CPU, and copies in memory and on disk. nginx is the registry
//! and the baseline.
//!
//! `GIB` is the size, 2 by default. `BULK` selects rows by their [keys](CASES), and `hit`. `OTHER_NYDUSD` adds a row.

use std::io::Write as _;
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nydus_test_support::mirror::{Config, Mirror};
use nydus_test_support::wait;
use nydus_tests::cluster::noise;
use nydus_tests::needs::program;
use nydus_tests::node::fuse::Mounted;
use nydus_tests::node::start_mirror;
use nydus_tests::process::{Process, bin, cpu_seconds, free_port, run as run_command};
use nydus_tests::registry::throttling_proxy::{LinkSpeed, ThrottlingProxy};
use nydus_tests::scratch::Scratch;
use serde_json::json;

use crate::series::Series;

const FAR: LinkSpeed = LinkSpeed {
    bits_per_second: 1_000_000_000,
    round_trip: Duration::from_millis(20),
};
/// Bytes that are read over that link.
const FAR_SIZE: u64 = 512 << 20;
/// Touches each page of a mapped file, in one process for each part.
pub(crate) const MAP: &str = "import mmap, os, sys
path, size, parts = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
data = mmap.mmap(os.open(path, os.O_RDONLY), size, prot=mmap.PROT_READ)
for part in range(parts):
    if os.fork() == 0:
        data[size // parts * part:size // parts * (part + 1):4096]
        os._exit(0)
sys.exit(any(os.wait()[1] for _ in range(parts)))";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stack {
    Curl,
    Other,
    Direct,
    Mirror,
}

/// Key, name, stack, whether it reads over [`FAR`], and the readers that map the file.
type Case = (&'static str, &'static str, Stack, bool, u32);

const CASES: [Case; 10] = [
    ("curl", "`curl -o`, then `sync`", Stack::Curl, false, 0),
    ("other", "OTHER_NYDUSD", Stack::Other, false, 0),
    ("direct", "nydusd", Stack::Direct, false, 0),
    ("mirror", "nydusd through the mirror", Stack::Mirror, false, 0),
    ("map", "the same with `mmap`", Stack::Mirror, false, 1),
    ("far-other", "1 Gbit/s, 20 ms: OTHER_NYDUSD", Stack::Other, true, 0),
    ("far-direct", "1 Gbit/s, 20 ms: nydusd", Stack::Direct, true, 0),
    (
        "far-mirror",
        "1 Gbit/s, 20 ms: through the mirror",
        Stack::Mirror,
        true,
        0,
    ),
    ("far-map", "the same with `mmap`", Stack::Mirror, true, 1),
    (
        "far-map4",
        "the same with `mmap` by four readers",
        Stack::Mirror,
        true,
        4,
    ),
];

#[derive(Default)]
struct Row {
    seconds: Series,
    /// Of nydusd and the mirror, or of curl.
    cpu: Series,
    memory: Series,
    disk: Series,
}

struct Fixture {
    size: u64,
    bootstrap: PathBuf,
    /// The blob's path at nginx.
    blob: String,
    host: String,
    far: ThrottlingProxy,
    nginx: Process,
    scratch: Scratch,
}

pub(crate) fn run(rounds: usize) -> Result<()> {
    if program("nginx").is_none() {
        println!("\nbulk: skipped, because nginx is not installed");
        return Ok(());
    }
    let gib: u64 = std::env::var("GIB")
        .map_or(Ok(2), |text| text.parse())
        .context("`GIB` is not a number")?;
    let mut fixture = Fixture::new(gib << 30)?;
    let keys = std::env::var("BULK").ok();
    let is_picked = |key: &str| {
        keys.as_ref()
            .is_none_or(|keys| keys.split(',').any(|picked| picked == key))
    };
    let has_program = |stack: Stack| stack != Stack::Other || std::env::var_os("OTHER_NYDUSD").is_some();
    let cases = CASES
        .into_iter()
        .filter(|case| is_picked(case.0) && has_program(case.2));
    let mut rows: Vec<(Case, Row)> = cases.map(|case| (case, Row::default())).collect();
    for round in 0..rounds {
        for (case, row) in &mut rows {
            let dir = fixture.scratch.dir("round")?;
            nix::unistd::sync();
            fixture.measure(*case, row, &dir, round + 1 == rounds && case.0 == "mirror")?;
            std::fs::remove_dir_all(dir)?;
        }
    }
    println!(
        "\n## {gib} GiB of weights from nginx; {} MiB over the link\n",
        FAR_SIZE >> 20
    );
    println!("| | seconds | of the first row, or link used | CPU s per GiB | copies in memory | on disk |");
    println!("| --- |{}", " ---: |".repeat(5));
    for (
        (_, name, _, is_far, _),
        Row {
            seconds,
            cpu,
            memory,
            disk,
        },
    ) in &rows
    {
        let used = FAR_SIZE as f64 * 8.0 / FAR.bits_per_second as f64 / seconds.median();
        let ratio = if *is_far {
            format!("{:.0} %", used * 100.0)
        } else {
            format!("{:.2}", seconds.ratio(&rows[0].1.seconds))
        };
        println!(
            "| {name} | {seconds} | {ratio} | {cpu} | {:.2} | {:.2} |",
            memory.median(),
            disk.quantile(0.0)
        );
    }
    if is_picked("hit") {
        fixture.compare_hits(rounds)?;
    }
    fixture.nginx.stop(wait::PATIENCE)?;
    Ok(())
}

impl Fixture {
    fn new(size: u64) -> Result<Self> {
        let scratch = Scratch::new("bulk")?;
        let root = scratch.dir("root")?;
        let blobs = scratch.dir("blobs")?;
        let bootstrap = scratch.path().join("bootstrap");
        // A first file of another size shifts the chunks against the mirror's pieces.
        std::fs::write(root.join("config"), noise(0, 5000))?;
        let mut weights = std::fs::File::create(root.join("weights"))?;
        (1..=size >> 24).try_for_each(|seed| weights.write_all(&noise(seed, 1 << 24)))?;
        let mut create = Command::new(bin("nydus-image")?);
        run_command(
            create
                .args(["create", "-B"])
                .arg(&bootstrap)
                .arg("-D")
                .arg(&blobs)
                .arg(&root),
        )?;
        std::fs::remove_dir_all(root)?;
        let id = std::fs::read_dir(&blobs)?
            .next()
            .context("nydus-image made no blob")??
            .file_name();
        let host = format!("127.0.0.1:{}", free_port()?);
        let dir = scratch.path().display();
        let kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
        let temporary = kinds.map(|kind| format!("{kind}_temp_path {dir}/tmp;")).concat();
        let config = format!(
            "daemon off; master_process off; pid {dir}/nginx.pid; events {{}} http {{ access_log off; sendfile on; {temporary} \
             keepalive_requests 100000; default_type application/octet-stream; server {{ listen {host}; \
             location ~ sha256:(.*)$ {{ alias {dir}/blobs/$1; }} }} }}"
        );
        std::fs::write(scratch.path().join("nginx.conf"), config)?;
        let mut command = Command::new("nginx");
        command
            .args(["-e", "stderr", "-c"])
            .arg(scratch.path().join("nginx.conf"));
        let mut nginx = Process::start("nginx", command, &scratch.path().join("nginx.log"))?;
        nginx.wait_until(|| TcpStream::connect(&host).is_ok())?;
        let blob = format!("/v2/model/blobs/sha256:{}", id.display());
        let far = ThrottlingProxy::open(&host, FAR)?;
        Ok(Self {
            size,
            bootstrap,
            blob,
            host,
            far,
            nginx,
            scratch,
        })
    }

    fn mirror(dir: &Path, registry: &str) -> Result<Mirror> {
        start_mirror(dir, Config::any_ports().default_registry(registry), &[])
    }

    /// With `settles`, it waits for the mirror to offload its copy.
    fn measure(&self, (_, _, stack, is_far, maps): Case, row: &mut Row, dir: &Path, settles: bool) -> Result<()> {
        let (registry, size) = if is_far {
            (&self.far.host, FAR_SIZE)
        } else {
            (&self.host, self.size)
        };
        // Each round takes its baseline from the page cache.
        curl(&format!("http://{}{}", self.host, self.blob), Path::new("/dev/null"))?;
        let mirror = (stack == Stack::Mirror)
            .then(|| Self::mirror(dir, registry))
            .transpose()?;
        let mirrors: Vec<_> = mirror.iter().map(|mirror| json!({"host": mirror.url()})).collect();
        let config = json!({"mode": "direct", "device": {
            "backend": {"type": "registry", "config": {"scheme": "http", "host": registry, "repo": "model", "mirrors": mirrors}},
            "cache": {"type": "blobcache", "config": {"work_dir": dir.join("cache"), "keep_free": "0%"}},
        }});
        std::fs::create_dir(dir.join("cache"))?;
        let nydusd = std::env::var_os("OTHER_NYDUSD")
            .filter(|_| stack == Stack::Other)
            .map_or(bin("nydusd")?, PathBuf::from);
        let mount = || Mounted::launch(Command::new(nydusd), &self.bootstrap, &config, dir);
        let mounted = (stack != Stack::Curl).then(mount).transpose()?;
        let file = mounted
            .as_ref()
            .map_or(dir.join("cache/copy"), |it| it.path.join("weights"));
        let begin = Instant::now();
        let children = children_cpu()?;
        match (stack, maps) {
            (Stack::Curl, _) => curl(&format!("http://{registry}{}", self.blob), &file)
                .and_then(|()| run_command(Command::new("sync").arg(&file))),
            (_, 0) => run_command(
                Command::new("dd")
                    .args([format!("if={}", file.display()), format!("count={}", size >> 20)])
                    .args(["of=/dev/null", "bs=1M"]),
            ),
            _ => run_command(
                Command::new("python3")
                    .args(["-c", MAP])
                    .arg(&file)
                    .args([size.to_string(), maps.to_string()]),
            ),
        }?;
        row.seconds.push(begin.elapsed().as_secs_f64());
        let reader = children_cpu()? - children;
        nix::unistd::sync();
        let in_mount = if stack == Stack::Curl { 0 } else { resident(&file)? };
        row.memory
            .push(copies(dir, size, resident)? + in_mount as f64 / size as f64);
        if let Some(mirror) = mirror.as_ref().filter(|_| settles) {
            mirror.wait_for_log(&["offloaded"])?;
        }
        let daemons = mounted
            .iter()
            .map(|it| it.process.pid())
            .chain(mirror.iter().map(Mirror::pid));
        let daemons = daemons.map(cpu_seconds).sum::<Result<f64>>()?;
        row.cpu
            .push(if stack == Stack::Curl { reader } else { daemons } / size as f64 * f64::from(1 << 30));
        row.disk
            .push(copies(dir, size, |file| Ok(file.metadata()?.blocks() * 512))?);
        Ok(())
    }

    fn compare_hits(&self, rounds: usize) -> Result<()> {
        let mirror = Self::mirror(&self.scratch.dir("hits")?, &self.host)?;
        let address = &mirror.listen;
        let mut nginx = Series::default();
        let mut mirror = Series::default();
        let time = |host: &str| {
            let begin = Instant::now();
            curl(&format!("http://{host}{}", self.blob), Path::new("/dev/null")).map(|()| begin.elapsed().as_secs_f64())
        };
        let [miss, first, second] = [time(address)?, time(address)?, time(address)?];
        for _ in 0..2 * rounds {
            nginx.push(time(&self.host)?);
            mirror.push(time(address)?);
        }
        println!("\nThe whole blob from the mirror: a miss {miss:.2} s, the next two {first:.2} and {second:.2} s.");
        println!(
            "In demand: {mirror} s, and from nginx {nginx} s: {:.2}.",
            mirror.ratio(&nginx)
        );
        Ok(())
    }
}

fn curl(url: &str, to: &Path) -> Result<()> {
    run_command(Command::new("curl").args(["-fsS", url, "-o"]).arg(to)).map(drop)
}

fn children_cpu() -> Result<f64> {
    let usage = nix::sys::resource::getrusage(nix::sys::resource::UsageWho::RUSAGE_CHILDREN)?;
    Ok([usage.user_time(), usage.system_time()]
        .iter()
        .map(|time| time.tv_sec() as f64 + time.tv_usec() as f64 / 1e6)
        .sum())
}

/// Returns the bytes of a file in the page cache.
pub(crate) fn resident(file: &Path) -> Result<u64> {
    Ok(run_command(Command::new("fincore").args(["-bnro", "RES"]).arg(file))?
        .trim()
        .parse()?)
}

/// Sums `measure` over the files of both caches, in units of `size`.
fn copies(dir: &Path, size: u64, measure: fn(&Path) -> Result<u64>) -> Result<f64> {
    let files = ["cache", "p2p/blobs"]
        .into_iter()
        .flat_map(|cache| std::fs::read_dir(dir.join(cache)))
        .flatten()
        .flatten();
    let bytes = files
        .map(|file| file.path())
        .filter(|path| path.is_file())
        .map(|path| measure(&path));
    Ok(bytes.sum::<Result<u64>>()? as f64 / size as f64)
}
