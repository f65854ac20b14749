//! A real inference image on an empty node in a cloud: from the pull to the first token, beside a containerd that is
//! tuned for that.
//!
//! docs/dev/benches.md has the variables and the rows.

mod images;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use nydus_tests::node::containerd::{Containerd, Options, container_output, custom_binaries};
use nydus_tests::node::{Node, Setup, SwarmSettings};
use nydus_tests::process::memory::{Memory, memory_usage};
use nydus_tests::process::run as output;
use nydus_tests::scratch::Scratch;

use self::images::{BARE, CONVERTED, FOREIGN, INDEXES, Images, PLAIN, PROFILED};
use crate::cloud::paced::{PacedServer, Storage};
use crate::series::Series;
use crate::variables::{env_amount, env_dir};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    /// containerd alone, with its defaults.
    Overlayfs,
    /// The same with parallel ranges and unpacks.
    Tuned,
    /// The first node of two, which trusts no layer index: containerd pulls through the mirror and unpacks.
    Unpacking,
    /// nydusd reads the origin itself.
    Direct,
    /// The first node of two.
    First,
    /// The same, with an index repository.
    Indexed,
    /// The other one, afterwards.
    Second,
}

impl Place {
    fn is_lazy(self) -> bool {
        matches!(self, Self::Direct | Self::First | Self::Indexed | Self::Second)
    }
}

/// The key, the node, the repository, the tag, and the target as a multiple of the warm start.
type Row = (&'static str, Place, &'static str, &'static str, Option<f64>);

const ROWS: [Row; 11] = [
    ("tuned", Place::Tuned, BARE, PLAIN, None),
    ("overlayfs", Place::Overlayfs, BARE, PLAIN, None),
    ("default", Place::Unpacking, BARE, PLAIN, None),
    ("direct", Place::Direct, BARE, CONVERTED, Some(3.0)),
    ("converted", Place::First, BARE, CONVERTED, Some(3.0)),
    ("signed", Place::First, BARE, PLAIN, Some(3.5)),
    ("direct+profile", Place::Direct, PROFILED, CONVERTED, Some(2.0)),
    ("converted+profile", Place::First, PROFILED, CONVERTED, Some(2.0)),
    ("signed+profile", Place::First, PROFILED, PLAIN, Some(2.5)),
    ("indexer", Place::Indexed, FOREIGN, PLAIN, Some(2.5)),
    ("second", Place::Second, BARE, CONVERTED, Some(1.7)),
];

#[derive(Default)]
struct Figures {
    total: Series,
    /// From the beginning of the pull until the origin has sent the pull's last byte.
    download: Series,
    /// The rest of the pull.
    unpacking: Series,
    /// A second container.
    again: Series,
    megabytes: Series,
    /// The highest peak of a daemon, in MiB.
    memory: Series,
}

struct Bench {
    images: Images,
    origin: PacedServer,
    /// Replaces the image's.
    command: Vec<String>,
}

pub(crate) async fn run(rounds: usize, interrupted: &AtomicBool) -> Result<()> {
    let rows = select()?;
    let first_byte = Duration::from_millis(env_amount("FIRST_BYTE_MS", 60)?);
    let rate = env_amount("MBPS", 80)?;
    ensure!(
        !custom_binaries().is_empty(),
        "set `SHOAL_CONTAINERD` to containerd 2.2 or newer, which pulls in parallel"
    );
    let scratch = Scratch::new("inference")?;
    let dir = env_dir("IMAGE_DIR")?.unwrap_or_else(|| scratch.path().to_owned());
    let images = Images::prepare(&dir, rows.iter().any(|row| row.1.is_lazy())).await?;
    let origin = PacedServer::start(Storage::Registry(images.storage.clone()), first_byte, rate as f64 * 1e6)?;
    let command = std::env::var("COMMAND").map(|script| vec!["/bin/sh".into(), "-c".into(), script]);
    let bench = Bench {
        images,
        origin,
        command: command.unwrap_or_default(),
    };
    let mut all = Vec::from_iter(rows.iter().map(|_| Figures::default()));
    for _ in 0..rounds {
        for (row, figures) in rows.iter().zip(&mut all) {
            ensure!(!interrupted.load(Ordering::Relaxed), "interrupted");
            bench
                .measure(row, Scratch::new("inference-node")?.path(), figures)
                .with_context(|| row.0)?;
        }
    }
    println!("\n## From the pull to the answer: {first_byte:?} to the first byte, {rate} MB/s for each connection\n");
    println!(
        "| row | seconds | download | unpacking after it | of the warm start | target | second container | origin, MB | memory, MiB |"
    );
    println!("| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |");
    for ((key, .., target), figures) in rows.iter().zip(&all) {
        let total = &figures.total;
        let download = figures.download.median();
        let unpacking = figures.unpacking.median();
        let ratio = total.ratio(&all[0].again);
        let target = target.map(|it| format!("{it:.1}")).unwrap_or_default();
        let again = figures.again.median();
        let megabytes = figures.megabytes.median();
        let memory = figures.memory.median();
        print!("| {key} | {total} | {download:.2} | {unpacking:.2} | {ratio:.2} | {target} ");
        println!("| {again:.2} | {megabytes:.0} | {memory:.0} |");
    }
    if let Some(at) = rows.iter().position(|row| row.1 == Place::Indexed) {
        let ratio = all[at].total.ratio(&all[0].total);
        println!(
            "\n`indexer` takes {ratio:.2} of the time of `{}`. Its target is 0.3 of `tuned`.",
            rows[0].0
        );
    }
    println!("\nThe warm start is the second container of `{}`.", rows[0].0);
    Ok(())
}

fn select() -> Result<Vec<Row>> {
    let Ok(keys) = std::env::var("INFERENCE") else {
        return Ok(ROWS.to_vec());
    };
    let row = |key| match ROWS.iter().find(|row| row.0 == key) {
        Some(row) => Ok(*row),
        None => bail!(
            "`INFERENCE` names `{key}`; there are {}",
            ROWS.map(|row| row.0).join(", ")
        ),
    };
    keys.split(',').map(row).collect()
}

impl Bench {
    fn measure(&self, &(_, place, repository, tag, _): &Row, dir: &Path, figures: &mut Figures) -> Result<()> {
        let host = self.origin.address.to_string();
        let image = format!("{host}/{repository}:{tag}");
        let binary = custom_binaries().pop();
        let is_tuned = place == Place::Tuned;
        if is_tuned || place == Place::Overlayfs {
            let containerd = Containerd::start(
                dir,
                &Options {
                    binary,
                    is_tuned,
                    ..Options::plain(&host)
                },
            )?;
            return self.start(&containerd, "overlayfs", &image, figures);
        }
        let is_unpacking = place == Place::Unpacking;
        let setup = Setup {
            containerd: binary,
            direct: place == Place::Direct,
            index_keys: if is_unpacking {
                Vec::new()
            } else {
                vec![self.images.key.public.clone()]
            },
            image_section: if place == Place::Indexed {
                format!("index_repository = '{host}/{INDEXES}'")
            } else {
                String::new()
            },
            shares_content: is_unpacking,
            log_level: "info",
            ..Setup::new(&host, "")
        };
        let mut nodes = Vec::new();
        let mut seeds = Vec::new();
        for name in if setup.direct { &["a"][..] } else { &["a", "b"] } {
            let member = if setup.direct {
                None
            } else {
                Some(SwarmSettings::new(dir, &seeds)?)
            };
            seeds.extend(member.as_ref().map(|member| member.listen.clone()));
            nodes.push(Node::start(
                &dir.join(name),
                &Setup {
                    member,
                    ..setup.clone()
                },
            )?);
        }
        if !setup.direct {
            nodes.iter().try_for_each(|node| node.mirror.wait_for_members(2))?;
        }
        if place == Place::Second {
            self.start(&nodes[1].containerd, "nydus", &image, &mut Figures::default())?;
            let profiles = nodes[1].dir.join("cache/profiles");
            nodes[1]
                .snapshotter
                .wait_until(|| nydus_tests::node::cache::has_profile(&profiles))?;
            // The first profile may be that of a pause in the start, and is shared only after it was saved. Without
            // the whole one, the second node makes guesses of its own, which the first has not fetched.
            nodes[1].settle()?;
        }
        self.start(&nodes[0].containerd, "nydus", &image, figures)?;
        let daemons = nodes
            .iter()
            .flat_map(|node| [node.nydusd_pids(), vec![node.mirror.pid(), node.snapshotter.pid()]]);
        let peaks = daemons
            .flatten()
            .filter_map(|pid| memory_usage(pid.as_raw().cast_unsigned(), Memory::Peak));
        figures.memory.push((peaks.max().unwrap_or(0) >> 20) as f64);
        Ok(())
    }

    fn start(&self, containerd: &Containerd, snapshotter: &str, image: &str, figures: &mut Figures) -> Result<()> {
        let container = |name: &str| {
            let name = format!("{name}-{}", std::process::id());
            let mut words = vec!["--net-host", "--snapshotter", snapshotter, image, &name];
            words.extend(self.command.iter().map(String::as_str));
            container_output(containerd.ctr(), &words)
        };
        self.origin.load(image)?;
        nix::unistd::sync();
        self.origin.reset();
        let begin = Instant::now();
        let mut pull = containerd.ctr();
        pull.args(["images", "pull", "--snapshotter", snapshotter, "--hosts-dir"])
            .arg(containerd.dir.join("certs.d"));
        output(pull.arg(image))?;
        let pulled = begin.elapsed();
        let last_byte = self.origin.counts().ended;
        let download = last_byte.map_or(Duration::ZERO, |at| at.duration_since(begin).min(pulled));
        figures.download.push(download.as_secs_f64());
        figures.unpacking.push(pulled.saturating_sub(download).as_secs_f64());
        container("first")?;
        figures.total.push(begin.elapsed().as_secs_f64());
        figures.megabytes.push(self.origin.counts().bytes as f64 / 1e6);
        // Otherwise the second container would compete with the writeback of the first.
        nix::unistd::sync();
        let begin = Instant::now();
        container("second")?;
        figures.again.push(begin.elapsed().as_secs_f64());
        Ok(())
    }
}
