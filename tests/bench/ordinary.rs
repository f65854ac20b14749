//! The pull of an ordinary image on the first node of two, beside containerd alone, from a hosted kind of registry.
//!
//! `SHOAL_CONTAINERD` names a containerd 2.2 or newer. `ROWS` selects rows by their names, with commas between them.
//! The control is the faster of two tuned containerds, of which one may use `igzip` from `PATH`.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nydus_test_support::sources::content::Content;
use nydus_tests::image::rawtar::{dir, file};
use nydus_tests::image::signed::push_as_zstd;
use nydus_tests::image::{self, Layer, smoke};
use nydus_tests::node::containerd::{Containerd, Options, custom_binaries};
use nydus_tests::node::{Node, Private, Setup, SwarmSettings};
use nydus_tests::process;
use nydus_tests::scratch::Scratch;
use serde_json::{Value, json};

use crate::cloud::disk::SlowDisk;
use crate::cloud::origin::Origin;
use crate::fixture::Fixture;
use crate::series::Series;

const BYTES_PER_SECOND: f64 = 80e6;
const FIRST_BYTE: Duration = Duration::from_millis(60);
const SLOW_FIRST_BYTE: Duration = Duration::from_millis(1700);
const SLOW_DISK_MEGABYTES: u64 = 125;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Setting {
    Usual,
    SlowDisk,
    /// The control has containerd's defaults.
    SlowAnswers,
}

/// The name, the image and the setting of each row.
const ROWS: [(&str, &str, Setting); 9] = [
    ("small", "small:1", Setting::Usual),
    ("python", "image:source", Setting::Usual),
    ("large", "large:1", Setting::Usual),
    ("python-zstd", "image:zstd", Setting::Usual),
    ("large-zstd", "large:zstd", Setting::Usual),
    ("files", "files:1", Setting::Usual),
    ("layers", "layers:1", Setting::Usual),
    ("slow-disk", "large:1", Setting::SlowDisk),
    ("slow-answers", "image:source", Setting::SlowAnswers),
];

pub(crate) async fn run(fixture: &Fixture) -> Result<()> {
    let wanted = std::env::var("ROWS").ok();
    let is_wanted = |name| {
        wanted
            .as_ref()
            .is_none_or(|wanted| wanted.split(',').any(|it| it == name))
    };
    let client = image::client(&fixture.registry.host)?;
    println!("\n## The pull of an ordinary image\n");
    println!(
        "| row | MB | containerd, seconds | with igzip | Shoal | ratio |\n| --- | ---: | ---: | ---: | ---: | ---: |"
    );
    for (name, image, setting) in ROWS {
        if !is_wanted(name) || (setting == Setting::SlowDisk && !SlowDisk::is_possible()) {
            continue;
        }
        let (repository, tag) = image.split_once(':').context("an image without a tag")?;
        if client.manifest(repository, tag).await.is_err() {
            push(fixture, repository, tag).await?;
        }
        let manifest: Value = serde_json::from_slice(&client.manifest(repository, tag).await?.bytes)?;
        let layers = manifest["layers"].as_array().context("no layers")?;
        let size: f64 = layers.iter().filter_map(|layer| layer["size"].as_f64()).sum();

        let [alone, igzip, shoal] = measure(fixture, image, setting).context(name)?;
        let ratio = shoal.ratio(&alone).max(shoal.ratio(&igzip));
        println!(
            "| {name} | {:.0} | {alone} | {igzip} | {shoal} | {ratio:.2} |",
            size / 1e6
        );
    }
    Ok(())
}

async fn push(fixture: &Fixture, repository: &str, tag: &str) -> Result<()> {
    let client = image::client(&fixture.registry.host)?;
    if tag == "zstd" {
        let source = if repository == "image" { "source" } else { "1" };
        if client.manifest(repository, source).await.is_err() {
            Box::pin(push(fixture, repository, source)).await?;
        }
        return push_as_zstd(&client, repository, source).await;
    }
    let layers = match repository {
        "small" => smoke::layers()?,
        "large" => [fixture.layers.clone(), vec![rust_toolchain()?]].concat(),
        "layers" => (0..100).map(small_layer).collect::<Result<_>>()?,
        _ => vec![small_files()?],
    };
    image::push(&client, repository, tag, &layers, json!({}))
        .await
        .map(drop)
}

/// Returns the compiler and the libraries of this machine's Rust as one layer.
fn rust_toolchain() -> Result<Layer> {
    let root = process::run(Command::new("rustc").args(["--print", "sysroot"]))?;
    let tar = Command::new("tar").args(["-cC", root.trim(), "bin", "lib"]).output()?;
    anyhow::ensure!(tar.status.success(), "tar: {}", String::from_utf8_lossy(&tar.stderr));
    Layer::seekable(&tar.stdout)
}

fn small_layer(number: u64) -> Result<Layer> {
    Layer::of(&[file(format!("f{number}"), Content::noise(number, 50_000).bytes())])
}

/// Returns a layer of 200,000 files with up to 2 KiB of text.
fn small_files() -> Result<Layer> {
    let mut entries = Vec::new();
    for folder in 0..4000 {
        entries.push(dir(format!("m{folder}")));
        for number in 0..50 {
            let bytes = Content::noise(50 * folder + number, 40 * (1 + number)).bytes();
            let text = Vec::from_iter(bytes.iter().map(|byte| b'a' + byte % 4));
            entries.push(file(format!("m{folder}/f{number}.js"), text));
        }
    }
    Layer::seekable(&image::rawtar::tar(&entries))
}

/// Returns the seconds of containerd without `igzip`, with it, and with Shoal.
fn measure(fixture: &Fixture, image: &str, setting: Setting) -> Result<[Series; 3]> {
    let first_byte = if setting == Setting::SlowAnswers {
        SLOW_FIRST_BYTE
    } else {
        FIRST_BYTE
    };
    let origin = Origin::hosted(
        fixture.dir("registry")?.join("data/docker/registry/v2"),
        first_byte,
        BYTES_PER_SECOND,
    )?;
    let image = format!("{}/{image}", origin.host);
    let mut all: [Series; 3] = Default::default();
    for _ in 0..fixture.rounds {
        for (contender, seconds) in all.iter_mut().enumerate() {
            fixture.dir("")?;
            let scratch = Scratch::new("ordinary")?;
            let disk = (setting == Setting::SlowDisk).then(|| SlowDisk::mount(scratch.path(), SLOW_DISK_MEGABYTES));
            let _disk = disk.transpose()?;
            origin.server.load(&image)?;
            seconds.push(if contender == 2 {
                time(&cluster(&origin, scratch.path())?[0].containerd, "nydus", &image)?
            } else {
                let control = control(&origin, scratch.path(), setting, contender == 1)?;
                time(&control, "overlayfs", &image)?
            });
        }
    }
    Ok(all)
}

fn control(origin: &Origin, dir: &Path, setting: Setting, has_igzip: bool) -> Result<Containerd> {
    let options = Options {
        plain_http: Vec::new(),
        private: Vec::from_iter(origin.ca.clone().map(|ca| (origin.host.clone(), ca))),
        binary: custom_binaries().pop(),
        is_tuned: setting != Setting::SlowAnswers,
        environment: vec![("CONTAINERD_DISABLE_IGZIP".to_owned(), (!has_igzip).to_string())],
        ..Options::plain("")
    };
    Containerd::start(dir, &options)
}

fn cluster(origin: &Origin, dir: &Path) -> Result<[Node; 2]> {
    let ca = origin.ca.clone().context("the origin has no TLS")?;
    let first = SwarmSettings::new(dir, &[])?;
    let second = SwarmSettings::new(dir, std::slice::from_ref(&first.listen))?;
    let start = |name, member| {
        let private = Private {
            ca: ca.clone(),
            lazy_ca: ca.clone(),
            docker_config: dir.to_owned(),
        };
        let setup = Setup {
            private: Some(private),
            member: Some(member),
            containerd: custom_binaries().pop(),
            differ: true,
            shares_content: true,
            estargz: false,
            log_level: "info",
            ..Setup::new(&origin.host, "")
        };
        Node::start(&dir.join(name), &setup)
    };
    let nodes = [start("first", first)?, start("second", second)?];
    nodes.iter().try_for_each(|node| node.mirror.wait_for_members(2))?;
    Ok(nodes)
}

/// Times a pull on a node that has pulled another image from that registry before, as every node's pause image is.
fn time(containerd: &Containerd, snapshotter: &str, image: &str) -> Result<f64> {
    let pull = |image: &str| {
        let mut ctr = containerd.ctr();
        ctr.args(["images", "pull", "--snapshotter", snapshotter, "--hosts-dir"]);
        process::run(ctr.arg(containerd.dir.join("certs.d")).arg(image))
    };
    let (host, _) = image.split_once('/').context("an image without a host")?;
    pull(&format!("{host}/pause:1"))?;
    nix::unistd::sync();
    let begin = Instant::now();
    pull(image)?;
    Ok(begin.elapsed().as_secs_f64())
}
