//! The Python image with its packages installed again around a newer flask: its first start on a node that has started
//! the old one.

use std::fs;
use std::process::Command;
use std::time::Instant;

use anyhow::Result;
use nydus_tests::image::{self, Layer};
use nydus_tests::node::runner::Runner;
use nydus_tests::node::{Alternative, Node, Setup};
use nydus_tests::process::{bin, run as run_command};
use nydus_tests::scratch::Scratch;
use serde_json::json;

use super::{programs, settled};
use crate::fixture::Fixture;
use crate::series::Series;

pub(crate) const FLASKS: [&str; 2] = ["3.0.3", "3.1.0"];
pub(crate) const REPRODUCIBLE: &str = "checked-hash";
const PACKAGES: &str = "usr/local/lib/python3.11/dist-packages";
pub(crate) const COMMAND: [&str; 2] = ["python3", "/app/web.py"];
const SCRIPT: &str = "import numpy, flask, requests\nprint(flask.Flask('web').name, numpy.arange(100).sum())\n";

#[derive(Default)]
struct Row {
    first: Series,
    warm: Series,
    extra: Series,
    megabytes: Series,
}

pub(crate) async fn run(fixture: &Fixture) -> Result<()> {
    if fixture.layers.is_empty() {
        println!("\n`rebuilt` is skipped: it cannot rebuild `IMAGE`");
        return Ok(());
    }
    for flask in FLASKS {
        push(fixture, flask).await?;
    }
    let mut rows = Vec::new();
    for (number, (name, nydusd)) in programs()?.into_iter().enumerate() {
        for (path, direct) in [("directly", true), ("through a mirror", false)] {
            let alternative = Alternative {
                snapshotter: bin("containerd-nydus-grpc")?,
                nydusd: nydusd.clone(),
            };
            rows.push((
                format!("{name}, {path}"),
                Setup {
                    direct,
                    alternative: (number > 0).then_some(alternative),
                    ..fixture.setup()
                },
                Row::default(),
            ));
        }
    }
    for round in 0..fixture.rounds {
        for (number, (_, setup, row)) in rows.iter_mut().enumerate() {
            let node = Node::start(&fixture.dir(&format!("u{number}-{round}"))?, setup)?;
            measure(fixture, &fixture.runner(&node.containerd, "nydus").await?, row).await?;
        }
    }
    println!(
        "\n## The start with flask {} after that with {}, over 200 Mbit/s and 20 ms\n",
        FLASKS[1], FLASKS[0]
    );
    println!(
        "| | pull and start, s | warm start, s | difference (limit 0.6) | MB |\n| --- |{}",
        " ---: |".repeat(4)
    );
    for (
        name,
        _,
        Row {
            first,
            warm,
            extra,
            megabytes,
        },
    ) in rows
    {
        println!("| {name} | {first} | {warm} | {extra} | {megabytes} |");
    }
    Ok(())
}

/// Returns a layer with Python packages and the script of [`COMMAND`]. `bytecode` is Python's invalidation mode.
pub(crate) fn packages(fixture: &Fixture, flask: &str, bytecode: &str) -> Result<Layer> {
    println!("==> installing numpy, requests and flask {flask}");
    let scratch = Scratch::new("packages")?;
    let root = scratch.dir("root")?;
    let pip = fixture.dir("pip")?;
    run_command(Command::new("/usr/bin/python3").args(["-m", "venv"]).arg(&pip))?;
    let python = pip.join("bin/python");
    let mut install = Command::new(&python);
    install.args([
        "-m",
        "pip",
        "install",
        "--quiet",
        "--no-compile",
        "numpy==1.26.4",
        "requests==2.32.3",
    ]);
    run_command(
        install
            .arg(format!("flask=={flask}"))
            .arg("--target")
            .arg(root.join(PACKAGES)),
    )?;
    let mut compile = Command::new(&python);
    compile.args([
        "-m",
        "compileall",
        "-q",
        "--invalidation-mode",
        bytecode,
        "-p",
        "/",
        "-s",
    ]);
    run_command(compile.args([&root, &root]))?;
    fs::create_dir(root.join("app"))?;
    fs::write(root.join("app/web.py"), SCRIPT)?;
    let tar = root.with_file_name("packages.tar");
    run_command(
        Command::new("tar")
            .args(["--create", "--sort=name", "--file"])
            .arg(&tar)
            .args(["app", "usr"])
            .current_dir(&root),
    )?;
    Layer::new(&fs::read(tar)?)
}

async fn push(fixture: &Fixture, flask: &str) -> Result<()> {
    let layers = [&fixture.layers[..], &[packages(fixture, flask, REPRODUCIBLE)?]].concat();
    let host = &fixture.registry.host;
    image::push(
        &image::client(host)?,
        "image",
        "flask-source",
        &layers,
        json!({"Cmd": COMMAND}),
    )
    .await?;
    fixture.convert(&format!("{host}/image:flask-source"), flask, &[])
}

async fn measure(fixture: &Fixture, runner: &Runner, row: &mut Row) -> Result<()> {
    let [old, new] = FLASKS.map(|flask| format!("{}/image:{flask}", fixture.throttle.host));
    let start = async |image: &str| {
        let took = runner.time(image, &COMMAND.map(String::from)).await?;
        anyhow::Ok((took.create + took.run_time).as_secs_f64())
    };
    let sent = || settled(|| Ok(fixture.throttle.traffic().bytes));
    runner.pull(&old).await?;
    start(&old).await?;
    let before = sent()?;
    nix::unistd::sync();

    let begin = Instant::now();
    runner.pull(&new).await?;
    let first = begin.elapsed().as_secs_f64() + start(&new).await?;
    row.megabytes.push((sent()? - before) as f64 / 1e6);
    let warm = start(&new).await?;
    row.first.push(first);
    row.warm.push(warm);
    row.extra.push(first - warm);
    Ok(())
}
