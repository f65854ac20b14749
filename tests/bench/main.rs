//! `make bench`: latencies and costs, as ratios within one run. The compared programs alternate, so that load affects
//! all alike.
//!
//! The parts are container [`starts`] over 200 Mbit/s and 20 ms, [`six_starts`], [`updates`], those of [`unconverted`]
//! images, their I/O share ([`cold`]), [`warm`] reads against overlayfs, [`bulk`] data, also from a [`cloud`], an
//! [`inference`] image, [`conversion`], the P2P mirror ([`swarm`], [`crowds`], [`preheat`], [`sources`],
//! [`small_files`], [`models`]), a [`reboot`], [`failover`], [`idle_images`], a [`crowded`] node, and the documented
//! [`limits`].
//!
//! * `ROUNDS`: repetitions, 5 by default.
//! * `ONLY`: the parts to run, with commas between them: starts, updates, rebuilt, six, preheat, plain, signed, bulk,
//!   cloud, cold, warm, conversion, swarm, crowds, uneven, sources, small_files, models, many_blobs, reboot, failover,
//!   idle, crowded, limits. `large_model` ([`models::large`]), `inference`, [`ordinary`], [`release`] and `new_node` run only if they
//!   are named.
//! * `IMAGE`: an image to use instead of the built one. Its `/bin/sh` runs `SHORT` and `LONG`; an empty one is skipped.
//! * `OTHER_NYDUSIFY`, `OTHER_NYDUS_IMAGE`: converters to compare with.
//! * `OTHER_NYDUSD`: a nydusd to compare with in `cold`, `updates` and `rebuilt` and, with `OTHER_SNAPSHOTTER`, in
//!   `starts`.
//! * `CHART`: the SVG file that `six` draws, such as `docs/starts.svg`.
//! * `TRACE`: the file for the trace of the last start in `cold`, for ui.perfetto.dev.
//!
//! Only `large_model` asserts a rate; the output is the source of docs/reference/performance.md.
#![expect(clippy::print_stdout, reason = "prints results")]

mod bulk;
mod cloud;
mod cold;
mod conversion;
mod cpu_steal;
mod crowded;
mod crowds;
mod failover;
mod fixture;
mod idle;
mod idle_images;
mod inference;
mod limits;
mod many_blobs;
mod models;
mod ordinary;
mod preheat;
mod reboot;
mod release;
mod series;
mod six_starts;
mod small_files;
mod sources;
mod starts;
mod swarm;
mod unconverted;
mod updates;
mod variables;
mod warm;

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, bail};
use nydus_tests::needs::{CONTAINERD, Need, met};

use crate::fixture::Fixture;

fn main() -> ExitCode {
    let interrupted = Arc::new(AtomicBool::new(false));
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            println!("bench: could not start: {error}");
            return ExitCode::FAILURE;
        }
    };
    let flag = Arc::clone(&interrupted);
    runtime.spawn(async move {
        if tokio::signal::ctrl_c().await.is_ok() {
            println!("\ninterrupted: cleaning up");
            flag.store(true, Ordering::Relaxed);
        }
    });
    match runtime.block_on(bench(interrupted)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn bench(interrupted: Arc<AtomicBool>) -> Result<()> {
    if !met(CONTAINERD) || !met(&[Need::Program("mmdebstrap")]) {
        bail!("run `make bench` as root on Debian 12: it installs what it needs");
    }
    const PARTS: [&str; 24] = [
        "starts",
        "updates",
        "rebuilt",
        "six",
        "preheat",
        "plain",
        "signed",
        "bulk",
        "cloud",
        "cold",
        "warm",
        "conversion",
        "swarm",
        "crowds",
        "uneven",
        "sources",
        "small_files",
        "models",
        "many_blobs",
        "reboot",
        "failover",
        "idle",
        "crowded",
        "limits",
    ];
    const SOAK: &str = "large_model";
    let parts = std::env::var("ONLY").unwrap_or_else(|_| PARTS.join(","));
    let parts: Vec<&str> = parts.split(',').collect();
    if let Some(unknown) = parts
        .iter()
        .find(|part| !PARTS.contains(part) && ![SOAK, "inference", "ordinary", "release", "new_node"].contains(part))
    {
        bail!(
            "`ONLY` names `{unknown}`; there are {}, inference, ordinary, release, new_node and {SOAK}",
            PARTS.join(", ")
        );
    }
    // These do not need the image, which takes a minute to build.
    if parts.contains(&"bulk") {
        bulk::run(fixture::rounds()?)?;
    }
    if parts.contains(&"updates") {
        updates::run(fixture::rounds()?).await?;
    }
    if parts.contains(&"cloud") {
        cloud::run(fixture::rounds()?, &interrupted)?;
    }
    if parts.contains(&"inference") {
        inference::run(fixture::rounds()?, &interrupted).await?;
    }
    if parts.contains(&SOAK) {
        models::large::run()?;
    }
    if parts.contains(&"swarm") {
        swarm::run(fixture::rounds()?).await?;
    }
    if parts.contains(&"crowds") {
        crowds::run(fixture::rounds()?, &interrupted).await?;
    }
    if parts.contains(&"uneven") {
        crowds::uneven::run(fixture::rounds()?, &interrupted)?;
    }
    if parts.contains(&"preheat") {
        preheat::run(fixture::rounds()?).await?;
    }
    if parts.contains(&"sources") {
        sources::run(fixture::rounds()?, &interrupted)?;
    }
    if parts.contains(&"small_files") {
        small_files::run(fixture::rounds()?)?;
    }
    if parts.contains(&"models") {
        models::run(fixture::rounds()?)?;
    }
    if parts.contains(&"many_blobs") {
        many_blobs::run()?;
    }
    if parts.contains(&"reboot") {
        reboot::run(fixture::rounds()?).await?;
    }
    if parts.contains(&"failover") {
        failover::run(fixture::rounds()?).await?;
    }
    if parts.contains(&"idle") {
        idle_images::run(fixture::rounds()?).await?;
    }
    if parts.contains(&"crowded") {
        crowded::run().await?;
    }
    if parts.contains(&"limits") {
        limits::run(fixture::rounds()?).await?;
    }
    let parts: Vec<&str> = parts
        .into_iter()
        .filter(|part| {
            [
                "starts",
                "rebuilt",
                "ordinary",
                "release",
                "new_node",
                "six",
                "plain",
                "signed",
                "cold",
                "warm",
                "conversion",
            ]
            .contains(part)
        })
        .collect();
    if parts.is_empty() {
        return Ok(());
    }
    let fixture = Fixture::new(interrupted).await?;
    fixture.print_machine()?;
    for part in parts {
        match part {
            "starts" => starts::run(&fixture).await?,
            "rebuilt" => updates::python::run(&fixture).await?,
            "ordinary" => ordinary::run(&fixture).await?,
            "release" => release::run(&fixture).await?,
            "new_node" => release::new_node::run(&fixture).await?,
            "six" => six_starts::run(&fixture).await?,
            "plain" => unconverted::run(&fixture).await?,
            "signed" => unconverted::signed::run(&fixture).await?,
            "cold" => cold::run(&fixture).await?,
            "warm" => warm::run(&fixture).await?,
            _ => conversion::run(&fixture)?,
        }
    }
    Ok(())
}
