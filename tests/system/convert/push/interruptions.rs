//! Transfers that break midway: resumed, repeated, or given up.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use axum::http::{Method, StatusCode};
use nydus_test_support::wait;
use nydus_tests::image;
use nydus_tests::image::converted::Converted;
use nydus_tests::needs::met;
use nydus_tests::registry::Registry;
use nydus_tests::registry::resumable::ResumableRegistry;
use nydus_tests::registry::scripted::{Action, ScriptedRegistry};
use nydus_tests::registry::throttling_proxy::{Disconnect, LinkSpeed, ThrottlingProxy};

use super::{Counter, Fixture, NEEDS, run_to_end, stderr, step};

#[tokio::test(flavor = "multi_thread")]
async fn push_survives_registry_restart() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("restart").await?;
    let mut other = Registry::start(&fixture.scratch.dir("other")?)?;
    let throttle = ThrottlingProxy::open(&other.host, LinkSpeed::default())?;
    throttle.limit_uploads(6_000_000);
    let converting = tokio::spawn({
        let mut command = fixture.convert(&fixture.registry.host, &throttle.host)?;
        async move { run_to_end(&mut command).await }
    });
    wait::until_async("the upload to stall", async || throttle.is_stalled()).await?;
    other.process.crash()?;
    throttle.limit_uploads(u64::MAX);
    // The length of the outage: it covers the first retry.
    tokio::time::sleep(Duration::from_secs(1)).await;
    other.restart()?;
    let output = converting.await??;
    ensure!(
        output.status.success(),
        "the conversion did not survive:\n{}",
        stderr(&output)
    );
    ensure!(
        stderr(&output).contains("upload interrupted"),
        "the interruption was not logged:\n{}",
        stderr(&output)
    );
    fixture.verify(&other.host).await
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_upload_resumes() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::with_layers("resume", 1).await?;
    let other = Registry::start(&fixture.scratch.dir("other")?)?;
    let resumable = ResumableRegistry::start(&other.host).await?;
    let throttle = ThrottlingProxy::open(&resumable.host, LinkSpeed::default())?;
    throttle.limit_uploads(6_000_000);
    let converting = tokio::spawn({
        let mut command = fixture.convert(&fixture.registry.host, &throttle.host)?;
        command.arg("--no-verify");
        async move { run_to_end(&mut command).await }
    });
    for (minimum, next_limit) in [(5_800_000, 10_000_000), (9_500_000, u64::MAX)] {
        wait::until_async("the upload to stall", async || {
            throttle.is_stalled() && resumable.received() >= minimum
        })
        .await?;
        throttle.cut(Disconnect::Reset)?;
        throttle.limit_uploads(next_limit);
    }
    let output = converting.await??;
    ensure!(
        output.status.success(),
        "the conversion did not survive:\n{}",
        stderr(&output)
    );
    ensure!(
        stderr(&output).contains("resuming upload"),
        "the upload was not resumed:\n{}",
        stderr(&output)
    );
    fixture.verify(&other.host).await?;
    let image = Converted::pull(
        &image::client(&other.host)?,
        "target",
        "nydus",
        &fixture.scratch.dir("sizes")?,
    )
    .await?;
    let sizes = image.manifest["layers"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|layer| layer["size"].as_u64());
    let data = sizes.clone().max().context("an image has layers")?;
    let whole = sizes.sum::<u64>() + image.manifest["config"]["size"].as_u64().unwrap_or_default();
    // The bootstrap and the configuration, a few kB, are sent again if a cut hits their last request.
    let allowed = whole..=whole + 2 * (whole - data);
    ensure!(
        allowed.contains(&resumable.received()),
        "{} bytes were sent for blobs of {whole}",
        resumable.received()
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_download_resumes_with_range() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("truncated").await?;
    let scripted = ScriptedRegistry::start(&fixture.registry.host, |_| Action::Truncate).await?;
    let output = run_to_end(&mut fixture.convert(&scripted.host, &fixture.registry.host)?).await?;
    ensure!(output.status.success(), "the conversion failed:\n{}", stderr(&output));
    ensure!(
        stderr(&output).contains("download interrupted"),
        "nothing was truncated:\n{}",
        stderr(&output)
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_is_cancelled_after_five_tries() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("cancel").await?;
    let counter = Counter::default();
    let shared = counter.clone();
    let scripted = ScriptedRegistry::start(&fixture.registry.host, move |request| {
        if *request.method == Method::DELETE {
            shared.add("cancel");
        }
        match step(request) {
            "close" if request.length == 0 => {
                Action::Refuse(StatusCode::TOO_MANY_REQUESTS, Some(("retry-after", "1".into())))
            }
            _ => Action::Forward,
        }
    });
    let scripted = scripted.await?;
    let output = run_to_end(&mut fixture.convert(&fixture.registry.host, &scripted.host)?).await?;
    let log = stderr(&output);
    ensure!(!output.status.success(), "the conversion succeeded without its blobs");
    // The fifth failure is the error itself.
    ensure!(
        log.contains("attempt=4") && !log.contains("attempt=5"),
        "not five tries:\n{log}"
    );
    ensure!(counter.get("cancel") > 0, "the upload was left open:\n{log}");
    Ok(())
}
