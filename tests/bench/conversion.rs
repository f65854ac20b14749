//! Wall time, CPU time and peak memory of converting an image, a directory and a tar, optionally in alternation with
//! another `nydusify` and `nydus-image`.
//!
//! Other converters do not verify their output, so `--no-verify` is measured too.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use nydus_tests::process::memory::{Memory, memory_usage};
use nydus_tests::process::{bin, run as run_quietly};

use crate::fixture::Fixture;
use crate::series::Series;

#[derive(Default)]
struct Row {
    name: String,
    seconds: Series,
    cpu: Series,
    peak: Series,
}

/// The results of several programs for one task.
struct Table {
    rows: Vec<Row>,
    /// The baseline row of the ratios.
    against: Option<usize>,
}

pub(crate) fn run(fixture: &Fixture) -> Result<()> {
    let other = |variable: &str| std::env::var_os(variable).map(PathBuf::from);
    let nydusify = other("OTHER_NYDUSIFY");
    let nydus_image = other("OTHER_NYDUS_IMAGE");
    whole(fixture, nydusify.as_deref(), nydus_image.as_deref())?;
    create(fixture, nydus_image.as_deref())
}

/// `nydusify convert` from and to the registry.
fn whole(fixture: &Fixture, other: Option<&Path>, builder: Option<&Path>) -> Result<()> {
    let own = bin("nydusify")?;
    let mut programs = vec![
        ("Shoal", own.as_path(), vec![]),
        ("Shoal, --no-verify", &own, vec!["--no-verify".into()]),
    ];
    if let Some(other) = other {
        let builder: Option<Vec<OsString>> = builder.map(|path| vec!["--nydus-image".into(), path.into()]);
        programs.push(("OTHER_NYDUSIFY", other, builder.unwrap_or_default()));
    }
    let mut table = Table::of(programs.iter().map(|(name, ..)| *name), other.map(|_| 2));
    for round in 0..fixture.rounds {
        for (number, (_, program, more)) in programs.iter().enumerate() {
            // A new repository, so that no blob exists yet.
            let target = format!("{}/converted/{number}-{round}:1", fixture.registry.host);
            let mut command = Command::new(program);
            command.args([
                "convert",
                "--source",
                fixture.source(),
                "--target",
                &target,
                "--work-dir",
            ]);
            command
                .arg(fixture.dir(&format!("work-{number}-{round}"))?)
                .args(["--source-insecure", "--target-insecure"]);
            table.rows[number].add(command.args(more))?;
        }
    }
    table.print("nydusify convert, registry on loopback");
    Ok(())
}

/// `nydus-image create` of the image's largest layer.
fn create(fixture: &Fixture, other: Option<&Path>) -> Result<()> {
    let own = bin("nydus-image")?;
    let (directory, tar) = largest_layer(fixture)?;
    let programs: Vec<_> = [
        Some(("Shoal", own.as_path())),
        other.map(|path| ("OTHER_NYDUS_IMAGE", path)),
    ]
    .into_iter()
    .flatten()
    .collect();
    for (kind, compressor, source) in [
        ("directory", "zstd", &directory),
        ("directory", "lz4_block", &directory),
        ("tar-rafs", "zstd", &tar),
    ] {
        let mut table = Table::of(programs.iter().map(|(name, _)| *name), other.map(|_| 1));
        for round in 0..fixture.rounds {
            for ((_, program), row) in programs.iter().zip(&mut table.rows) {
                let out = fixture.dir(&format!("create-{kind}-{compressor}-{round}-{}", row.name))?;
                let mut command = Command::new(program);
                command.args([
                    "create",
                    "--type",
                    kind,
                    "--fs-version",
                    "6",
                    "--compressor",
                    compressor,
                ]);
                command
                    .arg("--blob-dir")
                    .arg(&out)
                    .arg("--bootstrap")
                    .arg(out.join("bootstrap"))
                    .arg(source);
                row.add(&mut command)?;
                std::fs::remove_dir_all(out)?;
            }
        }
        table.print(&format!("nydus-image create, {kind}, {compressor}"));
    }
    Ok(())
}

/// Unpacks the image's largest layer; returns the directory, and a tar of it.
fn largest_layer(fixture: &Fixture) -> Result<(PathBuf, PathBuf)> {
    let layout = fixture.dir("layout")?;
    let mut copy = Command::new(bin("nydusify")?);
    copy.args(["copy", "--source", fixture.source(), "--source-insecure", "--target"]);
    copy.arg(format!("file://{}", layout.display()))
        .arg("--work-dir")
        .arg(fixture.dir("copying")?);
    run_quietly(&mut copy)?;
    let mut blobs: Vec<_> = std::fs::read_dir(layout.join("blobs/sha256"))?.collect::<std::io::Result<_>>()?;
    blobs.sort_by_key(|blob| blob.metadata().map(|metadata| metadata.len()).unwrap_or_default());
    let largest = blobs.pop().context("an image without layers")?.path();
    let directory = fixture.dir("layer")?;
    let tar = fixture.dir("tar")?.join("layer.tar");
    run_quietly(Command::new("tar").arg("-xf").arg(largest).arg("-C").arg(&directory))?;
    run_quietly(
        Command::new("tar")
            .arg("-cf")
            .arg(&tar)
            .arg("-C")
            .arg(&directory)
            .arg("."),
    )?;
    Ok((directory, tar))
}

impl Table {
    fn of<'n>(names: impl Iterator<Item = &'n str>, against: Option<usize>) -> Self {
        let rows = names
            .map(|name| Row {
                name: name.to_owned(),
                ..Row::default()
            })
            .collect();
        Self { rows, against }
    }

    fn print(&self, title: &str) {
        println!("\n## {title}\n");
        println!("| | seconds | CPU seconds | peak memory of the program, MB | ratio, seconds | CPU |");
        println!("| --- | ---: | ---: | ---: | ---: | ---: |");
        for (number, row) in self.rows.iter().enumerate() {
            let ratio = match self.against.filter(|&against| against != number) {
                Some(other) => {
                    let other = &self.rows[other];
                    format!(
                        "{:.2}x | {:.2}x",
                        row.seconds.ratio(&other.seconds),
                        row.cpu.ratio(&other.cpu)
                    )
                }
                None => "|".to_owned(),
            };
            println!(
                "| {} | {} | {} | {} | {ratio} |",
                row.name, row.seconds, row.cpu, row.peak
            );
        }
    }
}

impl Row {
    /// Runs a command and records its figures.
    fn add(&mut self, command: &mut Command) -> Result<()> {
        let program = OsString::from(command.get_program());
        let before = children_cpu()?;
        let begin = Instant::now();
        let command = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let mut child = command
            .spawn()
            .with_context(|| format!("starting {}", program.display()))?;
        let mut peak = 0.0_f64;
        let status = loop {
            peak = peak.max(memory_usage(child.id(), Memory::Peak).unwrap_or(0) as f64 / 1e6);
            if let Some(status) = child.try_wait()? {
                break status;
            }
            // The interval between two samples.
            std::thread::sleep(Duration::from_millis(10));
        };
        ensure!(status.success(), "{} ended with {status}", program.display());
        self.seconds.push(begin.elapsed().as_secs_f64());
        self.cpu.push(children_cpu()? - before);
        self.peak.push(peak);
        Ok(())
    }
}

/// Returns the CPU seconds of all exited descendants.
fn children_cpu() -> Result<f64> {
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    let micros = usage.user_time().num_microseconds() + usage.system_time().num_microseconds();
    Ok(micros as f64 / 1e6)
}
