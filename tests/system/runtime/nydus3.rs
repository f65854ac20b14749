//! Images of Nydus 3: mounted, pulled, run, and given to the tools.

use std::fs;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use nydus_test_support::needs::released;
use nydus_test_support::registry::MockRegistry;
use nydus_test_support::{jobs, wait};
use nydus_tests::image::nydus3::Sample;
use nydus_tests::image::tree::{self, Table};
use nydus_tests::image::{self, debian, smoke};
use nydus_tests::needs::{CONTAINERD, Need, met};
use nydus_tests::node::cache::data_files;
use nydus_tests::node::fuse::Mounted;
use nydus_tests::node::stack::Stack;
use nydus_tests::node::task::Tasks;
use nydus_tests::node::{Node, Setup};
use nydus_tests::process::{bin, nydusify, programs, run};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::Scratch;
use serde_json::json;

use super::cache::expect;
use super::doctor::doctor;

const SLEEP: &[&str] = &["/bin/sh", "-c", "sleep 1000"];
/// The files that the start in the sample `ondemand` has read.
const START: [&str; 4] = ["groups/packs/p239", "small/f01", "groups/exact", "groups/first"];

fn ensure_same(got: &Table, want: &Table) -> Result<()> {
    let lines = tree::differences(got, want, |_, _, _| {});
    ensure!(lines.is_empty(), "{} differences:\n{}", lines.len(), lines.join("\n"));
    Ok(())
}

/// Compares the directory `groups` below `root`, which has every form of file data.
fn ensure_groups(root: &Path, sample: &Sample) -> Result<()> {
    let below = sample.listing.iter();
    let want = below.filter_map(|(path, record)| Some((path.strip_prefix("groups").ok()?.to_owned(), record.clone())));
    ensure_same(&tree::read_overlay(&root.join("groups"))?, &want.collect())
}

fn settle(mounted: &Mounted) -> Result<()> {
    jobs::settle(|| Ok(vec![jobs::of_socket(&mounted.socket)?]))
}

fn error_of(command: &mut Command) -> Result<String> {
    Ok(format!("{:#}", run(command).err().context("it has succeeded")?))
}

#[test]
fn samples_match_their_listings_also_from_the_cache_of_a_killed_daemon() -> Result<()> {
    if !met(&[Need::Root, Need::Fuse]) {
        return Ok(());
    }
    for name in ["zstd", "lz4", "none", "ondemand", "no-digests"] {
        let scratch = Scratch::new("nydus3")?;
        let sample = Sample::unpack(name, &scratch.dir("in")?)?;
        let mount = || Mounted::localfs(&sample.bootstrap, &sample.blobs, scratch.path());
        let mut mounted = mount()?;
        ensure_same(&tree::read(&mounted.path)?, &sample.listing).context(name)?;
        // Without digests, nothing proves what a killed daemon has left.
        if name == "no-digests" {
            continue;
        }

        settle(&mounted)?;
        mounted.process.crash()?;
        drop(mounted);
        for blob in sample.data_layers()? {
            fs::remove_file(sample.blobs.join(blob))?;
        }
        ensure_same(&tree::read(&mount()?.path)?, &sample.listing).context(name)?;
    }
    Ok(())
}

#[test]
fn complete_image_mounts_as_erofs() -> Result<()> {
    if !met(&[Need::Root, Need::Fuse, Need::ErofsFiles]) {
        return Ok(());
    }
    for name in ["ondemand", "none"] {
        let scratch = Scratch::new("nydus3-erofs")?;
        let sample = Sample::unpack(name, &scratch.dir("in")?)?;
        let mounted = Mounted::whole(&sample.bootstrap, &sample.blobs, scratch.path())?;
        let erofs = mounted.erofs()?.map_err(anyhow::Error::msg)?;
        // The kernel shows the builder's notes on the root, which the overlay's own root hides.
        let [mut got, mut want] = [tree::read(&erofs.path)?, sample.listing];
        ensure!(got.remove(Path::new("")).is_some() && want.remove(Path::new("")).is_some());
        ensure_same(&got, &want).context(name)?;
    }
    Ok(())
}

#[test]
fn recorded_start_comes_from_the_ondemand_layer_and_is_cached_once() -> Result<()> {
    if !met(&[Need::Root, Need::Fuse]) {
        return Ok(());
    }
    let scratch = Scratch::new("ondemand")?;
    let sample = Sample::unpack("ondemand", &scratch.dir("in")?)?;
    let ondemand = *sample.data_layers()?.last().context("a layer")?;
    let registry = MockRegistry::with_files("app", &sample.blobs)?;
    let backend = json!({"scheme": "http", "host": registry.address().to_string(), "repo": "app"});
    let cache = scratch.dir("cache")?;
    let config = json!({"device": {
        "backend": {"type": "registry", "config": backend},
        "cache": {"type": "blobcache", "config": {"work_dir": cache}},
    }, "amplify_io": 0});
    let mounted = Mounted::start(&sample.bootstrap, &config, scratch.path())?;

    // Nothing has been read yet, and a single byte only opens a connection.
    wait::until("the stream", || {
        registry.requests().iter().any(|it| it.path().ends_with(ondemand))
    })?;
    settle(&mounted)?;
    let mut streamed = registry.take_requests();
    streamed.retain(|request| request.range().is_some_and(|(first, last)| first < last));
    ensure!(streamed.iter().all(|it| it.path().ends_with(ondemand)), "{streamed:?}");
    let mut ranges = Vec::from_iter(streamed.iter().filter_map(|request| request.range()));
    ranges.sort_unstable();
    ensure!(
        ranges[0].0 == 0 && ranges.is_sorted_by(|one, next| one.1 + 1 == next.0),
        "{ranges:?}"
    );

    drop(registry);
    for file in START {
        fs::read(mounted.path.join(file)).context(file)?;
    }
    ensure!(fs::metadata(cache.join(format!("{ondemand}.blob.data")))?.blocks() == 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn image_runs_lazily_survives_a_failover_and_completes() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let scratch = Scratch::new("nydus3-run")?;
    let registry = Registry::start(&scratch.dir("registry")?)?;
    let client = image::client(&registry.host)?;
    let pause = debian::pause(&scratch.dir("pause")?)?;
    image::push(&client, "pause", "1", &[pause], json!({"Entrypoint": ["/pause"]})).await?;
    let sample = Sample::unpack("ondemand", &scratch.dir("in")?)?;
    sample.push(&client, "app", "1", &smoke::layers()?).await?;
    let native = Sample::unpack("erofs-lz4", &scratch.dir("native")?)?;
    native.push(&client, "app", "native", &[]).await?;
    let [app, native] = ["1", "native"].map(|tag| format!("{}/app:{tag}", registry.host));

    let setup = Setup {
        complete_after: 1,
        ..Setup::new(&registry.host, format!("{}/pause:1", registry.host))
    };
    let node = Node::start(&scratch.dir("node")?, &setup)?;
    let cri = node.cri().await?;
    let refusal = format!(
        "{:#}",
        cri.pull(&native).await.err().context("native layers were pulled")?
    );
    ensure!(
        refusal.contains("native EROFS layers") && refusal.contains("--compressor zstd"),
        "{refusal}"
    );
    let report = doctor(&node, Some(&native))?;
    ensure!(report.contains("native EROFS layers"), "{report}");

    cri.pull(&app).await?;
    let stored = run(node.containerd.ctr().args(["content", "ls"]))?;
    ensure!(
        sample.data_layers()?.iter().all(|blob| !stored.contains(blob)),
        "{stored}"
    );
    let report = doctor(&node, Some(&app))?;
    ensure!(report.contains("loads lazily (Nydus 3)"), "{report}");
    let container = cri.start("first", &app, SLEEP).await?;
    node.kill_nydusd()?;
    ensure_groups(&container.root(&node.containerd.dir), &sample)?;

    // The lowest blob begins with a pack, whose digest the cache cannot compute without the image.
    wait::until("the completion", || node.nydusd_log().contains("image complete"))?;
    expect(&node, "verify", 0, &["0 corrupt"])?;
    let lowest = format!("{}.blob.data", sample.data_layers()?[0]);
    let file = data_files(&node.dir.join("cache"))
        .into_iter()
        .find(|file| file.ends_with(&lowest));
    let file = fs::File::options().write(true).open(file.context("no cache file")?)?;
    file.write_all_at(b"corrupt", 0)?;
    expect(&node, "verify", 1, &["1 chunk corrupt"])?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tools_read_the_format_or_name_it() -> Result<()> {
    if !met(&[Need::Program("docker-registry")]) {
        return Ok(());
    }
    let scratch = Scratch::new("nydus3-tools")?;
    let registry = Registry::start(&scratch.dir("registry")?)?;
    let sample = Sample::unpack("lz4", &scratch.dir("in")?)?;
    sample.push(&image::client(&registry.host)?, "app", "1", &[]).await?;
    let [app, copy, oci, v6] = ["1", "copy", "oci", "v6"].map(|tag| format!("{}/app:{tag}", registry.host));
    let work = scratch.dir("work")?;

    run(&mut nydusify("copy", &app, &copy, &work)?)?;
    run(nydusify("convert", &copy, &oci, &work)?.arg("--reverse"))?;
    run(&mut nydusify("check", &oci, &copy, &work)?)?;

    // The flags are those of Nydus 3.
    let mut convert = Command::new(bin("nydusify")?);
    convert.current_dir(&work).args(["convert", "-s", &oci, "-t", &v6]);
    convert.args("--source-plain-http --target-plain-http --compressor lz4 --chunk-size 2097152".split(' '));
    run(convert.args(["--log-level", "warn", "--builder", "nydus"]))?;
    run(&mut nydusify("check", &app, &v6, &work)?)?;

    let refusal = error_of(Command::new(bin("nydus-image")?).arg("check").arg(&sample.bootstrap))?;
    ensure!(refusal.contains("the image is of Nydus 3"), "{refusal}");

    let refusal = error_of(&mut nydusify("convert", &app, &v6, &work)?)?;
    ensure!(refusal.contains("an image of Nydus 3"), "{refusal}");

    let other = Sample::unpack("none", &scratch.dir("other")?)?;
    other.push(&image::client(&registry.host)?, "app", "copy", &[]).await?;
    let refusal = error_of(&mut nydusify("check", &oci, &copy, &work)?)?;
    ensure!(refusal.contains("differs from the source"), "{refusal}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: the programs of the last release"]
async fn released_snapshotter_leaves_running_containers_their_files() -> Result<()> {
    let Some(released) = released("nydusd").filter(|_| met(CONTAINERD)) else {
        return Ok(());
    };
    let scratch = Scratch::new("nydus3-back")?;
    let registry = Registry::start(&scratch.dir("registry")?)?;
    let sample = Sample::unpack("zstd", &scratch.dir("in")?)?;
    let client = image::client(&registry.host)?;
    sample.push(&client, "app", "1", &smoke::layers()?).await?;
    let app = format!("{}/app:1", registry.host);

    let mut stack = Stack::start(&scratch.dir("n")?, &registry.host, "nydus", None)?;
    stack.cri().await?.pull(&app).await?;
    let tasks = Tasks::new(&stack.containerd, "nydus");
    let root = tasks.run(&app)?.root.clone();
    stack.switch_to(released.parent().context("a directory")?)?;
    wait::until("the refused takeover", || stack.log().contains("upgrade failed"))?;
    ensure_groups(&root, &sample)?;

    stack.switch_to(&programs()?)?;
    stack
        .output(&app, "again", &["/bin/sh", "-c", "cat /groups/first"])
        .map(drop)
}
