//! Walks, reads and a start-up on a completely cached image, with a warm and a cold kernel: containerd's overlayfs,
//! FUSE and EROFS in turn.

use std::collections::HashMap;
use std::fs;
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use nix::mount::{MntFlags, umount2};
use nydus_test_support::wait;
use nydus_tests::node::containerd::Containerd;
use nydus_tests::node::{Node, Setup};
use nydus_tests::process::run as run_command;
use nydus_tests::scratch::mounts_below;

use crate::fixture::{Fixture, Variant};
use crate::series::Series;

/// Repetitions per round; each takes a fraction of a second.
const REPEATS: usize = 5;
/// Files of at least this size are used for sequential and random reads.
const LARGE: u64 = 1 << 20;

type Measure = fn(&Files) -> Result<f64>;
const MEASURES: [(&str, Measure); 6] = [
    ("stat walk", walk),
    ("files under 1 MiB, read whole", read_small),
    ("files of 1 MiB and more, read in order", read_large),
    ("10,000 reads of 4 KiB at random", read_random),
    ("open, read 4 KiB, close: each file", open_each),
    ("start-up", start_up),
];

/// The files of a mount.
struct Files {
    root: PathBuf,
    command: Vec<String>,
    small: Vec<PathBuf>,
    large: Vec<PathBuf>,
}

pub(crate) async fn run(fixture: &Fixture) -> Result<()> {
    let setup = fixture.setup();
    let plain = setup.plain_containerd(&fixture.dir("warm-plain")?)?;
    fixture
        .runner(&plain, "overlayfs")
        .await?
        .pull(&fixture.throttled_name(Variant::Source))
        .await?;
    let command = &fixture.workloads.last().context("there is no workload")?.command;
    let mut mounts = vec![Mount::new(&plain, "overlayfs", &fixture.dir("warm-overlay")?)?];
    let mut nodes = Vec::new();
    for erofs in [false, true] {
        let node = Node::start(
            &fixture.dir(&format!("warm-{erofs}"))?,
            &Setup {
                prefetch: true,
                erofs,
                ..setup.clone()
            },
        )?;
        let runner = fixture.runner(&node.containerd, "nydus").await?;
        let image = fixture.throttled_name(Variant::Nydus);
        runner.pull(&image).await?;
        let is_complete =
            |report: &serde_json::Value| report["directories"][0]["complete"].to_string().contains("true");
        let is_ready = async || {
            runner.time(&image, command).await?;
            let is_mounted = !erofs || !mounts_below(&node.dir.join("snap/erofs")).is_empty();
            anyhow::Ok(is_mounted && node.nydusd("/api/v1/cache")?.iter().any(is_complete))
        };
        wait::until_async("the complete image", is_ready)
            .await
            .with_context(|| node.snapshotter.log())?;
        mounts.push(Mount::new(
            &node.containerd,
            "nydus",
            &fixture.dir(&format!("warm-root-{erofs}"))?,
        )?);
        nodes.push(node);
    }
    let all: Vec<Files> = mounts
        .iter()
        .map(|mount| Files::of(&mount.0, command))
        .collect::<Result<_>>()?;
    ensure!(
        all.iter().all(|files| files.small.len() == all[0].small.len()),
        "the mounts hold different files"
    );
    for (kernel, repeats) in [("Warm", REPEATS), ("Cold", 1)] {
        println!("\n## {kernel} kernel, milliseconds\n");
        println!(
            "| | overlayfs | FUSE | ratio | EROFS | ratio |\n| --- |{}",
            " ---: |".repeat(5)
        );
        for (name, measure) in MEASURES {
            let mut times = [(); 3].map(|()| Series::default());
            if kernel == "Warm" {
                all.iter().try_for_each(|files| measure(files).map(drop))?;
            }
            for (files, series) in (0..fixture.rounds * repeats * 3).map(|turn| (&all[turn % 3], turn % 3)) {
                if kernel == "Cold" {
                    nix::unistd::sync();
                    fs::write("/proc/sys/vm/drop_caches", "3")?;
                }
                times[series].push(measure(files)?);
            }
            let [plain, fuse, erofs] = &times;
            println!(
                "| {name} | {plain} | {fuse} | {:.2} | {erofs} | {:.2} |",
                fuse.ratio(plain),
                erofs.ratio(plain)
            );
        }
    }
    drop(mounts);
    Ok(())
}

/// The root file system of a new container; unmounted when dropped.
struct Mount(PathBuf);

impl Mount {
    fn new(containerd: &Containerd, snapshotter: &str, path: &Path) -> Result<Self> {
        for namespace in ["default", "k8s.io"] {
            let snapshots = |arguments: &[&str]| {
                let mut command = containerd.ctr();
                command
                    .args(["-n", namespace, "snapshots", "--snapshotter", snapshotter])
                    .args(arguments);
                run_command(&mut command)
            };
            let listed = snapshots(&["ls"])?;
            let Some(top) = largest_chain(&listed) else { continue };
            let target = path.to_str().context("temporary paths are UTF-8")?;
            let mount = snapshots(&["prepare", "--target", target, "bench", top])?;
            run_command(Command::new("sh").args(["-c", &mount]))?;
            return Ok(Self(path.to_owned()));
        }
        bail!("containerd has no image of {snapshotter}")
    }
}

/// Returns the top of the longest chain in what `ctr snapshots ls` prints: the image, not the pod's pause process.
fn largest_chain(listed: &str) -> Option<&str> {
    let parents: HashMap<&str, &str> = listed
        .lines()
        .skip(1)
        .filter_map(|line| {
            let mut words = line.split_whitespace();
            let key = words.next()?;
            let second = words.next()?;
            Some((key, if second == "Committed" { "" } else { second }))
        })
        .collect();
    let depth = |key: &str| std::iter::successors(Some(key), |key| parents.get(key).copied()).count();
    parents.keys().copied().max_by_key(|key| depth(key))
}

impl Drop for Mount {
    fn drop(&mut self) {
        if let Err(error) = umount2(&self.0, MntFlags::MNT_DETACH) {
            println!("could not unmount {}: {error}", self.0.display());
        }
    }
}

impl Files {
    fn of(root: &Path, command: &[String]) -> Result<Self> {
        let mut files = Self {
            root: root.to_owned(),
            command: command.to_vec(),
            small: Vec::new(),
            large: Vec::new(),
        };
        let mut seen = std::collections::HashSet::new();
        visit(root, &mut |path, metadata| {
            if metadata.is_file() && seen.insert(metadata.ino()) {
                let list = if metadata.len() < LARGE {
                    &mut files.small
                } else {
                    &mut files.large
                };
                list.push(path.to_owned());
            }
        })?;
        files.small.sort();
        files.large.sort();
        Ok(files)
    }
}

fn visit(dir: &Path, each: &mut impl FnMut(&Path, &fs::Metadata)) -> Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let metadata = fs::symlink_metadata(&path)?;
        each(&path, &metadata);
        if metadata.is_dir() {
            visit(&path, each)?;
        }
    }
    Ok(())
}

/// Returns the milliseconds that `work` takes.
fn timed(work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let begin = Instant::now();
    work()?;
    Ok(begin.elapsed().as_secs_f64() * 1e3)
}

fn walk(files: &Files) -> Result<f64> {
    timed(|| visit(&files.root, &mut |_, _| {}))
}

fn start_up(files: &Files) -> Result<f64> {
    timed(|| {
        run_command(
            Command::new("chroot")
                .arg(&files.root)
                .args(&files.command)
                .env("PATH", "/usr/sbin:/usr/bin:/bin"),
        )
        .map(drop)
    })
}

fn read_small(files: &Files) -> Result<f64> {
    timed(|| files.small.iter().try_for_each(|path| read_whole(path)))
}

fn read_large(files: &Files) -> Result<f64> {
    timed(|| files.large.iter().try_for_each(|path| read_whole(path)))
}

fn read_whole(path: &Path) -> Result<()> {
    let mut file = fs::File::open(path)?;
    let mut buffer = vec![0; 128 << 10];
    while file.read(&mut buffer)? > 0 {}
    Ok(())
}

/// Reads at deterministic random offsets.
fn read_random(files: &Files) -> Result<f64> {
    let mut open = Vec::new();
    for path in &files.large {
        let file = fs::File::open(path)?;
        open.push((file.metadata()?.len() / 4096, file));
    }
    let mut state = 88_172_645_463_325_252_u64;
    let mut buffer = [0; 4096];
    timed(|| {
        for _ in 0..10_000 {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            let (pages, file) = &open[state as usize % open.len()];
            file.read_exact_at(&mut buffer, (state >> 32) % pages * 4096)?;
        }
        Ok(())
    })
}

fn open_each(files: &Files) -> Result<f64> {
    let mut buffer = [0; 4096];
    timed(|| {
        for path in &files.small {
            let _ = fs::File::open(path)?.read(&mut buffer)?;
        }
        Ok(())
    })
}
