//! What the next version of an image or a model costs a node that has the last one, and what the search for one costs a
//! node that has none.

pub(crate) mod python;

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Result;
use nydus_test_support::mirror::Config;
use nydus_test_support::registry::MockRegistry;
use nydus_tests::image::versions::{Built, Format, Version};
use nydus_tests::node::shared::SharedNydusd;
use nydus_tests::node::start_mirror;
use nydus_tests::process::bin;
use nydus_tests::registry::throttling_proxy::ThrottlingProxy;
use nydus_tests::scratch::Scratch;

use crate::fixture::LINK;
use crate::models;
use crate::series::Series;

const APP: &str = "app";
const IMAGES: u64 = 300;
/// Longer than nydusd keeps an unused image loaded, and than it waits before its copy.
const IDLE: Duration = Duration::from_secs(5);

pub(crate) async fn run(rounds: usize) -> Result<()> {
    scattered(rounds).await?;
    models::revision::run(rounds)?;
    first_start(rounds).await
}

/// Returns this nydusd, and the one to compare with.
fn programs() -> Result<Vec<(&'static str, PathBuf)>> {
    let other = std::env::var_os("OTHER_NYDUSD").map(|path| ("OTHER_NYDUSD", path.into()));
    Ok([("Shoal", bin("nydusd")?)].into_iter().chain(other).collect())
}

/// Returns a counter when it has stopped rising.
pub(crate) fn settled(count: impl Fn() -> Result<u64>) -> Result<u64> {
    loop {
        let before = count()?;
        std::thread::sleep(IDLE);
        if count()? == before {
            return Ok(before);
        }
    }
}

fn push(version: &Version, registry: &MockRegistry, repository: &str, scratch: &Scratch, name: &str) -> Result<Built> {
    version
        .build(Format::Converted(&[]), &scratch.dir(name)?)?
        .pushed(registry, repository)
}

async fn scattered(rounds: usize) -> Result<()> {
    let scratch = Scratch::new("updates")?;
    let registry = MockRegistry::start();
    let old = Version::new(1, 3000, 100_000);
    let new = old.changed(2, 30);
    let built = [
        push(&old, &registry, APP, &scratch, "old")?,
        push(&new, &registry, APP, &scratch, "new")?,
    ];
    let sent = || settled(|| Ok(registry.sent() as u64));
    println!("\n## 30 files of 100 KB change in a layer of 300 MB, and all is read, on loopback\n");
    println!("| | MB | limit | seconds |\n| --- | ---: | ---: | ---: |");
    for (name, program) in programs()? {
        for (path, has_mirror, limit) in [("directly", false, 5), ("through a mirror", true, 40)] {
            let mut megabytes = Series::default();
            let mut seconds = Series::default();
            for _ in 0..rounds {
                let dir = Scratch::new("node")?;
                let config = Config::stable_ports()?.default_registry(&registry.host);
                let mirror = has_mirror.then(|| start_mirror(dir.path(), config, &[])).transpose()?;
                let node =
                    SharedNydusd::launch(Command::new(&program), &dir.dir("n")?, &registry.host, mirror.as_ref())?;
                old.check(&node.mount("old", &built[0].bootstrap, APP).await?)?;
                let before = sent()?;
                let begin = Instant::now();
                new.check(&node.mount("new", &built[1].bootstrap, APP).await?)?;
                seconds.push(begin.elapsed().as_secs_f64());
                megabytes.push((sent()? - before) as f64 / 1e6);
            }
            println!("| {name}, {path} | {megabytes} | {limit} | {seconds} |");
        }
    }
    Ok(())
}

/// The cached images are all of one repository, which is the longest search for a further one.
async fn first_start(rounds: usize) -> Result<()> {
    let scratch = Scratch::new("first")?;
    let registry = MockRegistry::start();
    let link = ThrottlingProxy::open(&registry.host, LINK)?;
    let mut nodes = Vec::new();
    for (name, program) in programs()? {
        nodes.push((
            name,
            SharedNydusd::launch(Command::new(program), &scratch.dir(name)?, &link.host, None)?,
        ));
    }
    for image in 0..IMAGES {
        let version = Version::new(image, 1000, 100);
        let built = push(&version, &registry, APP, &scratch, &image.to_string())?;
        for (_, node) in &nodes {
            // Read-ahead brings the rest.
            version.check_file(&node.mount(&image.to_string(), &built.bootstrap, APP).await?, 0)?;
        }
    }
    tokio::time::sleep(IDLE).await;
    nix::unistd::sync();
    println!("\n## Mount and first read of an unrelated image beside {IMAGES} others, over 200 Mbit/s and 20 ms\n");
    println!("| | its repository | ms |\n| --- | --- | ---: |");
    let mut seed = IMAGES;
    for (row, is_new) in [("new", true), ("that of all others", false)] {
        let mut times = vec![Series::default(); nodes.len()];
        for _ in 0..5 * rounds {
            seed += 1;
            let name = seed.to_string();
            let repository = if is_new { &name } else { APP };
            let version = Version::new(seed, 1000, 100);
            let built = push(&version, &registry, repository, &scratch, &name)?;
            for ((_, node), series) in nodes.iter().zip(&mut times) {
                let begin = Instant::now();
                version.check_file(&node.mount(&name, &built.bootstrap, repository).await?, 0)?;
                series.push(begin.elapsed().as_secs_f64() * 1e3);
                node.wait_until_cached(&name).await?;
            }
        }
        nodes
            .iter()
            .zip(times)
            .for_each(|((name, _), series)| println!("| {name} | {row} | {series} |"));
    }
    Ok(())
}
