//! The next revision of a model, in which one tensor differs, as a volume on a later node that has read the last one.

use std::ops::Range;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use nydus_test_support::mirror::{Config, Mirror};
use nydus_test_support::sources::content::Content;
use nydus_tests::cluster::network::NETNS;
use nydus_tests::needs::met;
use nydus_tests::node::stack::Stack;
use nydus_tests::process::run as run_command;
use nydus_tests::scratch::Scratch;

use super::{FILES, Lab, MIRROR, nydusctl};
use crate::series::Series;
use crate::updates::settled;

const SIZE: u64 = 1_000_000_000;
/// In the first shard, and aligned with no chunk.
const TENSOR: Range<usize> = 200_000_000..200_000_000 + (32 << 20);

/// An image by its digest, and its files.
type Revision = (String, Vec<(String, Content)>);

pub(crate) fn run(rounds: usize) -> Result<()> {
    if !met(NETNS) {
        return Ok(());
    }
    let lab = Lab::new(SIZE, FILES)?;
    let dir = lab.scratch.dir("first")?;
    let _first = lab.mirror(0, &dir, Config::default_ports())?;
    let image = |revision: &str| {
        let mut command = nydusctl(
            &dir,
            &["image", &format!("hf://org/model@{revision}"), "--mirror-dir=p2p"],
        )?;
        anyhow::Ok(run_command(&mut command)?.trim().to_owned())
    };
    let old = (image("main")?, lab.files.clone());
    let mut files = lab.files.clone();
    let mut shard = files[0].1.bytes();
    shard[TENSOR].reverse();
    files[0].1 = Content::of(shard);
    let new = (image(&lab.hub.push("org/model", &files))?, files);

    let mut fetched = Series::default();
    for _ in 0..rounds {
        let scratch = Scratch::new("later")?;
        let mut mirror = lab.mirror(1, scratch.path(), Config::default_ports())?;
        let bytes = lab.net.inside(1, || {
            let stack = Stack::of_mirror(&scratch.dir("stack")?, MIRROR)?;
            let before = read(&stack, &mirror, &old, "old")?;
            Ok(read(&stack, &mirror, &new, "new")? - before)
        })?;
        fetched.push(bytes as f64 / f64::from(1 << 20));
        mirror.stop()?;
    }
    let tensor = TENSOR.len() >> 20;
    println!("\n## A tensor of {tensor} MiB changes in a model of 1 GB, and a later node reads all\n");
    println!("It fetches {fetched} MiB; the limit is {}.", tensor + 4);
    Ok(())
}

/// Pulls and compares a revision, and returns what the node has fetched so far.
fn read(stack: &Stack, mirror: &Mirror, (image, files): &Revision, name: &str) -> Result<u64> {
    let snapshots = || run_command(stack.ctr().args(["snapshots", "--snapshotter", "nydus", "ls"]));
    let before = snapshots()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async { stack.cri().await?.pull(image).await })?;
    let after = snapshots()?;
    let chain_id = after
        .split_whitespace()
        .find(|word| word.starts_with("sha256:") && !before.contains(word));
    let volume = stack.dir.join(name);
    std::fs::create_dir(&volume)?;
    stack.mount_volume(chain_id.context("no new snapshot")?, name, &volume)?;
    for (file, content) in files {
        ensure!(
            std::fs::read(volume.join(file))? == content.bytes(),
            "{file} of the {name} revision has wrong bytes"
        );
    }
    run_command(Command::new("umount").arg(&volume))?;
    let from = |source: &str| mirror.metric(&format!("nydus_p2p_source_bytes_total{{source={source:?}}}"));
    settled(|| Ok(from("peer")? + from("registry")?))
}
