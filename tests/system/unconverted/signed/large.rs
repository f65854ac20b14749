//! A layer of 2 GiB, or of 10 GiB with `SHOAL_SOAK`.

#![expect(clippy::print_stdout, reason = "prints the times and the memory")]

use std::process::Command;
use std::time::Instant;

use super::*;

/// Writes a gzip layer with the file `data`, and prints the sha256 of the layer, of its tar and of the file's last 64
/// MiB.
const WRITER: &str = include_str!("large_layer.py");

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: writes gigabytes"]
async fn layer_is_indexed_and_started_in_bounded_memory() -> Result<()> {
    let Some(site) = Site::new("signed-large")? else {
        return Ok(());
    };
    let mebibytes = if std::env::var_os("SHOAL_SOAK").is_some() {
        10 << 10
    } else {
        2 << 10
    };
    let path = site.scratch.path().join("layer");
    let printed = run(Command::new("python3")
        .args(["-c", WRITER, &mebibytes.to_string()])
        .arg(&path))?;
    let [layer, diff_id, end] = Vec::from_iter(printed.split_whitespace())[..] else {
        anyhow::bail!("{printed}")
    };
    let image = site
        .push(
            "app",
            &[
                shell()?,
                Layer {
                    diff_id: diff_id.parse()?,
                    ..Layer::of(&[])?
                },
            ],
        )
        .await?;
    let client = client(&site)?;
    let mut manifest: Value = serde_json::from_slice(&client.manifest("app", "1").await?.bytes)?;
    manifest["layers"][1]["digest"] = format!("sha256:{layer}").into();
    manifest["layers"][1]["size"] = path.metadata()?.len().into();
    // An upload would write it a second time.
    let storage = |below: String| {
        site.scratch
            .dir(&format!("registry/data/docker/registry/v2/{below}/{layer}"))
    };
    std::fs::rename(path, storage(format!("blobs/sha256/{}", &layer[..2]))?.join("data"))?;
    std::fs::write(
        storage("repositories/app/_layers/sha256".into())?.join("link"),
        format!("sha256:{layer}"),
    )?;
    client
        .put_manifest("app", "1", MANIFEST, manifest.to_string().into())
        .await?;

    let key = key(&site, "key")?;
    let begin = Instant::now();
    let log = key.index(&format!("{}/app:1", site.registry.host))?;
    println!("indexed in {:?}: {log}", begin.elapsed());
    let node = lone(&site, "n", &trusting(&site, &[&key]))?;
    let begin = Instant::now();
    node.cri().await?.pull(&image).await?;
    let pulled = site.link.traffic().bytes;
    ensure!(
        output(
            &node,
            &image,
            &format!("dd if=/data bs=1M skip={} 2>/dev/null | sha256sum", mebibytes - 64)
        )?
        .starts_with(end)
    );
    let all = site.link.traffic().bytes;
    let pids = run(Command::new("pgrep")
        .arg("-f")
        .arg(format!("nydus.*{}", node.dir.display())))?;
    let peak = |pid: &str| {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        status
            .split_once("VmHWM:")?
            .1
            .split_whitespace()
            .next()?
            .parse::<u64>()
            .ok()
            .map(|kib| kib << 10)
    };
    let peak = pids.lines().filter_map(peak).max().context("no daemon runs")?;
    println!(
        "in {:?}: {pulled} bytes for the pull, {all} with the read; {peak} of memory",
        begin.elapsed()
    );
    ensure!(pulled < 64 * MIB && all - pulled < 128 * MIB && peak < 512 * MIB);
    Ok(())
}
