//! Indexes the layers of an unconverted image that the mirror has, as the snapshotter does after a pull.

use std::process::Stdio;

use anyhow::{Context as _, ensure};
use hyper::Request;
use nydus_control::client::full;
use nydus_control::socket::layers::{Claim, Layers, MAX_INDEX};
use nydus_control::socket::preheat::Report;
use nydus_host::input;
use nydus_rafs::Algorithm;
use serde::Deserialize;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::cache::terminal;
use crate::mirror::{self, MirrorSocket};

/// The output of `nydus-image index build`.
#[derive(Deserialize)]
struct Built {
    layer: String,
    diff_id: Option<String>,
    refusal: Option<String>,
}

pub(super) async fn build_all(mirror: &MirrorSocket, report: &Report) -> anyhow::Result<()> {
    for layer in &report.plain_blobs {
        let asked = Layers {
            layers: vec![layer.clone()],
            is_urgent: false,
        };
        let known: Vec<Option<Claim>> = mirror.call("/indexes/find", &asked).await?;
        // An own one that the mirror has lost is built again.
        if known
            .iter()
            .flatten()
            .all(|claim| claim.signer.is_none() && !claim.is_held)
        {
            build(mirror, &report.url, layer)
                .await
                .with_context(|| format!("could not index sha256:{layer}"))?;
        }
    }
    Ok(())
}

/// Builds the index of a gzip layer with `nydus-image`, and uploads it to the mirror. Other blobs are skipped.
async fn build(mirror: &MirrorSocket, url: &str, layer: &str) -> anyhow::Result<()> {
    let mut body = mirror
        .get("/files/content", &[("url", url), ("object", layer)], 0)
        .await?
        .into_body();
    let mut bytes = mirror::next(&mut body).await?;
    match bytes.as_deref().and_then(<[u8]>::first) {
        // This is the first byte of gzip's magic number.
        Some(0x1f) => {}
        // A JSON object is the image's configuration.
        Some(b'{') => return Ok(()),
        _ => {
            terminal::note(&format!(
                "sha256:{layer} gets no index, so nodes unpack it: it is not gzip"
            ));
            return Ok(());
        }
    }

    // The layer is piped to the `nydus-image` beside this program, or else to the one in `PATH`.
    let beside = std::env::current_exe()?.with_file_name("nydus-image");
    let scratch = tempfile::tempdir()?;
    let program = if beside.exists() { beside } else { "nydus-image".into() };
    let index = scratch.path().join("index");
    let mut command = Command::new(&program);
    command
        .args(["index", "build", "--output"])
        .arg(&index)
        .kill_on_drop(true);
    let child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut child = child.with_context(|| format!("could not start {}", program.display()))?;
    let mut stdin = child.stdin.take().context("no pipe to nydus-image")?;
    let feed = async move {
        // A failed write is ignored, because the child's exit status and output give the cause.
        while let Some(part) = bytes
            && stdin.write_all(&part).await.is_ok()
        {
            bytes = mirror::next(&mut body).await?;
        }
        anyhow::Ok(())
    };
    let ((), output) = tokio::try_join!(feed, async { Ok(child.wait_with_output().await?) })?;
    ensure!(
        output.status.success(),
        "nydus-image: {}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );

    let built: Built = serde_json::from_slice(&output.stdout)?;
    ensure!(built.layer == layer, "it has arrived damaged");
    let Some(diff_id) = built.diff_id else {
        terminal::note(&format!(
            "sha256:{layer} gets no index, so nodes unpack it: {}",
            built.refusal.unwrap_or_default()
        ));
        return Ok(());
    };

    // The route states the index's digest and size.
    let index = input::read(&index, MAX_INDEX)?;
    let route = format!(
        "/indexes/{layer}/{diff_id}/{}/{}",
        Algorithm::Sha256.digest(&index),
        index.len()
    );
    mirror.send(Request::put(route), full(index)).await?;
    terminal::note(&format!("indexed sha256:{layer}"));
    Ok(())
}
