//! Transfers that break midway: resumed, repeated, or given up.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use axum::http::{Method, StatusCode};
use nydus_tests::image;
use nydus_tests::image::converted::Converted;
use nydus_tests::needs::met;
use nydus_tests::process::READY;
use nydus_tests::registry::Registry;
use nydus_tests::registry::resumable::Keeper;
use nydus_tests::registry::scripted::{Mood, Moody};
use nydus_tests::registry::throttling_proxy::{Gate, Loss, Pace};

use super::{Bed, NEEDS, Tally, ended, said, step};

async fn until(what: &str, done: impl Fn() -> bool) -> Result<()> {
    let begun = Instant::now();
    while !done() {
        ensure!(begun.elapsed() < READY, "timed out waiting for {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_registry_that_restarts_in_the_middle_of_a_push_gets_the_image() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let bed = Bed::new("restart").await?;
    let dir = bed.scratch.dir("other")?;
    let mut other = Registry::start(&dir)?;
    let gate = Gate::open(&other.host, Pace::default())?;
    gate.limit_uploads(6_000_000);
    let converting = tokio::spawn({
        let mut command = bed.convert(&bed.registry.host, &gate.host)?;
        async move { ended(&mut command).await }
    });
    until("the upload to stall", || gate.is_stalled()).await?;
    other.process.crash()?;
    gate.limit_uploads(u64::MAX);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let port = other.host.rsplit_once(':').context("a port")?.1.parse()?;
    let other = Registry::start_at(&dir, port)?;
    let output = converting.await??;
    ensure!(output.status.success(), "the conversion did not survive:\n{}", said(&output));
    ensure!(said(&output).contains("upload interrupted"), "nothing was said of the restart:\n{}", said(&output));
    bed.is_right(&other.host).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_push_that_breaks_in_the_middle_goes_on_there_if_the_registry_kept_what_came() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let bed = Bed::with_layers("resume", 1).await?;
    let other = Registry::start(&bed.scratch.dir("other")?)?;
    let keeper = Keeper::start(&other.host).await?;
    let gate = Gate::open(&keeper.host, Pace::default())?;
    gate.limit_uploads(6_000_000);
    let converting = tokio::spawn({
        let mut command = bed.convert(&bed.registry.host, &gate.host)?;
        command.arg("--no-verify");
        async move { ended(&mut command).await }
    });
    for (received, next_limit) in [(5_800_000, 10_000_000), (9_500_000, u64::MAX)] {
        until("the upload to stall", || gate.is_stalled() && keeper.came() >= received).await?;
        gate.cut(Loss::Reset)?;
        gate.limit_uploads(next_limit);
    }
    let output = converting.await??;
    ensure!(output.status.success(), "the conversion did not survive:\n{}", said(&output));
    ensure!(said(&output).contains("resuming upload"), "it began again:\n{}", said(&output));
    bed.is_right(&other.host).await?;
    let image = Converted::pull(&image::client(&other.host)?, "target", "nydus", &bed.scratch.dir("sizes")?).await?;
    let sizes = image.manifest["layers"].as_array().into_iter().flatten().filter_map(|layer| layer["size"].as_u64());
    let data = sizes.clone().max().context("an image has layers")?;
    let whole = sizes.sum::<u64>() + image.manifest["config"]["size"].as_u64().unwrap_or_default();
    // The bootstrap and the configuration, a few kB, are sent again if a cut hits their last request.
    let allowed = whole..=whole + 2 * (whole - data);
    ensure!(allowed.contains(&keeper.came()), "{} bytes were sent of blobs of {whole}", keeper.came());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_download_that_breaks_goes_on_with_a_range() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let bed = Bed::new("truncated").await?;
    let moody = Moody::start(&bed.registry.host, |_| Mood::Truncating).await?;
    let output = ended(&mut bed.convert(&moody.host, &bed.registry.host)?).await?;
    ensure!(output.status.success(), "the conversion failed:\n{}", said(&output));
    ensure!(said(&output).contains("download interrupted"), "nothing was truncated:\n{}", said(&output));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_is_cancelled_after_five_tries() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let bed = Bed::new("cancel").await?;
    let tally = Tally::default();
    let counting = tally.clone();
    let moody = Moody::start(&bed.registry.host, move |asked| {
        if *asked.method == Method::DELETE {
            counting.add("cancel");
        }
        match step(asked) {
            "close" if asked.length == 0 => {
                Mood::Refuse(StatusCode::TOO_MANY_REQUESTS, Some(("retry-after", "1".into())))
            }
            _ => Mood::Fair,
        }
    });
    let moody = moody.await?;
    let output = ended(&mut bed.convert(&bed.registry.host, &moody.host)?).await?;
    let log = said(&output);
    ensure!(!output.status.success(), "the conversion succeeded without its blobs");
    // The fifth failure is the error itself.
    ensure!(log.contains("attempt=4") && !log.contains("attempt=5"), "not five tries:\n{log}");
    ensure!(tally.get("cancel") > 0, "the upload was left open:\n{log}");
    Ok(())
}
