//! Large files from an origin like a cloud's object store: late first bytes, and a limit for each connection.
//!
//! docs/dev/benches.md has the variables and the rows.

pub(crate) mod disk;
mod images;
mod nodes;
pub(crate) mod origin;
pub(crate) mod paced;
mod round;
mod row;
mod table;
mod usage;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nydus_tests::needs::program;
use nydus_tests::process::programs;
use nydus_tests::scratch::Scratch;

use self::disk::SlowDisk;
use self::images::Images;
use self::origin::{Origin, Profile, Protocol};
use self::round::Round;
use self::row::Work;
use self::table::Line;
use crate::variables::{env_amount, env_dir};

const ORIGINS: &str = "h1x80,h2x80,h1x10,h2x10";

pub(crate) fn run(rounds: usize, interrupted: &AtomicBool) -> Result<()> {
    let mut rows = row::select(std::env::var("CLOUD").ok().as_deref())?;
    if !SlowDisk::is_possible() && rows.iter().any(|row| row.has_slow_disk) {
        println!("\ncloud: skipped the rows with a slow disk, which need the blkio controller of cgroup v1");
        rows.retain(|row| !row.has_slow_disk);
    }
    let disk_rate = env_amount("DISK_MBPS", 125)?;
    let origins = std::env::var("ORIGINS").unwrap_or_else(|_| ORIGINS.to_owned());
    let profiles = origins.split(',').map(str::parse).collect::<Result<Vec<Profile>>>()?;
    let first_byte = Duration::from_millis(env_amount("FIRST_BYTE_MS", 100)?);
    let age = Duration::from_secs(env_amount("AGE", 3)?);
    let this_build = env_dir("PROGRAMS")?.map_or_else(programs, Ok)?;
    let other_build = env_dir("OTHER_PROGRAMS")?;
    let mebibytes = env_amount("MIB", 1024)?;
    let scratch = Scratch::new("cloud")?;
    let dir = env_dir("IMAGE_DIR")?.unwrap_or_else(|| scratch.path().to_owned());
    let images = Images::new(
        dir,
        mebibytes,
        env_amount("READER_MIB", 64)?,
        env_amount("RANDOM_BITS", 8)?,
    )?;
    for profile in profiles {
        if profile.protocol == Protocol::Http2 && program("nginx").is_none() {
            println!("\ncloud: skipped {profile}, because nginx is not installed");
            continue;
        }
        let origin = Origin::start(profile, first_byte, images.blobs())?;
        let mut lines: Vec<Line> = rows.iter().copied().map(Line::new).collect();
        for _ in 0..rounds {
            for Line { row, this, other } in &mut lines {
                let measure = |programs| {
                    ensure!(!interrupted.load(Ordering::Relaxed), "interrupted");
                    let round = Round {
                        row: *row,
                        origin: &origin,
                        images: &images,
                        programs,
                        age,
                        disk_rate,
                    };
                    round
                        .measure()
                        .with_context(|| format!("`{}` of {}, {profile}", row.key, programs.display()))
                };
                this.push(measure(&this_build)?);
                if let Some(programs) = other_build.as_ref().filter(|_| row.work != Work::Ranges) {
                    other.push(measure(programs)?);
                }
            }
        }
        println!("\n## {mebibytes} MiB, {profile}, {first_byte:?} to the first byte, {rounds} rounds\n");
        table::print(&lines);
    }
    Ok(())
}
