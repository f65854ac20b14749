//! One measurement of one row.

use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use nydus_test_support::mirror::{Config, Mirror};
use nydus_test_support::wait;
use nydus_tests::process::{Process, run};

use super::disk::{SlowDisk, written};
use super::images::{Image, Images, WEIGHTS, started_files};
use super::nodes::Nodes;
use super::origin::Origin;
use super::paced::Counts;
use super::row::{Route, Row, Work};
use super::usage::{Ticks, peak_mebibytes, settled_cpu};
use crate::bulk::MAP;

const RANGES: u64 = 16;
/// A read counts as being at full speed once the origin has sent this share.
const RAMP: f64 = 0.25;

pub(super) struct Round<'a> {
    pub(super) row: Row,
    pub(super) origin: &'a Origin,
    pub(super) images: &'a Images,
    pub(super) programs: &'a Path,
    /// From the forming of a cluster to the read.
    pub(super) age: Duration,
    /// The MB/s of a slow disk.
    pub(super) disk_rate: u64,
}

pub(super) struct Sample {
    pub(super) bytes: f64,
    pub(super) seconds: f64,
    /// Until the disk has all that was written.
    pub(super) synced_seconds: f64,
    pub(super) written: f64,
    pub(super) origin: Counts,
    pub(super) cpu_seconds: f64,
    pub(super) busy_share: f64,
    pub(super) nydusd_mebibytes: f64,
    pub(super) mirror_mebibytes: f64,
    pub(super) starts: Option<Starts>,
}

/// Seconds of a start.
#[derive(Clone, Copy)]
pub(super) struct Starts {
    pub(super) alone: f64,
    pub(super) beside: f64,
    /// The part of `beside` in which the large read ran.
    pub(super) overlap: f64,
}

impl Round<'_> {
    pub(super) fn measure(&self) -> Result<Sample> {
        let images = self.images.large(self.row.readers)?;
        let bytes = images.iter().map(|image| image.size as f64).sum();
        let nodes = self.start_nodes(&images[0])?;
        let control = (self.row.work == Work::Start)
            .then(|| self.start_alone(&nodes))
            .transpose()?;
        let readers = images
            .iter()
            .map(|image| self.readers(&nodes, image))
            .collect::<Result<Vec<_>>>()?;
        nix::unistd::sync();
        let cpu_before = settled_cpu(&nodes.pids())?;
        let written_before = written(nodes.scratch.path())?;
        self.origin.server.reset();
        thread::scope(|scope| {
            let reading = scope.spawn(|| run_all(readers.into_iter().flatten()));
            let mut beside = None;
            if let Some((_, image)) = &control {
                let is_due = || self.origin.server.counts().bytes as f64 >= RAMP * bytes || reading.is_finished();
                wait::promptly("the full speed of the read", is_due)?;
                beside = Some((Instant::now(), start(&nodes, image)?));
            }
            let read = reading.join().expect("readers do not panic")?;
            let starts = control.zip(beside).map(|((alone, _), (begin, beside))| Starts {
                alone,
                beside,
                overlap: read.end.saturating_duration_since(begin).as_secs_f64().min(beside),
            });
            nix::unistd::sync();
            let synced_seconds = read.begin.elapsed().as_secs_f64();
            let cpu_seconds = settled_cpu(&nodes.pids())? - cpu_before;
            nix::unistd::sync();
            Ok(Sample {
                bytes,
                seconds: (read.end - read.begin).as_secs_f64(),
                synced_seconds,
                written: written(nodes.scratch.path())? - written_before,
                cpu_seconds,
                origin: self.origin.server.counts(),
                busy_share: read.busy_share,
                nydusd_mebibytes: peak_mebibytes(nodes.nydusd.iter().map(Process::pid)),
                mirror_mebibytes: peak_mebibytes(nodes.mirrors.iter().map(Mirror::pid)),
                starts,
            })
        })
    }

    fn start_nodes(&self, image: &Image) -> Result<Nodes<'_>> {
        let mut nodes = Nodes::new(self.origin, self.programs)?;
        if self.row.has_slow_disk {
            nodes.disk = Some(SlowDisk::mount(nodes.scratch.path(), self.disk_rate)?);
        }
        match self.row.route {
            Route::Direct => {}
            Route::Lone => nodes.add_mirror(Config::any_ports())?,
            Route::Four => nodes.add_members(4)?,
            Route::Peer => {
                nodes.add_members(1)?;
                self.origin.server.unpaced(|| run(&mut whole_blob(&nodes, image)?))?;
                // Had it joined earlier, it would hold the groups whose home it is.
                nodes.add_members(1)?;
            }
        }
        if nodes.mirrors.len() > 1 {
            thread::sleep(self.age);
        }
        if matches!(self.row.work, Work::Read | Work::Map | Work::Start) {
            nodes.start_nydusd()?;
        }
        Ok(nodes)
    }

    /// Returns the seconds of an undisturbed start, and a new image of the same shape.
    fn start_alone(&self, nodes: &Nodes<'_>) -> Result<(f64, Image)> {
        let alone = self.images.small("alone")?;
        let beside = self.images.small("beside")?;
        // Neither start pays for the daemons' first requests.
        start(nodes, &self.images.small("first")?)?;
        nix::unistd::sync();
        settled_cpu(&nodes.pids())?;
        Ok((start(nodes, &alone)?, beside))
    }

    /// Returns the commands that together read an image.
    fn readers(&self, nodes: &Nodes<'_>, image: &Image) -> Result<Vec<Command>> {
        match self.row.work {
            Work::Ranges => Ok((0..RANGES)
                .map(|part| self.range(image, part, nodes.scratch.path()))
                .collect()),
            Work::Blob => Ok(vec![whole_blob(nodes, image)?]),
            Work::Read | Work::Start => {
                let mut dd = Command::new("dd");
                dd.arg(format!("if={}", nodes.mount(image)?.join(WEIGHTS).display()))
                    .args(["of=/dev/null", "bs=4M"]);
                Ok(vec![dd])
            }
            Work::Map => {
                let file = nodes.mount(image)?.join(WEIGHTS);
                let mut python = Command::new("python3");
                python
                    .args(["-c", MAP])
                    .arg(&file)
                    .args([&file.metadata()?.len().to_string(), "1"]);
                Ok(vec![python])
            }
        }
    }

    fn range(&self, image: &Image, part: u64, dir: &Path) -> Command {
        let length = image.size.div_ceil(RANGES);
        let url = format!("{}://{}{}", self.origin.scheme(), self.origin.host, image.blob);
        let mut command = curl(&url, &dir.join(part.to_string()));
        command
            .arg("-r")
            .arg(format!("{}-{}", part * length, (part + 1) * length - 1));
        if let Some(ca) = &self.origin.ca {
            command.arg("--cacert").arg(ca);
        }
        command
    }
}

struct Timing {
    begin: Instant,
    end: Instant,
    busy_share: f64,
}

/// Runs commands in parallel.
fn run_all(commands: impl Iterator<Item = Command>) -> Result<Timing> {
    let ticks = Ticks::now()?;
    let begin = Instant::now();
    thread::scope(|scope| {
        let running: Vec<_> = commands
            .map(|mut command| scope.spawn(move || run(&mut command)))
            .collect();
        running
            .into_iter()
            .try_for_each(|reader| reader.join().expect("a reader does not panic").map(drop))
    })?;
    Ok(Timing {
        begin,
        end: Instant::now(),
        busy_share: ticks.busy_share()?,
    })
}

/// Mounts a small image, reads files one after the other, and returns the seconds.
fn start(nodes: &Nodes<'_>, image: &Image) -> Result<f64> {
    let begin = Instant::now();
    let root = nodes.mount(image)?;
    // In another process: one that waits for a mount whose origin it serves may be unable to end.
    run(Command::new("cksum").args(started_files().map(|file| root.join(file))))?;
    Ok(begin.elapsed().as_secs_f64())
}

fn whole_blob(nodes: &Nodes<'_>, image: &Image) -> Result<Command> {
    Ok(curl(&nodes.blob_url(image)?, Path::new("/dev/null")))
}

fn curl(url: &str, to: &Path) -> Command {
    let mut command = Command::new("curl");
    command.args(["-fsS", "--noproxy", "*", url, "-o"]).arg(to);
    command
}
